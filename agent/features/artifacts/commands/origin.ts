/**
 * Who a local copy came from. A name can pass to another machine, so only the publisher's key lets an update change that. Anyone can list
 * another's content too, so a copy has an origin only if the user's reference left no doubt.
 */
import { existsSync } from 'node:fs'
import { join, resolve } from 'node:path'
import type { CID } from 'multiformats/cid'
import { AgentError } from '../../../base/error.ts'
import { createDestination } from '../../../linux/files/held-path.ts'
import { Notes } from '../folders/commands/notes.ts'
import type { FetchedArtifact } from '../schemas.ts'

/** The origin of a copy that several publishers could have supplied, or none that is known. */
export const UNDECIDED = ''

/** `origin` is a peer id, or UNDECIDED. Earlier versions did not record the network's name. */
export type Saved = { origin: string; network?: string | undefined }

/** What the user typed: how they gave the publisher, if at all, and whether they gave the network. */
export type Named = { names: 'key' | 'name' | undefined; namesNetwork: boolean }
type Asked = { cid?: CID | undefined }

/** The publisher's peer id, or UNDECIDED. A CID names nobody, even if only one machine lists it now. */
export function originOf({ publisher, copied }: FetchedArtifact, { cid }: Asked): string {
  return (!cid && !copied && publisher?.peerId) || UNDECIDED
}

/** Undefined if there is no copy, or no record of it. */
export function savedOrigin(name: string, directory: string): Saved | undefined {
  return existsSync(join(directory, name)) ? notesOn(name, directory).read() : undefined
}

/** For a single file. A folder's receipts name its origin in the same place. */
export function saveOrigin(artifact: FetchedArtifact, asked: Asked & { to: string }): void {
  notesOn(artifact.name, asked.to).write({ origin: originOf(artifact, asked), network: artifact.network, receipts: [] })
}

/** Call before an update. @throws {AgentError} `usage` */
export function checkOrigin(artifact: FetchedArtifact, { to, names, namesNetwork }: Named & { to: string }): void {
  const { name, network, publisher } = artifact
  const { origin: saved, network: savedNetwork = network } = savedOrigin(name, to) ?? {}
  const path = resolve(to, name)
  // A publisher that was revoked in one network may still be in another.
  if (savedNetwork !== network && !namesNetwork)
    throw new AgentError('usage', `${name} is published in ${network}, but ${path} came from ${savedNetwork}`, {
      next: `Nothing was changed. Only if you trust its publisher there, add --network ${network}.`,
    })
  // Strangers choose their own names.
  const isOpen = network === 'open'
  if (saved === UNDECIDED && names !== 'key' && (isOpen || names === undefined || artifact.copied))
    throw new AgentError('usage', `the publisher of ${path} is not known, and any machine can publish ${name}`, {
      next: `Nothing was changed. Ask once for ${isOpen || names ? 'PEER-ID' : 'PUBLISHER'}/${name}, with the machine that you trust.`,
    })
  if (!saved || saved === publisher?.peerId || names === 'key') return
  const who = `${(!isOpen && publisher?.name) || publisher?.peerId} in ${network}`
  throw new AgentError('usage', `${name} is published by ${who}, but ${path} came from another machine, ${saved}`, {
    next: `Nothing was changed. Only if you trust this other publisher, ask for ${publisher?.peerId}/${name}.`,
  })
}

function notesOn(name: string, directory: string): Notes<Saved & { receipts: [] }> {
  return new Notes('received', join(createDestination(directory).path, name))
}

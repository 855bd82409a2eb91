/** Who a local copy came from. A name can pass to another machine, so only the publisher's key lets an update change that. */
import { existsSync } from 'node:fs'
import { join } from 'node:path'
import { AgentError } from '../../error.ts'
import { Notes } from '../../folders/commands/notes.ts'
import { createDestination } from '../../held-path.ts'
import type { FetchedArtifact } from '../api.ts'

/** The publisher of a single file. A folder's is in its receipts. */
export class FileOrigin {
  readonly #notes: Notes<string>
  readonly #peerId: string
  /** Whether the file exists, and is known to have come from another publisher. */
  readonly differs: boolean

  constructor({ name, publisher }: FetchedArtifact, directory: string) {
    const path = join(createDestination(directory).path, name)
    this.#notes = new Notes('origin', path)
    this.#peerId = publisher?.peerId ?? ''
    const saved = existsSync(path) ? this.#notes.read() : undefined
    this.differs = Boolean(saved) && saved !== this.#peerId
  }

  save(): void {
    this.#notes.write(this.#peerId)
  }
}

export function otherPublisher({ name, network, publisher }: FetchedArtifact, path: string): AgentError {
  // Strangers choose their own names.
  const who = `${(network !== 'open' && publisher?.name) || publisher?.peerId} in ${network}`
  return new AgentError('usage', `${name} is now published by ${who}, but ${path} came from another machine`, {
    next: `Nothing was changed. If you trust the new publisher, ask for ${publisher?.peerId}/${name}.`,
  })
}

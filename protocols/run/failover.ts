/** What the members that watch over an instance with failover say to each other, and the times that they must agree on. See spec.md. */
import { createHash, randomBytes } from 'node:crypto'
import { z } from 'zod'
import { encodeCbor } from '../cbor.ts'
import { ordinal } from '../ordinal.ts'
import { cidText, groupId, peerId, type Slot, STANDBYS_MAX } from './instance.ts'

/** With two, neither could tell a dead partner from a broken link. */
export const VOTERS_MIN = 3
/** Five survive the loss of two. Each further one costs a request every RENEW_MS. */
export const VOTERS_MAX = 5
/** How often the holder renews its lease. */
export const RENEW_MS = 5_000
/** A vote lets the holder run this long, counted from when the holder asked for it. */
export const LEASE_MS = 20_000
/** A voter backs nobody else for this long after a vote. The difference to LEASE_MS is the old holder's time to stop. */
export const SILENCE_MS = 35_000
/** Between a claim and the takeover, so that a holder or a better claim can be heard. */
export const CLAIM_MS = 2_000

/** A group's id has 32 digits. These begin it and are random; the rest are a hash. */
const NONCE_DIGITS = 10
const HASH_DIGITS = 22

const distinct = (all: string[]) => new Set(all).size === all.length

/** The members that decide where one instance runs. It never changes: each deployment forms a new group. */
export const group = z
  .strictObject({
    id: groupId,
    voters: z.array(peerId).min(VOTERS_MIN).max(VOTERS_MAX).refine(distinct),
    /** The first holder, then the standbys. Of two claims, the earlier in this list wins. */
    hosts: z
      .array(peerId)
      .min(2)
      .max(1 + STANDBYS_MAX)
      .refine(distinct),
    /** Groups of one asker with the same unit keep their instances on one node. */
    unit: groupId.exactOptional(),
  })
  .refine(({ voters, hosts }) => hosts.every((one) => voters.includes(one)), 'every host must be a voter')

/** What should run, and where. */
const term = z.object({
  /** The holder raises it when `app` or `wanted` changes. */
  revision: ordinal,
  /** A takeover raises it. The instance's record has the same, up to a limit. */
  epoch: ordinal,
  holder: peerId,
  /** The holder before the last takeover. */
  from: peerId.exactOptional(),
  /** `from` itself wrote the term, at this revision. It has stopped the app, and no longer counts on any vote. */
  handover: ordinal.exactOptional(),
  app: cidText,
  /** `ended` dissolves the group. */
  wanted: z.enum(['running', 'stopped', 'ended']),
})

/** `ask` binds nobody, `claim` announces a takeover, and `hold` asks for a lease. */
export const call = z.object({ kind: z.enum(['ask', 'claim', 'hold']), term })

export const vote = z.object({
  isFor: z.boolean(),
  /** The latest that the voter knows. */
  term,
  /** Whether the voter could run the term's app. */
  isReady: z.boolean(),
  /** The holder that was still running when the voter's agent stopped, unless the voter has heard it since. */
  left: peerId.exactOptional(),
})

export type Group = z.infer<typeof group>
export type Term = z.infer<typeof term>
export type Call = z.infer<typeof call>
export type Vote = z.infer<typeof vote>

/** What a group's id stands for. Records publish the id, and votes name nothing else, so nobody must be able to form another group under it. */
export type Founding = Slot & Omit<Group, 'id'> & { asker: string }

export function groupIdOf(
  { name, slot, voters, hosts, asker }: Founding,
  nonce = randomBytes(NONCE_DIGITS / 2).toString('hex'),
): string {
  const hash = createHash('sha256').update(encodeCbor(['undernet/group/1', nonce, asker, name, slot, voters, hosts]))
  return nonce + hash.digest('hex').slice(0, HASH_DIGITS)
}

export function isFoundedBy(asker: string, { name, slot }: Slot, { id, voters, hosts }: Group): boolean {
  return id === groupIdOf({ name, slot, voters, hosts, asker }, id.slice(0, NONCE_DIGITS))
}

/** Positive if `a` is the later term. The revision comes first, so that no takeover can undo a change that a majority has stored. */
export function compareTerms(a: Term, b: Term): number {
  const rank = ({ wanted }: Term) => ['running', 'stopped', 'ended'].indexOf(wanted)
  const byHolder = Number(a.holder > b.holder) - Number(a.holder < b.holder)
  return a.revision - b.revision || rank(a) - rank(b) || a.epoch - b.epoch || byHolder
}

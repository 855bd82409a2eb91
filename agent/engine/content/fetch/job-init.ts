/** What the fetcher gives each of its jobs: the terms of one fetch, and the parts that all of them share. */
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import type { Log } from '../../../base/log.ts'
import type { Slots, SlotsByPeer } from '../../../base/slots.ts'
import type { FetchOptions } from '../content.ts'
import type { Blobs } from '../store/blobs.ts'
import type { Deliveries } from './deliveries.ts'
import type { Deltas } from './deltas.ts'
import type { Laggards } from './laggards.ts'
import type { PieceSessions } from './piece-sessions.ts'
import type { SignedList } from './statements.ts'
import type { WholeBlobs } from './whole-blobs.ts'

/** The timeouts of a fetch. */
export type JobLimits = {
  /** To open a stream, dialling included. */
  openMs: number
  /** Between two pieces. */
  pieceMs: number
  /** Until the first response. A slower source yields to the others, and gets `pieceMs` once none is left. */
  hasteMs: number
  /** Extra time for the list per GiB, since the peer may have to read the whole blob. */
  listMsPerGib: number
  /** For a source that is busy, or became unreachable after delivering data. */
  comebackMs?: number
}

export type FetchJobInit = {
  digest: Digest
  terms: Pick<
    FetchOptions,
    | 'network'
    | 'repository'
    | 'isPrivate'
    | 'sizeBytes'
    | 'sizeBytesMax'
    | 'moreBytes'
    | 'hasteMs'
    | 'isUnrequested'
    | 'base'
  >
  /** This node's peer id, which identifies it to all other leechers. */
  self: string
  /** The fetch began before a recent restart, so its peers may become reachable shortly. */
  isResumed: boolean
  blobs: Blobs
  sessions: PieceSessions
  deliveries: Deliveries
  whole: WholeBlobs
  deltas: Deltas
  slots: SlotsByPeer
  /** Instead of `slots`. One of `longLists` is held while a long piece list is read and judged. */
  strangers: { byPeer: SlotsByPeer; streams: Slots; longLists: Slots }
  /** Connects to a stranger if necessary. */
  reach: (peerId: string, signal: AbortSignal) => Promise<void>
  limits: JobLimits
  /** Why the peer is banned for this blob, if it is. */
  shunned: (peerId: string) => string | undefined
  /** Whether a suggested peer may be asked in this network. */
  mayAsk: (peerId: string) => boolean
  laggards: Laggards
  onFault: (peerId: string, reason: string) => void
  /** Called with each signed list that proved false. */
  onLie: (proof: SignedList) => void
  onBytes: (bytes: number, isBulk: boolean) => void
  log: Log
}

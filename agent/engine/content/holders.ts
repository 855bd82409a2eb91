/** Asks connected peers which of them hold a blob, to count its replicas or to confirm that it is available. */

import type { Digest } from '../../../protocols/artifact/artifact.ts'
import { fromHex } from '../../../protocols/hex.ts'
import { withTimeout } from '../../base/abort.ts'
import { reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import { SlotsByPeer } from '../../base/slots.ts'
import { type OpenStreams, PieceSessions } from './fetch/piece-sessions.ts'
import { isWithoutRights } from './store/holds.ts'

/** A user is waiting for the result. */
const ASK_MS_MAX = 1_500
/** As many as a node is usually connected to. */
const PEERS_MAX = 24
/** Streams to one peer for all users without rights. A peer allows 24, and fetches need some too. */
const STREAMS_MAX = 8
/** Per request. */
export const BLOBS_MAX = 64

export class Holders implements AsyncDisposable {
  readonly #sessions: PieceSessions
  readonly #log: Log
  readonly #ofPeer = new SlotsByPeer(STREAMS_MAX)

  constructor(streams: OpenStreams, log: Log) {
    this.#sessions = new PieceSessions(streams)
    this.#log = log
  }

  /** The peers with a complete copy of each blob. Omits peers that time out. With `isOneEnough`, it stops waiting once each blob has a holder. */
  async of(
    blobs: readonly Digest[],
    { network, peers, isOneEnough }: { network: string; peers: readonly string[]; isOneEnough?: boolean },
    signal: AbortSignal,
  ): Promise<Map<Digest, string[]>> {
    const held = new Map<Digest, string[]>()
    const asked = blobs.slice(0, BLOBS_MAX)
    if (asked.length === 0) return held
    const digests = asked.map(fromHex)
    const enough = Promise.withResolvers<void>()
    const ask = async (peerId: string) => {
      using slots = new DisposableStack()
      if (isWithoutRights(signal)) slots.defer(await this.#ofPeer.take(peerId, signal))
      // Only from here, or a peer that was never asked would count as lacking the blob.
      const limited = withTimeout(ASK_MS_MAX, signal)
      await this.#sessions.use({ peerId, network }, { openMs: ASK_MS_MAX, signal: limited }, async ({ requester }) => {
        const answers = await requester.have(digests, limited)
        for (const [nth, answer] of answers.entries()) {
          const digest = asked[nth]
          if (digest !== undefined && answer?.pieces === 'all') held.set(digest, [...(held.get(digest) ?? []), peerId])
        }
        if (isOneEnough && held.size === asked.length) enough.resolve()
        return { isOrderly: true }
      })
    }
    const all = Promise.all(
      peers
        .slice(0, PEERS_MAX)
        .map((peerId) =>
          ask(peerId).catch((error: unknown) =>
            this.#log.debug({ peerId, reason: reasonOf(error) }, 'holders.query_failed'),
          ),
        ),
    )
    await Promise.race([all, enough.promise])
    signal.throwIfAborted()
    return held
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#sessions[Symbol.asyncDispose]()
  }
}

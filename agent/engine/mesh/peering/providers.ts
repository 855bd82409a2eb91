/**
 * Announces this node's content ids in the DHT and finds other providers there.
 *
 * A provider record is stored for 48 h by the closest peers known when it was announced. It is therefore announced again when the first peer appears, as
 * the network fills up, and twice a day. Nothing fails for lack of peers: an isolated node announces later and finds no providers.
 */

import type { KadDHT } from '@libp2p/kad-dht'
import { CID } from 'multiformats/cid'
import { withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { Loop } from '../../../base/loop.ts'

/** A lookup and up to 20 messages each: a node with more than this must announce by record only. */
const PROVIDED_MAX = 10_000
/** Delay after publishing: the record is being gossiped at that moment, and announcing adds connections to up to twenty peers. */
const ANNOUNCE_AFTER_MS = 3_000
/** Concurrent announcements. Each may connect to peers. */
const ANNOUNCING_MAX = 2
const ANNOUNCE_MS_MAX = 30_000
/** After the first peer connected: soon, and again as the DHT's table fills; then as below. */
const ROUNDS_MS = [1_500, 60_000, 10 * 60_000, 60 * 60_000]
/** This round repeats only announcements that no peer answered: nodes that start together would otherwise all reconnect to each other a minute later. */
const RETRY_ROUND = 1
/** Well within the 48 h that peers keep a record. */
const ROUND_EVERY_MS = 12 * 60 * 60_000

export type ProvidersOptions = {
  /** Undefined outside the open network, where nothing is announced or found. */
  dht: Pick<KadDHT, 'provide' | 'findProviders' | 'cancelReprovide'> | undefined
  host: { readonly peerId: string; connected(): string[]; onPeer(listener: () => void): () => void }
  log: Log
}

export class Providers implements AsyncDisposable {
  readonly #dht: ProvidersOptions['dht']
  readonly #host: ProvidersOptions['host']
  readonly #log: Log
  readonly #provided = new Map<string, CID>()
  /** Those that wait for ANNOUNCE_AFTER_MS, from the first one on. */
  readonly #fresh = new Set<string>()
  readonly #answered = new WeakSet<CID>()
  readonly #queue = new Set<string>()
  readonly #announcing = new Set<Promise<void>>()
  readonly #stopping = new AbortController()
  readonly #unlisten: () => void
  readonly #rounds = new Loop(() => this.#announceAll())
  readonly #freshRounds = new Loop(() => this.#announceFresh())
  #round = 0

  private constructor(options: ProvidersOptions) {
    this.#dht = options.dht
    this.#host = options.host
    this.#log = options.log
    this.#unlisten = options.host.onPeer(() => this.#arrive())
  }

  static start(options: ProvidersOptions): Providers {
    const providers = new Providers(options)
    if (options.host.connected().length > 0) providers.#arrive()
    return providers
  }

  /** Announces that this node holds what the CID names, soon and for as long as it runs. @throws {AgentError} `limit`, `usage` */
  provide(cid: string): void {
    const parsed = parse(cid)
    if (!this.#provided.has(cid) && this.#provided.size >= PROVIDED_MAX) {
      throw new AgentError('limit', `this node announces ${PROVIDED_MAX} artifacts already`, {
        next: 'Unpublish some first, or publish many paths as one artifact.',
      })
    }
    this.#provided.set(cid, parsed)
    this.#fresh.add(cid)
    this.#freshRounds.wake(ANNOUNCE_AFTER_MS)
  }

  /** Stops announcing a CID. Existing records last up to 48 h, and peers that follow them get a negative answer. */
  withdraw(cid: string): void {
    const parsed = this.#provided.get(cid)
    this.#provided.delete(cid)
    this.#fresh.delete(cid)
    this.#queue.delete(cid)
    if (parsed === undefined || this.#dht === undefined) return
    this.#dht.cancelReprovide(parsed).catch((error: unknown) => {
      this.#log.debug({ cid, reason: reasonOf(error) }, 'provider.withdraw_failed')
    })
  }

  /** Other nodes that announced it, as they are found; ends when the DHT knows no more. @throws {AgentError} `usage` */
  async *find(cid: string, signal: AbortSignal): AsyncGenerator<string> {
    const seen = new Set([this.#host.peerId])
    try {
      for await (const event of this.#dht?.findProviders(parse(cid), { signal }) ?? []) {
        // The library's PROVIDER events omit a provider that is stored here without addresses, even if a peer knows them.
        if (event.name !== 'PEER_RESPONSE') continue
        for (const { id } of event.providers) {
          const peerId = id.toString()
          if (seen.has(peerId)) continue
          seen.add(peerId)
          yield peerId
        }
      }
    } catch (error) {
      if (error instanceof AgentError) throw error
      signal.throwIfAborted()
      this.#log.debug({ cid, reason: reasonOf(error) }, 'provider.find_failed')
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#unlisten()
    this.#rounds[Symbol.dispose]()
    this.#freshRounds[Symbol.dispose]()
    this.#queue.clear()
    this.#stopping.abort()
    await Promise.all(this.#announcing)
  }

  /** A peer connected: begins the rounds, unless they run. */
  #arrive(): void {
    if (this.#round === 0) this.#rounds.wake(ROUNDS_MS[0])
  }

  #announceFresh(): void {
    const fresh = [...this.#fresh]
    this.#fresh.clear()
    this.#enqueue(fresh)
  }

  #announceAll(): void {
    // Without a peer the rounds stop; the next one to connect begins them again.
    const alone = this.#host.connected().length === 0
    const due = [...this.#provided].filter(([, cid]) => this.#round !== RETRY_ROUND || !this.#answered.has(cid))
    this.#round = alone ? 0 : this.#round + 1
    if (!alone) this.#rounds.wake(ROUNDS_MS[this.#round] ?? ROUND_EVERY_MS)
    this.#fresh.clear()
    this.#enqueue(due.map(([text]) => text))
  }

  #enqueue(cids: Iterable<string>): void {
    for (const cid of cids) this.#queue.add(cid)
    while (this.#announcing.size < ANNOUNCING_MAX && this.#queue.size > 0) {
      const work = this.#drain().finally(() => this.#announcing.delete(work))
      this.#announcing.add(work)
    }
  }

  async #drain(): Promise<void> {
    for (const cid of this.#queue) {
      this.#queue.delete(cid)
      const parsed = this.#provided.get(cid)
      if (parsed === undefined || this.#host.connected().length === 0) continue
      await this.#announce(parsed)
    }
  }

  async #announce(cid: CID): Promise<void> {
    const signal = withTimeout(ANNOUNCE_MS_MAX, this.#stopping.signal)
    this.#answered.delete(cid)
    try {
      for await (const { name } of this.#dht?.provide(cid, { signal }) ?? []) {
        if (name === 'PEER_RESPONSE') this.#answered.add(cid)
      }
    } catch (error) {
      this.#log.debug({ cid: cid.toString(), reason: reasonOf(error) }, 'provider.announce_failed')
    }
  }
}

function parse(cid: string): CID {
  try {
    return CID.parse(cid)
  } catch (cause) {
    throw new AgentError('usage', `${cid} is not a content id: ${reasonOf(cause)}`, { cause })
  }
}

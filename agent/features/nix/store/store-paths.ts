/**
 * Queries peers for store path metadata, and answers their queries about a shared store or a shared upstream cache. Wire format:
 * protocols/paths/spec.md.
 *
 * Concurrent queries to one peer are batched. A silent or misbehaving peer is skipped for a while; its faults have no other effect.
 * A patient query waits much longer, and has its own list of skipped peers, so that a member on a slow link can still be asked.
 */

import { setTimeout as delay } from 'node:timers/promises'
import type { Stream } from '@libp2p/interface'
import { BoundedMap } from '../../../../protocols/bounded-map.ts'
import { Frames } from '../../../../protocols/frame.ts'
import { fromHex, hexOf } from '../../../../protocols/hex.ts'
import {
  ASKED_MAX,
  answerPaths,
  askPaths,
  factsFit,
  PATHS_PROTOCOL,
  type PathFacts,
} from '../../../../protocols/paths/exchange.ts'
import { onAbort, stepTimeouts, withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { backoffMs } from '../../../base/loop.ts'
import { Deadline } from '../../../engine/content/fetch/deadline.ts'
import { OpenAndClosed } from '../../../engine/content/open-and-closed.ts'
import { exchange } from '../../../engine/mesh/requests.ts'
import type { Streams } from '../../../engine/mesh/streams.ts'
import type { PublishedPath } from '../closures.ts'
import { baseName } from '../formats/narinfo.ts'
import { type CacheKey, fewSignatures, isSignature } from '../formats/signing.ts'
import { signaturesOf } from '../publish.ts'
import type { PathInfo } from './nix-store.ts'
import type { StoreIndex } from './store-index.ts'
import { type StoreRules, storePathName } from './store-rules.ts'

/** Per-peer timeout. Short, because Nix is waiting for the narinfo. */
const ANSWER_MS_MAX = 700
/** The same for a patient query: on a slow link, answers queue behind NARs. */
const PATIENT_MS_MAX = 30_000
/** The first dial may outlast the query. It continues, so that the stream is ready for later ones. */
const OPEN_MS_MAX = 5_000
/** Doubles with each consecutive failure. */
const BACKOFF = { firstMs: 15_000, longestMs: 10 * 60_000 }
const BACKOFFS_MAX = 1_000
/** How long a stream stays open between queries. */
const IDLE_MS = 10_000
/** Queued queries per peer. */
const WAITING_MAX = 1_000
/** Peers queried concurrently in each network. */
const LINES_MAX = 256
/** Idle timeout of inbound streams. */
const QUIET_MS_MAX = 30_000
/** How long a permission check is cached, since each refusal is recorded. */
const JUDGED_MS = 500
const STREAMS_MAX = 2
/** Concurrent inbound streams per network. */
const ANSWERED_MAX = 128
/** After this much work, all requesters wait equally long, which limits them to half a core. Members do not wait for strangers' work. */
const REST_MS_MIN = 5

/** The streams of one network. */
export type PathsScope = Pick<Streams, 'openStream' | 'handle' | 'unhandle'>

/** A peer's unverified metadata for a path in its store. */
export type StorePath = PublishedPath & { deriver: string | undefined }

type Init = {
  index: Pick<StoreIndex, 'byHashPart'>
  /** Whether the store is shared in the network. */
  isShared: (network: string) => boolean
  rules: () => StoreRules
  storeDirectory: string
  key: Pick<CacheKey, 'publicKey' | 'sign'>
  /** The keys whose signatures are kept if a path has too many. */
  trusted?: () => readonly { name: string }[]
  /** Whether the peer may fetch from this node at all. */
  mayFetch: (peerId: string, network: string) => boolean
  log: Log
  answerMs?: number
}

/** Looks up a path that this node has from an upstream cache that it shares in the network. */
export type CachedPaths = (hashPart: string) => PathInfo | undefined

type Question = {
  hashPart: string
  isPatient: boolean
  resolve: (facts: PathFacts | null) => void
  reject: (error: Error) => void
}
/** The query queue for one peer in one network. */
type Line = {
  /** When opening the stream began, if that is in progress. */
  openingMs: number | undefined
  waiting: Question[]
  running: Promise<void> | undefined
  frames: Frames | undefined
  idle: NodeJS.Timeout | undefined
}

export class StorePaths implements AsyncDisposable {
  readonly #init: Init
  readonly #scopes = new Map<string, PathsScope>()
  /** Both maps are keyed by network and peer. */
  readonly #lines = new Map<string, Line>()
  readonly #backoffs = new OpenAndClosed(() => new BoundedMap<string, { untilMs: number; times: number }>(BACKOFFS_MAX))
  readonly #stopping = new AbortController()
  readonly #paces = new OpenAndClosed((): { workedMs: number; pause?: Promise<void> | undefined } => ({ workedMs: 0 }))

  constructor(init: Init) {
    this.#init = init
  }

  /** Runs the protocol in a network until disposed. */
  async serve(network: string, scope: PathsScope, cached?: CachedPaths): Promise<AsyncDisposable> {
    this.#scopes.set(network, scope)
    const handler = (stream: Stream, peerId: string) => this.#answer(stream, peerId, network, cached)
    await scope.handle(PATHS_PROTOCOL, handler, { maxInboundStreams: STREAMS_MAX, maxStreams: ANSWERED_MAX })
    return {
      [Symbol.asyncDispose]: async () => {
        this.#scopes.delete(network)
        await scope.unhandle(PATHS_PROTOCOL)
      },
    }
  }

  get #answerMs(): number {
    return this.#init.answerMs ?? ANSWER_MS_MAX
  }

  /** Whether to skip a peer that failed recently or is slow to connect. */
  isShunned(peerId: string, network: string, isPatient = false): boolean {
    const key = `${network} ${peerId}`
    const { openingMs = Number.POSITIVE_INFINITY } = this.#lines.get(key) ?? {}
    if (!isPatient && performance.now() - openingMs > this.#answerMs) return true
    return (this.#backoffs.of(network).get(isPatient ? patientKey(key) : key)?.untilMs ?? 0) > performance.now()
  }

  /** Whether an earlier query is waiting for a stream to the peer. */
  isOpening(peerId: string, network: string): boolean {
    const line = this.#lines.get(`${network} ${peerId}`)
    return line !== undefined && line.frames === undefined
  }

  /** Queries a peer; undefined if it does not share the path. Rejects if the peer is unreachable or times out. */
  async ask(
    peerId: string,
    network: string,
    hashPart: string,
    signal: AbortSignal,
    isPatient = false,
  ): Promise<StorePath | undefined> {
    const key = `${network} ${peerId}`
    const limited = withTimeout(isPatient ? PATIENT_MS_MAX : this.#answerMs, signal)
    // A lack of room here is not the peer's failure.
    const answer = this.#queue(key, peerId, network, { hashPart, isPatient }, limited)
    try {
      const facts = await answer
      for (const one of [key, patientKey(key)]) this.#backoffs.of(network).delete(one)
      return facts === null ? undefined : storePathOf(facts)
    } catch (error) {
      if (!signal.aborted && this.#lines.get(key)?.openingMs === undefined) this.#backOff(key, network)
      if (!signal.aborted && isPatient) this.#backOff(patientKey(key), network)
      this.#init.log.debug({ peerId, hashPart, reason: reasonOf(error) }, 'store.query_failed')
      throw error
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#stopping.abort(new AgentError('cancelled', 'the agent is stopping'))
    await Promise.all([...this.#lines.values()].flatMap(({ running }) => running ?? []))
    for (const [key, line] of this.#lines) this.#close(key, line)
  }

  #queue(
    key: string,
    peerId: string,
    network: string,
    wanted: Pick<Question, 'hashPart' | 'isPatient'>,
    signal: AbortSignal,
  ): Promise<PathFacts | null> {
    signal.throwIfAborted()
    const line = this.#lines.get(key) ?? {
      waiting: [],
      running: undefined,
      openingMs: undefined,
      frames: undefined,
      idle: undefined,
    }
    const isFull = line.waiting.length >= WAITING_MAX || (!this.#lines.has(key) && !this.#makeRoom(network))
    if (isFull || this.#stopping.signal.aborted) throw new AgentError('limit', 'too many pending path queries')
    this.#lines.set(key, line)
    return new Promise((resolve, reject) => {
      const question: Question = { ...wanted, resolve, reject }
      line.waiting.push(question)
      onAbort(signal, () => {
        line.waiting = line.waiting.filter((one) => one !== question)
        reject(signal.reason as Error)
      })
      line.running ??= this.#run(key, line, { peerId, network })
    })
  }

  /** Closes an idle line if the network has too many. False if all are busy. */
  #makeRoom(network: string): boolean {
    const lines = [...this.#lines].filter(([key]) => key.startsWith(`${network} `))
    if (lines.length < LINES_MAX) return true
    const idle = lines.find(([, { running }]) => running === undefined)
    if (idle) this.#close(...idle)
    return idle !== undefined
  }

  /** Sends queued queries in batches until the queue is empty. */
  async #run(key: string, line: Line, of: { peerId: string; network: string }): Promise<void> {
    clearTimeout(line.idle)
    while (line.waiting.length > 0) {
      // Include the other queries from this turn of the event loop.
      await new Promise<void>((resolve) => setImmediate(resolve))
      const asked = line.waiting.splice(0, ASKED_MAX)
      try {
        const untilMs = performance.now() + PATIENT_MS_MAX
        const grace = () =>
          [...asked, ...line.waiting].some(({ isPatient }) => isPatient) ? untilMs - performance.now() : 0
        using deadline = new Deadline(OPEN_MS_MAX, this.#stopping.signal, grace)
        const limited = deadline.signal
        if (line.frames === undefined) {
          line.openingMs = performance.now()
          line.frames = new Frames(await this.#open(of, limited))
        }
        line.openingMs = undefined
        const answers = await askPaths(
          line.frames,
          asked.map(({ hashPart }) => hashPart),
          limited,
        )
        for (const [at, { resolve }] of asked.entries()) resolve(answers[at] ?? null)
      } catch (error) {
        const failure = error instanceof Error ? error : new Error(reasonOf(error))
        line.frames?.abort(failure)
        line.frames = undefined
        // The callers may have timed out long ago.
        if (line.openingMs !== undefined && !this.#stopping.signal.aborted) this.#backOff(key, of.network)
        line.openingMs = undefined
        for (const { reject } of [...asked, ...line.waiting.splice(0)]) reject(failure)
      }
    }
    line.running = undefined
    if (line.frames === undefined) this.#close(key, line)
    else line.idle = setTimeout(() => this.#close(key, line), IDLE_MS).unref()
  }

  async #open({ peerId, network }: { peerId: string; network: string }, signal: AbortSignal): Promise<Stream> {
    const scope = this.#scopes.get(network)
    if (scope === undefined) throw new AgentError('not-found', 'this node is no longer in the network')
    return await scope.openStream(peerId, PATHS_PROTOCOL, signal)
  }

  #close(key: string, line: Line): void {
    clearTimeout(line.idle)
    if (line.running !== undefined) return
    this.#lines.delete(key)
    line.frames?.close(AbortSignal.timeout(OPEN_MS_MAX)).catch(() => undefined)
  }

  #backOff(key: string, network: string): void {
    const backoffs = this.#backoffs.of(network)
    const now = performance.now()
    const before = backoffs.get(key)
    // Several queries may fail together.
    if (before !== undefined && before.untilMs > now) return
    const times = (before?.times ?? 0) + 1
    backoffs.set(key, { untilMs: now + backoffMs(BACKOFF, times), times })
  }

  async #answer(stream: Stream, peerId: string, network: string, cached?: CachedPaths): Promise<void> {
    using signal = stepTimeouts(QUIET_MS_MAX, this.#stopping.signal)
    let judged = { isAllowed: false, ms: Number.NEGATIVE_INFINITY }
    const mayFetch = () => {
      const ms = performance.now()
      if (ms - judged.ms > JUDGED_MS) judged = { isAllowed: this.#init.mayFetch(peerId, network), ms }
      return judged.isAllowed
    }
    try {
      await exchange(stream, signal, (frames) => {
        const factsOf = async (hashPart: string) => {
          await this.#rest(frames, network)
          return this.#factsFor(hashPart, mayFetch, network, cached)
        }
        return answerPaths(frames, factsOf, signal)
      })
    } catch (error) {
      this.#init.log.debug({ peerId, reason: reasonOf(error) }, 'store.answer_failed')
    }
  }

  async #rest(frames: Frames, network: string): Promise<void> {
    const pace = this.#paces.of(network)
    if (pace.workedMs >= REST_MS_MIN) {
      const pause = delay(pace.workedMs).then(() => {
        if (pace.pause === pause) pace.pause = undefined
      })
      pace.pause = pause
      pace.workedMs = 0
    }
    if (pace.pause === undefined) return
    await pace.pause
    // The wait has ended the turn in which a stranger's request was charged.
    await frames.turn()
  }

  #factsFor(hashPart: string, mayFetch: () => boolean, network: string, cached?: CachedPaths): PathFacts | null {
    const { index, isShared, storeDirectory, key } = this.#init
    const startMs = performance.now()
    const stored = isShared(network) && mayFetch() ? index.byHashPart(hashPart) : undefined
    const info = stored ?? (cached && mayFetch() ? cached(hashPart) : undefined)
    if (info === undefined || !info.path.startsWith(`${storeDirectory}/`)) return null
    const facts = this.#factsOf(info, stored ? signaturesOf(stored, key, this.#init.trusted?.()) : info.signatures)
    this.#paces.of(network).workedMs += performance.now() - startMs
    return factsFit(facts) ? facts : null
  }

  #factsOf(info: PathInfo, signatures: readonly string[]): PathFacts {
    const { path, narHash, narSize, references, ca, deriver } = info
    // Reveal the deriver only if its name would also be shareable as an output name.
    const hasPublicDeriver =
      deriver !== undefined && !this.#init.rules().isPrivate(storePathName(deriver).replace(/\.drv$/, ''))
    return {
      path,
      nar: fromHex(narHash),
      sizeBytes: narSize,
      references: references.map(baseName),
      signatures: fewSignatures(signatures, this.#init.trusted?.() ?? []),
      ...(ca !== undefined && { ca }),
      ...(hasPublicDeriver && { deriver: baseName(deriver) }),
    }
  }
}

function patientKey(key: string): string {
  return `${key} patient`
}

function storePathOf({ path, nar, sizeBytes, references, signatures, ca, deriver }: PathFacts): StorePath {
  const directory = path.slice(0, path.lastIndexOf('/'))
  return {
    path,
    narHash: hexOf(nar),
    narSize: sizeBytes,
    references: references.map((name) => `${directory}/${name}`),
    // Untrusted text.
    signatures: signatures.filter(isSignature),
    ca,
    deriver: deriver === undefined ? undefined : `${directory}/${deriver}`,
  }
}

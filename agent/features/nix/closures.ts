/**
 * Closures published by peers: fetches an artifact's manifest and signatures, and caches the decoded result in bounded memory.
 *
 * A slow or dishonest peer costs little, however many paths are requested: concurrent loads are merged, each caller has its own
 * deadline, and failures are cached briefly. Each network is tried separately, so a failure in one does not affect another.
 * Decoded closures are shared, because their CIDs determine their contents. The open network has limits of its own, apart from closed ones.
 */

import { setTimeout as delay } from 'node:timers/promises'
import {
  blobOf,
  type ClosureManifest,
  type ClosurePath,
  type Digest,
  decodeManifest,
  decodeSignatures,
  MANIFEST_BYTES_MAX,
  type NixArtifactBody,
} from '../../../protocols/artifact/artifact.ts'
import { BoundedMap } from '../../../protocols/bounded-map.ts'
import { WireError } from '../../../protocols/error.ts'
import { hexOf } from '../../../protocols/hex.ts'
import { untilAborted, withTimeout } from '../../base/abort.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import { Slots } from '../../base/slots.ts'
import type { BlobFetcher, BlobHolder, Sources } from '../../engine/content/content.ts'
import { OpenAndClosed, sideOf } from '../../engine/content/open-and-closed.ts'
import { OPEN_NETWORK_ID } from '../../engine/content/publication-key.ts'
import { CpuBudget } from '../../engine/mesh/limits/cpu-budget.ts'
import { isSignature, type SignedFacts } from './formats/signing.ts'

/** Try the next publisher after this much silence: Nix does not wait long for a narinfo. */
const HASTE_MS = 400
/** Manifests are at most 4 MiB each: slower than this, and the next request may try another source. */
const LOAD_MS_MAX = 30_000
/** How long a failure is cached: Nix requests a closure's thousand paths one after another. */
const RETRY_MS = 15_000
/** What a decoded path takes at least. */
const PATH_BYTES = 512
/** Of closures in memory, by estimate. */
const LOADED_BYTES_MAX = 50_000 * PATH_BYTES
/** Running and failed loads. Peers can publish any number of closures. */
const PENDING_MAX = 256
/** One stranger's share of them: as many as one lookup tries. */
const LOADS_PER_STRANGER_MAX = 16
/** Loads that have their blobs in memory, up to 8 MiB each. */
const IN_MEMORY_MAX = 8
/** Of the CPU time, for decoding manifests. One can take 700 ms. */
const SHARE = { open: 0.1, known: 0.1, closed: 0.5 }

/** A path in a peer's closure, not yet verified. */
export type PublishedPath = SignedFacts & { ca: string | undefined; signatures: readonly string[] }

/** A decoded manifest with its signatures. */
export class PublishedClosure {
  /** An estimate. The blobs stay in memory, beside the text that was decoded from them. */
  readonly memoryBytes: number
  /** The store path that it is the closure of. A record may claim another. */
  readonly root: string | undefined
  readonly #paths: readonly ClosurePath[]
  readonly #signatures: readonly (readonly string[])[]
  readonly #indices: ReadonlyMap<string, number>

  constructor({ paths, root }: ClosureManifest, signatures: readonly (readonly string[])[], blobBytes: number) {
    const references = paths.reduce((sum, one) => sum + one.references.length, 0)
    this.memoryBytes = Math.max(paths.length * PATH_BYTES, 2 * blobBytes + 8 * references)
    this.root = paths[root]?.path
    this.#paths = paths
    this.#signatures = signatures
    this.#indices = new Map(paths.map(({ path }, at) => [hashPartOf(path), at]))
  }

  *paths(): Generator<PublishedPath> {
    for (const at of this.#paths.keys()) yield this.#at(at) as PublishedPath
  }

  byHashPart(hashPart: string): PublishedPath | undefined {
    return this.#at(this.#indices.get(hashPart) ?? -1)
  }

  #at(index: number): PublishedPath | undefined {
    const entry = this.#paths[index]
    if (!entry) return undefined
    return {
      path: entry.path,
      narHash: hexOf(entry.nar),
      narSize: entry.sizeBytes,
      references: entry.references.map((at) => this.#paths[at]?.path ?? ''),
      ca: entry.ca,
      // Untrusted text that ends up in narinfo lines.
      signatures: this.#signatures[index]?.filter(isSignature) ?? [],
    }
  }
}

export type Wanted = {
  body: Pick<NixArtifactBody, 'cid' | 'signatures'>
  /** Its publisher. */
  peerId: string
  /** Set if the publisher is more than a stranger. Strangers' loads then neither take its room nor fail it. */
  tier?: number
  /** The network in which it is published, by its id in hex. */
  network: string
  /** Peers of the network that may have the manifest, best first; called once for each blob. */
  sources: (signal: AbortSignal) => Sources
}

type Pending = { peerId: string; loading: Promise<PublishedClosure>; since: number; failedAt: number | undefined }
type Deps = {
  blobs: Pick<BlobHolder, 'open'>
  fetcher: Pick<BlobFetcher, 'fetch'>
  /** Any other local copy is fetched again: otherwise a publisher could probe for private blobs by naming them as its manifest. */
  isFileIn: (digest: Digest, network: string) => boolean
  /** Used when there is no space to store a blob. */
  passThrough?: Pick<BlobFetcher, 'open'>
  now?: () => number
}

export class Closures implements AsyncDisposable {
  readonly #deps: Deps
  readonly #now: () => number
  readonly #stopping = new AbortController()
  /** By `keyOf`. */
  readonly #loaded = new OpenAndClosed(
    () => new BoundedMap<string, PublishedClosure>(LOADED_BYTES_MAX, (one) => one.memoryBytes),
  )
  readonly #budgets = {
    open: new CpuBudget(SHARE.open),
    known: new CpuBudget(SHARE.known),
    closed: new CpuBudget(SHARE.closed),
  }
  /** By `pendingKeyOf`. */
  readonly #pending = new OpenAndClosed(() => new Map<string, Pending>())
  readonly #pendingOfKnown = new Map<string, Pending>()
  readonly #slots = new OpenAndClosed(() => new Slots(IN_MEMORY_MAX))
  readonly #slotsOfKnown = new Slots(IN_MEMORY_MAX)

  constructor(deps: Deps) {
    this.#deps = deps
    this.#now = deps.now ?? (() => performance.now())
  }

  /** The closure, if it is in memory. */
  peek(body: Wanted['body']): PublishedClosure | undefined {
    const key = keyOf(body)
    const side = [this.#loaded.closed, this.#loaded.open].find((one) => one.get(key))
    const closure = side?.get(key)
    if (closure) side?.set(key, closure)
    return closure
  }

  /**
   * How long this closure has been loading: Infinity after a recent failure, 0 if loading has not started. Callers with
   * a deadline use this to skip overdue loads.
   */
  delayMs(wanted: Omit<Wanted, 'sources'>): number {
    const pending = this.#pendingFor(wanted).get(pendingKeyOf(wanted))
    if (!pending) return 0
    if (pending.failedAt === undefined) return this.#now() - pending.since
    return this.#now() - pending.failedAt < RETRY_MS ? Number.POSITIVE_INFINITY : 0
  }

  /**
   * Loads the closure from memory, the blob store or a peer. Loading continues after the signal fires, for the next
   * caller.
   * @throws {AgentError} as BlobFetcher.fetch; {WireError} `malformed` if the blobs do not match the record.
   */
  async load(wanted: Wanted, signal: AbortSignal): Promise<PublishedClosure> {
    signal.throwIfAborted()
    const known = this.peek(wanted.body)
    if (known) return known
    const pending = this.#pendingFor(wanted).get(pendingKeyOf(wanted))
    if (pending && (pending.failedAt === undefined || this.#now() - pending.failedAt < RETRY_MS)) {
      return untilAborted(pending.loading, signal)
    }
    const running = runningOf(this.#pendingFor(wanted))
    if (wanted.network === OPEN_NETWORK_ID || running.length < PENDING_MAX)
      return untilAborted(this.#start(wanted), signal)
    // A member's load waits for its turn, since Nix would remember a miss.
    await untilAborted(Promise.race(running.map(({ loading }) => loading.catch(() => undefined))), signal)
    return await this.load(wanted, signal)
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#stopping.abort(new AgentError('cancelled', 'the agent is stopping'))
    await Promise.allSettled(
      [...this.#pending.both, this.#pendingOfKnown].flatMap((side) => [...side.values()].map(({ loading }) => loading)),
    )
  }

  #pendingFor({ network, tier }: Pick<Wanted, 'network' | 'tier'>): Map<string, Pending> {
    return tier === undefined ? this.#pending.of(network) : this.#pendingOfKnown
  }

  #start(wanted: Wanted): Promise<PublishedClosure> {
    const { peerId, network } = wanted
    const key = pendingKeyOf(wanted)
    const pending = this.#pendingFor(wanted)
    if (
      network === OPEN_NETWORK_ID &&
      runningOf(pending).filter((one) => one.peerId === peerId).length >= LOADS_PER_STRANGER_MAX
    )
      throw new AgentError('limit', `${LOADS_PER_STRANGER_MAX} of its manifests are already being fetched`)
    makeRoom(pending)
    const loading = this.#fetch(wanted)
    const entry: Pending = { peerId, loading, since: this.#now(), failedAt: undefined }
    pending.set(key, entry)
    loading.then(
      (closure) => {
        pending.delete(key)
        this.#loaded.of(network).set(keyOf(wanted.body), closure)
      },
      (error: unknown) => {
        // The same bytes would be malformed again.
        entry.failedAt = error instanceof WireError ? Number.POSITIVE_INFINITY : this.#now()
        entry.loading = Promise.reject(copyOf(error))
        entry.loading.catch(() => undefined)
      },
    )
    return loading
  }

  async #fetch(wanted: Wanted): Promise<PublishedClosure> {
    const { body, network, tier } = wanted
    const signal = withTimeout(LOAD_MS_MAX, this.#stopping.signal)
    const [readManifest, readSignatures] = await Promise.all([
      this.#fetchBlob(blobOf(body.cid).digest, wanted, signal),
      this.#fetchBlob(blobOf(body.signatures).digest, wanted, signal),
    ])
    using slot = new DisposableStack()
    slot.defer(await (tier === undefined ? this.#slots.of(network) : this.#slotsOfKnown).take(signal))
    const [manifestBytes, signatureBytes] = await Promise.all([readManifest(), readSignatures()])
    const budget = this.#budgets[network === OPEN_NETWORK_ID && tier !== undefined ? 'known' : sideOf(network)]
    while (budget.waitMs > 0) await delay(budget.waitMs, undefined, { signal })
    return this.peek(body) ?? budget.spend(() => closureOf(manifestBytes, signatureBytes))
  }

  /** Resolves with a function that reads it. Until then it waits on the disk, or with the peer if there is no room. */
  async #fetchBlob(
    digest: Digest,
    { network, sources }: Wanted,
    signal: AbortSignal,
  ): Promise<() => Promise<Uint8Array>> {
    const { fetcher, blobs, passThrough, isFileIn } = this.#deps
    const options = () => ({
      network,
      sources: sources(signal),
      signal,
      sizeBytesMax: MANIFEST_BYTES_MAX,
      hasteMs: HASTE_MS,
      evenIfHere: !isFileIn(digest, network),
      isUnrequested: network === OPEN_NETWORK_ID,
    })
    const open = await fetcher.fetch(digest, options()).then(
      () => () => blobs.open(digest),
      (error: unknown) => {
        if (passThrough === undefined || !(error instanceof AgentError) || error.code !== 'limit') throw error
        return () => passThrough.open(digest, options())
      },
    )
    return async () => {
      const source = await open()
      if (!source) throw new AgentError('not-found', `the manifest ${digest} is no longer stored`)
      try {
        if (source.sizeBytes > MANIFEST_BYTES_MAX)
          throw new WireError('too-large', `a manifest of ${source.sizeBytes} bytes`)
        return Buffer.concat(await Array.fromAsync(source.read(0, source.sizeBytes, signal)))
      } finally {
        await source.close?.()
      }
    }
  }
}

/** An error holds its cause and the functions on its stack, and through them both blobs. */
function copyOf(error: unknown): Error {
  if (error instanceof WireError) return new WireError(error.code, error.message)
  const { code = 'failed', next }: Partial<AgentError> = error instanceof AgentError ? error : {}
  return new AgentError(code, reasonOf(error), next === undefined ? {} : { next })
}

function runningOf(pending: ReadonlyMap<string, Pending>): Pending[] {
  return [...pending.values()].filter(({ failedAt }) => failedAt === undefined)
}

/** Evicts the oldest failure. Throws if every entry is still loading. */
function makeRoom(pending: Map<string, Pending>): void {
  if (pending.size < PENDING_MAX) return
  for (const [key, { failedAt }] of pending) {
    if (failedAt === undefined) continue
    pending.delete(key)
    return
  }
  throw new AgentError('limit', `${PENDING_MAX} manifests are already being fetched`)
}

function closureOf(manifestBytes: Uint8Array, signatureBytes: Uint8Array): PublishedClosure {
  const manifest = decodeManifest(manifestBytes)
  if (manifest.type !== 'closure') throw new WireError('malformed', 'the manifest does not describe a closure')
  const signatures = decodeSignatures(signatureBytes)
  if (signatures.length !== manifest.paths.length) {
    throw new WireError('malformed', `${signatures.length} signatures for ${manifest.paths.length} paths`)
  }
  return new PublishedClosure(manifest, signatures, manifestBytes.byteLength + signatureBytes.byteLength)
}

function keyOf({ cid, signatures }: Wanted['body']): string {
  return `${cid.toString()} ${signatures.toString()}`
}

/** A known publisher in the open network has a load of its own, since another record's load may never ask it. */
function pendingKeyOf({ body, network, peerId, tier }: Omit<Wanted, 'sources'>): string {
  return `${network} ${keyOf(body)} ${network === OPEN_NETWORK_ID && tier !== undefined ? peerId : ''}`
}

/** The 32 characters before a store path's name. */
export function hashPartOf(path: string): string {
  const start = path.lastIndexOf('/') + 1
  return path.slice(start, start + 32)
}

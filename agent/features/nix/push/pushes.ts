/**
 * Handles `nix copy --to`: validates pushed NARs and narinfos, and publishes them when clients pause or have been busy for long.
 *
 * A NAR is decompressed on arrival and pinned temporarily until its narinfo follows. The narinfo is accepted if hash
 * and size match, all references are available, and either the local Nix store has the same path and contents or the
 * signatures satisfy the policy. The path is then durable and queued for publication.
 *
 * Nix sends dependencies first, one at a time, and never signals completion. The queue is therefore published after an
 * idle period, as one artifact per root path with its whole closure. If a later path of the same copy depends on such a
 * root, its artifact replaces the earlier one. Pushed NARs are kept even if the local Nix store has the path,
 * because Nix's garbage collector may delete it there.
 */

import { randomUUID } from 'node:crypto'
import {
  type ClosureManifest,
  type Digest,
  NAME_LENGTH_MAX,
  PATHS_MAX,
} from '../../../../protocols/artifact/artifact.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { type BlobStore, TEMPORARY_PIN } from '../../../engine/content/content.ts'
import { RecentWarnings } from '../../../tools/health/recent-warnings.ts'
import { hashPartOf } from '../closures.ts'
import { contentAddressFits } from '../formats/content-address.ts'
import { type ForeignNarinfo, parseNarinfo } from '../formats/narinfo.ts'
import { type CacheKey, fingerprint, type PublicKey } from '../formats/signing.ts'
import { publishPaths, type StorePathArtifact, signaturesOf } from '../publish.ts'
import type { HeldPaths } from '../serve/held-paths.ts'
import type { NixStore, PathInfo } from '../store/nix-store.ts'
import type { HeldSigners } from '../trust/held-signers.ts'
import type { TrustedKeys } from '../trust/trust.ts'
import { untrustedPushWarning } from '../warnings.ts'
import { PendingNars, type UploadBlobs } from './pending-nars.ts'

/** Gaps within one copy are shorter, unless a large NAR is being compressed; artifacts published too early are then replaced. */
const QUIET_MS = 1_000
/** A cache that is never quiet publishes after this time, which doubles up to the maximum while it stays busy. */
const BUSY_MS = 15_000
const BUSY_MS_MAX = 4 * 60_000
/** More roots are probably the first half of a large closure. Each would cost a record, so they wait for the maximum. */
const EARLY_ROOTS_MAX = 64
/** A path that arrives within this time of the last request belongs to the same copy. */
const COPY_MS = 120_000
/** Retry interval after a failed publication (full disk, network not running). */
const RETRY_MS = 30_000
/** Pin prefix for paths that are accepted but not yet published. */
const PUSHED_PIN = 'pushed:'

/** The network that a push is published in. */
export type PushPlace = {
  readonly id: string
  readonly name: string
  publish(publication: {
    name: string
    body: StorePathArtifact['body']
    blobs: readonly Digest[]
    manifest: Pick<ClosureManifest, 'root' | 'paths'>
  }): unknown
  withdraw(name: string): unknown
}

export type PushesInit = {
  blobs: UploadBlobs & Pick<BlobStore, 'has' | 'unpin'>
  held: HeldPaths
  store: Pick<NixStore, 'directory' | 'info'>
  trust: Pick<TrustedKeys, 'judge' | 'list'>
  /** Keys of members who may sign, by the network's id. */
  signersIn: (network: string) => readonly PublicKey[]
  heldSigners: Pick<HeldSigners, 'judge' | 'save'>
  key: Pick<CacheKey, 'sign' | 'publicKey'>
  /** Looks up a path on peers and upstream caches. */
  find: (hashPart: string, signal: AbortSignal) => Promise<PathInfo | undefined>
  /** Fetches the path's NAR. */
  fetch: (info: PathInfo, signal: AbortSignal) => Promise<void>
  /** @throws {AgentError} when there is no such network, or none is named and there are several */
  place: (network: string | undefined) => PushPlace
  log: Log
  quietMs?: number
  busyMs?: number
}

/** A running or recently finished `nix copy`. */
type Copy = {
  place: PushPlace
  running: number
  timer: NodeJS.Timeout | undefined
  /** Runs from the first accepted path until the next pause. */
  busyTimer?: NodeJS.Timeout | undefined
  lastMs: number
  /** Root paths published during this copy, by artifact name. */
  roots: Map<string, string>
  publishing: Promise<void>
  failure: string | undefined
}

export class Pushes implements AsyncDisposable {
  /** Pushed paths that other machines will probably refuse. Nix cannot show a warning from a cache. */
  readonly untrusted = new RecentWarnings()
  readonly #init: PushesInit
  readonly #pending: PendingNars
  /** By network. */
  readonly #copies = new Map<string, Copy>()
  readonly #stopping = new AbortController()

  constructor(init: PushesInit) {
    this.#init = init
    this.#pending = new PendingNars(init.blobs)
  }

  /** Publishes what was accepted before the agent was stopped. */
  resume(): void {
    for (const network of this.#init.held.networks()) {
      try {
        this.#schedule(this.#copyTo(this.#init.place(network)))
      } catch (error) {
        this.#init.log.warn({ network, reason: reasonOf(error) }, 'push.publish_failed')
      }
    }
  }

  /** @throws {AgentError} `usage`, `not-found` */
  place(network: string | undefined): PushPlace {
    return this.#init.place(network)
  }

  /** Publication failures, by network name. */
  failures(): { network: string; paths: number; reason: string }[] {
    return [...this.#copies.values()].flatMap(({ place, failure }) =>
      failure === undefined
        ? []
        : [{ network: place.name, paths: this.#init.held.waiting(place.id).length, reason: failure }],
    )
  }

  /** The NAR size of a file that was uploaded for this network and still awaits its narinfo. */
  sizeOfUpload(place: PushPlace, file: string): number | undefined {
    return this.#pending.get(place.id, file)?.sizeBytes
  }

  /**
   * Stores a NAR file named like `<file hash>.nar.xz`.
   * @throws {AgentError} `usage` for an unknown name or compression method, `corrupt` on a hash mismatch, `limit`
   */
  async putNar(place: PushPlace, file: string, chunks: AsyncIterable<Uint8Array>, signal: AbortSignal): Promise<void> {
    using _busy = this.#busy(place)
    await this.#pending.take(place.id, file, chunks, signal)
  }

  /**
   * Accepts a narinfo together with the previously uploaded NAR.
   * @throws {AgentError} `corrupt` or `usage` if it does not match the upload, `not-allowed` if it is untrusted
   */
  async putNarinfo(place: PushPlace, hashPart: string, text: string, signal: AbortSignal): Promise<void> {
    using _busy = this.#busy(place)
    const narinfo = parseNarinfo(text, this.#init.store.directory, this.#trustedIn(place))
    if (hashPartOf(narinfo.path) !== hashPart)
      throw new AgentError('usage', `the narinfo for ${hashPart} describes ${narinfo.path}`)
    const { held, blobs, log } = this.#init
    const file = fileOf(narinfo.url)
    const upload = this.#pending.claim(place.id, file, narinfo.narHash)
    let info: PathInfo
    try {
      if (narinfo.narHash !== upload.digest || narinfo.narSize !== upload.sizeBytes) {
        const sent = `${upload.sizeBytes} bytes with the hash sha256:${upload.digest}`
        throw new AgentError(
          'corrupt',
          `${narinfo.path}: the uploaded file ${file} has ${sent}, which does not match the narinfo`,
        )
      }
      await this.#checkReferences(narinfo, signal)
      info = this.#withoutVouching(this.#accepted(narinfo, place), place.id)
      blobs.pin(info.narHash, `${PUSHED_PIN}${place.id}`)
      this.#init.heldSigners.save(info, place.id)
      held.put(info, place.id)
    } finally {
      // By now the NAR has been accepted or rejected.
      this.#pending.done(place.id, file)
    }
    this.#warnIfUntrusted(info, place)
    const copy = this.#copyTo(place)
    if (copy.busyTimer === undefined) this.#scheduleWhileBusy(copy)
    log.info({ path: info.path, network: place.name, sizeBytes: info.narSize }, 'push.accepted')
  }

  /** A path that was pushed for the network and waits to be published. */
  waiting(place: PushPlace, hashPart: string): PathInfo | undefined {
    const info = this.#init.held.byHashPart(hashPart)
    return info && this.#init.held.isWaiting(place.id, info.path) && this.#isHere(info) ? info : undefined
  }

  /** Resolves once this network's queue has been published or has failed. For tests. */
  async settled(place: Pick<PushPlace, 'id'>): Promise<void> {
    const copy = this.#copies.get(place.id)
    if (copy === undefined) return
    clearTimeout(copy.timer)
    this.#publishSoon(copy)
    await copy.publishing
  }

  /** Queued paths are published at the next start. */
  async [Symbol.asyncDispose](): Promise<void> {
    this.#stopping.abort(new AgentError('cancelled', 'the agent is stopping'))
    for (const { timer, busyTimer } of this.#copies.values()) {
      clearTimeout(timer)
      clearTimeout(busyTimer)
    }
    await Promise.all([...this.#copies.values()].map(({ publishing }) => publishing))
    this.#pending[Symbol.dispose]()
  }

  /** Checks that the path is trusted. Adds this agent's signature if the local Nix store vouches for it. */
  #accepted(narinfo: ForeignNarinfo, place: PushPlace): PathInfo {
    const { store, held, trust, key, signersIn, heldSigners } = this.#init
    const { path, narHash, narSize, references, deriver } = narinfo
    const facts = { path, narHash, narSize, references: [...references] }
    const valid = store.info(path)
    // A local build remains one after Nix has deleted it.
    const ultimate = [valid, held.info(path)].some(
      (known) => known?.ultimate && fingerprint(known) === fingerprint(facts),
    )
    const isInStore = valid?.narHash === narHash && valid.references.join() === references.join()
    const own = key.sign(facts)
    const given = new Set([...(isInStore ? valid.signatures : []), ...narinfo.signatures])
    // Nix keeps the signature that this agent added when it served the path on others' say. It must not outlast theirs.
    const wasServed = !ultimate && given.size > 1 && given.delete(own)
    if (isInStore)
      return {
        ...facts,
        signatures: [...(wasServed ? given : new Set([own, ...given]))],
        ca: valid.ca,
        deriver,
        ultimate,
      }
    const info = { ...facts, signatures: [...given], ca: narinfo.ca, deriver, ultimate }
    const verdict = wasServed
      ? heldSigners.judge(info, place.id)
      : trust.judge(info, info.signatures, signersIn(place.id))
    if (verdict.ok) return { ...info, ca: verdict.ca }
    // Nix does not sign derivations or sources. A user who may push may also trust any key, and so can vouch for them.
    if (narinfo.ca !== undefined && contentAddressFits(facts, narinfo.ca))
      return { ...facts, signatures: [own], ca: narinfo.ca, deriver, ultimate }
    throw new AgentError(
      'not-allowed',
      `${path} is refused: ${verdict.reason}, and it is not in the store of this machine`,
      {
        next: 'Sign it with a key that this agent trusts (`nix store sign`, or secret-key=FILE in the URL; `agent trust ls`), or add it to the local Nix store.',
      },
    )
  }

  /** Drops this agent's signature from a path that it has on others' say, so that the path is trusted only as long as they are. */
  #withoutVouching(info: PathInfo, pushedTo?: string): PathInfo {
    if (info.ultimate) return info
    const own = this.#init.key.sign(info)
    const theirs = { ...info, signatures: info.signatures.filter((signature) => signature !== own) }
    const verdict = this.#init.heldSigners.judge(theirs, pushedTo)
    return verdict.ok && verdict.by === 'signature' ? theirs : info
  }

  /** Being in the local store is enough for a push, but peers get only the signatures of those who built it. */
  #warnIfUntrusted(info: PathInfo, { id, name }: PushPlace): void {
    const { trust, key, signersIn } = this.#init
    const judge = () => trust.judge(info, signaturesOf(info, key, this.#trustedIn({ id })), signersIn(id))
    const verdict = judge()
    const warning = verdict.ok ? undefined : untrustedPushWarning(info.path, name, verdict.reason)
    this.untrusted.set(`${id} ${info.path}`, warning, () => judge().ok)
  }

  #trustedIn({ id }: Pick<PushPlace, 'id'>): { name: string }[] {
    return [...this.#init.trust.list(), ...this.#init.signersIn(id)]
  }

  async #checkReferences({ path, references }: ForeignNarinfo, signal: AbortSignal): Promise<void> {
    for (const reference of references) {
      if (reference === path || this.#info(reference)) continue
      if (await this.#init.find(hashPartOf(reference), signal)) continue
      throw new AgentError('usage', `${path} refers to ${reference}, which is not available locally or from any peer`, {
        next: 'Push it first: `nix copy` does this automatically.',
      })
    }
  }

  /** Metadata of a path whose NAR is available locally. A cached copy comes last, since any local user can cause one. */
  #info(path: string): PathInfo | undefined {
    const { held, store } = this.#init
    const info = held.info(path)
    if (info === undefined || !this.#isHere(info)) return store.info(path)
    return held.pushed(path) || this.#isInStore(info) ? info : (store.info(path) ?? info)
  }

  #isHere(info: PathInfo): boolean {
    return this.#init.blobs.has(info.narHash) || this.#isInStore(info)
  }

  #isInStore({ path, narHash }: PathInfo): boolean {
    return this.#init.store.info(path)?.narHash === narHash
  }

  /** Deletes the blobs unless something else pins them. */
  #release(pin: string): void {
    this.#init.blobs.setPins(pin, [])
  }

  #copyTo(place: PushPlace): Copy {
    const known = this.#copies.get(place.id)
    const copy = known ?? {
      place,
      running: 0,
      timer: undefined,
      lastMs: performance.now(),
      roots: new Map(),
      publishing: Promise.resolve(),
      failure: undefined,
    }
    copy.place = place
    if (performance.now() - copy.lastMs > COPY_MS) copy.roots.clear()
    this.#copies.set(place.id, copy)
    return copy
  }

  /** Marks the copy as active until the result is disposed. */
  #busy(place: PushPlace): Disposable {
    const copy = this.#copyTo(place)
    copy.running++
    clearTimeout(copy.timer)
    return {
      [Symbol.dispose]: () => {
        copy.running--
        copy.lastMs = performance.now()
        if (copy.running === 0) this.#schedule(copy)
      },
    }
  }

  #schedule(copy: Copy, ms = this.#init.quietMs ?? QUIET_MS): void {
    clearTimeout(copy.timer)
    if (this.#stopping.signal.aborted) return
    copy.timer = setTimeout(() => {
      clearTimeout(copy.busyTimer)
      copy.busyTimer = undefined
      this.#publishSoon(copy)
    }, ms).unref()
  }

  #scheduleWhileBusy(copy: Copy, ms = this.#init.busyMs ?? BUSY_MS): void {
    if (this.#stopping.signal.aborted) return
    copy.busyTimer = setTimeout(() => {
      const roots = this.#rootsOf(copy.place).length
      copy.busyTimer = undefined
      if (roots === 0) return
      if (roots <= EARLY_ROOTS_MAX || ms === BUSY_MS_MAX) this.#publishSoon(copy)
      this.#scheduleWhileBusy(copy, Math.min(2 * ms, BUSY_MS_MAX))
    }, ms).unref()
  }

  #publishSoon(copy: Copy): void {
    copy.publishing = copy.publishing.then(() => this.#publish(copy))
  }

  /** Never fails. */
  async #publish(copy: Copy): Promise<void> {
    const { held, log } = this.#init
    copy.failure = undefined
    for (const root of this.#rootsOf(copy.place)) {
      if (this.#stopping.signal.aborted) return
      try {
        await this.#publishRoot(copy, root)
      } catch (error) {
        if (this.#stopping.signal.aborted) return
        copy.failure = reasonOf(error)
        log.warn({ path: root, network: copy.place.name, reason: copy.failure }, 'push.publish_failed')
      }
    }
    if (copy.failure !== undefined && held.waiting(copy.place.id).length > 0) this.#schedule(copy, RETRY_MS)
  }

  /** Queued paths that no other queued path references. */
  #rootsOf({ id }: PushPlace): string[] {
    const { held } = this.#init
    const waiting = held.waiting(id)
    const infos = waiting.flatMap((path) => held.info(path) ?? [])
    const needed = new Set(infos.flatMap(({ path, references }) => references.filter((one) => one !== path)))
    return waiting.filter((path) => !needed.has(path))
  }

  async #publishRoot({ place, roots }: Copy, root: string): Promise<void> {
    const { blobs, held, key, log } = this.#init
    const infos = await this.#closure(root)
    const name = nameOfArtifact(root)
    const pin = `${TEMPORARY_PIN}${randomUUID()}`
    try {
      const options = { name, pin, signal: this.#stopping.signal }
      const {
        body,
        manifest,
        blobs: made,
      } = await publishPaths(root, infos, options, { key, blobs, trusted: this.#trustedIn(place) })
      const kept = infos
        .filter((info) => blobs.has(info.narHash) || !this.#isInStore(info))
        .map(({ narHash }) => narHash)
      const inStore = new Set(
        infos.filter((info) => !blobs.has(info.narHash) && this.#isInStore(info)).map(({ path }) => path),
      )
      const paths = manifest.paths.filter(({ path }) => inStore.has(path))
      const shared = { root: paths.findIndex(({ path }) => path === root), paths }
      place.publish({ name, body, blobs: [made.manifest, made.signatures, ...kept], manifest: shared })
    } finally {
      this.#release(pin)
    }
    const settled = infos.filter(({ path }) => held.isWaiting(place.id, path))
    held.settle(
      place.id,
      settled.map(({ path }) => path),
    )
    for (const { narHash } of settled) blobs.unpin(narHash, `${PUSHED_PIN}${place.id}`)
    const covered = new Set(infos.map(({ path }) => path))
    for (const [earlier, path] of roots) {
      if (path === root || !covered.has(path)) continue
      roots.delete(earlier)
      place.withdraw(earlier)
    }
    roots.set(name, root)
    log.info({ path: root, network: place.name, paths: infos.length }, 'push.published')
  }

  /** The sorted closure of a path. Fetches missing dependencies. */
  async #closure(root: string): Promise<PathInfo[]> {
    const { signal } = this.#stopping
    const found = new Map<string, PathInfo>()
    const wanted = [root]
    for (let path = wanted.pop(); path !== undefined; path = wanted.pop()) {
      if (found.has(path)) continue
      if (found.size >= PATHS_MAX)
        throw new AgentError('limit', `the closure of ${root} has more than ${PATHS_MAX} paths`)
      const info = this.#info(path) ?? (await this.#fetchPath(path, signal))
      found.set(path, info)
      wanted.push(...info.references)
    }
    return [...found.values()].sort((one, other) => (one.path < other.path ? -1 : 1))
  }

  async #fetchPath(path: string, signal: AbortSignal): Promise<PathInfo> {
    const info = await this.#init.find(hashPartOf(path), signal)
    if (!info) throw new AgentError('not-found', `its dependency ${path} is no longer available`)
    await this.#init.fetch(info, signal)
    this.#init.heldSigners.save(info)
    this.#init.held.put(this.#withoutVouching(info))
    return info
  }
}

/** @throws {AgentError} `usage` */
function fileOf(url: string): string {
  const [, file] = /^nar\/([0-9A-Za-z.]+)(?:\?of=[0-9a-z]+)?$/.exec(url) ?? []
  if (file !== undefined) return file
  throw new AgentError('usage', `no NAR was uploaded to ${url.slice(0, 100)}`)
}

/** Unlike with `agent publish`, the name includes the hash: a cache keeps every version until it is withdrawn. */
function nameOfArtifact(path: string): string {
  return path.slice(path.lastIndexOf('/') + 1).slice(0, NAME_LENGTH_MAX)
}

/**
 * Fetches an artifact of any type from one network's peers: first its manifest, if any, then every blob that the manifest
 * lists. What this node already has in that network is skipped, so an interrupted `get` resumes.
 */

import { randomUUID } from 'node:crypto'
import type { CID } from 'multiformats/cid'
import {
  blobOf,
  type Digest,
  encodeManifest,
  MANIFEST_BYTES_MAX,
  type NixArtifactBody,
} from '../../../protocols/artifact/artifact.ts'
import type { SizedBlob } from '../../../protocols/artifact/entry.ts'
import { filesOf, totalBytesOf } from '../../../protocols/artifact/tree.ts'
import { PIECE_BYTES } from '../../../protocols/pieces/tree.ts'
import { APP_BYTES_MAX } from '../../../protocols/run/app.ts'
import { adviceIn } from '../../base/advice.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import { eachInSlices, TimeSlice } from '../../base/slices.ts'
import {
  type BlobFetcher,
  type BlobHolder,
  type BlobStore,
  type FetchOptions,
  type Sources,
  TEMPORARY_PIN,
} from '../../engine/content/content.ts'
import { type Downloads, isCancelledByUser } from '../../engine/content/downloads.ts'
import { OPEN_NETWORK_ID } from '../../engine/content/publication-key.ts'
import type { Content } from '../../engine/content/start.ts'
import { FOLDER_MARK } from '../../engine/content/store/blob-notes.ts'
import type { PinnedArtifact } from '../../engine/content/store/pins.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import type { OnProgress } from '../../tools/api/route.ts'
import type { Artifact } from './artifacts.ts'
import { askMembers, askPublisher } from './ask-publisher.ts'
import type { Bases } from './bases.ts'
import { networkForCid } from './by-cid.ts'
import type { Catalog } from './catalog.ts'
import { parseCid } from './cid-text.ts'
import { type LocalCopies, reusableIn } from './local-copies.ts'
import { partsOf } from './manifest-parts.ts'
import { checkSize } from './stated-size.ts'
import { distinctBlobsOf, readEntries, readManifest } from './stored-manifests.ts'
import { UNKNOWN_STRANGER } from './strangers.ts'
import { resolveVersion } from './versions.ts'

/** Concurrent fetches. Large blobs compete for bandwidth, while many small ones fit in one round trip. */
const LARGE_AT_ONCE = 4
const SMALL_AT_ONCE = 32

/** A blob that a manifest lists, with its store path if it has one. */
type Listed = SizedBlob & { path?: string }
type ArtifactPart = Listed & { kind: 'file' | 'nar' | 'tree' }

/** A fetched artifact. `root` is the root store path of a closure. A tree's only part is its manifest, and `tree` has all its blobs. */
export type Fetched = {
  type: 'file' | 'folder' | 'nix' | 'app'
  root?: string
  parts: ArtifactPart[]
  tree?: { sizeBytes: number; digests: Digest[] }
}

/** The size where it is known, or a bound where it is not. */
type Wanted = { digest: Digest } & Pick<FetchOptions, 'sizeBytes' | 'sizeBytesMax' | 'purpose' | 'base'>

export type FetchArtifactDeps = {
  blobs: Pick<BlobStore, 'pin' | 'unpin' | 'sizeOf'>
  holdings: Pick<BlobHolder, 'open'>
  fetcher: Pick<BlobFetcher, 'fetch'>
  downloads?: Pick<Downloads, 'skip'>
  /** Hex id of the network to fetch from. */
  network: string
  /** Peers of a network that may have an artifact and its parts, best first. */
  sources: (cid: CID, network: string, signal: AbortSignal) => Sources
  bases?: Pick<Bases, 'of'>
  onProgress: OnProgress
  /** A pin reason that stays until the caller removes it. By default, blobs are pinned only during the fetch. */
  pin?: string
  /** Whether a local copy will do. By default, any does. */
  isReusable?: (digest: Digest) => boolean
  /** Stops at the manifest of a tree. */
  isLazy?: boolean
  /** Additional blobs that the manifest does not list: a closure's signatures. */
  also?: readonly Digest[]
  /** The type that its record claims. */
  type?: Fetched['type']
  /** The size that its record claims. With `isLazy`, the caller checks that of a tree. */
  sizeBytes?: number
  /** The artifact's name, and a callback that labels its blobs. */
  name?: string
  named?: (digest: Digest, what: string, network: string) => void
}

export type FetchByRefDeps = {
  catalog: Pick<Catalog, 'catalogs' | 'sources' | 'bases'>
  content: LocalCopies & Pick<Content, 'fetcher' | 'downloads' | 'pins'>
  networks: Pick<
    RunningNetworks,
    'find' | 'get' | 'closed' | 'nameOf' | 'withNames' | 'absenceFrom' | 'localName' | 'byDefault' | 'isAlone'
  >
  /** `vouch` rejects unless a trusted key signed the closure, and returns the blobs with the signatures. */
  nix: {
    vouch(
      chosen: { peerId: string; name: string; body: NixArtifactBody; network: string },
      signal: AbortSignal,
      choice: { byHash: boolean },
    ): Promise<CID[]>
  }
}

/** `entry` is the artifact's record, if it has one; `network` is the id of the network that it was fetched from. */
export type FetchedArtifact = {
  cid: CID
  network: string
  entry: Artifact | undefined
  /** Without a record: its pin in a closed network, which remembers what a member called it. */
  kept?: PinnedArtifact | undefined
  /** The publisher's peer id, if it shares no closed network with this node; or UNKNOWN_STRANGER. */
  stranger?: string
  /** See `Artifacts.isCredited`. */
  isCredited?: boolean
  fetched: Fetched
  /** All its blobs, including the manifest and signatures. */
  digests: Digest[]
}

/** Fetches by name or CID. @throws {AgentError} as fetchArtifact; `not-allowed` for a named Nix closure that no trusted key signed. */
export async function fetchByRef(
  { ref, network: wanted }: { ref: string; network: string | undefined },
  given: FetchByRefDeps,
  { onProgress, pin, isLazy = false }: Pick<FetchArtifactDeps, 'onProgress' | 'pin' | 'isLazy'>,
  signal: AbortSignal,
): Promise<FetchedArtifact> {
  const { catalog, content, networks, nix } = given
  const { catalogs, sources, bases } = catalog
  const { blobs, holdings, fetcher, downloads } = content
  // Anyone can list the hash of another network's content under another name.
  const named = (digest: Digest, what: string, network: string) => {
    if (!blobs.has(digest) || content.isFileIn(digest, network)) blobs.index.notes.name(digest, what)
  }
  const deps = {
    blobs,
    holdings,
    fetcher,
    downloads,
    sources,
    bases,
    onProgress,
    named,
    isLazy,
    ...(pin !== undefined && { pin }),
  }
  const cid = cidIn(ref)
  const failIn =
    (entry: Artifact) =>
    (error: unknown): never => {
      throw error instanceof AgentError && !isCancelledByUser(error) ? explainFailure(error, entry, networks) : error
    }
  let listed: Artifact | undefined
  if (cid !== undefined) {
    const text = cid.toString()
    const network = wanted ?? networkForCid(cid, { catalogs, content, networks })
    const terms = { ...deps, network, isReusable: reusableIn(content, network, cid) }
    const records = catalogs.byMembers(text, network).flatMap((one) => catalogs.open(one) ?? [])
    const [first] = records
    // Content requested by hash verifies itself, so it needs no record, and one that contradicts it does not count.
    const facts = first && !first.isOwn ? await factsOf(cid, terms, signal).catch(failIn(first)) : undefined
    listed = facts
      ? records.find(({ body }) => body.type === facts.type && (body.type !== 'nix' || body.root === facts.root))
      : first
    if (listed === undefined) {
      const isOpen = network === OPEN_NETWORK_ID
      if (isOpen) onProgress(0, 0, UNKNOWN_STRANGER)
      const kept = content.pins.find(text, network).find((one) => one.cid === text && !isOpen)
      const fetchUnlisted = async () => {
        const { type } = kept ?? facts ?? (await factsOf(cid, terms, signal))
        return await fetchArtifact(cid, { ...terms, ...(kept && { name: kept.name }), type }, signal)
      }
      const fetched = await fetchUnlisted().catch((error) => {
        if (!(error instanceof AgentError) || error.code !== 'not-found') throw error
        const message = networks.withNames(error.message).replace(blobOf(cid).digest, text)
        const mayBePublic = network !== OPEN_NETWORK_ID && networks.get(OPEN_NETWORK_ID) !== undefined
        const other =
          mayBePublic && catalogs.holders(text, OPEN_NETWORK_ID).length > 0
            ? 'It is listed in the open network: to fetch it from strangers, add --network open.'
            : 'For another, add --network NAME.'
        const next = `It was looked for in the network ${networks.localName(network)}. ${other}`
        throw new AgentError('not-found', message, { cause: error, ...(networks.byDefault() && { next }) })
      })
      const stranger = isOpen && { stranger: UNKNOWN_STRANGER }
      return { cid, network, entry: undefined, kept, ...stranger, fetched, digests: digestsOf(cid, fetched, []) }
    }
  }
  const entry = listed ?? (await resolveName({ ref, network: wanted }, given, signal))
  const { network, body, name } = entry
  if (isByStranger(entry, networks)) onProgress(0, 0, entry.peerId)
  const fail = failIn(entry)
  // A copycat can stretch the download until the record that it copied has changed.
  const isCredited = catalogs.isCredited(ref, entry)
  let signatures = body.type === 'nix' ? [body.signatures] : []
  if (body.type === 'nix' && (cid === undefined || pin !== undefined))
    signatures = await nix.vouch({ ...entry, body }, signal, { byHash: cid !== undefined }).catch((cause: unknown) => {
      if (!(cause instanceof AgentError)) throw cause
      if (cid !== undefined) return signatures
      const next = `${cause.next ?? ''} To fetch it anyway, use its CID: ${entry.cid}`.trim()
      return fail(new AgentError(cause.code, cause.message, { cause, next }))
    })
  // A pinned closure is installed later, which needs its signatures; `get` needs only the files.
  const also = pin === undefined ? [] : [...new Set(signatures.map((one) => blobOf(one).digest))]
  const withPublisher: FetchArtifactDeps['sources'] = (...asked) => sources(...asked, entry.peerId)
  // Anyone can publish a record for a CID, so its size binds only when the user chose the record.
  const size = cid === undefined && { sizeBytes: body.sizeBytes }
  const reuse = !entry.isOwn && { isReusable: reusableIn(content, network, cid) }
  const fetched = await fetchArtifact(
    body.cid,
    { ...deps, ...size, ...reuse, sources: withPublisher, network, name, type: body.type, also },
    signal,
  ).catch(fail)
  if (isCredited) networks.get(network)?.records.noteUse(entry.peerId)
  const digests = digestsOf(body.cid, fetched, also)
  return {
    cid: body.cid,
    network,
    entry,
    ...(isByStranger(entry, networks) && { stranger: entry.peerId }),
    isCredited,
    fetched,
    digests,
  }
}

/** Whether its publisher shares no closed network with this node. */
export function isByStranger({ isOwn, network, peerId }: Artifact, networks: Pick<RunningNetworks, 'closed'>): boolean {
  return !isOwn && network === OPEN_NETWORK_ID && !networks.closed().some(({ members }) => members.get(peerId))
}

/** The record that a name means, which may end in `@version`. Fetches no content. @throws {AgentError} `not-found`, `usage` */
export async function resolveName(
  { ref, network }: { ref: string; network: string | undefined },
  { catalog: { catalogs }, content, networks }: FetchByRefDeps,
  signal: AbortSignal,
): Promise<Artifact> {
  await askPublisher({ ref, network }, { catalogs, networks }, signal)
  const resolve = () => resolveVersion(ref, (named, by) => catalogs.resolve(named, network, by))
  try {
    return resolve()
  } catch (error) {
    if (!(error instanceof AgentError) || error.code !== 'not-found') throw error
  }
  // It may have been published a moment ago.
  await askMembers(networks.get(network ?? networks.byDefault()?.id ?? OPEN_NETWORK_ID), signal)
  try {
    return resolve()
  } catch (error) {
    if (!(error instanceof AgentError) || error.code !== 'not-found') throw error
    throw offeringPin(error, content.pins.find(ref, network, catalogs).at(-1), networks)
  }
}

/** What a CID's own bytes say that it is. Of the things with a manifest, an app is the one that is no artifact's manifest. */
async function factsOf(
  cid: CID,
  deps: FetchArtifactDeps,
  signal: AbortSignal,
): Promise<Pick<Fetched, 'type' | 'root'>> {
  const { digest, isManifest } = blobOf(cid)
  if (!isManifest) return { type: 'file' }
  const { blobs, holdings, fetcher, network } = deps
  const pin = `${TEMPORARY_PIN}${randomUUID()}`
  blobs.pin(digest, pin)
  try {
    if (!(await isHere(holdings, digest))) {
      const sources = deps.sources(cid, network, signal)
      await fetcher.fetch(digest, { sizeBytesMax: MANIFEST_BYTES_MAX, network, sources, signal })
    }
    const manifest = await readManifest(holdings, digest, signal).catch(() => signal.throwIfAborted())
    if (!manifest) return { type: 'app' }
    return manifest.type === 'closure'
      ? { type: 'nix', root: manifest.paths[manifest.root]?.path ?? '' }
      : { type: 'folder' }
  } finally {
    blobs.unpin(digest, pin)
  }
}

/** A pin never stands in for a name, since its publisher may be revoked or a stranger. The user has to choose it by CID. */
function offeringPin(
  cause: AgentError,
  pin: PinnedArtifact | undefined,
  networks: FetchByRefDeps['networks'],
): AgentError {
  if (pin === undefined) return cause
  const name = pin.version === undefined ? pin.name : `${pin.name}@${pin.version}`
  const offer = `This machine has pinned ${name}. If you still trust its publisher, \`agent get ${pin.cid}\` writes that copy.`
  const next = `${adviceIn(networks.localName(pin.network), offer)} ${cause.next ?? ''}`.trim()
  return new AgentError(cause.code, cause.message, { cause, next })
}

/** The fetcher knows only digests and peer ids. This says the same with names. */
function explainFailure(
  cause: AgentError,
  { name, body, peerId, isOwn, network }: Artifact,
  networks: FetchByRefDeps['networks'],
): AgentError {
  const { code, next } = cause
  const absence = code === 'not-found' ? networks.absenceFrom(networks.find(network)) : undefined
  if (absence !== undefined)
    return new AgentError(code, `cannot fetch ${name}: ${absence.message}`, {
      cause,
      ...(absence.next && { next: absence.next }),
    })
  const refusal = code === 'not-found' && !isOwn ? networks.find(network).refusal('content:fetch') : undefined
  if (refusal !== undefined)
    return new AgentError(code, `cannot fetch ${name}: ${refusal.why}`, { cause, next: refusal.next })
  if (code === 'not-found' && !isOwn && !networks.find(network).connected().includes(peerId)) {
    const publisher = networks.nameOf(peerId, network) ?? 'its publisher'
    const id = network === OPEN_NETWORK_ID ? ` (${peerId})` : ''
    return new AgentError(
      code,
      `cannot fetch ${name}: ${publisher}${id} is offline or unreachable, and no peer could provide a copy`,
      {
        cause,
        next: `Run the command again when ${publisher} is back; \`agent peers\` shows the connected machines.`,
      },
    )
  }
  const message = networks.withNames(cause.message).replace(blobOf(body.cid).digest, name)
  return new AgentError(code, message, { cause, ...(next !== undefined && { next }) })
}

function digestsOf(cid: CID, { parts, tree }: Fetched, also: readonly Digest[]): Digest[] {
  return tree?.digests ?? [...new Set([blobOf(cid).digest, ...also, ...parts.map(({ digest }) => digest)])]
}

/**
 * Resolves when every part is on this node.
 *
 * @throws {AgentError} `corrupt` naming the peers that lied, `not-found` when nobody has it, `limit`, `cancelled`.
 */
export async function fetchArtifact(cid: CID, deps: FetchArtifactDeps, signal: AbortSignal): Promise<Fetched> {
  const pin = deps.pin ?? `${TEMPORARY_PIN}${randomUUID()}`
  const pinned = new Set<Digest>()
  const { digest, isManifest } = blobOf(cid)
  /** One failed part cancels the others. */
  const failed = new AbortController()
  const both = AbortSignal.any([signal, failed.signal])
  const fetch = async ({ digest: wanted, ...terms }: Wanted, onProgress: FetchArtifactDeps['onProgress']) => {
    // After a failure, nothing would remove the pin.
    failed.signal.throwIfAborted()
    // Pin existing parts too, so that they are not evicted to make space for the rest.
    pinned.add(wanted)
    deps.blobs.pin(wanted, pin)
    const { network } = deps
    const evenIfHere = deps.isReusable?.(wanted) === false
    const hereBytes = evenIfHere ? undefined : await sizeHere(deps.holdings, wanted)
    if (hereBytes === undefined) {
      const sources = deps.sources(cid, network, both)
      await deps.fetcher.fetch(wanted, { ...terms, network, sources, signal: both, onProgress, evenIfHere })
    } else if (terms.purpose) deps.downloads?.skip(terms.purpose, network, terms.sizeBytes ?? 0)
    // The fetcher checks only the size of what it transfers.
    const sizeBytes = hereBytes ?? deps.blobs.sizeOf(wanted) ?? 0
    checkSize(wanted === digest ? download.name : `a part of ${download.name}`, sizeBytes, terms.sizeBytes)
    return sizeBytes
  }
  const { name, named } = deps
  const note = (wanted: Digest, what: string | undefined) => what !== undefined && named?.(wanted, what, deps.network)
  const download = { key: randomUUID(), name: name ?? cid.toString() }
  const disguise = () =>
    new AgentError('corrupt', `${name} is published with the type "${deps.type}", but contains something else`)
  /** Without `onProgress`, the parts only list the content, and do not count as the download. */
  const fetchAll = (
    parts: readonly Listed[],
    what: string | undefined,
    onProgress?: FetchArtifactDeps['onProgress'],
  ) => {
    const progress = new Progress(parts, onProgress ?? (() => undefined))
    const purpose = onProgress && { ...download, totalBytes: totalBytesOf(parts) }
    const baseOf = deps.bases?.of(cid, deps.network)
    const fetchPart = async (part: Listed) => {
      const { digest, sizeBytes } = part
      note(digest, part.path ?? what)
      const wanted = { digest, sizeBytes, purpose, base: baseOf?.(part) }
      await fetch(wanted, (doneBytes) => progress.update(part, doneBytes)).catch(failOn(part))
      progress.update(part, sizeBytes)
    }
    return eachBySize(parts, fetchPart, (error) => failed.abort(error))
  }
  try {
    if (!isManifest || deps.type === 'app') {
      if (isManifest && (deps.sizeBytes ?? 0) > APP_BYTES_MAX) throw disguise()
      // Named first, so that an unfinished download is listed by name too.
      note(digest, name)
      const size = deps.sizeBytes !== undefined && {
        sizeBytes: deps.sizeBytes,
        base: deps.bases?.of(cid, deps.network)({ digest, sizeBytes: deps.sizeBytes }),
      }
      const sizeBytes = await fetch({ digest, ...size, purpose: { ...download, isSingle: true } }, deps.onProgress)
      if (isManifest && sizeBytes > APP_BYTES_MAX) throw disguise()
      // Otherwise any record for a folder's CID could turn it into a file that holds its manifest.
      if (isManifest && (await readManifest(deps.holdings, digest, signal).then(Boolean, () => false))) throw disguise()
      return { type: isManifest ? 'app' : 'file', parts: [{ digest, sizeBytes, kind: 'file' }] }
    }
    for (const small of [digest, ...(deps.also ?? [])]) {
      await fetch({ digest: small, sizeBytesMax: MANIFEST_BYTES_MAX }, () => undefined)
      note(small, name && `${name} (${small === digest ? 'manifest' : 'signatures'})`)
    }
    const manifest = await readManifest(deps.holdings, digest, signal)
    // Signatures are checked according to the record, so a disguise would skip that check.
    if (deps.type !== undefined && (deps.type === 'nix') !== (manifest.type === 'closure')) throw disguise()
    if (manifest.type === 'tree') {
      const parts: ArtifactPart[] = [{ digest, sizeBytes: encodeManifest(manifest).byteLength, kind: 'tree' }]
      const what = (name ?? cid.toString()) + FOLDER_MARK
      note(digest, what)
      if (deps.isLazy) return { type: 'folder', parts }
      const entries = await readEntries(deps.holdings, manifest, signal, (pages) => fetchAll(pages, what))
      const sizeBytes = totalBytesOf(filesOf(entries))
      checkSize(download.name, sizeBytes, deps.sizeBytes)
      await fetchAll(await distinctBlobsOf(entries, signal), what, deps.onProgress)
      return { type: 'folder', parts, tree: { sizeBytes, digests: [...pinned] } }
    }
    const parts = partsOf(manifest)
    checkSize(download.name, totalBytesOf(parts), deps.sizeBytes)
    await fetchAll(parts, name, deps.onProgress)
    if (manifest.type === 'folder') return { type: 'folder', parts }
    return { type: 'nix', root: manifest.paths[manifest.root]?.path ?? '', parts }
  } catch (error) {
    failed.abort(error)
    throw error
  } finally {
    if (deps.pin === undefined) await eachInSlices(pinned, (one) => deps.blobs.unpin(one, pin))
  }
}

/** Adds the store path to an error, since digests mean nothing to users. */
function failOn({ path }: Listed): (error: unknown) => never {
  return (error) => {
    if (path === undefined || !(error instanceof AgentError) || error.code === 'cancelled') throw error
    const { code, message, next } = error
    throw new AgentError(code, `${path}: ${message}`, { cause: error, ...(next !== undefined && { next }) })
  }
}

/** Parses a reference as a CID; undefined for names. @throws {AgentError} `usage` if the CID cannot be an artifact's. */
export function cidIn(ref: string): CID | undefined {
  const cid = parseCid(ref)
  if (cid === undefined) return undefined
  try {
    blobOf(cid)
    return cid
  } catch (cause) {
    throw new AgentError('usage', `${ref} is not the CID of an artifact: ${reasonOf(cause)}`, { cause })
  }
}

/** Sums the progress of all parts. */
class Progress {
  readonly #done = new Map<Listed, number>()
  readonly #totalBytes: number
  readonly #report: (doneBytes: number, totalBytes: number) => void
  #doneBytes = 0

  constructor(parts: readonly Listed[], report: (doneBytes: number, totalBytes: number) => void) {
    this.#totalBytes = parts.reduce((sum, { sizeBytes }) => sum + sizeBytes, 0)
    this.#report = report
  }

  update(part: Listed, doneBytes: number): void {
    this.#doneBytes += doneBytes - (this.#done.get(part) ?? 0)
    this.#done.set(part, doneBytes)
    this.#report(this.#doneBytes, this.#totalBytes)
  }
}

export async function isHere(holder: Pick<BlobHolder, 'open'>, digest: Digest): Promise<boolean> {
  return (await sizeHere(holder, digest)) !== undefined
}

async function sizeHere(holder: Pick<BlobHolder, 'open'>, digest: Digest): Promise<number | undefined> {
  const source = await holder.open(digest)
  await source?.close?.()
  return source?.sizeBytes
}

/** As `eachAtOnce`. `onFailure` may cut the running work short. */
export async function eachBySize<Part extends Listed>(
  parts: readonly Part[],
  work: (part: Part) => Promise<void>,
  onFailure?: (error: unknown) => void,
): Promise<void> {
  const small: Part[] = []
  const large: Part[] = []
  await eachInSlices(parts, (part) => (part.sizeBytes < PIECE_BYTES ? small : large).push(part))
  await workOff([...workersFor(small, SMALL_AT_ONCE), ...workersFor(large, LARGE_AT_ONCE)], work, onFailure)
}

/**
 * Runs `work` on every item, at most `atOnce` at a time, in order. After a failure it begins no more, and rejects once the running work has
 * ended, because the caller then disposes of what that uses.
 */
export function eachAtOnce<T>(items: readonly T[], atOnce: number, work: (item: T) => Promise<void>): Promise<void> {
  return workOff(workersFor(items, atOnce), work)
}

/** One queue, once for each worker that shares it. */
function workersFor<T>(items: readonly T[], count: number): Iterable<T>[] {
  return Array<Iterable<T>>(count).fill(items.values())
}

async function workOff<T>(
  queues: readonly Iterable<T>[],
  work: (item: T) => Promise<void>,
  onFailure?: (error: unknown) => void,
): Promise<void> {
  const failures: unknown[] = []
  // Work that finds everything here never waits by itself.
  const slice = new TimeSlice()
  const worker = async (queue: Iterable<T>) => {
    try {
      for (const item of queue) {
        await slice.turn()
        if (failures.length > 0) return
        await work(item)
      }
    } catch (error) {
      if (failures.push(error) === 1) onFailure?.(error)
    }
  }
  await Promise.all(queues.map(worker))
  if (failures.length > 0) throw failures[0]
}

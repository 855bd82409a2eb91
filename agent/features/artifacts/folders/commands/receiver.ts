/** `agent get` for a folder. The caller may be root, so everything that the agent sends is verified against the CID again. */

import { hash, randomBytes, randomUUID } from 'node:crypto'
import { readdir } from 'node:fs/promises'
import { join } from 'node:path'
import { CID } from 'multiformats/cid'
import { blobOf, decodeManifest } from '../../../../../protocols/artifact/artifact.ts'
import { BLOCK_BYTES_MAX, type TreeVersion } from '../../../../../protocols/artifact/blocks.ts'
import type { Entry, SizedBlob } from '../../../../../protocols/artifact/entry.ts'
import { decodePages, type Pages, totalBytesOf } from '../../../../../protocols/artifact/tree.ts'
import { WireError } from '../../../../../protocols/error.ts'
import { AgentError } from '../../../../base/error.ts'
import { printable } from '../../../../base/printable.ts'
import { createDestination } from '../../../../linux/files/held-path.ts'
import { refusePlanted } from '../../../../linux/files/shared-directory.ts'
import type { Client } from '../../../../tools/api/client.ts'
import type { Session } from '../../../../tools/cli/command-line.ts'
import { Progress } from '../../../../tools/cli/progress.ts'
import { originOf } from '../../commands/origin.ts'
import { type Kept, type Placed, pathOf, taken } from '../../commands/place.ts'
import type { ArtifactPart, FetchedArtifact } from '../../schemas.ts'
import { checkSize } from '../../stated-size.ts'
import { ByteReader } from '../byte-reader.ts'
import { BATCH_BLOBS_MAX, BATCH_BYTES_MAX, type BatchRequest, type FetchedFolder } from '../schemas.ts'
import { changedEntries } from './changed-entries.ts'
import { Directory } from './directory.ts'
import { PARTIAL_PATTERN, type ReadBlobs, verified } from './file-writer.ts'
import { type Changes, Mirror } from './mirror.ts'
import { Mounts } from './mounts.ts'
import { Notes } from './notes.ts'
import { Receipts } from './receipts.ts'

/** Keeps the network busy while a batch is being written. */
const BATCHES_AT_ONCE = 3

/** While following, an update compares all files with the tree at most this often. That brings back files that were deleted here. */
const FULL_CHECK_MS = 10 * 60_000

type Tree = { version: TreeVersion; pages: Pages<Entry[]> }
/** What `get --follow` keeps from one update to the next, so that each costs only as much as has changed. */
export type Following = { last?: { tree: Tree; receipts: Receipts; checkedMs: number } | undefined }

type Receiving = {
  following?: Following | undefined
  /** The size in the record that the user chose, if any. */
  statedBytes: number | undefined
  to: string
  update: boolean
  /** Set if the user asked for exactly this content. Further files may be from an earlier fetch that left no receipts. */
  cid?: CID | undefined
  onKept: (kept: Kept) => void
  signal: AbortSignal
}

/** Without `update`, the folder appears complete or not at all. `changes` is set if an existing folder was updated. */
export async function receiveFolder(
  session: Session,
  artifact: FetchedArtifact,
  manifest: ArtifactPart,
  { following = {}, statedBytes, to, update, cid, onKept, signal }: Receiving,
): Promise<Placed & { sizeBytes: number; changes?: Changes }> {
  const path = pathOf(manifest, { name: artifact.name, directory: to })
  const read: ReadBlobs = (blobs) => readBlobs(session, artifact, blobs, signal, randomUUID())
  const { last } = following
  following.last = undefined
  const tree = await readTree(artifact, manifest, (blobs) => readBlobs(session, artifact, blobs, signal), last?.tree)
  const { version, pages } = tree
  const sizeBytes = totalBytesOf([...pages.values()].map(({ outline }) => outline))
  checkSize(artifact.name, sizeBytes, statedBytes)
  new Mounts(path).update()
  const destination = createDestination(to)
  using parent = new Directory(destination.path)
  const folder = join(parent.path, artifact.name)
  using _lock = await new Notes('received', folder).lock(`another \`agent get\` is writing to ${folder}`)
  const existing = parent.stat(artifact.name)
  if (existing?.isSymbolicLink()) {
    throw new AgentError('taken', `${path} is a symbolic link, which is never followed`, {
      next: 'Give --to the directory that holds the real folder.',
    })
  }
  if (existing?.isDirectory() === false) throw taken(path)
  if (existing) refusePlanted(folder, existing)
  const from = { origin: originOf(artifact, { cid }), network: artifact.network }
  const isRecent = last?.tree.version === version && performance.now() - last.checkedMs < FULL_CHECK_MS
  const since = isRecent && last.receipts.areCurrent(from) ? last : undefined
  const { entries, removed } = since
    ? changedEntries(since.tree.pages, pages)
    : { entries: [...pages.values()].flatMap(({ kept }) => kept), removed: undefined }
  const receipts = since?.receipts ?? new Receipts(folder, from)
  if (!existing) receipts.begin(entries.slice(0, 1), version)
  else if (!since) receipts.load({ isReadOnly: !update })
  if (update && receipts.isEmpty && parent.names(artifact.name).length > 0)
    session.terminal.note(
      printable(
        `There is no record of where the files in ${path} came from, so they all count as yours and none is deleted.`,
      ),
    )

  const prefix = `.undernet-${hash('sha256', folder).slice(0, 8)}`
  if (!existing && !destination.isExposed) await removeLeftovers(parent, prefix)
  const isStaging = !existing && !update
  const target = isStaging ? `${prefix}${randomBytes(4).toString('hex')}.partial` : artifact.name
  const mode = entries[0]?.type === 'directory' ? entries[0].mode | 0o700 : 0o700
  if (!existing) parent.create(target, mode)
  try {
    using root = new Directory(join(parent.path, target))
    const mirror = new Mirror({ root, entries, removed, version, receipts, isStaging, onKept, signal })
    if (existing && !update) {
      if ((await mirror.isCurrent()) && !(cid && mirror.hasUnlisted())) return { path, sizeBytes, isNew: false }
      throw taken(path, { canUpdate: cid === undefined })
    }
    const changes = await mirror.update(read)
    const isRecorded = receipts.finish(entries, version, { removed, temporary: root.path })
    following.last = { tree, receipts, checkedMs: since?.checkedMs ?? performance.now() }
    if (isStaging) parent.rename(target, artifact.name)
    if (!isRecorded && update)
      session.terminal.note(
        'Cannot write to ~/.cache, so the next update will keep old files as if they were yours. Set XDG_CACHE_HOME to a directory that you own.',
      )
    const isChanged = changes.written + changes.removed > 0
    // The copy is complete, whether or not the agent can serve it to others.
    if (existing && isChanged)
      await session.client.post('folders/refresh', folderOf(artifact), signal).catch(() => undefined)
    return { path, sizeBytes, isNew: !existing || isChanged, ...(existing && { changes }) }
  } finally {
    if (isStaging) parent.remove(target)
  }
}

/** Removes what a killed command of this user has left. Call it with the lock held. */
async function removeLeftovers(parent: Directory, prefix: string): Promise<void> {
  for (const name of await readdir(parent.path).catch(() => [])) {
    if (!name.startsWith(prefix) || !PARTIAL_PATTERN.test(name)) continue
    if (parent.stat(name)?.uid === process.getuid?.()) parent.remove(name, { isPrivate: true })
  }
}

async function readTree(
  { cid, name }: FetchedArtifact,
  { sizeBytes }: ArtifactPart,
  readUnverified: ReadBlobs,
  before: Tree | undefined,
): Promise<Tree> {
  const read: ReadBlobs = async function* (blobs) {
    let at = 0
    for await (const bytes of readUnverified(blobs)) yield verified(bytes, blobs[at++]?.digest ?? '')
  }
  try {
    if (!(sizeBytes <= BLOCK_BYTES_MAX)) throw new WireError('too-large', 'its manifest is too large')
    const { digest } = blobOf(CID.parse(cid))
    const manifest = decodeManifest(Buffer.concat(await Array.fromAsync(read([{ digest, sizeBytes }]))))
    if (manifest.type !== 'tree') throw new WireError('malformed', 'its manifest is not a tree')
    const known = before?.version === manifest.v ? before.pages : undefined
    return { version: manifest.v, pages: await decodePages(manifest, read, (entries) => entries, known) }
  } catch (cause) {
    if (!(cause instanceof WireError)) throw cause
    throw new AgentError('corrupt', `${name} is not a valid folder: ${cause.message}`, {
      cause,
      next: 'Nothing was written.',
    })
  }
}

/** With an `id`, the agent lists the blobs as a download. */
async function* readBlobs(
  { client, terminal }: Session,
  artifact: FetchedArtifact,
  blobs: readonly SizedBlob[],
  signal: AbortSignal,
  id?: string,
): AsyncGenerator<Uint8Array, void> {
  const { name, publisher } = artifact
  using progress = new Progress(terminal.progressOutput, `Fetching ${name}`)
  const ended = new AbortController()
  const both = AbortSignal.any([signal, ended.signal])
  const totalBytes = totalBytesOf(blobs)
  const listed = id === undefined ? {} : { download: { id, totalBytes } }
  const waiting = batchesOf(blobs)
  const running: Promise<Uint8Array[]>[] = []
  let [doneBytes, moreBytes] = [0, totalBytes]
  try {
    while (waiting.length + running.length > 0) {
      for (const batch of waiting.splice(0, BATCHES_AT_ONCE - running.length)) {
        moreBytes -= totalBytesOf(batch)
        const reading = readBatch(client, { ...folderOf(artifact), ...listed, blobs: batch, moreBytes }, both)
        // A failure is thrown when the batch's turn comes.
        reading.catch(() => undefined)
        running.push(reading)
      }
      for (const bytes of (await running.shift()) ?? []) {
        doneBytes += bytes.byteLength
        progress.show(doneBytes, totalBytes)
        yield bytes
      }
    }
  } catch (cause) {
    if (!(cause instanceof AgentError) || cause.code !== 'not-found') throw cause
    throw new AgentError('not-found', `no reachable machine has all of this version of ${name}`, {
      cause,
      next: `Check \`agent status\` on ${publisher?.name ?? 'its publisher'}. A folder that is served in place is available there only in its latest version, and only while \`agent publish --follow\` runs.`,
    })
  } finally {
    ended.abort()
  }
}

function folderOf({ cid, name, network, publisher }: FetchedArtifact): FetchedFolder {
  return { cid, name, ...(network && { network }), ...(publisher && { publisher: publisher.peerId }) }
}

async function readBatch(client: Client, request: BatchRequest, signal: AbortSignal): Promise<Uint8Array[]> {
  const reader = new ByteReader(client.download('folders/blobs', signal, request))
  const blobs: Uint8Array[] = []
  for (const { sizeBytes } of request.blobs) {
    const bytes = await reader.read(sizeBytes)
    if (bytes === undefined) throw new AgentError('corrupt', 'the agent sent less data than it should have')
    blobs.push(bytes)
  }
  // Reaching the end closes the connection.
  await reader.read(1)
  return blobs
}

function batchesOf(blobs: readonly SizedBlob[]): SizedBlob[][] {
  const batches: SizedBlob[][] = []
  for (const { digest, sizeBytes } of blobs) {
    const last = batches.at(-1)
    if (last && last.length < BATCH_BLOBS_MAX && totalBytesOf(last) + sizeBytes <= BATCH_BYTES_MAX)
      last.push({ digest, sizeBytes })
    else batches.push([{ digest, sizeBytes }])
  }
  return batches
}

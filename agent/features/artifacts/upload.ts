/**
 * Turns a file or folder uploaded by the command line into blobs and an artifact. The artifact is a snapshot: later
 * changes to the original do not affect it.
 */

import {
  type ArtifactBody,
  type Digest,
  encodeManifest,
  fileCid,
  manifestCid,
  NAME_PATTERN,
} from '../../../protocols/artifact/artifact.ts'
import { WireError } from '../../../protocols/error.ts'
import { fromHex } from '../../../protocols/hex.ts'
import { parseNar } from '../../../protocols/nar/read.ts'
import { AgentError } from '../../base/error.ts'
import type { BlobStore } from '../../engine/content/content.ts'
import { sizeText } from '../../engine/state/disk.ts'

export type Upload = { type: 'file' | 'folder'; name: string; description: string; executable?: boolean }

/** A no-op visitor, used only to validate a NAR. */
const NOTHING = { directory() {}, symlink() {}, file() {}, contents() {}, fileEnd() {} }

/** What to announce, and the blobs that it consists of. */
export type StoredUpload = { body: ArtifactBody; blobs: Digest[] }

/**
 * Stores the bytes under `pin` and returns what to announce. A folder arrives as a NAR, which is validated so that
 * nothing is announced that cannot be unpacked.
 * @throws {AgentError} `usage` for bad names and malformed NARs, `limit` if there is no space.
 */
export async function storeUpload(
  upload: Upload,
  bytes: AsyncIterable<Uint8Array>,
  blobs: Pick<BlobStore, 'write' | 'open'>,
  pin: string,
  signal: AbortSignal,
): Promise<StoredUpload> {
  const { type, name, description } = upload
  checkName(name)
  const { digest, sizeBytes } = await blobs.write(undefined, bytes, signal, { pin })
  const mode = upload.executable === true && { executable: true }
  if (type === 'file') return { body: { type, cid: fileCid(digest), sizeBytes, description, ...mode }, blobs: [digest] }
  await checkNar(blobs, digest, signal)
  const manifest = encodeManifest({ v: 1, type: 'folder', nar: fromHex(digest), sizeBytes })
  const stored = await blobs.write(undefined, [manifest], signal, { pin })
  return { body: { type, cid: manifestCid(manifest), sizeBytes, description }, blobs: [digest, stored.digest] }
}

/** @throws {AgentError} `usage` when others could not type, print or store the name. */
export function checkName(name: string): void {
  if (NAME_PATTERN.test(name)) return
  throw new AgentError('usage', `${JSON.stringify(name)} is not a valid artifact name`, {
    next: 'Choose another with --name: a-z, A-Z, digits and + - . _ ? =, not starting with a dot.',
  })
}

/** @throws {AgentError} `limit` if a copy of this size cannot fit next to the `keptBytes` that are never evicted. */
export function checkRoom(
  name: string,
  sizeBytes: number,
  { quotaBytes, keptBytes }: { quotaBytes: number; keptBytes: number },
  next: string,
): void {
  if (sizeBytes === 0 || sizeBytes + keptBytes <= quotaBytes) return
  const kept = keptBytes > 0 ? `, of which ${sizeText(keptBytes)} is published or pinned` : ''
  throw new AgentError(
    'limit',
    `no room for ${name}: it needs ${sizeText(sizeBytes)}, and the quota is ${sizeText(quotaBytes)}${kept}`,
    { next },
  )
}

async function checkNar(blobs: Pick<BlobStore, 'open'>, digest: Digest, signal: AbortSignal): Promise<void> {
  const source = await blobs.open(digest)
  if (source === undefined) throw new AgentError('corrupt', `the blob ${digest} was lost while it was being published`)
  try {
    await parseNar(source.read(0, source.sizeBytes, signal), NOTHING)
  } catch (cause) {
    if (!(cause instanceof WireError)) throw cause
    throw new AgentError('usage', `the uploaded folder is not a valid NAR: ${cause.message}`, { cause })
  } finally {
    await source.close?.()
  }
}

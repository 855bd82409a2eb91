/** Checks the agent's answer against the CID that the user typed. The caller may be root, and the agent compromised. */
import { hash } from 'node:crypto'
import { isDeepStrictEqual } from 'node:util'
import type { CID } from 'multiformats/cid'
import { blobOf, decodeManifest, MANIFEST_BYTES_MAX } from '../../../../protocols/artifact/artifact.ts'
import type { Client } from '../../../tools/api/client.ts'
import { cidOf } from '../cid-text.ts'
import { partsOf } from '../manifest-parts.ts'
import type { FetchResult } from '../schemas.ts'

/** Whether the parts and the store path are those of the CID. Their bytes are checked as they are written. */
export async function matchesCid(
  cid: CID,
  { artifact, parts }: FetchResult,
  client: Pick<Client, 'download'>,
  signal: AbortSignal,
): Promise<boolean> {
  if (cidOf(artifact.cid) !== cid.toV1().toString()) return false
  const { digest, isManifest } = blobOf(cid)
  const ownKind = parts.length === 1 && parts[0]?.digest === digest ? parts[0].kind : undefined
  if (ownKind !== undefined && artifact.root !== undefined) return false
  if (!isManifest) return ownKind === 'file'
  // The receiver decodes it as a tree, or fails.
  if (ownKind === 'tree') return true
  const chunks: Uint8Array[] = []
  let sizeBytes = 0
  for await (const chunk of client.download(`blobs/${digest}`, signal)) {
    sizeBytes += chunk.byteLength
    if (sizeBytes > MANIFEST_BYTES_MAX) return false
    chunks.push(chunk)
  }
  const bytes = Buffer.concat(chunks)
  if (hash('sha256', bytes) !== digest) return false
  if (ownKind === 'file') return isApp(bytes)
  const manifest = decodeManifest(bytes)
  const root = manifest.type === 'closure' ? manifest.paths[manifest.root]?.path : undefined
  if (artifact.root !== undefined && artifact.root !== root) return false
  return manifest.type !== 'tree' && isDeepStrictEqual(partsOf(manifest), parts)
}

/** An app is the only manifest that is written as a file. It may be of a later version, so any that lists no parts counts. */
function isApp(bytes: Uint8Array): boolean {
  try {
    decodeManifest(bytes)
    return false
  } catch {
    return true
  }
}

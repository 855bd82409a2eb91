/** The blobs that a manifest lists. Kept apart from fetch.ts, because `agent get` checks them too. */
import type { Manifest, TreeManifest } from '../../../protocols/artifact/artifact.ts'
import { hexOf } from '../../../protocols/hex.ts'
import type { ArtifactPart } from './schemas.ts'

/** One per store path, or a folder’s single NAR. */
export function partsOf(manifest: Exclude<Manifest, TreeManifest>): ArtifactPart[] {
  if (manifest.type === 'folder') return [{ digest: hexOf(manifest.nar), sizeBytes: manifest.sizeBytes, kind: 'nar' }]
  return manifest.paths.map(({ path, nar, sizeBytes }) => ({ digest: hexOf(nar), sizeBytes, kind: 'nar', path }))
}

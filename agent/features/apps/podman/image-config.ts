/** Reads the config of an image in Podman's store. Inspecting an image leaves out fields such as ONBUILD, so this exports it. */

import { hash } from 'node:crypto'
import { UnreadBytes } from '../../../base/unread-bytes.ts'
import type { Podman } from './podman.ts'

/** Podman's own limit. */
export const CONFIG_BYTES_MAX = 4 * 1024 * 1024
const BLOCK_BYTES = 512

/** Undefined if the archive has no file whose hash is the image's id. */
export async function exportedConfig(
  podman: Podman,
  { Id, ManifestType }: { Id: string; ManifestType: string },
  signal: AbortSignal,
): Promise<Uint8Array | undefined> {
  // The other format would rewrite the config.
  const format = ManifestType.includes('.oci.') ? 'oci-archive' : 'docker-archive'
  const unread = new UnreadBytes()
  let skipBytes = 0
  for await (const chunk of await podman.stream('GET', `/images/${Id}/get`, { query: { format }, signal })) {
    unread.append(chunk as Buffer)
    for (;;) {
      skipBytes -= unread.take(skipBytes).length
      const rest = unread.bytes
      if (rest.length < BLOCK_BYTES) break
      const sizeBytes = Number.parseInt(rest.toString('latin1', 124, 136), 8) || 0
      if (rest.toString('latin1', 0, 100).includes(Id) && sizeBytes <= CONFIG_BYTES_MAX) {
        if (rest.length < BLOCK_BYTES + sizeBytes) break
        const file = rest.subarray(BLOCK_BYTES, BLOCK_BYTES + sizeBytes)
        if (hash('sha256', file) === Id) return file
      }
      skipBytes = BLOCK_BYTES * (1 + Math.ceil(sizeBytes / BLOCK_BYTES))
    }
  }
  return undefined
}

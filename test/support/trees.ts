/** Trees as a publisher would encode them. */
import { encodePages, encodeTreeManifest } from '../../protocols/artifact/tree.ts'

export function encodeTree(entries: Parameters<typeof encodePages>[0]): { manifest: Uint8Array; pages: Uint8Array[] } {
  const pages = encodePages(entries)
  return { manifest: encodeTreeManifest(pages), pages: pages.map(({ bytes }) => bytes) }
}

/** The data of the vectors for chunking (protocols/spec.md): incompressible, and cut at the same places in every run. */
import { hash } from 'node:crypto'

export function seededBytes(sizeBytes: number): Buffer {
  const bytes = Buffer.alloc(sizeBytes)
  const counter = Buffer.alloc(4)
  for (let at = 0; at < sizeBytes; at += 32) {
    counter.writeUInt32BE(at / 32)
    hash('sha256', counter, 'buffer').copy(bytes, at)
  }
  return bytes
}

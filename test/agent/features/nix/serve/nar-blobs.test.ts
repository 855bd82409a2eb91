/** Anyone can offer a private file's hash as a store path, so what is streamed from peers must prove to be a NAR. */
import { expect, it } from 'vitest'
import { onlyNar } from '../../../../../agent/features/nix/serve/nar-blobs.ts'

function readOf(bytes: Buffer, offset: number, length: number) {
  async function* read(from: number, count: number) {
    for (let at = from; at < from + count; at += 7) yield bytes.subarray(at, Math.min(at + 7, from + count))
  }
  return onlyNar({ sizeBytes: bytes.byteLength, read }).read(offset, length, new AbortController().signal)
}

it.each([
  [0, 33],
  [0, 3],
  [25, 5],
])('serves bytes %i+%i of a NAR, and none of another file', async (offset, length) => {
  const nar = Buffer.from('\r\0\0\0\0\0\0\0nix-archive-1 and so on..')
  expect(Buffer.concat(await Array.fromAsync(readOf(nar, offset, length)))).toEqual(
    nar.subarray(offset, offset + length),
  )
  await expect(readOf(Buffer.alloc(33, 's'), offset, length)[Symbol.asyncIterator]().next()).rejects.toThrow(
    'not a NAR',
  )
})

/** The messages for reading a snapshot's files. */
import * as fc from 'fast-check'
import { expect, it } from 'vitest'
import { WireError } from '../../../protocols/error.ts'
import {
  decodeReply,
  decodeRequest,
  encodeReply,
  encodeRequest,
  type FilesRequest,
  pageOf,
  REPLY_BYTES_MAX,
} from '../../../protocols/volume-files/files.ts'
import vectors from '../../../protocols/volume-files/vectors.json' with { type: 'json' }

const bytesOf = (hex: string) => new Uint8Array(Buffer.from(hex, 'hex'))

it.each(vectors.requests)('follows the vector for request %#', ({ bytes, value, error }) => {
  if (error) return expect(() => decodeRequest(bytesOf(bytes))).toThrow(expect.objectContaining({ code: error }))
  expect(decodeRequest(bytesOf(bytes))).toEqual(value)
  expect(Buffer.from(encodeRequest(value as FilesRequest)).toString('hex')).toBe(bytes)
})

it.each(vectors.replies)('follows the vector for reply %#', ({ request, bytes, value, error }) => {
  const decode = () => decodeReply(bytesOf(bytes), request as FilesRequest)
  if (error) return expect(decode).toThrow(expect.objectContaining({ code: error }))
  expect(decode()).toEqual(value)
  expect(Buffer.from(encodeReply(decode())).toString('hex')).toBe(bytes)
})

it('fits any page in a frame', () => {
  const most = Number.MAX_SAFE_INTEGER
  for (const target of ['x', 'x'.repeat(300), 'x'.repeat(4_095)]) {
    const entry = (nth: number) => ({
      name: `${nth}`.padStart(255, '0'),
      mode: 0xffff,
      sizeBytes: most,
      modifiedMs: most,
      target,
    })
    const entries = pageOf(Array.from({ length: 600 }, (_, nth) => entry(nth)))
    const frame = encodeReply({ entries, more: true, length: 0 })
    expect(frame.byteLength).toBeLessThanOrEqual(REPLY_BYTES_MAX)
    expect(decodeReply(frame, { op: 'list', volume: '', snapshot: '', path: '' }).entries).toEqual(entries)
  }
})

it('rejects damaged messages with a WireError, and never yields a path that leads out', async () => {
  const damage = fc.array(fc.tuple(fc.nat(), fc.oneof(fc.nat(255), fc.constantFrom(0, 46, 47))), { maxLength: 3 })
  await fc.assert(
    fc.property(fc.constantFrom(...vectors.requests, ...vectors.replies), damage, (vector, changes) => {
      const bytes = bytesOf(vector.bytes)
      for (const [at, value] of changes) bytes[at % bytes.length] = value
      try {
        const paths =
          'request' in vector
            ? decodeReply(bytes, { op: 'list', volume: '', snapshot: '', path: '' }).entries.map(({ name }) => name)
            : [{ path: '', ...decodeRequest(bytes) }.path]
        return paths.every((path) => !/^\/|\0|(^|\/)\.\.(\/|$)/.test(path))
      } catch (error) {
        return error instanceof WireError
      }
    }),
    { numRuns: 1_000 },
  )
})

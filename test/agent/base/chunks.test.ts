/** Write queues that a sender fills with tiny chunks. */
import { once } from 'node:events'
import { createServer } from 'node:http'
import type { AddressInfo } from 'node:net'
import { Readable, Writable } from 'node:stream'
import { pipeline } from 'node:stream/promises'
import * as fc from 'fast-check'
import { expect, it } from 'vitest'
import { limitWrites } from '../../../agent/base/chunks.ts'

const runs = fc.array(fc.tuple(fc.constantFrom(1, 300, 70_000), fc.nat(150)), { maxLength: 4 })
const chunksOf = (all: [number, number][]) =>
  all.flatMap(([size, count]) => Array.from({ length: count }, (_, nth) => Buffer.alloc(size, nth)))

it('a slow reader gets every byte, and few chunks wait for it', async () => {
  const property = fc.property(runs.map(chunksOf), async (chunks) => {
    const batches: Buffer[][] = []
    const slow = new Writable({
      writev(batch, done) {
        batches.push(batch.map(({ chunk }) => chunk))
        setImmediate(done)
      },
    })
    await pipeline(Readable.from(chunks), limitWrites(slow))
    expect(Buffer.concat(batches.flat()).equals(Buffer.concat(chunks))).toBe(true)
    expect(Math.max(...batches.map(({ length }) => length))).toBeLessThan(70)
  })
  await fc.assert(property, { numRuns: 50 })
})

it('so does the client of a chunked HTTP response', async () => {
  let sent: Buffer[] = []
  await using server = createServer((_, response) => Readable.from(sent).pipe(limitWrites(response)))
  await once(server.listen(0, '127.0.0.1'), 'listening')
  const property = fc.property(runs.map(chunksOf), async (chunks) => {
    sent = chunks
    const response = await fetch(`http://127.0.0.1:${(server.address() as AddressInfo).port}`)
    expect(Buffer.concat(chunks).equals(await response.bytes())).toBe(true)
  })
  await fc.assert(property, { numRuns: 50 })
})

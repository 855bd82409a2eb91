/** Digests are recomputed in small steps, while records go on changing. */
import { hash } from 'node:crypto'
import * as fc from 'fast-check'
import { expect, it } from 'vitest'
import { Positions } from '../../../../agent/engine/catalog/positions.ts'
import { POSITIONS_MAX, SLICES } from '../../../../protocols/records/exchange.ts'

const keyOf = (publisher: number) => new Uint8Array(32).fill(publisher)

/** Publishers whose records are numbered from 0 up to their size. */
function catalog(sizes: number[]) {
  const work = { ids: 0 }
  const positions = new Positions(([publisher = 0], slice) => {
    const [ids, size]: [string[], number] = [[], sizes[publisher] ?? 0]
    for (let nth = slice ?? 0; nth < size && ids.length <= POSITIONS_MAX; nth += slice === undefined ? 1 : SLICES)
      ids.push(hash('sha256', `${nth}`))
    work.ids += ids.length
    return ids
  })
  for (const publisher of sizes.keys()) positions.changed(keyOf(publisher))
  return { positions, work }
}

it('rereads about a thousand ids at most in one step', () => {
  const { positions, work } = catalog([...Array.from({ length: 20 }, () => 1_000), 20_000])
  for (const _step of positions.recount()) {
    expect(work.ids).toBeLessThanOrEqual(POSITIONS_MAX + 1)
    work.ids = 0
  }
  expect(positions.publishers([19, 20]).map(({ count }) => count)).toEqual([1_000, 20_000])
})

it('forgets a publisher that came and left between two recounts, and still drops one that was counted', () => {
  const sizes = [1]
  const { positions } = catalog(sizes)
  Array.from(positions.recount())
  sizes[0] = 0
  for (let publisher = 0; publisher < 200; publisher++) {
    positions.changed(keyOf(publisher))
    positions.left(keyOf(publisher))
  }
  // One step for that publisher, and one for its bucket.
  expect(Array.from(positions.recount())).toHaveLength(2)
  expect(positions.publishers([0, 1])).toEqual([])
})

it('ends with the right digests, however changes and recounts overlap or are abandoned', async () => {
  const resize = fc.record({ size: fc.constantFrom(0, 1, POSITIONS_MAX, POSITIONS_MAX + 1, POSITIONS_MAX + 9) })
  const advance = fc.record({ call: fc.nat(2), steps: fc.constantFrom(1, 600, 2_000) })
  await fc.assert(
    fc.property(fc.array(fc.oneof(resize, advance), { minLength: 8, maxLength: 20 }), (events) => {
      const sizes = [POSITIONS_MAX + 1]
      const { positions } = catalog(sizes)
      const calls = new Map<number, Generator<void>>()
      for (const event of events) {
        if ('size' in event) {
          const [from, to] = [Math.min(event.size, sizes[0] ?? 0), Math.max(event.size, sizes[0] ?? 0)]
          sizes[0] = event.size
          for (let nth = from; nth < to; nth++) positions.changed(keyOf(0), nth % SLICES)
          continue
        }
        const call = calls.get(event.call) ?? positions.recount()
        calls.set(event.call, call)
        for (let step = 0; step < event.steps; step++) if (call.next().done) calls.delete(event.call)
      }
      const fresh = catalog(sizes).positions
      for (const call of [positions.recount(), calls.get(0) ?? [], fresh.recount()]) Array.from(call)
      expect(positions.bucketDigests()).toEqual(fresh.bucketDigests())
    }),
  )
})

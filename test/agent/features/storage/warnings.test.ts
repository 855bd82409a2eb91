/** Warnings about room: silent when there is some, and otherwise saying what to do. */
import { describe, expect, it } from 'vitest'
import { diskWarnings, type StorageCondition, storageWarnings } from '../../../../agent/features/storage/warnings.ts'
import { pin } from '../../tools/api/fake-storage.ts'

const GIB = 2 ** 30
const well: StorageCondition = {
  passedThrough: { count: 0, lastBytes: GIB, lastMs: undefined },
  quotaBytes: 20 * GIB,
  keptBytes: 5 * GIB,
  freeBytes: GIB / 2,
  pins: [pin],
  now: 10_000_000,
}
const warnings = (condition: Partial<StorageCondition>) => storageWarnings({ ...well, ...condition })

it('there are none while there is room', () => {
  expect(warnings({})).toEqual([])
  expect(warnings({ passedThrough: { count: 1, lastBytes: GIB, lastMs: well.now }, freeBytes: 2 * GIB })).toEqual([])
  expect(warnings({ passedThrough: { count: 3, lastBytes: GIB, lastMs: well.now - 2 * 60 * 60_000 } })).toEqual([])
})

it('tell of a quota that is full of what must stay', () => {
  expect(warnings({ keptBytes: 19.5 * GIB })).toEqual([
    {
      code: 'content.full',
      message: 'almost no space is left for fetched content: 19.5 GiB of the 20.0 GiB quota is published or pinned',
      next: expect.stringMatching(/Raise `quota`.*agent pin rm/) as string,
    },
  ])
})

it('tell of what was handed to Nix without being kept, for an hour', () => {
  const [warning] = warnings({ passedThrough: { count: 2, lastBytes: GIB, lastMs: well.now - 1_000 } })
  expect(warning?.message).toContain('2 downloads were passed to Nix without caching them')
  expect(warning?.next).toContain('agent gc --all')
  const [full] = warnings({ passedThrough: { count: 1, lastBytes: GIB, lastMs: well.now }, keptBytes: 20 * GIB })
  expect(full).toMatchObject({
    message: expect.stringContaining('1 download was passed to Nix without caching it') as string,
    next: expect.stringContaining('Raise `quota`') as string,
  })
})

it('tell of pins of which a part is gone', () => {
  expect(warnings({ pins: [pin, { ...pin, name: 'site', missing: 2, parts: 3 }] })).toMatchObject([
    {
      code: 'pins.incomplete',
      message: expect.stringContaining('site (2 of 3)') as string,
      next: `\`agent pin ${pin.cid} --network ${pin.network}\` fetches them again.`,
    },
  ])
})

describe('a disk', () => {
  const disk = (freeBytes: number | undefined) => diskWarnings('/state', freeBytes)
  it('is told of before it is full, and when it is', () => {
    expect(disk(undefined)).toEqual([])
    expect(disk(30 * 2 ** 20)).toMatchObject([{ code: 'disk.low', message: expect.stringContaining('30.0 MiB free') }])
    expect(disk(4_096)).toMatchObject([{ code: 'disk.full', message: expect.stringContaining('/state is full') }])
  })
})

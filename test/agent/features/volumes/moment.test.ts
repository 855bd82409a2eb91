/** Which snapshot `db@WHAT` means, when members have chosen labels to confuse it. */
import { expect, it } from 'vitest'
import { snapshotAt, snapshotNamed } from '../../../../agent/features/volumes/commands/moment.ts'
import type { VolumeView } from '../../../../agent/features/volumes/schemas.ts'

const nth = (count: number) => `0123456789abcdef-${count}`
const volume = {
  ref: 'db',
  snapshots: [{ name: nth(3), label: nth(1) }, { name: nth(2), label: 'nas' }, { name: nth(1) }],
  branches: [{ name: 'nas', snapshot: nth(1) }],
} as VolumeView

it('lets no label stand in for another snapshot’s own name', () => {
  expect(snapshotNamed(volume, nth(1))?.name).toBe(nth(1))
})

it('does not choose between a label and a branch', () => {
  expect(() => snapshotNamed(volume, 'nas')).toThrow('db@nas is both a named snapshot and a branch')
})

it('takes a label for a time only if it is the day of its snapshot', () => {
  const takenMs = new Date(2026, 11, 24, 12).getTime()
  const at = (label: string) =>
    snapshotAt({ ...volume, snapshots: [{ name: nth(1), label, takenMs }] } as VolumeView, label)
  expect(at('2026-12-24').name).toBe(nth(1))
  for (const label of ['yesterday', '2h', '2026-12-25']) expect(() => at(label)).toThrow('both a time and the name')
})

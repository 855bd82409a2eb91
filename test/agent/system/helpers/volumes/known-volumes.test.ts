/** The names that the root helper remembers for each user's Podman. */
import { mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { KnownVolumes } from '../../../../../agent/system/helpers/volumes/known-volumes.ts'

it('makes room for a user at the cost of the one with the most names, whose subordinate ids count as one', async () => {
  const directory = mkdtempSync(join(tmpdir(), 'undernet-known-'))
  onTestFinished(() => rmSync(directory, { recursive: true }))
  const names = (count: number) => Array.from({ length: count }, (_, nth) => `v${nth}`)
  const known = new KnownVolumes(directory)
  for (let uid = 2 ** 31; uid < 2 ** 31 + 10; uid++) await known.add(String(uid), names(500))
  await known.add('1000', names(1_000))
  await known.add(String(2 ** 31 + 10), names(500))
  const restarted = new KnownVolumes(directory)
  expect(restarted.of('1000')).toEqual(names(1_000))
  expect(restarted.of(String(2 ** 31 + 10))).toEqual([])
})

/** A mount table that a user has made huge. */
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { mountLines, unescapedPath } from '../../../../agent/linux/files/mount-table.ts'

it('cuts an overlong path, but keeps the fields and lines after it', () => {
  const directory = mkdtempSync(join(tmpdir(), 'undernet-mount-table-'))
  onTestFinished(() => rmSync(directory, { recursive: true }))
  const lineFor = (point: string) => `30 1 0:40 / ${point} rw - fuse x rw,user_id=985,group_id=985`
  const usual = Array.from({ length: 5_000 }, (_, nth) => lineFor(`/mnt/${nth}`))
  writeFileSync(join(directory, 'table'), `${[lineFor('/\\040'.repeat(2 ** 21)), ...usual].join('\n')}\n`)
  const [long = '', ...rest] = mountLines(join(directory, 'table'))
  expect(long.length).toBeLessThan(20_000)
  expect(long).toMatch(/ rw - fuse x rw,user_id=985,group_id=985$/)
  expect(rest).toEqual(usual)
})

it('restores spaces and UTF-8 in a path', () => {
  expect(unescapedPath(Buffer.from('/mnt/caf\u00e9\\040bar').toString('latin1'))).toBe('/mnt/café bar')
})

/** Listing a large directory of a snapshot page by page. */
import { writeFileSync } from 'node:fs'
import { mkdtempDisposable, opendir } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it, vi } from 'vitest'
import { listFiles } from '../../../../agent/system/helpers/volumes/files.ts'

vi.mock('node:fs/promises', { spy: true })

/** Uses only a part of each page, as happens when it does not fit in a reply. */
async function namesIn(root: string): Promise<string[]> {
  const names: string[] = []
  for (;;) {
    const page = await listFiles(root, [], names.at(-1))
    if (page.length === 0) return names
    names.push(...page.slice(0, 500).map(({ name }) => name))
  }
}

it('gives every reader all names without reading the directory for each page', async () => {
  await using root = await mkdtempDisposable(join(tmpdir(), 'listing-'))
  const names = Array.from({ length: 3_000 }, (_, nth) => `file-${nth}`).sort()
  for (const name of names) writeFileSync(join(root.path, name), '')
  expect(await namesIn(root.path)).toEqual(names)
  expect(opendir).toHaveBeenCalledTimes(3)
  expect(await Promise.all([namesIn(root.path), namesIn(root.path)])).toEqual([names, names])
  await listFiles(root.path, [])
  writeFileSync(join(root.path, 'a'), '')
  expect((await listFiles(root.path, []))[0]?.name).toBe('a')
})

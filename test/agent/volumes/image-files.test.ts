/** The room on the disk of the images. */
import { mkdtempDisposable, statfs, truncate, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it } from 'vitest'
import { ImageFiles } from '../../../agent/volumes/disk/image-files.ts'

it('does not count the holes that fstrim leaves in an image as free', async () => {
  await using directory = await mkdtempDisposable(join(tmpdir(), 'image-files-'))
  const files = await ImageFiles.open(directory.path)
  expect((await files.room()).freeBytes).toBeGreaterThan(0)
  const { blocks, bsize } = await statfs(directory.path)
  const image = files.pathOf('0'.repeat(32))
  await writeFile(image, '')
  await truncate(image, blocks * bsize)
  expect((await files.room()).freeBytes).toBe(0)
})

/** The room on the disk of the images, and their layout. */
import { mkdtempDisposable, statfs, truncate, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it, onTestFinished, vi } from 'vitest'
import { IMAGE_BYTES_MIN } from '../../../../../agent/system/helpers/volumes/disks.ts'
import { ImageFiles } from '../../../../../agent/system/helpers/volumes/image-files.ts'
import { run } from '../../../../../agent/system/helpers/volumes/programs.ts'
import { needs } from '../../../../support/needs.ts'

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

it('has sectors of 4 KiB, also where mkfs.btrfs would choose the larger pages of a Pi 5', needs('btrfs'), async () => {
  await using directory = await mkdtempDisposable(join(tmpdir(), 'image-files-'))
  // Of two such options, the last one counts.
  const onPi = `#!/bin/sh\nPATH='${process.env.PATH}' exec mkfs.btrfs --sectorsize 16384 "$@"`
  await writeFile(join(directory.path, 'mkfs.btrfs'), onPi, { mode: 0o755 })
  vi.stubEnv('PATH', `${directory.path}:${process.env.PATH}`)
  onTestFinished(() => void vi.unstubAllEnvs())
  const [files, id] = [await ImageFiles.open(directory.path), '0'.repeat(32)]
  await files.create(id, IMAGE_BYTES_MIN)
  expect(await run('btrfs', 'inspect-internal', 'dump-super', files.pathOf(id))).toMatch(/^sectorsize\s+4096$/m)
})

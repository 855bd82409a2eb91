/**
 * The directory of image files, and the room on its disk. Images are fully allocated, because btrfs turns read-only when a write to its device
 * fails. An image gets its name only when it is complete.
 */
import { chmod, open, readdir, readFile, rename, rm, stat, statfs, truncate } from 'node:fs/promises'
import { join } from 'node:path'
import { AgentError } from '../../../base/error.ts'
import { Turns } from '../../../base/turns.ts'
import type { Disks } from './disks.ts'
import { allocate, avoidCopyOnWrite, ignoring } from './kernel.ts'
import { run } from './programs.ts'

const MIB = 1024 * 1024
/** Each takes a loop device and kernel threads. */
const IMAGES_MAX = 256
/** Images leave this much of the disk to the rest of the machine. */
const SPARE = { share: 0.05, bytesMin: 32 * MIB, bytesMax: 2048 * MIB }
/**
 * Each file ends with this many zeros, outside btrfs and outside the sizes here. udev looks for RAID superblocks at the end of a device, and a file
 * in the volume must not put one there.
 */
const TAIL_BYTES = 2 * MIB
/**
 * A second copy of the metadata in the same file would cost room and time; the copies are on other machines. All of those need the same sectors, or a
 * snapshot's clones would be unaligned there. Before 6.7, mkfs.btrfs takes the page size, which is 16 KiB on a Raspberry Pi 5.
 */
const LAYOUT = ['--metadata', 'single', '--data', 'single', '--sectorsize', '4096']
const STAT_BLOCK_BYTES = 512
const BTRFS_MAGIC = 0x9123683e

export class ImageFiles {
  readonly #directory: string
  /** Two allocations must not count on the same room. */
  readonly #allocations = new Turns()

  private constructor(directory: string) {
    this.#directory = directory
  }

  static async open(directory: string): Promise<ImageFiles> {
    await chmod(directory, 0o700)
    if ((await statfs(directory)).type === BTRFS_MAGIC) await avoidCopyOnWrite(directory)
    for (const name of await readdir(directory)) if (/^[0-9a-f]{32}\.new$/.test(name)) await rm(join(directory, name))
    return new ImageFiles(directory)
  }

  pathOf(id: string): string {
    return join(this.#directory, `${id}.img`)
  }

  async sizeOf(id: string): Promise<number | undefined> {
    const stats = await stat(this.pathOf(id)).catch(ignoring('ENOENT'))
    return stats && stats.size - TAIL_BYTES
  }

  async room(): ReturnType<Disks['room']> {
    const images = []
    // `fstrim` gives an image's unused room back to the disk, but the volume still counts on it.
    let holeBytes = 0
    for (const name of await readdir(this.#directory)) {
      const id = /^([0-9a-f]{32})\.img$/.exec(name)?.[1]
      const stats = id === undefined ? undefined : await stat(this.pathOf(id)).catch(ignoring('ENOENT'))
      if (id === undefined || stats === undefined) continue
      images.push({ id, sizeBytes: stats.size - TAIL_BYTES })
      holeBytes += Math.max(0, stats.size - stats.blocks * STAT_BLOCK_BYTES)
    }
    const { bavail, blocks, bsize } = await statfs(this.#directory)
    const spareBytes = Math.min(Math.max(blocks * bsize * SPARE.share, SPARE.bytesMin), SPARE.bytesMax) + TAIL_BYTES
    const count = images.length + (await countDeleted())
    return {
      freeBytes: count < IMAGES_MAX ? Math.max(0, Math.floor(bavail * bsize - spareBytes - holeBytes)) : 0,
      images,
    }
  }

  create(id: string, sizeBytes: number): Promise<void> {
    return this.#allocations.take(async () => {
      await this.#requireRoom(sizeBytes)
      const draft = join(this.#directory, `${id}.new`)
      try {
        await allocate(draft, sizeBytes)
        await run('mkfs.btrfs', '--quiet', '--nodiscard', ...LAYOUT, draft)
        await allocate(draft, sizeBytes + TAIL_BYTES)
        await rename(draft, this.pathOf(id))
      } finally {
        await rm(draft, { force: true })
      }
      await this.#sync()
    })
  }

  grow(id: string, fromBytes: number, toBytes: number): Promise<void> {
    return this.#allocations.take(async () => {
      await this.#requireRoom(toBytes - fromBytes)
      await allocate(this.pathOf(id), toBytes + TAIL_BYTES).catch(async (error) => {
        await truncate(this.pathOf(id), fromBytes + TAIL_BYTES)
        throw error
      })
    })
  }

  /** Call once btrfs has given up what lies beyond `toBytes`. */
  async shrink(id: string, toBytes: number): Promise<void> {
    await using file = await open(this.pathOf(id), 'r+')
    await file.write(Buffer.alloc(TAIL_BYTES), 0, TAIL_BYTES, toBytes)
    await file.sync()
    await file.truncate(toBytes + TAIL_BYTES)
  }

  async remove(id: string): Promise<void> {
    await rm(this.pathOf(id), { force: true })
    await this.#sync()
  }

  async #requireRoom(bytes: number): Promise<void> {
    const { freeBytes } = await this.room()
    if (bytes <= freeBytes) return
    const [free, needed] = [Math.floor(freeBytes / MIB), Math.ceil(bytes / MIB)]
    throw new AgentError('limit', `${this.#directory} has room for ${free} MiB, and the volume needs ${needed} MiB`, {
      next: 'Free some room on that disk, or choose a smaller size.',
    })
  }

  async #sync(): Promise<void> {
    await using directory = await open(this.#directory)
    await directory.sync()
  }
}

/** Removed images that still have their loop device, because a process keeps the volume mounted in a namespace of its own. */
async function countDeleted(): Promise<number> {
  const devices = (await readdir('/sys/block').catch(ignoring('ENOENT'))) ?? []
  const fileOf = (device: string) => readFile(`/sys/block/${device}/loop/backing_file`, 'utf8').catch(() => '')
  const files = await Promise.all(devices.map(fileOf))
  return files.filter((file) => /\/[0-9a-f]{32}\.img \(deleted\)\n$/.test(file)).length
}

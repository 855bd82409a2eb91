/**
 * Makes newly written files durable. A few get an fsync each, which waits for nothing else. Many get one syncfs for each
 * file system, because a thousand fsyncs take seconds.
 */
import { closeSync, fsync, statfsSync } from 'node:fs'
import { promisify } from 'node:util'

/** Up to this many files get an fsync each. */
const FEW = 32
/** From statfs(2). The kernel does not pass syncfs on to a FUSE server. */
const FUSE_TYPE = 0x6573_5546

export type SyncFs = (fd: number) => Promise<void>
/** `isWhole` once a file has been closed without an fsync. */
type Device = { fds: number[]; canSyncWhole: boolean; isWhole: boolean }

/** Undefined for few files, since loading libc would take longer than it saves, and on machines without it. */
export async function syncFsFor(fileCount: number): Promise<SyncFs | undefined> {
  const libc = fileCount > FEW ? (await import('../libc.ts')).libc : undefined
  if (libc === undefined) return undefined
  const syncfs = promisify(libc.declare('int syncfs(int fd)').async)
  return async (fd) => {
    // errno belongs to another thread.
    if ((await syncfs(fd)) !== 0) throw new Error('the disk could not store the files that were written')
  }
}

export class FileSyncs {
  readonly #syncFs: SyncFs | undefined
  readonly #devices = new Map<number, Device>()

  constructor(syncFs: SyncFs | undefined) {
    this.#syncFs = syncFs
  }

  /** Whether more files would keep too many descriptors open. */
  get isFull(): boolean {
    return this.#devices.values().some(({ fds }) => fds.length > FEW)
  }

  /** Takes over the descriptor of a file on the device `dev`. */
  add(fd: number, dev: number): void {
    const device = this.#devices.getOrInsertComputed(dev, () => ({
      fds: [],
      canSyncWhole: this.#syncFs !== undefined && statfsSync(`/proc/self/fd/${fd}`).type !== FUSE_TYPE,
      isWhole: false,
    }))
    if (device.canSyncWhole && device.fds.length === FEW) {
      device.isWhole = true
      closeSync(fd)
    } else device.fds.push(fd)
  }

  /** Closes the descriptors. Call it once. */
  async sync(): Promise<void> {
    const devices = [...this.#devices.values()]
    // syncfs reports the errors since its descriptor was opened, so it gets the oldest.
    const syncs = devices.flatMap(({ fds, isWhole }) =>
      isWhole ? fds.slice(0, 1).map(async (fd) => await this.#syncFs?.(fd)) : fds.map((fd) => promisify(fsync)(fd)),
    )
    await Promise.allSettled(syncs)
    for (const fd of devices.flatMap(({ fds }) => fds)) closeSync(fd)
    await Promise.all(syncs)
  }
}

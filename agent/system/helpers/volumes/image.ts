/**
 * One volume's btrfs image; disks.ts says what each method promises. All state is on disk or in the mount table, so the helper can be killed at
 * any moment. In the image:
 *
 *     live              the writable tree
 *     snapshots/NAME    read-only, and complete
 *     next-*, incoming/ being made; leftovers are deleted, and are in nobody's way if that fails
 *
 * The image is mounted at MOUNTS/images/ID for root alone, and `live` at MOUNTS/UID/ID for each user.
 */
import { randomUUID } from 'node:crypto'
import { chmod, lstat, mkdir, readdir, readFile, rename, rmdir, statfs, writeFile } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import type { Writable } from 'node:stream'
import { pipeline } from 'node:stream/promises'
import { untilAborted } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { every } from '../../../base/loop.ts'
import { Turns } from '../../../base/turns.ts'
import { mountLines, unescapedPath } from '../../../linux/files/mount-table.ts'
import type { ImageState } from './disks.ts'
import type { ImageFiles } from './image-files.ts'
import * as kernel from './kernel.ts'
import { codeOf, ignoring, type Subvolume } from './kernel.ts'
import { launch, run } from './programs.ts'
import { checkSendStream } from './send-stream.ts'
import { openUserNamespace } from './user-ids.ts'

/** `nosymfollow` keeps `btrfs receive` and files.ts inside a snapshot. With `discard`, btrfs would give the allocated room back. */
const MOUNT_OPTIONS = 'loop,nodev,nosuid,noexec,nosymfollow,noatime,nodiscard'
const SNAPSHOTS_MAX = 1_024
/** Users to whom one volume is exposed at once. */
const USERS_MAX = 8
/** btrfs rounds its size down to a sector, which is at most this. */
const SECTOR_BYTES_MAX = 64 * 1024
/** btrfs creates smaller file systems, but resizes none to less. */
const RESIZED_MIB_MIN = 256
const FIFO_CHECK_MS = 500

export class Image {
  readonly #id: string
  readonly #files: ImageFiles
  readonly #mounts: string
  readonly #top: string
  readonly #live: string
  readonly #changes = new Turns()
  readonly #receipts = new Turns()
  /** Running sends and receives, with the snapshots that they need. */
  readonly #transfers = new Set<{ names: (string | undefined)[]; stop: AbortController; ended: Promise<unknown> }>()
  /** By name. Read when the image is first used. */
  #snapshots: Map<string, Subvolume> | undefined

  constructor(id: string, files: ImageFiles, mounts: string) {
    this.#id = id
    this.#files = files
    this.#mounts = mounts
    this.#top = join(mounts, 'images', id)
    this.#live = join(this.#top, 'live')
  }

  get isOpen(): boolean {
    return this.#snapshots !== undefined
  }

  async mount(sizeBytes: number | undefined): Promise<ImageState> {
    if (sizeBytes !== undefined)
      await this.#changes.take(async () => {
        if ((await this.#files.sizeOf(this.#id)) === undefined) await this.#files.create(this.#id, sizeBytes)
        await this.#open()
        await this.#resize(sizeBytes)
      })
    const snapshots = await this.#opened()
    const { blocks, bfree, bavail, bsize } = await statfs(this.#top)
    return {
      sizeBytes: await this.#size(),
      usedBytes: (blocks - bfree) * bsize,
      freeBytes: bavail * bsize,
      hasLive: await exists(this.#live),
      hasSubvolumes: (await kernel.hasSubvolumes(this.#live).catch(ignoring('ENOENT'))) ?? false,
      snapshots: [...snapshots].map(([name, { createdMs }]) => ({ name, createdMs })),
    }
  }

  checkOut(from: string | undefined): Promise<void> {
    return this.#change(async () => {
      if (from !== undefined) this.#snapshot(from)
      await this.#hide()
      await this.#clearNext()
      const next = join(this.#top, `next-${randomUUID()}`)
      if (from === undefined) {
        await kernel.createSubvolume(next)
        await chmod(next, 0o755)
      } else await kernel.snapshotSubvolume(this.#pathOf(from), next, 'writable')
      await ((await exists(this.#live)) ? kernel.exchange(next, this.#live) : rename(next, this.#live))
      await this.#clearNext()
      await kernel.commit(this.#top)
    })
  }

  expose(uid: number): Promise<string> {
    return this.#change(async () => {
      await this.#requireLive()
      const path = join(this.#mounts, String(uid), this.#id)
      if (await isMounted(path)) return path
      if ((await this.#exposures()).length >= USERS_MAX)
        throw new AgentError('taken', `the volume is mounted for ${USERS_MAX} users already`)
      await using namespace = uid === 0 ? undefined : await openUserNamespace(uid)
      await mkdir(path, { recursive: true })
      await kernel.admit(dirname(path), uid)
      await kernel.bindMount(this.#live, path, namespace?.fd)
      return path
    })
  }

  hide(): Promise<void> {
    return this.#changes.take(() => this.#hide())
  }

  seal(): Promise<void> {
    return this.#change(async () => {
      await this.#requireLive()
      await kernel.makeReadOnly(this.#live)
    })
  }

  discard(): Promise<void> {
    return this.#change(async () => {
      await this.#hide()
      await deleteIfThere(this.#live)
      await kernel.commit(this.#top)
    })
  }

  snapshot(name: string, unlessSameAs: string | undefined): Promise<boolean> {
    return this.#change(async (snapshots) => {
      await this.#requireLive()
      const last = unlessSameAs === undefined ? undefined : snapshots.get(unlessSameAs)
      // The first look can save a commit; only the second sees all writes.
      if (last && (await this.#isSameAs(last))) {
        await kernel.commit(this.#top)
        if (await this.#isSameAs(last)) return false
      }
      await this.#keep(this.#live, name)
      return true
    })
  }

  /** Does not end `output`. */
  send(name: string, parent: string | undefined, output: Writable, signal: AbortSignal): Promise<void> {
    return this.#transfer([name, parent], signal, async (stopped) => {
      const from = parent === undefined ? [] : ['-p', this.#pathOf(parent)]
      const sender = launch('btrfs', ['--quiet', 'send', '--proto', '1', ...from, this.#pathOf(name)], stopped)
      const broken = await pipeline(sender.output, output, { end: false, signal: stopped }).catch((error) => error)
      sender.output.destroy()
      const failure = (await sender.done) ?? broken
      // Two threads of btrfs complain at once, in either order.
      if (failure?.message.includes('File name too long'))
        throw new AgentError('failed', 'the volume has a path over 4,095 bytes, which btrfs cannot copy', {
          next: 'Shorten or delete it. In the volume, `find . | awk "length > 4000"` shows it.',
        })
      if (failure) throw failure
    })
  }

  /** One at a time, so that two streams cannot claim the same UUID. */
  receive(name: string, parent: string | undefined, stream: AsyncIterable<Uint8Array>, signal: AbortSignal) {
    return this.#receipts.take(() =>
      this.#transfer([parent], signal, async (stopped) => {
        this.#requireNew(name)
        await this.#clearIncoming()
        // A receiver that outlived a killed helper has another directory.
        const directory = join(this.#top, 'incoming', randomUUID())
        await mkdir(directory)
        try {
          await this.#unpack(stream, name, parent, directory, stopped)
          // btrfs takes a stream that is cut between two commands for complete, so what it made counts only from here.
          await this.#changes.take(async () => {
            stopped.throwIfAborted()
            await this.#keep(join(directory, name), name)
          })
        } finally {
          await this.#clearIncoming()
          await kernel.commit(this.#top)
        }
      }),
    )
  }

  prune(names: readonly string[]): Promise<void> {
    return this.#change(async (snapshots) => {
      let busy: string | undefined
      for (const name of names.filter((each) => snapshots.has(each))) {
        const subvolume = snapshots.get(name)
        if ([...this.#transfers].some((transfer) => transfer.names.includes(name))) busy = name
        else if (subvolume) {
          snapshots.delete(name)
          await deleteIfThere(this.#pathOf(name)).catch((error) => {
            snapshots.set(name, subvolume)
            throw error
          })
        }
      }
      await kernel.commit(this.#top)
      if (busy !== undefined) throw new AgentError('taken', `a transfer still needs the snapshot ${busy}`)
    })
  }

  async destroy(): Promise<void> {
    await this.hide()
    const transfers = [...this.#transfers]
    for (const { stop } of transfers) stop.abort()
    await Promise.allSettled(transfers.map(({ ended }) => ended))
    await this.#changes.take(async () => {
      await this.#hide()
      this.#snapshots = undefined
      await removeMount(this.#top, 'now')
      await this.#files.remove(this.#id)
    })
  }

  /** The directory of a snapshot, for reading. */
  async rootOf(name: string): Promise<string> {
    await this.#opened()
    this.#snapshot(name)
    return this.#pathOf(name)
  }

  #change<T>(work: (snapshots: Map<string, Subvolume>) => Promise<T>): Promise<T> {
    return this.#changes.take(async () => work(await this.#open()))
  }

  /** Does not wait for changes if the image is open. */
  async #opened(): Promise<Map<string, Subvolume>> {
    return ((await isMounted(this.#top)) && this.#snapshots) || this.#changes.take(() => this.#open())
  }

  async #open(): Promise<Map<string, Subvolume>> {
    if (!(await isMounted(this.#top))) {
      this.#snapshots = undefined
      const sizeBytes = await this.#size()
      // Copying makes holes, and so does `fstrim` in a container. An image with holes is still better than none.
      await kernel.allocate(this.#files.pathOf(this.#id), sizeBytes).catch(ignoring('ENOSPC'))
      await mkdir(this.#top, { recursive: true })
      // If another mount namespace still holds the image, this reuses its loop device. The device goes with the last mount.
      await run('mount', '-t', 'btrfs', '-o', MOUNT_OPTIONS, this.#files.pathOf(this.#id), this.#top)
    }
    if (this.#snapshots) return this.#snapshots
    // This avoids caching everything twice, where the disk allows it.
    await kernel.useDirectIo(this.#device()).catch(ignoring('EINVAL'))
    // `fstrim` would give the image's free room back to the disk, where other programs could take it. A container cannot write there.
    await writeFile(`/sys/block/${basename(this.#device())}/queue/discard_max_bytes`, '0').catch(
      ignoring('EROFS', 'ENOENT'),
    )
    // mkfs sets aside 8 MiB for metadata. If files took all the rest, that would not do for a snapshot.
    if (!(await exists(join(this.#top, 'snapshots')))) await kernel.moveMetadata(this.#top)
    for (const name of ['snapshots', 'incoming']) await mkdir(join(this.#top, name), { recursive: true })
    await this.#clearNext()
    await this.#clearIncoming()
    const snapshots = new Map<string, Subvolume>()
    for (const name of await readdir(join(this.#top, 'snapshots')))
      snapshots.set(name, await kernel.subvolumeAt(this.#pathOf(name)))
    this.#snapshots = snapshots
    return snapshots
  }

  /** The loop device. Also checks `nosymfollow`, which old kernels ignore. */
  #device(): string {
    const own = mountLines().filter((each) => unescapedPath(each.split(' ')[4] ?? '') === this.#top)
    const line = own.toArray().at(-1) ?? ''
    const device = /,nosymfollow\b.* - btrfs (\/dev\/loop\d+) /.exec(line)?.[1]
    if (device === undefined) throw new AgentError('failed', 'volumes need Linux 5.15 or later')
    return device
  }

  async #size(): Promise<number> {
    const sizeBytes = await this.#files.sizeOf(this.#id)
    if (sizeBytes === undefined)
      throw new AgentError('not-found', `this machine has no image of the volume ${this.#id}`)
    return sizeBytes
  }

  /** The file is never smaller than the file system. The next call finishes one that was interrupted. */
  async #resize(sizeBytes: number): Promise<void> {
    const [fileBytes, { blocks, bsize }] = [await this.#size(), await statfs(this.#top)]
    if (fileBytes === sizeBytes && sizeBytes - blocks * bsize < SECTOR_BYTES_MAX) return
    if (sizeBytes < RESIZED_MIB_MIN * 2 ** 20)
      throw new AgentError('usage', `the new size of a volume must be at least ${RESIZED_MIB_MIN} MiB`)
    const device = this.#device()
    if (sizeBytes > fileBytes) await this.#files.grow(this.#id, fileBytes, sizeBytes)
    await kernel.rereadLoopSize(device)
    await kernel.resizeFileSystem(this.#top, sizeBytes).catch((cause) => {
      if (codeOf(cause) !== 'ENOSPC') throw cause
      throw new AgentError('limit', 'the volume cannot shrink to that size', { cause, next: 'Choose a larger size.' })
    })
    await this.#files.shrink(this.#id, sizeBytes)
    await kernel.rereadLoopSize(device)
  }

  async #exposures(): Promise<string[]> {
    const users = (await readdir(this.#mounts)).filter((name) => /^\d+$/.test(name))
    const paths: string[] = []
    for (const path of users.map((uid) => join(this.#mounts, uid, this.#id))) if (await exists(path)) paths.push(path)
    return paths
  }

  async #hide(): Promise<void> {
    for (const path of await this.#exposures())
      await removeMount(path, 'if-unused').catch((cause) => {
        if (codeOf(cause) !== 'EBUSY') throw cause
        throw new AgentError('taken', `a process is using ${path}`, { next: `\`sudo fuser -vm ${path}\` shows which.` })
      })
  }

  /** Transaction numbers say nothing about subvolumes that are not a snapshot of one another. */
  async #isSameAs(snapshot: Subvolume): Promise<boolean> {
    const live = await kernel.subvolumeAt(this.#live)
    const isRelated = snapshot.parentUuid === live.uuid || live.parentUuid === snapshot.uuid
    return isRelated && live.changedIn === snapshot.changedIn
  }

  async #keep(source: string, name: string): Promise<void> {
    this.#requireNew(name)
    await kernel.snapshotSubvolume(source, this.#pathOf(name), 'read-only')
    this.#snapshots?.set(name, await kernel.subvolumeAt(this.#pathOf(name)))
  }

  async #transfer(names: (string | undefined)[], signal: AbortSignal, work: (stopped: AbortSignal) => Promise<void>) {
    await this.#opened()
    for (const name of names) if (name !== undefined) this.#snapshot(name)
    signal.throwIfAborted()
    const stop = new AbortController()
    const transfer = { names, stop, ended: work(AbortSignal.any([signal, stop.signal])) }
    this.#transfers.add(transfer)
    await transfer.ended.finally(() => this.#transfers.delete(transfer))
  }

  async #unpack(
    stream: AsyncIterable<Uint8Array>,
    name: string,
    parent: string | undefined,
    directory: string,
    signal: AbortSignal,
  ): Promise<void> {
    const checked = checkSendStream(stream, {
      name,
      parentUuid: parent === undefined ? undefined : this.#snapshot(parent).streamUuid,
      takenUuids: new Set([...(this.#snapshots?.values() ?? [])].flatMap(({ uuid, streamUuid }) => [uuid, streamUuid])),
    })
    const refused = new AbortController()
    const words = ['--quiet', 'receive', '--chroot', '-e', '-m', this.#top, directory]
    const receiver = launch('btrfs', words, AbortSignal.any([signal, refused.signal]))
    receiver.output.resume()
    const feed = async () => {
      for await (const commands of checked) {
        const failure = await new Promise((resolve) => receiver.input.write(commands, resolve))
        if (failure) return
      }
      receiver.input.end()
    }
    const fed = feed().catch((error) => refused.abort(error))
    // A stream can clone from a FIFO, and `btrfs receive` would wait for ever to open it. Only the kernel knows what a path in the parent is.
    const checkWait = async () => {
      const place = await readFile(`/proc/${receiver.pid}/wchan`, 'utf8').catch(() => '')
      if (/^(wait_for_partner|fifo_open)/.test(place))
        refused.abort(new AgentError('corrupt', "the snapshot's stream copies from a FIFO"))
    }
    const watch = every(FIFO_CHECK_MS, checkWait)
    const failure = await receiver.done
    watch[Symbol.dispose]()
    if (!failure) await untilAborted(fed, signal)
    signal.throwIfAborted()
    refused.signal.throwIfAborted()
    if (failure?.code === 'limit')
      throw new AgentError('limit', 'no room for the new state beside the old one', {
        next: 'Free some space on the disk that has the images of volumes.',
      })
    if (failure) throw failure.code === 'failed' ? new AgentError('corrupt', failure.message) : failure
  }

  async #clearNext(): Promise<void> {
    for (const name of await readdir(this.#top))
      if (name.startsWith('next')) await kernel.deleteSubvolume(join(this.#top, name)).catch(reportLeftover)
  }

  async #clearIncoming(): Promise<void> {
    const incoming = join(this.#top, 'incoming')
    const clear = async (directory: string) => {
      for (const name of await readdir(directory)) await kernel.deleteSubvolume(join(directory, name))
      await rmdir(directory)
    }
    for (const name of await readdir(incoming)) await clear(join(incoming, name)).catch(reportLeftover)
  }

  #pathOf(snapshot: string): string {
    return join(this.#top, 'snapshots', snapshot)
  }

  #snapshot(name: string): Subvolume {
    const snapshot = this.#snapshots?.get(name)
    if (snapshot === undefined) throw new AgentError('not-found', `this machine does not have the snapshot ${name}`)
    return snapshot
  }

  #requireNew(name: string): void {
    if (this.#snapshots?.has(name)) throw new AgentError('taken', `the snapshot ${name} exists already`)
    if ((this.#snapshots?.size ?? 0) >= SNAPSHOTS_MAX)
      throw new AgentError('limit', `the volume has ${SNAPSHOTS_MAX} snapshots already`)
  }

  async #requireLive(): Promise<void> {
    if (!(await exists(this.#live))) throw new AgentError('not-found', 'the volume is not attached on this machine')
  }
}

async function exists(path: string): Promise<boolean> {
  return (await lstat(path).catch(ignoring('ENOENT'))) !== undefined
}

export async function isMounted(path: string): Promise<boolean> {
  const stats = await lstat(path).catch(ignoring('ENOENT'))
  return stats !== undefined && stats.dev !== (await lstat(dirname(path))).dev
}

function reportLeftover(error: unknown): void {
  process.stderr.write(`A leftover in a volume cannot be deleted yet: ${reasonOf(error)}\n`)
}

async function deleteIfThere(subvolume: string): Promise<void> {
  if (await exists(subvolume)) await kernel.deleteSubvolume(subvolume)
}

/** Removing the directory also removes the copies of the mount in other namespaces, which would keep the image busy. */
async function removeMount(path: string, when: 'if-unused' | 'now'): Promise<void> {
  if (await isMounted(path)) await kernel.unmount(path, when)
  await rmdir(path).catch(ignoring('ENOENT'))
}

/**
 * A copy on a machine without btrfs or root: the streams as they arrived, one file each. A snapshot is a chain of them that begins with a full
 * one. This node cannot read them, but another can replay them. A chain that has grown long is replaced by a new full stream.
 */
import { createReadStream, readdirSync, renameSync, rmSync, statSync } from 'node:fs'
import { mkdir, open, rm } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { withoutLabel } from '../../../protocols/volume/history.ts'
import type { Snapshot } from '../../../protocols/volume/volume.ts'
import { AgentError } from '../../base/error.ts'
import { freeBytesOf, syncPath, writeFault } from '../../engine/state/disk.ts'
import { entryIn } from '../../engine/state/entries.ts'
import type { Increment, Store, Wish } from './store.ts'

/** Replaying takes about a tenth of a second for each. */
const CHAIN_LENGTH_MAX = 1_000
/** Increments may add up to the size of the full stream, or else to this. */
const INCREMENTS_BYTES_MIN = 64 * 1024 * 1024
/** The agent's databases are on the same disk. */
const RESERVED_BYTES = 256 * 1024 * 1024
const FILE_NAME = /^([0-9a-f]{16}-\d+)_(?:full|([0-9a-f]{16}-\d+))_(\d+)_([\w-]*)$/
const PARTIAL = 'partial'

type Link = Increment & { sizeBytes: number }

/** What all such copies of a node take together, and may take. */
export type Room = { usedBytes: number; readonly bytesMax: () => number }

export class StreamFiles implements Store {
  readonly #directory: string
  readonly #room: Room
  readonly #links = new Map<string, Link>()
  #isReceiving = false

  constructor(directory: string, room: Room) {
    this.#directory = directory
    this.#room = room
  }

  async open(): Promise<Snapshot[]> {
    await mkdir(this.#directory, { recursive: true, mode: 0o700 })
    for (const path of [dirname(this.#directory), dirname(dirname(this.#directory))]) await syncPath(path)
    if (!this.#isReceiving) rmSync(join(this.#directory, PARTIAL), { force: true })
    // In one piece, since a stream may arrive meanwhile.
    const files = new Set(readdirSync(this.#directory))
    this.#forget([...this.#links.values()].filter((link) => !files.has(basename(this.#pathOf(link)))))
    for (const file of files) {
      const [, name, parent, taken, proof] = FILE_NAME.exec(file) ?? []
      if (name === undefined || this.#links.has(name)) continue
      const sizeBytes = statSync(join(this.#directory, file)).size
      this.#links.set(name, {
        snapshot: { name, takenMs: Number(taken), ...(proof && { proof }) },
        ...(parent && { parent }),
        sizeBytes,
      })
      this.#room.usedBytes += sizeBytes
    }
    return [...this.#links.values()].flatMap(({ snapshot }) =>
      this.#chainOf(snapshot.name).length > 0 ? [snapshot] : [],
    )
  }

  parents(held: readonly string[]): string[] {
    const [full, ...increments] = this.#chainOf(held[0] ?? '')
    const bytes = increments.reduce((sum, { sizeBytes }) => sum + sizeBytes, 0)
    const isLong = increments.length >= CHAIN_LENGTH_MAX || bytes > Math.max(full?.sizeBytes ?? 0, INCREMENTS_BYTES_MIN)
    return isLong ? [] : [...held]
  }

  offer({ want, have, held, history }: Wish): Increment | undefined {
    const hasWanted = history.containing(want)
    const last = held.find(({ name }) => name === want) ?? held.find(({ name }) => hasWanted(name))
    const chain = this.#chainOf(this.#links.has(want) ? want : (last?.name ?? ''))
    const link = chain[chain.findLastIndex(({ snapshot }) => have.includes(snapshot.name)) + 1]
    if (link === undefined) return undefined
    const snapshot = held.find(({ name }) => name === link.snapshot.name) ?? link.snapshot
    return { snapshot, ...(link.parent && { parent: link.parent }) }
  }

  async *send(increment: Increment, signal: AbortSignal): AsyncIterable<Uint8Array> {
    yield* createReadStream(this.#pathOf(this.#links.get(increment.snapshot.name) ?? increment), { signal })
  }

  async receive(increment: Increment, stream: AsyncIterable<Uint8Array>): Promise<void> {
    const { name } = increment.snapshot
    // It is inside a chain here, although no longer announced.
    if (this.#chainOf(name).length > 0) return
    await this.#delete([...this.#links.values()].filter(({ snapshot }) => snapshot.name === name))
    const partial = join(this.#directory, PARTIAL)
    let sizeBytes = 0
    this.#isReceiving = true
    try {
      await using file = await open(partial, 'w', 0o600)
      const freeBytes = (freeBytesOf(this.#directory) ?? 0) - RESERVED_BYTES
      for await (const piece of stream) {
        sizeBytes += piece.byteLength
        this.#room.usedBytes += piece.byteLength
        if (sizeBytes > freeBytes) throw new AgentError('limit', 'no room: the disk is nearly full')
        if (this.#room.usedBytes > this.#room.bytesMax()) throw new AgentError('limit', 'no room within `volume_room`')
        await file.appendFile(piece)
      }
      await file.sync()
      renameSync(partial, this.#pathOf(increment))
      this.#links.set(name, { ...increment, snapshot: withoutLabel(increment.snapshot), sizeBytes })
    } catch (error) {
      this.#room.usedBytes -= sizeBytes
      await rm(partial, { force: true })
      throw error instanceof AgentError ? error : writeFault(error, partial)
    } finally {
      this.#isReceiving = false
    }
    await syncPath(this.#directory)
  }

  async prune(_names: readonly string[], kept: readonly string[]): Promise<void> {
    const needed = new Set(kept.flatMap((name) => this.#chainOf(name)))
    await this.#delete([...this.#links.values()].filter((link) => !needed.has(link)))
  }

  async destroy(): Promise<void> {
    this.#forget([...this.#links.values()])
    await rm(this.#directory, { recursive: true, force: true })
  }

  async #delete(links: readonly Link[]): Promise<void> {
    this.#forget(links)
    for (const link of links) await rm(this.#pathOf(link), { force: true })
  }

  #forget(links: readonly Link[]): void {
    for (const { snapshot, sizeBytes } of links) {
      this.#links.delete(snapshot.name)
      this.#room.usedBytes -= sizeBytes
    }
  }

  /** From the full stream on. Empty if a file is missing. */
  #chainOf(name: string): Link[] {
    const chain: Link[] = []
    for (let link = this.#links.get(name); link && chain.length < this.#links.size;) {
      chain.push(link)
      if (link.parent === undefined) return chain.reverse()
      link = this.#links.get(link.parent)
    }
    return []
  }

  #pathOf({ snapshot, parent }: Increment): string {
    return entryIn(this.#directory, `${snapshot.name}_${parent ?? 'full'}_${snapshot.takenMs}_${snapshot.proof ?? ''}`)
  }
}

/** Where a node keeps the snapshots of one volume: in a btrfs image (below), or without btrfs as files of streams (stream-files.ts). */
import type { History } from '../../../protocols/volume/history.ts'
import type { Snapshot } from '../../../protocols/volume/volume.ts'
import { AgentError } from '../../base/error.ts'
import type { Disks, ImageState } from '../../system/helpers/volumes/disks.ts'

/** One stream: a snapshot in full, or what changed since `parent`. */
export type Increment = { snapshot: Snapshot; parent?: string | undefined }

/** `held` is the latest first. */
export type Wish = { want: string; have: readonly string[]; held: readonly Snapshot[]; history: History }

export type Store = {
  /** Creates the store if it is missing. Resolves with the snapshots that are complete. */
  open(): Promise<Snapshot[]>
  /** Those of `held` that the next increment may build on. */
  parents(held: readonly string[]): string[]
  /** What to send to a node that has `have` and wants `want`. */
  offer(wish: Wish): Increment | undefined
  send(increment: Increment, signal: AbortSignal): AsyncIterable<Uint8Array>
  receive(increment: Increment, stream: AsyncIterable<Uint8Array>, signal: AbortSignal): Promise<void>
  /** These are no longer held. `kept` are. */
  prune(names: readonly string[], kept: readonly string[]): Promise<void>
  destroy(): Promise<void>
}

export class Image implements Store {
  readonly disks: Disks
  readonly id: string
  #sizeBytes: number

  constructor(disks: Disks, id: string, sizeBytes: number) {
    this.disks = disks
    this.id = id
    this.#sizeBytes = sizeBytes
  }

  async open(): Promise<Snapshot[]> {
    const { snapshots } = await this.state().catch((error: unknown) => {
      if (!(error instanceof AgentError && error.code === 'not-found')) throw error
      return this.disks.mount(this.id, this.#sizeBytes)
    })
    return snapshots.map(({ name, createdMs }) => ({ name, takenMs: Math.floor(createdMs) }))
  }

  state(): Promise<ImageState> {
    return this.disks.mount(this.id)
  }

  /** Makes it this large for good, while it is in use. */
  async enlarge(sizeBytes: number): Promise<void> {
    // It may be larger for the moment: see `grow`.
    if ((await this.state()).sizeBytes <= sizeBytes) await this.disks.mount(this.id, sizeBytes)
    this.#sizeBytes = sizeBytes
  }

  /** A copy needs room for two states while the new one arrives, since the old one may be the last there is. */
  async grow(): Promise<void> {
    await this.disks.mount(this.id, 2 * this.#sizeBytes)
  }

  async shrink(): Promise<void> {
    await this.disks.mount(this.id, this.#sizeBytes)
  }

  parents(held: readonly string[]): string[] {
    return [...held]
  }

  /** A snapshot that is gone has been replaced by a later one, which serves as well. */
  offer({ want, have, held, history }: Wish): Increment | undefined {
    const hasWanted = history.containing(want)
    const snapshot = held.find(({ name }) => name === want) ?? held.find(({ name }) => hasWanted(name))
    if (snapshot === undefined) return undefined
    const common = held.filter(({ name }) => have.includes(name) && name !== snapshot.name)
    const parent = common.find(({ name }) => history.contains(snapshot.name, name)) ?? common.at(-1)
    return { snapshot, ...(parent && { parent: parent.name }) }
  }

  send({ snapshot, parent }: Increment, signal: AbortSignal): AsyncIterable<Uint8Array> {
    return this.disks.send(this.id, snapshot.name, parent, signal)
  }

  receive({ snapshot, parent }: Increment, stream: AsyncIterable<Uint8Array>, signal: AbortSignal): Promise<void> {
    return this.disks.receive(this.id, snapshot.name, parent, stream, signal)
  }

  prune(names: readonly string[]): Promise<void> {
    return this.disks.prune(this.id, names)
  }

  destroy(): Promise<void> {
    return this.disks.destroy(this.id)
  }
}

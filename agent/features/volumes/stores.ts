/** This node's room for volumes, across its networks: decides whether it takes another, and in which kind of store. */
import { createHash } from 'node:crypto'
import type { Entry } from '../../../protocols/volume/volume.ts'
import { AgentError } from '../../base/error.ts'
import { entryIn } from '../../engine/state/entries.ts'
import type { Disks } from '../../system/helpers/volumes/disks.ts'
import { showSize } from '../../tools/cli/measures.ts'
import { Image, type Store } from './store.ts'
import { type Room, StreamFiles } from './stream-files.ts'

export type StoreKind = NonNullable<Entry['store']>

export class Stores {
  readonly disks: Disks
  /** `volume_room`; undefined is `auto`. */
  roomBytes: number | undefined
  /** For each network: the size of the images that are copies, or that other members have attached here. */
  readonly copyBytes = new Set<() => number>()
  readonly #directory: string
  readonly #streams: Room = { usedBytes: 0, bytesMax: () => this.roomBytes ?? 0 }

  constructor(disks: Disks, directory: string, roomBytes: number | undefined) {
    this.disks = disks
    this.#directory = directory
    this.roomBytes = roomBytes
  }

  storeOf(kind: StoreKind, id: string, sizeBytes: number): Store {
    return kind === 'image'
      ? new Image(this.disks, id, sizeBytes)
      : new StreamFiles(entryIn(this.#directory, id), this.#streams)
  }

  /** @throws {AgentError} `failed` without the root helper, `limit` if its disk is too full */
  async expectImage(id: string, sizeBytes: number): Promise<void> {
    const { freeBytes, images } = await this.disks.room()
    if (sizeBytes <= freeBytes || images.some((one) => one.id === id)) return
    throw new AgentError('limit', `no room: ${showSize(sizeBytes)} needed, ${showSize(freeBytes)} free`, {
      next: 'A volume takes its whole size at once. Free some space, or choose a smaller size.',
    })
  }

  /** How this node would keep a copy. @throws {AgentError} `limit` */
  async kindForCopy(id: string, sizeBytes: number, usedBytes: number): Promise<StoreKind> {
    const refusal = await this.expectImage(id, sizeBytes).catch((error: unknown) => error)
    const hasHelper = !(refusal instanceof AgentError && refusal.code === 'failed')
    const roomBytes = this.roomBytes ?? (hasHelper ? Number.POSITIVE_INFINITY : 0)
    if (roomBytes === 0)
      throw new AgentError('limit', 'it keeps no copies', {
        next: `${hasHelper ? 'Set' : 'Run `sudo agent install --volumes` there, or set'} \`volume_room\` in its configuration.`,
      })
    if (hasHelper && refusal !== undefined) throw refusal
    this.expectRoom(hasHelper ? sizeBytes : usedBytes)
    return hasHelper ? 'image' : 'streams'
  }

  /** @throws {AgentError} `limit` unless other members may have this much more */
  expectRoom(moreBytes: number): void {
    const takenBytes = this.copyBytes.values().reduce((sum, bytesOf) => sum + bytesOf(), this.#streams.usedBytes)
    if (takenBytes + moreBytes <= (this.roomBytes ?? Number.POSITIVE_INFINITY)) return
    throw new AgentError('limit', 'no room within `volume_room`', { next: 'Raise it in that machine’s configuration.' })
  }
}

/** The local name of a volume's store. Members choose the key, so it must not be enough to name a store of another network. */
export function imageIdOf(network: string, key: string): string {
  return createHash('sha256').update(`${network} ${key}`).digest('hex').slice(0, 32)
}

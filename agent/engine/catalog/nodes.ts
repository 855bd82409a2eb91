/**
 * The nodes that are online: an in-memory view of the presence records, without those that expired or were withdrawn.
 * In a closed network it also provides the addresses that nodes advertise.
 */

import {
  addressesIn,
  PRESENCE_KIND,
  PRESENCE_NAME,
  type PresenceBody,
  presenceBody,
  relaysIn,
} from '../../../protocols/records/presence.ts'
import { safeParseAs } from '../../../protocols/schema.ts'
import { Listeners } from '../../base/listeners.ts'
import { peerIdOf } from '../credentials/keys/peer-id.ts'
import { resemblesId } from '../credentials/names/resembles-id.ts'
import { dialable } from '../mesh/addresses.ts'
import { followRecords } from './record-view.ts'
import type { Change, Records } from './records.ts'

/** What the setting `name` allows. Other scripts have look-alikes for every letter. */
const NAME_CHARACTERS = /^[\w.-]+$/

/** Publisher names: self-chosen in the open network, taken from certificates in a closed one. */
export type Names = {
  nameOf(peerId: string): string | undefined
  /** The peer ids of all that have chosen this name. Absent where names are certified. */
  called?(name: string): string[]
  /** Fires when a publisher's name is set, changed or removed. */
  onRename(listener: (publisher: Uint8Array) => void): () => void
}

/** An online node, as it describes itself. A name that could pass for an id is ignored. */
export type NodeView = Omit<PresenceBody, 'addresses' | 'relays'> & {
  peerId: string
  expires: number
  /** Advertised multiaddrs. None in the open network, and no relays either: they are slow to parse and never dialled. */
  addresses: readonly string[]
  /** Peer ids of its advertised relays. */
  relays: readonly string[]
}

export class Nodes implements Names, Disposable {
  readonly #now: () => number
  readonly #isOpen: boolean
  readonly #nodes = new Map<string, NodeView>()
  readonly #renamed = new Listeners<[publisher: Uint8Array]>()
  readonly #moved = new Listeners<[peerId: string, addresses: readonly string[]]>()
  readonly #unlisten: () => void

  constructor(records: Pick<Records, 'list' | 'guard' | 'onChange' | 'now'>, { isOpen = false } = {}) {
    this.#isOpen = isOpen
    this.#now = records.now
    const presences = { kind: PRESENCE_KIND, name: PRESENCE_NAME, isGradual: true }
    this.#unlisten = followRecords(records, presences, (change) => this.#apply(change))
  }

  [Symbol.dispose](): void {
    this.#unlisten()
  }

  /** Unordered. */
  list(): NodeView[] {
    const now = this.#now()
    return [...this.#nodes.values()].filter(({ expires }) => expires > now)
  }

  get count(): number {
    return this.#nodes.size
  }

  get(peerId: string): NodeView | undefined {
    const node = this.#nodes.get(peerId)
    return node && node.expires > this.#now() ? node : undefined
  }

  nameOf(peerId: string): string | undefined {
    return this.get(peerId)?.name
  }

  called(name: string): string[] {
    return this.list().flatMap((node) => (node.name === name ? node.peerId : []))
  }

  onRename(listener: (publisher: Uint8Array) => void): () => void {
    return this.#renamed.add(listener)
  }

  /** Fires immediately for every online node with addresses, then whenever a node's addresses change. */
  onAddresses(listener: (peerId: string, addresses: readonly string[]) => void): () => void {
    for (const { peerId, addresses } of this.list()) if (addresses.length > 0) listener(peerId, addresses)
    return this.#moved.add(listener)
  }

  #apply({ publisher, record }: Change): void {
    const peerId = peerIdOf(publisher)
    const before = this.#nodes.get(peerId)
    const body = record && !record.deleted ? safeParseAs(presenceBody, record.body) : undefined
    if (record && body?.success) {
      const addresses = this.#isOpen ? [] : dialable(addressesIn(body.data), peerId).map(String)
      const relays = this.#isOpen ? [] : relaysIn(body.data).map(peerIdOf)
      const { name: said, ...rest } = body.data
      const called = said !== undefined && isPlainName(said) && { name: said }
      this.#nodes.set(peerId, { ...rest, ...called, addresses, relays, peerId, expires: record.expires })
      if (addresses.length > 0 && addresses.join() !== before?.addresses.join()) this.#moved.emit(peerId, addresses)
    } else this.#nodes.delete(peerId)
    if (this.#nodes.get(peerId)?.name !== before?.name) this.#renamed.emit(publisher)
  }
}

function isPlainName(name: string): boolean {
  // Dots in a row imitate a shortened id.
  if (!NAME_CHARACTERS.test(name) || name.includes('..')) return false
  return !resemblesId(name)
}

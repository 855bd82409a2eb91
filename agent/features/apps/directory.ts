/** Which instances run where in one network: a view of the `instance` records. Those of members without `run:host` are left out. */

import {
  INSTANCE_KIND,
  type InstanceBody,
  instanceId,
  instanceIn,
  type Slot,
  slotName,
} from '../../../protocols/run/instance.ts'
import { Listeners } from '../../base/listeners.ts'
import { followRecords } from '../../engine/catalog/record-view.ts'
import type { Change } from '../../engine/catalog/records.ts'
import { peerIdOf } from '../../engine/credentials/keys/peer-id.ts'
import type { ClosedNetwork } from '../../engine/networks/closed-network.ts'

/** An instance of some member. */
export type Placed = InstanceBody & { peerId: string; key: Uint8Array }

export class Directory implements Disposable {
  readonly #network: ClosedNetwork
  /** By the app's name, then by peer id and record name. */
  readonly #apps = new Map<string, Map<string, Placed>>()
  readonly #listeners = new Listeners<[placed: Placed | undefined]>()
  readonly #unlisten: () => void

  constructor(network: ClosedNetwork) {
    this.#network = network
    this.#unlisten = followRecords(network.records, { kind: INSTANCE_KIND }, (change) => this.#apply(change))
  }

  [Symbol.dispose](): void {
    this.#unlisten()
  }

  /** By name, then as `of` sorts them. */
  list(): Placed[] {
    return [...this.#apps.keys()].sort().flatMap((name) => this.of(name))
  }

  /** All instances of an app, by slot and newest first. A slot has several while a replaced one has not stopped yet. */
  of(name: string): Placed[] {
    return this.#counted([...(this.#apps.get(name)?.values() ?? [])])
  }

  /** As `of`, for one slot. */
  inSlot({ name, slot }: Slot): Placed[] {
    return this.#counted([...(this.#apps.get(name)?.values() ?? [])].filter((one) => one.slot === slot))
  }

  /** This node's instance in a slot. */
  own(slot: Slot): Placed | undefined {
    return this.#apps.get(slot.name)?.get(`${this.#network.self} ${slotName(slot)}`)
  }

  /** The newest instance of each of an app's slots. */
  current(name: string): Placed[] {
    return this.of(name).filter(({ slot }, at, all) => all[at - 1]?.slot !== slot)
  }

  /** Whether an instance with a higher epoch ends the one on the node `at`. Both its host and whoever chose the epoch must be allowed to stop the app there. */
  mayReplace(
    { name, peerId, placedBy = peerId }: Pick<Placed, 'name' | 'peerId' | 'placedBy'>,
    at = this.#network.self,
  ): boolean {
    const { self, members, membership } = this.#network
    const memberOf = (one: string) => (one === self ? membership.self : members.get(one))
    const to = memberOf(at)
    return [peerId, placedBy].every((one) => {
      const from = memberOf(one)
      return (
        one === at ||
        (from !== undefined && to !== undefined && membership.decide(from, to, `run:stop ${name}`).allowed)
      )
    })
  }

  /** Whether an older instance of the same slot goes on beside the newer one. Within a failover group, the election decides. Anybody can name the group, so the older record must name the standby. */
  isRival(older: Placed, newer: Placed): boolean {
    const { group, standbys = [] } = older.failover ?? {}
    const isTakeover = newer.failover?.group === group && standbys.includes(newer.peerId)
    return older !== newer && !isTakeover && !this.mayReplace(newer, older.peerId)
  }

  /** What to call these instances in a command. A name also means the replicas that others have deployed, so it is used only if all are meant. */
  refsOf(instances: readonly Placed[]): string[] {
    return [...Map.groupBy(instances, ({ name }) => name)].flatMap(([name, some]) =>
      some.length === this.of(name).length ? name : [...new Set(some.map(idOf))],
    )
  }

  /** Calls the listener with each instance whose record has changed, or undefined for one that is gone. Returns a function that unsubscribes. */
  onChange(listener: (placed: Placed | undefined) => void): () => void {
    return this.#listeners.add(listener)
  }

  /** Resolves once the condition holds, or after `msMax`. */
  async settled(condition: () => boolean, msMax: number): Promise<void> {
    const { promise, resolve } = Promise.withResolvers<void>()
    const unlisten = this.onChange(() => condition() && resolve())
    const timer = setTimeout(resolve, msMax)
    if (!condition()) await promise
    clearTimeout(timer)
    unlisten()
  }

  #counted(all: readonly Placed[]): Placed[] {
    const { self } = this.#network
    return all
      .filter(({ name, peerId, key }) => peerId === self || this.#network.allows(key, `run:host ${name}`))
      .sort((a, b) => a.slot - b.slot || b.epoch - a.epoch || (a.peerId < b.peerId ? 1 : -1))
  }

  #apply({ publisher: key, name: recordName, record }: Change): void {
    const peerId = peerIdOf(key)
    const [name = ''] = recordName.split('.')
    const body = record && instanceIn(record)
    const app = this.#apps.get(name) ?? new Map<string, Placed>()
    const placed = body && { ...body, peerId, key }
    if (placed === undefined) app.delete(`${peerId} ${recordName}`)
    else app.set(`${peerId} ${recordName}`, placed)
    if (app.size === 0) this.#apps.delete(name)
    else this.#apps.set(name, app)
    this.#listeners.emit(placed)
  }
}

export function idOf(placed: Placed): string {
  return instanceId(placed.key, placed)
}

/**
 * The VPCs of one network: a view of the `vpc` records, and this node's own. A record counts only if its publisher has `vpc:use` on this node.
 * Rules: protocols/vpc/spec.md.
 *
 * Known gap: hosts repeat a definition, so it outlasts its author's revocation.
 */

import { isDeepStrictEqual } from 'node:util'
import { fromHex } from '../../../../protocols/hex.ts'
import { isRepeatable } from '../../../../protocols/ordinal.ts'
import { LEASE_MS_MAX, type SignedRecord } from '../../../../protocols/records/record.ts'
import type { Slot } from '../../../../protocols/run/instance.ts'
import { type Definition, VPC_KIND, type VpcBody, vpcIn } from '../../../../protocols/vpc/vpc.ts'
import { vpcAddressOf } from '../../../../protocols/vpn/addresses.ts'
import { AgentError } from '../../../base/error.ts'
import { Listeners } from '../../../base/listeners.ts'
import { isReservedHost, LOOPBACK_HOSTS } from '../../../base/reserved-names.ts'
import { RecordView } from '../../../engine/catalog/record-view.ts'
import type { ClosedNetwork } from '../../../engine/networks/closed-network.ts'

/** Definitions that this node goes on repeating after its apps have left their VPCs. Each takes a record, and other members choose how many there are. */
const IDLE_MAX = 64

type Entry = VpcBody & { peerId: string; key: Uint8Array }
/** An app in a VPC, on some member. */
export type Resident = VpcBody['apps'][number] & { peerId: string }
/** A member whose containers have addresses in a VPC. `first` begins its /112. */
type Host = { peerId: string; first: string; containers: (Slot & { aliases: string[]; address: string })[] }

export class VpcCatalog implements Disposable {
  /** Why the last `announce` could not publish a record, by VPC. */
  readonly faults = new Map<string, unknown>()
  readonly #network: ClosedNetwork
  readonly #stack = new DisposableStack()
  /** A record's name is that of its VPC. */
  readonly #entries: RecordView<Entry>
  /** Every connection needs them. Both are cleared at each change. */
  readonly #residents = new Map<string, readonly Resident[]>()
  readonly #hosts = new Map<string, ReadonlyMap<string, Host>>()
  readonly #listeners = new Listeners()

  constructor(network: ClosedNetwork) {
    const { records, membership, members } = network
    this.#network = network
    const notify = () => {
      this.#residents.clear()
      this.#hosts.clear()
      this.#listeners.emit()
    }
    this.#entries = this.#stack.use(
      new RecordView(records, { kind: VPC_KIND, onCommit: notify }, (record, peerId) => this.#parse(record, peerId)),
    )
    this.#stack.defer(membership.onChange(notify))
    this.#stack.defer(members.onChange(notify))
    this.#stack.use(network.renew(VPC_KIND, LEASE_MS_MAX))
  }

  [Symbol.dispose](): void {
    this.#stack.dispose()
  }

  /** Calls the listener when the records, the policy or the members change. Returns a function that unsubscribes. */
  onChange(listener: () => void): () => void {
    return this.#listeners.add(listener)
  }

  /** Those that were created or are in use, sorted. */
  names(): string[] {
    return this.#entries
      .names()
      .filter((vpc) => this.definitionOf(vpc) ?? this.residentsOf(vpc).length > 0)
      .sort()
  }

  /** Undefined for a VPC that nobody has created. */
  definitionOf(vpc: string): Definition | undefined {
    const [latest] = this.#definitionsOf(vpc)
    return latest?.removed ? undefined : latest
  }

  residentsOf(vpc: string): readonly Resident[] {
    const known = this.#residents.get(vpc)
    if (known !== undefined) return known
    const residents = this.#entriesOf(vpc).flatMap(({ peerId, key, apps }) =>
      apps.filter(({ name }) => this.#allows(peerId, key, `run:host ${name}`)).map((app) => ({ ...app, peerId })),
    )
    if (residents.length > 0) this.#residents.set(vpc, residents)
    return residents
  }

  /** By peer id. Of members whose keys derive the same /112, only this node can be among them. */
  hostsOf(vpc: string): ReadonlyMap<string, Host> {
    const known = this.#hosts.get(vpc)
    if (known !== undefined) return known
    if (this.#entries.named(vpc).size === 0) return new Map()
    const { id, self, membership } = this.#network
    const addressOf = (key: Uint8Array, number: number) => vpcAddressOf(fromHex(id), vpc, key, number)
    const residents = Map.groupBy(this.residentsOf(vpc), ({ peerId }) => peerId)
    const claims = this.#entriesOf(vpc).flatMap(({ peerId, key }) => {
      const containers = (residents.get(peerId) ?? []).flatMap(({ name, aliases, addresses = [] }) =>
        addresses.map(({ slot, number }) => ({ name, aliases, slot, address: addressOf(key, number) })),
      )
      return containers.length === 0 ? [] : [{ peerId, first: addressOf(key, 0), containers }]
    })
    const own = addressOf(membership.self.key, 0)
    const others = unshared(claims, ({ first }) => first).filter(({ first }) => first !== own)
    const all = [...claims.filter(({ peerId }) => peerId === self), ...others]
    const hosts = new Map(all.map((host) => [host.peerId, host]))
    // Also if there are none, since a listing asks once for each instance.
    this.#hosts.set(vpc, hosts)
    return hosts
  }

  /** The addresses of an app's containers on a member. A slot has two while it is updated. */
  addressesOf(vpc: string, app: Pick<Resident, 'name' | 'peerId'>): Host['containers'] {
    const host = this.hostsOf(vpc).get(app.peerId)
    return host?.containers.filter(({ name }) => name === app.name) ?? []
  }

  /** Creates or removes a VPC. */
  define(vpc: string, fields: Omit<Definition, 'at'>): void {
    const at = Math.max(Date.now(), (this.#definitionsOf(vpc)[0]?.at ?? 0) + 1)
    this.#put(vpc, { definition: { ...fields, at }, apps: this.#ownOf(vpc)?.apps ?? [] })
  }

  /** Publishes which apps this node hosts, by VPC, and drops the definitions that it need not keep. A failure affects only its VPC: see `faults`. */
  announce(hosted: ReadonlyMap<string, VpcBody['apps']>): void {
    const names = new Set([...this.#network.records.ownNames(VPC_KIND), ...hosted.keys()])
    const published = [...names].map((vpc) => ({ vpc, own: this.#ownOf(vpc) }))
    // Those that were idle before come first, so that new ones cannot displace them.
    published.sort((a, b) => (a.own?.apps.length ?? 0) - (b.own?.apps.length ?? 0))
    let idle = 0
    this.faults.clear()
    for (const { vpc, own } of published) {
      const body = this.#bodyOf(vpc, own, hosted.get(vpc) ?? [])
      const isSurplus = body.repeated && body.apps.length === 0 && ++idle > IDLE_MAX
      try {
        this.#put(vpc, isSurplus ? { apps: [] } : body, own)
      } catch (error) {
        this.faults.set(vpc, error)
      }
    }
  }

  #bodyOf(vpc: string, own: VpcBody | undefined, apps: VpcBody['apps']): VpcBody {
    const all = this.#definitionsOf(vpc)
    const [latest] = all
    const isOwn = isDeepStrictEqual(latest, own?.definition)
    // Hosts repeat the definition, so that it outlives its creator's membership.
    const isKept = latest?.removed ? isOwn && all.some(({ removed }) => !removed) : isOwn || apps.length > 0
    if (latest === undefined || !isKept) return { apps }
    return { definition: latest, ...((!isOwn || own?.repeated) && { repeated: true }), apps }
  }

  #put(name: string, body: VpcBody, own = this.#ownOf(name)): void {
    const { records } = this.#network
    if (body.definition === undefined && body.apps.length === 0) records.remove(VPC_KIND, name)
    else if (isDeepStrictEqual(own, body)) return
    // It would hide the VPC's other apps, and never equal `own`, so that each change would cause the next.
    else if (!isDeepStrictEqual(vpcIn({ name, body }), body))
      throw new AgentError('failed', `the record of the VPC ${name} would be invalid`)
    else records.put({ kind: VPC_KIND, name, body, leaseMs: LEASE_MS_MAX })
  }

  #ownOf(vpc: string): VpcBody | undefined {
    const record = this.#network.records.ownAt(VPC_KIND, vpc)
    return record && vpcIn(record)
  }

  /** The latest first. Another member's counts only once this node could repeat it. */
  #definitionsOf(vpc: string): Definition[] {
    const isOwn = ({ peerId, repeated }: Entry) => peerId === this.#network.self && !repeated
    return this.#entriesOf(vpc)
      .filter((entry) => isOwn(entry) || isRepeatable(entry.definition?.at ?? 0))
      .toSorted((a, b) => (b.definition?.at ?? 0) - (a.definition?.at ?? 0) || (a.peerId < b.peerId ? -1 : 1))
      .flatMap(({ definition }) => definition ?? [])
  }

  #entriesOf(vpc: string): Entry[] {
    const all = [...this.#entries.named(vpc).values()]
    return all.filter(({ peerId, key }) => this.#allows(peerId, key, `vpc:use ${vpc}`))
  }

  #allows(peerId: string, key: Uint8Array, verb: string): boolean {
    return peerId === this.#network.self || this.#network.allows(key, verb)
  }

  #parse(record: SignedRecord, peerId: string): Entry | undefined {
    const body = vpcIn(record)
    if (body === undefined) return undefined
    const isFree = (host: string) => !LOOPBACK_HOSTS.has(host) && !isReservedHost(host, this.#network.name)
    const apps = body.apps.filter(({ name }) => isFree(name))
    for (const app of apps) app.aliases = app.aliases.filter(isFree)
    return { ...body, apps, peerId, key: record.publisher }
  }
}

/** Leaves out all that derive the same prefix as another. */
export function unshared<T>(all: readonly T[], prefixOf: (one: T) => string): T[] {
  return [...Map.groupBy(all, prefixOf).values()].flatMap((group) => (group.length === 1 ? group : []))
}

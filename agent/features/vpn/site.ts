/** The VPN in one network: a view of the `device` and `links` records, and this node's own. Rules: protocols/vpn/spec.md. */

import { isDeepStrictEqual } from 'node:util'
import { LEASE_MS_MAX, type SignedRecord } from '../../../protocols/records/record.ts'
import {
  DEVICE_KIND,
  type DeviceBody,
  deviceIn,
  LINKS_KIND,
  type LinksBody,
  linksIn,
  RECORD_NAME,
} from '../../../protocols/vpn/records.ts'
import type { MemberView } from '../../engine/catalog/members.ts'
import { RecordView } from '../../engine/catalog/record-view.ts'
import { peerIdOf } from '../../engine/credentials/keys/peer-id.ts'
import type { ClosedNetwork } from '../../engine/networks/closed-network.ts'

/** A device stays known while its agent is down, since the tunnel goes on. Links go stale. */
const LEASES_MS = { [DEVICE_KIND]: LEASE_MS_MAX, [LINKS_KIND]: 3_600_000 }

const RTT_SLACK_MS = 20

/** A member that is in the VPN. */
export type Device = DeviceBody & { member: MemberView }
export type Neighbour = { peerId: string; rttMs: number }

export class Site implements Disposable {
  readonly network: ClosedNetwork
  readonly #stack = new DisposableStack()
  readonly #devices: RecordView<DeviceBody>
  readonly #links: RecordView<Neighbour[]>

  /** `onChange` runs when the devices, the policy or the members change. */
  constructor(network: ClosedNetwork, onChange: () => void) {
    const { records, membership, members } = network
    this.network = network
    const devices = { kind: DEVICE_KIND, name: RECORD_NAME, onCommit: onChange }
    this.#devices = this.#stack.use(new RecordView(records, devices, deviceIn))
    this.#links = this.#stack.use(new RecordView(records, { kind: LINKS_KIND, name: RECORD_NAME }, neighboursIn))
    for (const [kind, leaseMs] of Object.entries(LEASES_MS)) this.#stack.use(network.renew(kind, leaseMs))
    this.#stack.defer(membership.onChange(onChange))
    this.#stack.defer(members.onChange(onChange))
  }

  [Symbol.dispose](): void {
    this.#stack.dispose()
  }

  /** Those of the other members. None while this node is no member itself. */
  devices(): Device[] {
    return [...this.#devices.named(RECORD_NAME).keys()].flatMap((peerId) => this.deviceOf(peerId) ?? [])
  }

  deviceOf(peerId: string): Device | undefined {
    const { members, membership, self } = this.network
    const [body, member] = [this.#devices.named(RECORD_NAME).get(peerId), members.get(peerId)]
    if (body === undefined || member === undefined || member.hasLeft || peerId === self) return undefined
    return membership.fault() === undefined ? { ...body, member } : undefined
  }

  /** By peer id, the members that each claims to reach without a relay. */
  get links(): ReadonlyMap<string, readonly Neighbour[]> {
    return this.#links.named(RECORD_NAME)
  }

  nameOf(peerId: string): string {
    return this.network.members.nameOf(peerId) ?? peerId
  }

  publishDevice(body: DeviceBody): void {
    const own = this.network.records.ownAt(DEVICE_KIND, RECORD_NAME)
    const plain = (one: DeviceBody | undefined) => one && { ...one, key: [...one.key] }
    if (!isDeepStrictEqual(plain(own && deviceIn(own)), plain(body))) this.#put(DEVICE_KIND, body)
  }

  /** A slight change of a round-trip time is not worth a record. */
  publishLinks(body: LinksBody): void {
    const before = new Map(this.links.get(this.network.self)?.map(({ peerId, rttMs }) => [peerId, rttMs]))
    const isKnown = ({ to, rttMs }: LinksBody['links'][number]) =>
      Math.abs(rttMs - (before.get(peerIdOf(to)) ?? Number.NaN)) <= RTT_SLACK_MS + rttMs / 2
    if (before.size !== body.links.length || !body.links.every(isKnown)) this.#put(LINKS_KIND, body)
  }

  /** Returns how many records there were. */
  withdraw(): number {
    return Object.keys(LEASES_MS).filter((kind) => this.network.records.remove(kind, RECORD_NAME)).length
  }

  #put(kind: keyof typeof LEASES_MS, body: DeviceBody | LinksBody): void {
    this.network.records.put({ kind, name: RECORD_NAME, body, leaseMs: LEASES_MS[kind] })
  }
}

function neighboursIn(record: SignedRecord): Neighbour[] | undefined {
  return linksIn(record)?.links.map(({ to, rttMs }) => ({ peerId: peerIdOf(to), rttMs }))
}

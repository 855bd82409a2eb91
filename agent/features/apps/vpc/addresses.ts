/**
 * Gives each container an IPv6 address in each of its VPCs while the VPN is up, and tells the VPN which members may reach them. Rules:
 * protocols/vpc/spec.md.
 *
 * The address is on a link of its own, which the VPN's helper puts into the running container and a short-lived gateway configures. So Podman's
 * networks are the same with and without the VPN, and the packets need neither the agent nor a gateway.
 *
 * Known gap: a member can deprive containers of these addresses, with a VPC whose name derives the same /64. It gains
 * no traffic.
 */
import { createHash } from 'node:crypto'
import { isDeepStrictEqual } from 'node:util'
import { fromHex } from '../../../../protocols/hex.ts'
import { NUMBER_MAX } from '../../../../protocols/vpc/vpc.ts'
import { vpcAddressOf } from '../../../../protocols/vpn/addresses.ts'
import { withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { Loop } from '../../../base/loop.ts'
import type { ClosedNetwork } from '../../../engine/networks/closed-network.ts'
import type { Warning } from '../../../tools/api/schemas.ts'
import type { VpnContainers } from '../../vpn/containers.ts'
import type { VpcPlan } from '../../vpn/vpc-plan.ts'
import type { Supplied } from '../host/supply.ts'
import { inspect } from '../podman/containers.ts'
import { unshared, type VpcCatalog } from './catalog.ts'
import { Gateway, type GatewayDeps } from './gateway.ts'
import { gatewayOf } from './subnet.ts'
import type { Standing } from './ways.ts'

/** How long a container that has started can go unnoticed. */
const LOOK_MS = 1_000
/** Before the same container is tried again. Each try starts a gateway. */
const RETRY_MS = { worked: 5_000, failed: 30_000 }
const ATTACH_MS_MAX = 120_000
/** In one network. Each is a device and two chains of nftables. */
export const LEASES_MAX = 512

export type AddressesDeps = GatewayDeps & {
  network: Pick<ClosedNetwork, 'id' | 'nameOf' | 'name' | 'self' | 'log' | 'membership'>
  catalog: VpcCatalog
  vpn: VpnContainers
  /** This node's, including those that are being deployed. */
  instances: () => (Supplied & { cid: string; hasEnded: boolean; isRunning: boolean; standing: Standing })[]
}

/** A container's number in a VPC. */
type Lease = { container: string; vpc: string; number: number; isWorking: boolean }

export class Addresses implements AsyncDisposable {
  /** The name of the gateway, and the subject of the file that keeps the leases while the agent restarts. */
  readonly gateway: string
  readonly #deps: AddressesDeps
  readonly #onChange: () => void
  readonly #stopping = new AbortController()
  readonly #updating = new Loop(() => this.update())
  /** By address. */
  readonly #tries = new Map<string, { nextMs: number; fault?: AgentError }>()
  #leases: Lease[]
  #plan: VpcPlan = { containers: [], hosts: {} }
  #isFull = false
  #attaching: Promise<void> | undefined

  /** `onChange` runs when an address begins or ceases to work. */
  constructor(deps: AddressesDeps, onChange: () => void) {
    this.gateway = gatewayOf(`${deps.owner}_addresses`)
    this.#deps = deps
    this.#onChange = onChange
    this.#leases = deps.files.read(this.gateway) ?? []
    this.update()
  }

  /** Leaves the addresses as they are. */
  async [Symbol.asyncDispose](): Promise<void> {
    this.#stopping.abort(new AgentError('cancelled', 'the agent is stopping'))
    this.#updating[Symbol.dispose]()
    await this.#attaching
    this.#deps.vpn.forget(this.#deps.network.id)
  }

  /** Undefined unless the address works. */
  numberOf(container: string, vpc: string): number | undefined {
    return this.#leases.find((one) => one.container === container && one.vpc === vpc && one.isWorking)?.number
  }

  warnings(): Warning[] {
    const fault = this.#isFull
      ? { message: `this machine gives out at most ${LEASES_MAX}`, next: '`agent vpc ls` shows which apps have them.' }
      : this.#leases.flatMap((one) => (one.isWorking ? [] : (this.#tries.get(this.#addressOf(one))?.fault ?? [])))[0]
    if (fault === undefined) return []
    const message = `a container of ${this.#deps.network.name} has no address in the VPN: ${fault.message}`
    return [
      {
        code: 'vpc.no_address',
        message,
        next: fault.next ?? '`journalctl -u undernet -u undernet-net` may show more.',
      },
    ]
  }

  /** Follows the instances, the records and the VPN. Never throws. */
  update(): void {
    if (this.#stopping.signal.aborted) return
    const { network, vpn, instances } = this.#deps
    const running = instances().filter(({ hasEnded, app }) => !hasEnded && app.vpcs?.length)
    const leases = this.#leasesFor(vpn.isUp(network.id) ? running : [])
    if (!isDeepStrictEqual(leases, this.#leases)) this.#store(leases)
    const plan = this.#planOf(leases)
    if (!isDeepStrictEqual(plan, this.#plan)) vpn.want(network.id, plan)
    this.#plan = plan
    for (const address of this.#tries.keys()) if (!plan.containers.includes(address)) this.#tries.delete(address)
    if (vpn.working !== undefined)
      this.#attaching ??= this.#attachAll().finally(() => {
        this.#attaching = undefined
      })
    if (running.length > 0) this.#updating.wake(LOOK_MS)
  }

  /** A number follows from the app's name and slot unless it is taken, so an app usually keeps its address. */
  #leasesFor(instances: readonly (Supplied & { isRunning: boolean })[]): Lease[] {
    const { working } = this.#deps.vpn
    const seats = instances.flatMap(({ container, name, slot, isRunning, app: { vpcs = [] } }) =>
      [...new Set(vpcs.map((one) => one.name))].map((vpc) => ({ container, name, slot, isRunning, vpc })),
    )
    const vpcs = unshared([...new Set(seats.map(({ vpc }) => vpc))], (vpc) => this.#addressOf({ vpc, number: 0 }))
    const possible = seats.filter(({ vpc }) => vpcs.includes(vpc))
    const wanted = servedAmong(possible, this.#leases)
    this.#isFull = wanted.length < possible.length
    const isSame = (a: Pick<Lease, 'container' | 'vpc'>, b: typeof a) => a.container === b.container && a.vpc === b.vpc
    const leases = this.#leases
      .filter((lease) => wanted.some((seat) => isSame(seat, lease)))
      .map((lease) => ({ ...lease, isWorking: working?.includes(this.#addressOf(lease)) ?? lease.isWorking }))
    for (const { container, name, slot, vpc } of wanted.filter((seat) => !leases.some((one) => isSame(seat, one)))) {
      let number = createHash('sha256').update(`${name}.${slot}`).digest().readUInt16BE() || 1
      while (leases.some((one) => one.vpc === vpc && one.number === number)) number = (number % NUMBER_MAX) + 1
      leases.push({ container, vpc, number, isWorking: false })
    }
    return leases
  }

  #store(leases: Lease[]): void {
    this.#leases = leases
    this.#onChange()
    try {
      this.#deps.files.write(this.gateway, 'json', JSON.stringify(leases))
    } catch {
      // Then no container gets its hosts file either, which is reported.
    }
  }

  #planOf(leases: readonly Lease[]): VpcPlan {
    const hosts: VpcPlan['hosts'] = {}
    for (const vpc of new Set(leases.map((one) => one.vpc)))
      for (const { peerId, first } of this.#deps.catalog.hostsOf(vpc).values())
        if (peerId !== this.#deps.network.self) hosts[peerId] = [...(hosts[peerId] ?? []), first]
    return { containers: leases.map((one) => this.#addressOf(one)), hosts }
  }

  #addressOf({ vpc, number }: Pick<Lease, 'vpc' | 'number'>): string {
    const { id, membership } = this.#deps.network
    return vpcAddressOf(fromHex(id), vpc, membership.self.key, number)
  }

  /** One at a time. Never rejects. */
  async #attachAll(): Promise<void> {
    const { podman, network } = this.#deps
    const namespaceOf = async (container: string) => {
      const seen = await inspect(podman, container).catch(() => undefined)
      return seen?.State.Running ? seen.NetworkSettings.SandboxKey : undefined
    }
    for (const lease of this.#leases.filter(({ isWorking }) => !isWorking)) {
      const address = this.#addressOf(lease)
      if (this.#stopping.signal.aborted || performance.now() < (this.#tries.get(address)?.nextMs ?? 0)) continue
      const namespace = await namespaceOf(lease.container)
      const isStillDue = this.#leases.some((one) => isDeepStrictEqual(one, lease))
      if (namespace === undefined || !isStillDue) continue
      try {
        await this.#attach(address, namespace)
        this.#tries.set(address, { nextMs: performance.now() + RETRY_MS.worked })
        this.update()
      } catch (error) {
        // A container that has ended meanwhile is no fault.
        if (this.#stopping.signal.aborted || (await namespaceOf(lease.container)) !== namespace) continue
        const fault = error instanceof AgentError ? error : new AgentError('failed', reasonOf(error))
        if (fault.message !== this.#tries.get(address)?.fault?.message)
          network.log.warn({ container: lease.container, reason: fault.message }, 'vpc.attach_failed')
        this.#tries.set(address, { nextMs: performance.now() + RETRY_MS.failed, fault })
      }
    }
  }

  async #attach(address: string, namespace: string): Promise<void> {
    const signal = withTimeout(ATTACH_MS_MAX, this.#stopping.signal)
    const init = { container: this.gateway, place: { netns: { nsmode: 'path', value: namespace } }, setsUpLinks: true }
    await using gateway = await Gateway.start(this.#deps, init, signal)
    await this.#deps.vpn.attach(address, await gateway.pid(), (device) => gateway.call('setUpLink', device, address))
  }
}

/** Running containers come first, and among equals those that have a lease. */
export function servedAmong<Seat extends { container: string; vpc: string; isRunning: boolean }>(
  seats: readonly Seat[],
  leases: readonly Omit<Lease, 'number'>[],
): Seat[] {
  const held = new Map(leases.map(({ container, vpc, isWorking }) => [`${container} ${vpc}`, isWorking]))
  const rank = ({ container, vpc, isRunning }: Seat) => {
    const isWorking = held.get(`${container} ${vpc}`)
    return 2 * +(isRunning || isWorking === true) + +(isWorking !== undefined)
  }
  return seats.toSorted((a, b) => rank(b) - rank(a)).slice(0, LEASES_MAX)
}

/**
 * One Podman network on this node: a bridge that is isolated from all others.
 *
 * Containers get addresses from the lower half of its range, and a new one at each start. The upper half belongs to the gateway, with one address for
 * each name. A name keeps its address wherever its app runs, since programs remember what they have looked up.
 *
 * Known gap: with netavark 1.4, other containers of this machine can send packets into an internal subnet, though they
 * get no replies.
 */
import type { Socket } from 'node:net'
import { networkInterfaces } from 'node:os'
import { addressText, overlaps, type Range, rangeIn, rangeText, sizeOf } from '../../../../protocols/vpc/range.ts'
import { AgentError } from '../../../base/error.ts'
import { readSettings } from '../../../linux/files/read-settings.ts'
import { OWNER_LABEL } from '../host/container-spec.ts'
import type { Engine, Podman } from '../podman/podman.ts'
import type { Plan } from './gateway/greeting.ts'
import { Gateway, type GatewayDeps } from './gateway.ts'

/** Automatic ranges are 10.212.0.0/23 and the 511 after it. Each has room for about 250 containers and as many names. */
const AUTOMATIC = { first: 0x0ad4_0000, prefix: 23, count: 512 }
/** slirp4netns's own network, with the resolver that all VPCs ask. A wider range loses these addresses to its route. */
const SLIRP = { range: '10.0.2.0/24', prefixMin: 23 }
/** VPCs also ask the servers in these. */
const RESOLVER_FILES = [
  '/etc/resolv.conf',
  '/run/systemd/resolve/resolv.conf',
  '/run/NetworkManager/no-stub-resolv.conf',
]
/** Another network of this node may take a free range first. */
const CREATE_TRIES_MAX = 4
/** Fixed, so that containers reach a new gateway without waiting for their ARP entries to expire. */
const GATEWAY_MAC = '02:75:6e:64:00:01'

export type PodmanNetwork = {
  name: string
  internal: boolean
  dns_enabled?: boolean
  labels?: Record<string, string>
  subnets?: { subnet: string }[]
}
export type SubnetShape = { cidr?: string | undefined; internal: boolean }
/** Takes a container's connection to a port of a name. */
export type OnConnection = (socket: Socket, name: string, port: number) => void

export class Subnet {
  readonly name: string
  readonly range: Range
  readonly isInternal: boolean
  /** An older agent has created it, with Podman's DNS server, which knows only the containers of this machine. */
  readonly hasPodmanDns: boolean
  /** The gateway's own, where DNS answers. */
  readonly address: string
  readonly #deps: GatewayDeps
  readonly #shape: Required<SubnetShape>
  readonly #far: Range
  readonly #onConnection: OnConnection
  readonly #addresses: Map<string, string>
  #gateway: Promise<Gateway> | undefined
  /** The removal of the previous gateway. Undefined until this agent has had one. */
  #before: Promise<void> | undefined
  /** The last plan that was sent. */
  #sent: { to: Gateway; text: string; done: Promise<void> } | undefined

  constructor(deps: GatewayDeps, network: PodmanNetwork, onConnection: OnConnection) {
    const { name, internal, subnets } = network
    const cidr = subnets?.[0]?.subnet ?? ''
    const range = rangeIn(cidr)
    if (range === undefined) throw new AgentError('failed', `Podman’s network ${name} has no IPv4 range`)
    this.name = name
    this.range = range
    this.#deps = deps
    this.#shape = { cidr, internal }
    this.#far = upperHalf(range)
    this.isInternal = internal
    this.hasPodmanDns = network.dns_enabled === true
    this.address = addressText(this.#far.first)
    this.#onConnection = onConnection
    this.#addresses = new Map(deps.files.read<[string, string][]>(name))
  }

  /** Whether any name has been given an address. */
  get hasAddresses(): boolean {
    return this.#addresses.size > 0
  }

  fits({ cidr = this.#shape.cidr, internal }: SubnetShape): boolean {
    return cidr === this.#shape.cidr && internal === this.#shape.internal
  }

  /** The address of each name, as far as there are enough. Other names lose theirs only when addresses run out. */
  assign(names: ReadonlySet<string>): ReadonlyMap<string, string> {
    const addresses = this.#addresses
    const missing = [...names].filter((name) => !addresses.has(name))
    if (missing.length === 0) return addresses
    // The first address is the gateway's own, and the last is for broadcasts.
    const count = sizeOf(this.#far) - 2
    if (addresses.size + missing.length > count)
      for (const name of addresses.keys()) if (!names.has(name)) addresses.delete(name)
    const taken = new Set(addresses.values())
    for (let at = 1; at <= count && missing.length > 0; at++) {
      const address = addressText(this.#far.first + at)
      if (!taken.has(address)) addresses.set(missing.pop() ?? '', address)
    }
    this.#deps.files.write(this.name, 'json', JSON.stringify([...addresses]))
    return addresses
  }

  /** Starts the gateway unless it runs. `onEnded` is called when this one stops working, but not if it never started. */
  gateway(signal: AbortSignal, onEnded: () => void): Promise<Gateway> {
    if (this.#gateway !== undefined) return this.#gateway
    const attachment = { static_ips: [this.address], static_mac: GATEWAY_MAC }
    const place = { netns: { nsmode: 'bridge' }, networks: { [this.name]: attachment } }
    const onConnection = (socket: Socket, address: string, port: number) => {
      const [name] = this.#addresses.entries().find(([, one]) => one === address) ?? []
      if (name === undefined) socket.destroy()
      else this.#onConnection(socket, name, port)
    }
    const captures = { range: rangeText(this.#far), onConnection }
    const init = {
      container: gatewayOf(this.name),
      place,
      captures,
      dns: upstreamsOf,
      mayBeRunning: this.#before === undefined,
    }
    const gateway = (this.#before ?? Promise.resolve()).then(() => Gateway.start(this.#deps, init, signal))
    const forget = () => {
      if (this.#gateway === gateway) this.#gateway = undefined
    }
    const ended = () => {
      forget()
      onEnded()
    }
    gateway.then(({ ended: end }) => (end.aborted ? ended() : end.addEventListener('abort', ended)), forget)
    this.#before = Promise.resolve()
    this.#gateway = gateway
    return gateway
  }

  /** Resolves once the gateway follows the plan. */
  follow(gateway: Gateway, plan: Plan): Promise<void> {
    const text = JSON.stringify(plan)
    if (this.#sent?.to === gateway && this.#sent.text === text) return this.#sent.done
    const done = gateway.call('follow', plan)
    this.#sent = { to: gateway, text, done }
    done.catch(() => {
      this.#sent = undefined
    })
    return done
  }

  /** Leaves the gateway running. */
  async close(): Promise<void> {
    await this.#before
    ;(await this.#gateway?.catch(() => undefined))?.close()
  }

  /** Removes the gateway, and leaves the network as it is. */
  idle(): void {
    if (this.#gateway === undefined) return
    this.#before = this.#gateway.then((gateway) => gateway[Symbol.asyncDispose]()).catch(() => undefined)
    this.#gateway = undefined
  }
}

/** The name of the gateway container for a network or another container. */
export function gatewayOf(subject: string): string {
  return `${subject}_gateway`
}

export function listNetworks(podman: Podman): Promise<PodmanNetwork[]> {
  return podman.call<PodmanNetwork[]>('GET', '/networks/json')
}

/** Also removes the containers in it. */
export async function removeNetwork(podman: Podman, name: string): Promise<void> {
  await podman.find('DELETE', `/networks/${name}`, { query: { force: true } })
}

/** An automatic range avoids the `reserved` ones. @throws {AgentError} `taken` if the machine uses the range, `limit` */
export async function createNetwork(
  { podman, owner }: GatewayDeps,
  name: string,
  { cidr, internal }: SubnetShape,
  reserved: readonly string[],
): Promise<PodmanNetwork> {
  for (let tries = 1; ; tries++) {
    const used = [
      ...(await listNetworks(podman)).flatMap(({ subnets = [] }) => subnets.map(({ subnet }) => subnet)),
      ...Object.values(networkInterfaces()).flatMap((all = []) => all.map((one) => one.cidr ?? '')),
    ]
    const range = cidr === undefined ? automaticRange([...used, ...resolvers()], reserved) : freeRange(cidr, used)
    const lease = { start_ip: addressText(range.first + 2), end_ip: addressText(upperHalf(range).first - 1) }
    const json = {
      name,
      internal,
      driver: 'bridge',
      dns_enabled: false,
      options: { isolate: 'true' },
      labels: { [OWNER_LABEL]: owner },
      subnets: [{ subnet: rangeText(range), lease_range: lease }],
    }
    try {
      return await podman.call<PodmanNetwork>('POST', '/networks/create', { json })
    } catch (error) {
      if (tries >= CREATE_TRIES_MAX || !String(error).includes('already used')) throw error
    }
  }
}

/** The first of the texts whose range overlaps. */
export function overlapping(range: Range, texts: readonly string[]): string | undefined {
  return texts.find((text) => {
    const other = rangeIn(text)
    return other !== undefined && overlaps(range, other)
  })
}

function freeRange(cidr: string, used: readonly string[]): Range {
  const range = rangeIn(cidr) as Range
  const other = overlapping(range, used) ?? resolverIn(range)
  if (other === undefined) return range
  throw new AgentError('taken', `the VPC’s range ${cidr} overlaps ${other}, which the machine already uses`, {
    next: 'Create the VPC with another --cidr, or choose another machine with --node.',
  })
}

/** The DNS server in a range, as a range itself. A container there would get the lookups of all other VPCs on this machine. */
export function resolverIn(range: Range, servers = resolvers()): string | undefined {
  return overlapping(range, [...(range.prefix >= SLIRP.prefixMin ? [SLIRP.range] : []), ...servers])
}

/**
 * What a gateway asks about other names. The first passes them to the resolver that the machine has at that moment, even on its loopback. Left to
 * itself, Podman would replace such a one with Google's.
 */
function upstreamsOf({ usesPasta, version }: Engine): string[] {
  const pasta = /^5\.[0-2]\./.test(version) ? '169.254.0.1' : '169.254.1.1'
  const direct = new Set(resolvers().map((one) => one.replace('/32', '')))
  return [usesPasta ? pasta : '10.0.2.3', ...direct.values().filter((one) => !one.startsWith('127.'))].slice(0, 3)
}

/** The machine's DNS servers, as ranges. */
export function resolvers(): string[] {
  const text = RESOLVER_FILES.map((path) => readSettings(path) ?? '').join('\n')
  return Array.from(text.matchAll(/^nameserver[ \t]+([\d.]+)/gm), ([, address]) => `${address}/32`)
}

/** Members can reserve all ranges, so that is only a preference. */
function automaticRange(used: readonly string[], reserved: readonly string[]): Range {
  for (const avoided of [[...used, ...reserved], used])
    for (let at = 0; at < AUTOMATIC.count; at++) {
      const range = { first: AUTOMATIC.first + at * sizeOf(AUTOMATIC), prefix: AUTOMATIC.prefix }
      if (overlapping(range, avoided) === undefined) return range
    }
  throw new AgentError('limit', 'the machine has no free range for another VPC', {
    next: '`agent vpc ls` lists the VPCs. Remove some of their apps, or choose another machine with --node.',
  })
}

function upperHalf(range: Range): Range {
  return { first: range.first + sizeOf(range) / 2, prefix: range.prefix + 1 }
}

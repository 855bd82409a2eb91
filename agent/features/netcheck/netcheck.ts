/**
 * `agent netcheck`: how this node and its peers can reach each other. It asks members for this node's public address (STUN), the router for port
 * mapping support and the resolver for any answer, in parallel and with timeouts. No outside service is contacted, so a node without a network
 * learns only what the machine and its router report.
 */
import { Resolver } from 'node:dns/promises'
import { networkInterfaces } from 'node:os'
import { multiaddr } from '@multiformats/multiaddr'
import { onAbort, withTimeout } from '../../base/abort.ts'
import { reasonOf } from '../../base/error.ts'
import { DNS_LINK_ADDRESS } from '../../base/loopback-names.ts'
import { hostIn, isNear, isPublicHost } from '../../engine/mesh/addresses.ts'
import type { Link } from '../../engine/mesh/connections.ts'
import { defaultGateway } from '../../engine/mesh/nat/gateway.ts'
import { hasDefaultRoute6 } from '../../engine/mesh/nat/network-change.ts'
import { connectRouter, type MappingView } from '../../engine/mesh/nat/port-mapping.ts'
import type { NatKind, StunResult } from '../../engine/mesh/nat/stun-client.ts'
import type { AddressView, NetcheckResult, PortMappingView, RelayView } from './schemas.ts'

const ASK_MS_MAX = 6_000
const DNS_MS_MAX = 2_000
/** A query that every resolver can answer and that reveals nothing. */
const DNS_QUESTION = '.'
/** Errors from a resolver that is running, but is offline or refuses the query. */
const DNS_ANSWERS = new Set(['ENODATA', 'ENOTFOUND', 'EREFUSED', 'ESERVFAIL', 'ENOTIMP', 'EFORMERR'])
const RELAYS_MAX = 16
const DIALLERS_MAX = 8
const STALLED_MAX = 3
/** The same threshold as in `agent status`: more skew breaks leases. */
const CLOCK_MS_MAX = 30_000

export type NetcheckDeps = {
  links: () => Link[]
  /** Peers whose new TCP connections keep stalling. */
  stalledPeers: () => string[]
  reflect: (signal: AbortSignal) => Promise<StunResult>
  mapping: () => MappingView
  /** Directly connected relays, across all networks. */
  relays: () => Omit<RelayView, 'rttMs' | 'name'>[]
  nameOf: (peerId: string) => string | null
  clockOffsetMs: () => number | undefined
  /** For tests. */
  gateway?: typeof defaultGateway
  connect?: typeof connectRouter
  resolve?: (signal: AbortSignal) => Promise<NetcheckResult['dns']>
}

export class Netcheck {
  readonly #deps: NetcheckDeps

  constructor(deps: NetcheckDeps) {
    this.#deps = deps
  }

  async check(signal: AbortSignal): Promise<NetcheckResult> {
    const { reflect, clockOffsetMs, gateway = defaultGateway, resolve = askResolver } = this.#deps
    const limited = withTimeout(ASK_MS_MAX, signal)
    const [reflection, portMapping, route, dns] = await Promise.all([
      reflect(limited).catch(() => undefined),
      this.#portMapping(limited),
      gateway(),
      resolve(limited),
    ])
    signal.throwIfAborted()
    const found: Omit<NetcheckResult, 'advice'> = {
      ipv4: { addresses: addressesOf('IPv4'), gateway: route?.address ?? null },
      ipv6: { addresses: addressesOf('IPv6'), hasRoute: hasDefaultRoute6() },
      nat: this.#nat(reflection),
      udp: udpOf(reflection),
      portMapping,
      reachable: this.#reachable(),
      relays: this.#relays(),
      clockOffsetMs: clockOffsetMs() ?? null,
      dns,
    }
    return { ...found, advice: [...adviceFor(found), ...this.#stallAdvice()] }
  }

  #stallAdvice(): string[] {
    const { stalledPeers, nameOf } = this.#deps
    const names = stalledPeers()
      .slice(0, STALLED_MAX)
      .map((peerId) => nameOf(peerId) ?? peerId)
    if (names.length === 0) return []
    return [
      `It seems that large packets do not arrive: TCP connections with ${names.join(', ')} keep stalling, so QUIC is tried first. Lower this machine's MTU (try 1280), or enable MSS clamping on the router.`,
    ]
  }

  #nat(reflection: StunResult | undefined): NetcheckResult['nat'] {
    const { kind = 'unknown' as NatKind, seen, mappings = [] } = reflection ?? {}
    const reflections = mappings.map((one) => ({
      peerId: one.server,
      name: this.#deps.nameOf(one.server),
      seen: placeText(one.seen),
      rttMs: one.rttMs,
    }))
    return { kind, seen: seen === undefined ? null : placeText(seen), reflections }
  }

  /** The state of port mapping or, when it is off, whether the router supports it. */
  async #portMapping(signal: AbortSignal): Promise<PortMappingView> {
    const { mapping, gateway = defaultGateway, connect = connectRouter } = this.#deps
    const { state, ports, ...view } = mapping()
    const said = {
      state,
      gateway: view.gateway ?? null,
      protocol: view.protocol ?? null,
      externalAddress: view.externalAddress ?? null,
      isPublic: view.isPublic ?? null,
      ports: ports.map(({ transport, port, externalPort }) => ({ transport, port, externalPort })),
      reason: view.reason ?? null,
    }
    if (state !== 'off') return said
    const route = await gateway()
    if (route === undefined) return { ...said, reason: 'there is no default gateway (IPv4)' }
    try {
      using router = await connect(route, signal)
      const externalAddress = await router.externalAddress(signal)
      const { protocol } = router
      return { ...said, gateway: route.address, protocol, externalAddress, isPublic: isPublicHost(externalAddress) }
    } catch (error) {
      return { ...said, gateway: route.address, reason: reasonOf(error) }
    }
  }

  /** An inbound connection from outside the local subnets proves that this node is reachable. */
  #reachable(): NetcheckResult['reachable'] {
    const by = this.#deps.links().flatMap(({ peerId, address, direction, path }) => {
      const host = hostIn(multiaddr(address))
      if (direction !== 'inbound' || path !== 'direct' || host === undefined || isNear(host)) return []
      return [{ peerId, name: this.#deps.nameOf(peerId), address: host }]
    })
    return { state: by.length > 0 ? 'yes' : 'unknown', by: by.slice(0, DIALLERS_MAX) }
  }

  #relays(): RelayView[] {
    const rtts = new Map(this.#deps.links().map(({ peerId, rttMs }) => [peerId, rttMs ?? null]))
    const all = this.#deps.relays().map((one) => ({
      ...one,
      name: this.#deps.nameOf(one.peerId),
      rttMs: rtts.get(one.peerId) ?? null,
    }))
    return all.toSorted((a, b) => (a.rttMs ?? Infinity) - (b.rttMs ?? Infinity)).slice(0, RELAYS_MAX)
  }
}

function udpOf(reflection: StunResult | undefined): NetcheckResult['udp'] {
  if (reflection?.kind === 'no-udp') return 'blocked'
  return reflection !== undefined && reflection.mappings.length > 0 ? 'works' : 'unknown'
}

function placeText({ address, port }: { address: string; port: number }): string {
  return address.includes(':') ? `[${address}]:${port}` : `${address}:${port}`
}

/** Without loopback and link-local addresses, which peers cannot use. */
function addressesOf(family: 'IPv4' | 'IPv6'): AddressView[] {
  const all = Object.values(networkInterfaces()).flatMap((addresses) => addresses ?? [])
  return all
    .filter((one) => one.family === family && !one.internal && !one.address.startsWith('fe80:'))
    .filter(({ address }) => address !== DNS_LINK_ADDRESS)
    .map(({ address }) => ({ address, scope: isPublicHost(address) ? 'public' : 'private' }))
}

async function askResolver(signal: AbortSignal): Promise<NetcheckResult['dns']> {
  const resolver = new Resolver({ timeout: DNS_MS_MAX, tries: 1 })
  const servers = resolver.getServers()
  const startMs = performance.now()
  using _cancelling = onAbort(signal, () => resolver.cancel())
  try {
    await resolver.resolveNs(DNS_QUESTION)
    return { state: 'ok', servers, ms: performance.now() - startMs, reason: null }
  } catch (error) {
    const code = (error as NodeJS.ErrnoException).code ?? ''
    const ms = performance.now() - startMs
    if (DNS_ANSWERS.has(code)) return { state: 'ok', servers, ms, reason: `it answers ${code}` }
    return { state: 'failed', servers, ms: null, reason: `no answer (${code})` }
  }
}

/** Exported for tests. */
export function adviceFor(found: Omit<NetcheckResult, 'advice'>): string[] {
  const { ipv4, ipv6, nat, udp, portMapping, relays, reachable, clockOffsetMs, dns } = found
  const advice: string[] = []
  if (ipv4.addresses.length + ipv6.addresses.length === 0)
    return ['This machine has no network connection: its agents can only reach each other.']
  if (relays.length === 0)
    advice.push(
      'No member of a closed network is connected, so NAT detection and relays are unavailable. Create a network with `agent network create`, or join one with `agent join`.',
    )
  else if (!relays.some(({ allowed }) => allowed))
    advice.push('No member relays for this node: that requires the grant relay:use (`agent policy show`).')
  if (udp === 'blocked')
    advice.push(
      'UDP is blocked, so peers that cannot be dialled over TCP are reached through a relay. Check the firewall.',
    )
  if (nat.kind === 'symmetric')
    advice.push(
      'This router uses a different port for each destination (symmetric NAT): all traffic between two such routers goes through a relay.',
    )
  const { state, protocol, isPublic } = portMapping
  if (isPublic === false)
    advice.push('The router has no public address: it is behind another NAT, so port mapping does not help.')
  else if (state === 'off' && protocol !== null && reachable.state !== 'yes')
    advice.push('The router supports port mapping: set port_mapping = true in the configuration and restart the agent.')
  if (clockOffsetMs !== null && Math.abs(clockOffsetMs) >= CLOCK_MS_MAX)
    advice.push(
      "Set the clock, preferably with NTP (`timedatectl set-ntp true`): it differs too much from the peers' clocks.",
    )
  if (dns.state === 'failed')
    advice.push('No resolver answers: addresses with host names (/dns4/...) cannot be dialled. See /etc/resolv.conf.')
  return advice
}

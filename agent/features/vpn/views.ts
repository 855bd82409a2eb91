/** What the VPN shows: its status, routes, names, warnings and checks, and a guest's configuration. */

import { isIPv4 } from 'node:net'
import { fromHex } from '../../../protocols/hex.ts'
import { IPV4_RANGE, ipv4Of, ipv6Of, VPN_PORT } from '../../../protocols/vpn/addresses.ts'
import { AgentError } from '../../base/error.ts'
import { SEARCHED_HOSTS } from '../../base/reserved-names.ts'
import { isPublicHost } from '../../engine/mesh/addresses.ts'
import { allowFileWarning, allows } from '../../system/helpers/vpn/allowed.ts'
import { type PeerStatus, type Place, placeText } from '../../system/helpers/vpn/wanted.ts'
import type { Check, Warning } from '../../tools/api/schemas.ts'
import { hidesService, isServiceName, takesName } from '../services/offers/member-names.ts'
import { DEVICES_MAX } from './chosen-devices.ts'
import { diversionChecks, firewallChecks, managerChecks } from './obstacles.ts'
import type { Peer } from './peer.ts'
import { guestOf, mayExitAt, routesOf } from './plan.ts'
import type { GuestRequest, GuestView, RouteView, VpnStatus } from './schemas.ts'
import type { Guest } from './settings.ts'
import { hasPublicIpv4, interfaceAddresses } from './shared-port.ts'
import type { Site } from './site.ts'
import { allowCommand, STRICT_FILTER, type Vpn } from './vpn.ts'

/** A delegate can give one name to thousands. */
const HIDDEN_SHOWN_MAX = 3

/** WireGuard renews a session in use every two minutes. */
const GUEST_ACTIVE_MS = 180_000

export function statusOf(vpn: Vpn): VpnStatus {
  const { tunnel } = vpn
  const networks = (tunnel?.joined() ?? []).map(({ site, choice, devices }) => {
    const { name, membership } = site.network
    const members = devices.map(({ member }) => {
      const peer = tunnel?.peers.get(member.peerId) as Peer
      const traffic = trafficOf(peer.status)
      return { name: site.nameOf(member.peerId), ...addressesOf(site, member.key), ...pathOf(peer), ...traffic }
    })
    const guests = choice.guests.map((guest) => {
      const status = tunnel?.status?.peers.find(({ key }) => key === guest.key)
      const path = Date.now() - (status?.handshakeMs ?? 0) < GUEST_ACTIVE_MS ? ('direct' as const) : ('idle' as const)
      return {
        name: guest.name,
        ...addressesOf(site, guestOf(guest).key),
        path,
        via: [],
        rttMs: null,
        ...trafficOf(status),
      }
    })
    const peers = members.sort((a, b) => a.name.localeCompare(b.name))
    return { network: name, ...addressesOf(site, membership.self.key), hasIpv4Names: choice.ipv4, peers, guests }
  })
  const relayed = tunnel?.relayedCount ?? 0
  return {
    engine: tunnel?.status?.engine ?? null,
    networks,
    routes: routeViews(vpn),
    relayed,
    warnings: warningsOf(vpn),
  }
}

/** The addresses of a member in the VPN, or of this machine. `ipv4` is set only if the user has asked for such names. */
export function machineNamed({ tunnel, choices }: Vpn, site: Site, name: string) {
  const { members, membership, self, id } = site.network
  const [member] = members.byName(name)
  const choice = choices.networks[id]
  if (tunnel === undefined || choice === undefined || member === undefined) return undefined
  if (site.nameOf(member.peerId) !== name || !(member.peerId === self || site.deviceOf(member.peerId))) return undefined
  if (member.peerId !== self && (isServiceName(membership, member) || hidesService(site.network, member)))
    return undefined
  // Any delegate can admit a member called `wpad`.
  if (SEARCHED_HOSTS.has(name) && takesName(site.network, member, name, membership.self)) return undefined
  const { address, ipv4 } = addressesOf(site, member.key)
  return { ipv6: address, ipv4: choice.ipv4 && !tunnel.contested.has(ipv4) ? ipv4 : undefined }
}

export function warningsOf({ tunnel, fault, choices: { exit } }: Vpn): Warning[] {
  const warnings: Warning[] = []
  if (fault !== undefined)
    warnings.push({
      code: 'vpn.failed',
      message: `the VPN cannot be changed: ${fault.message}`,
      next: fault.next ?? 'The agent keeps trying.',
    })
  if (tunnel?.status === undefined) return warnings
  if (tunnel.status.allowFault !== undefined) warnings.push(allowFileWarning(tunnel.status.allowFault))
  if (exit !== undefined) {
    const peer = tunnel.peers.get(exit.peerId)
    const name = peer?.site.nameOf(exit.peerId) ?? 'the member'
    const next = 'Run `agent exit off` to use this machine’s own connection.'
    if (!allows(tunnel.status.allowed, 'use', 'exit'))
      warnings.push({
        code: 'vpn.exit_refused',
        message: 'the exit is not in use, because root no longer allows it',
        next: `Run \`${allowCommand(tunnel.status, 'use', 'exit')}\`, or \`agent exit off\`.`,
      })
    else if (tunnel.status.isFilterStrict) warnings.push(STRICT_FILTER)
    else if (!peer || !mayExitAt(peer.site.network.membership, peer.device) || peer.link.best === undefined)
      warnings.push({
        code: 'vpn.exit_down',
        message: `the internet is blocked, because ${name} is not available as an exit`,
        next,
      })
  }
  for (const { site, devices } of tunnel.joined())
    for (const { member } of devices.filter((one) => hidesService(site.network, one.member)).slice(0, HIDDEN_SHOWN_MAX))
      warnings.push({
        code: 'vpn.name_withheld',
        message: `the name ${member.name} does not lead to that member of ${site.network.name}: a delegate gave it, and the policy uses it for a service elsewhere`,
        next: `If the name is right, run \`agent member confirm ${member.peerId} ${member.name} --network ${site.network.name}\` on the machine with the root key.`,
      })
  for (const { site } of tunnel
    .joined()
    .filter((one) => tunnel.overloaded.has(one.site) || tunnel.lackingRoutes.has(one.site)))
    warnings.push({
      code: 'vpn.too_many_rules',
      message: `${tunnel.overloaded.has(site) ? 'the VPN is closed' : 'some routes are ignored'} in ${site.network.name}: it has too many members with different grants for ports and routes`,
      next: `Simplify those grants, or revoke whoever admitted members that you do not know: agent policy show --network ${site.network.name}`,
    })
  for (const network of tunnel.crowded)
    warnings.push({
      code: 'vpn.full',
      message: `the VPN has room for ${DEVICES_MAX} devices in all networks, so some members of ${network} cannot reach this machine through it`,
      next: `Look for members that you do not know, and who admitted them: agent member ls --network ${network}`,
    })
  const { abuse } = tunnel.roaming
  if (abuse !== undefined) warnings.push(divertedWarning(abuse, [...tunnel.peers.values()]))
  if (tunnel.status.isExitCutOff)
    warnings.push({
      code: 'vpn.exit_cut_off',
      message: 'this machine offers an exit, but has no IPv4 route to the internet',
      next: 'Members that use it are offline until `ip route` shows a default route here. `agent exit off` ends the offer.',
    })
  for (const address of tunnel.contested)
    warnings.push({
      code: 'vpn.address_contested',
      message: `two machines derive the IPv4 address ${address}, so neither can use routes or exits`,
      next: '`agent vpn status --json` shows which. One of them needs to join again with a new key.',
    })
  return warnings
}

function divertedWarning({ peer, place }: { peer: Peer; place: Place }, peers: readonly Peer[]): Warning {
  const owner = peers.find(({ link }) => link.paths.some((path) => placeText(path.place) === placeText(place)))
  const message = `someone at ${placeText(place)} has diverted encrypted VPN packets for ${peer.site.nameOf(peer.peerId)}`
  const next = owner
    ? `That place belongs to ${owner.site.nameOf(owner.peerId)} or its relay, though it can be forged. If this lasts, check both members, and revoke the one that you distrust.`
    : 'The agent blocks that place now. Until this warning ends, members whose agents are down may be cut off. If it keeps returning, check that member too.'
  return { code: 'vpn.diverted', message, next }
}

export function checksOf({ tunnel }: Vpn): Check[] {
  if (tunnel?.status?.engine === undefined || tunnel.fault !== undefined) return []
  const { engine, firewalls, diversions } = tunnel.status
  const slow =
    'the VPN is up, with wireguard-go; the kernel’s WireGuard is faster, and so is a wireguard-go from 2023 or later'
  const routes = tunnel.joined().some(({ choice }) => choice.isExit || choice.offers.length + choice.guests.length > 0)
  return [
    { id: 'vpn', name: 'VPN', state: 'ok', message: engine === 'kernel' ? 'the VPN is up' : slow },
    ...firewallChecks(
      firewalls.filter(({ hook }) => routes || hook === 'input'),
      tunnel.isPublicRelay,
    ),
    ...diversionChecks(diversions),
    ...managerChecks('/'),
  ]
}

/** The address at which a guest finds this machine, with its port. @throws {AgentError} `usage` */
export function guestEndpoint({ tunnel }: Vpn, requested: string | undefined): string {
  const own = interfaceAddresses().filter((address) => isIPv4(address))
  const host = requested ?? own.find(isPublicHost) ?? tunnel?.outside?.address ?? own[0]
  if (host !== undefined) return /:\d+$/.test(host) ? host : `${host}:${VPN_PORT}`
  throw new AgentError('usage', 'this machine has no IPv4 address for a guest to connect to', {
    next: 'Name one with --endpoint.',
  })
}

export function guestView(
  { tunnel, choices }: Vpn,
  site: Site,
  guest: Guest & { privateKey: string },
  { endpoint, exit }: Pick<GuestRequest, 'exit'> & { endpoint: string },
): GuestView {
  const { address, ipv4 } = addressesOf(site, guestOf(guest).key)
  const host = addressesOf(site, site.network.membership.self.key)
  const subnets = choices.networks[site.network.id]?.offers.map(({ subnet, as }) => as ?? subnet) ?? []
  return {
    name: guest.name,
    privateKey: guest.privateKey,
    addresses: [`${ipv4}/32`, `${address}/128`],
    publicKey: Buffer.from(tunnel?.publicKey ?? []).toString('base64'),
    endpoint,
    allowedIps: exit ? ['0.0.0.0/0', '::/0'] : [`${host.address}/128`, IPV4_RANGE, ...subnets],
  }
}

function routeViews({ tunnel, choices }: Vpn): RouteView[] {
  if (tunnel?.status === undefined) return []
  const { status } = tunnel
  const joined = tunnel.joined()
  const view = (site: Site, peerId: string, to: string, state: RouteView['state'], next?: string): RouteView => {
    return { network: site.network.name, to, via: site.nameOf(peerId), state, next: next ?? null }
  }
  const grant = (site: Site, peerId: string, verb: string) =>
    `agent allow ${site.nameOf(peerId)} ${verb} --network ${site.network.name}`
  const own = joined.flatMap(({ site, choice }) =>
    [...choice.offers, ...(choice.isExit ? [{ subnet: 'exit', as: undefined }] : [])].map(({ subnet, as = subnet }) => {
      const [{ self }, verb] = [site.network, `route:offer ${as}`]
      if (!allows(status.allowed, 'offer', subnet))
        return view(site, self, as, 'not allowed', allowCommand(status, 'offer', subnet))
      if (as !== 'exit' && site.network.refusal(verb))
        return view(site, self, as, 'not allowed', grant(site, self, verb))
      return view(site, self, as, 'offered')
    }),
  )
  const subnets = routesOf(joined).map(({ site, peerId, subnet, why }) => {
    // No grant helps against a denial of an overlapping subnet.
    if (why === 'denied')
      return view(
        site,
        peerId,
        subnet,
        'not allowed',
        `agent policy show --network ${site.network.name} | grep route:offer  # remove the denial that overlaps it`,
      )
    const lacking = why === 'route:offer' ? peerId : site.network.self
    if (why !== undefined) return view(site, peerId, subnet, 'not allowed', grant(site, lacking, `${why} ${subnet}`))
    if (!allows(status.allowed, 'use', subnet))
      return view(site, peerId, subnet, 'not allowed', allowCommand(status, 'use', subnet))
    return view(site, peerId, subnet, tunnel.routers.get(subnet) === peerId ? 'in use' : 'available')
  })
  const exits = joined.flatMap(({ site, devices }) =>
    devices.flatMap(({ member, exit }) => {
      const [{ membership, self }, { peerId }] = [site.network, member]
      if (!exit) return []
      if (!membership.decide(membership.self, member, 'exit:use').allowed)
        return view(site, peerId, 'exit', 'not allowed', grant(site, self, 'exit:use'))
      if (!allows(status.allowed, 'use', 'exit'))
        return view(site, peerId, 'exit', 'not allowed', allowCommand(status, 'use', 'exit'))
      return view(site, peerId, 'exit', choices.exit?.peerId === peerId ? 'in use' : 'available')
    }),
  )
  return [...own, ...subnets, ...exits]
}

function addressesOf(site: Site, key: Uint8Array): { address: string; ipv4: string } {
  return { address: ipv6Of(fromHex(site.network.id), key), ipv4: ipv4Of(key) }
}

function pathOf({ link, site }: Peer) {
  const { best } = link
  if (best === undefined)
    return { path: link.awakeMs === undefined ? ('idle' as const) : ('none' as const), via: [], rttMs: null }
  const relays = best.circuit?.route.slice(1, -1) ?? []
  if (best.circuit?.route[0] !== site.network.self) relays.reverse()
  // Without a NAT on this side, nothing had to be punched.
  const isOpen = best.kind === 'punched' && hasPublicIpv4(interfaceAddresses())
  const via = relays.map((peerId) => site.nameOf(peerId))
  return { path: isOpen ? ('direct' as const) : best.kind, via, rttMs: best.rttMs ?? null }
}

function trafficOf(status: PeerStatus | undefined): { receivedBytes: number; sentBytes: number } {
  return { receivedBytes: status?.receivedBytes ?? 0, sentBytes: status?.sentBytes ?? 0 }
}

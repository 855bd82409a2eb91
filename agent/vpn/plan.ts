/** Turns records, grants and the user's choices into what the helper is asked for. Addresses are derived from keys, never taken from a record. */
import { fromHex } from '../../protocols/hex.ts'
import { rulesOf } from '../../protocols/membership/policy.ts'
import { ipv4Of, ipv6Of } from '../../protocols/vpn/addresses.ts'
import type { Judged, Membership } from '../identity/membership.ts'
import type { Ports, Wanted } from './net/wanted.ts'
import type { Choice, Choices, Guest } from './settings.ts'
import type { Device, Site } from './site.ts'

const PORT_MAX = 65_535

/** A network in which the VPN is up. */
export type Joined = { site: Site; choice: Choice; devices: readonly Device[] }
/** A subnet behind other members. `why` is set if this machine cannot use it. */
export type Route = { subnet: string; site: Site; peerId: string; why?: 'route:offer' | 'route:use' }
export type Plan = Pick<Wanted, 'peers' | 'uses' | 'offers' | 'input' | 'forward' | 'guests'>

/** A member or a guest. */
type Party = { judged: Judged; key: string; addresses: string[]; untilMs: number }

/** `routers` has the peer id that takes each subnet. */
export function planOf(
  joined: readonly Joined[],
  { exit }: Pick<Choices, 'exit'>,
  routers: ReadonlyMap<string, string>,
): Plan {
  const contested = contestedAddresses(joined)
  const plan: Plan = {
    peers: [],
    uses: [...routers.keys(), ...(exit ? ['exit'] : [])],
    offers: [],
    input: [],
    forward: [],
    guests: [],
  }
  const taken = Map.groupBy(routers.keys(), (subnet) => routers.get(subnet))
  for (const { site, choice, devices } of joined) {
    const { membership, id } = site.network
    const partyOf = (judged: Judged, key: string, untilMs: number): Party => {
      const addresses = [ipv6Of(fromHex(id), judged.key), ipv4Of(judged.key)].filter((one) => !contested.has(one))
      return { judged, key, addresses, untilMs }
    }
    const members = devices.map(({ member, key }) =>
      partyOf(member, Buffer.from(key).toString('base64'), member.notAfter),
    )
    const untilMs = membership.fault() === undefined ? membership.self.notAfter : 0
    const guests = choice.guests.map((guest) => partyOf(guestOf(guest), guest.key, untilMs))
    for (const [at, { key, addresses, untilMs }] of [...members, ...guests].entries()) {
      const device = devices[at]
      const isExit = exit?.network === id && exit.peerId === device?.member.peerId && device.exit
      const routes = [...(taken.get(device?.member.peerId ?? '') ?? []), ...(isExit ? ['exit'] : [])]
      plan.peers.push({ key, addresses, routes, untilMs })
    }
    addAccess(plan, membership, choice, [...members, ...guests])
    for (const guest of guests) addVisits(plan, membership, guest, members)
  }
  return { ...plan, peers: merged(plan.peers) }
}

/** Every subnet that another member announces. */
export function routesOf(joined: readonly Joined[]): Route[] {
  return joined.flatMap(({ site, devices }) => {
    const { membership } = site.network
    return devices.flatMap(({ member, routes }) =>
      routes.map((subnet): Route => {
        const route = { subnet, site, peerId: member.peerId }
        if (!membership.allows(member, `route:offer ${subnet}`)) return { ...route, why: 'route:offer' }
        const mayUse = membership.decide(membership.self, member, `route:use ${subnet}`).allowed
        return mayUse ? route : { ...route, why: 'route:use' }
      }),
    )
  })
}

/** IPv4 addresses that two keys derive. Neither gets it, since grants go by the address. */
export function contestedAddresses(joined: readonly Joined[]): Set<string> {
  const keys = joined.flatMap(({ site, devices, choice }) =>
    [site.network.membership.self, ...devices.map(({ member }) => member), ...choice.guests.map(guestOf)].map(
      ({ key }) => Buffer.from(key).toString('hex'),
    ),
  )
  const owners = Map.groupBy(new Set(keys), (key) => ipv4Of(fromHex(key)))
  return new Set([...owners].flatMap(([address, all]) => (all.length > 1 ? [address] : [])))
}

/** A guest as the policy sees it. Other members see only its host, so it never gets more than that has. */
export function guestOf({ name, key }: Guest): Judged {
  return { name, key: Buffer.from(key, 'base64'), labels: {} }
}

/** Asks for each port that the policy names, and once for all others. */
export function portsOf(named: readonly number[], allows: (verb: string) => boolean): Ports {
  let other = 1
  while (named.includes(other)) other++
  const rangesOf = (protocol: string) => {
    const ranges: [number, number][] = []
    const add = (first: number, last: number) => {
      const before = ranges.at(-1)
      if (before?.[1] === first - 1) before[1] = last
      else if (first <= last) ranges.push([first, last])
    }
    const allowsOthers = allows(`net:connect ${protocol}/${other}`)
    let next = 1
    for (const port of [...named, PORT_MAX + 1]) {
      if (allowsOthers) add(next, port - 1)
      if (port <= PORT_MAX && allows(`net:connect ${protocol}/${port}`)) add(port, port)
      next = port + 1
    }
    return ranges
  }
  return { ping: allows('net:ping'), tcp: rangesOf('tcp'), udp: rangesOf('udp') }
}

function addAccess(plan: Plan, membership: Membership, { offers, isExit }: Choice, parties: readonly Party[]): void {
  const named = namedPorts(membership)
  const alike = Map.groupBy(parties, ({ judged }) =>
    JSON.stringify(portsOf(named, (verb) => membership.allows(judged, verb))),
  )
  for (const [ports, group] of alike)
    plan.input.push({ from: group.flatMap(({ addresses }) => addresses), ports: JSON.parse(ports) as Ports })
  const holders = (verb: string) =>
    parties.flatMap(({ judged, addresses }) => (membership.allows(judged, verb) ? addresses : []))
  for (const { subnet, as } of offers) {
    plan.offers.push({ to: subnet, ...(as !== undefined && { as }) })
    plan.forward.push({ from: holders(`route:use ${as ?? subnet}`), to: as ?? subnet })
  }
  if (!isExit) return
  plan.offers.push({ to: 'exit' })
  plan.forward.push({ from: holders('exit:use'), to: 'exit' })
}

function addVisits(plan: Plan, membership: Membership, guest: Party, members: readonly Party[]): void {
  const named = namedPorts(membership)
  const [, from] = guest.addresses
  if (from === undefined) return
  const alike = Map.groupBy(members, ({ judged }) =>
    JSON.stringify(portsOf(named, (verb) => membership.decide(guest.judged, judged, verb).allowed)),
  )
  for (const [ports, group] of alike)
    plan.guests.push({
      from,
      to: group.flatMap(({ addresses }) => addresses[1] ?? []),
      ports: JSON.parse(ports) as Ports,
    })
}

/** Sorted. */
function namedPorts({ policy }: Membership): number[] {
  const verbs = rulesOf(policy?.statement.grants ?? []).flatMap(({ allow, deny }) => [...allow, ...deny])
  const ports = verbs.map((verb) => Number(/^net:connect (?:tcp|udp)\/(\d{1,5})$/.exec(verb)?.[1]))
  return [...new Set(ports.filter((port) => port >= 1 && port <= PORT_MAX))].sort((a, b) => a - b)
}

/** One entry per key: a member can be in several networks, and anybody can publish another's key, which only gives its own addresses away. */
function merged(peers: Plan['peers']): Plan['peers'] {
  return [...Map.groupBy(peers, ({ key }) => key)].map(([key, all]) => ({
    key,
    addresses: [...new Set(all.flatMap(({ addresses }) => addresses))],
    routes: [...new Set(all.flatMap(({ routes }) => routes))],
    untilMs: Math.max(...all.map(({ untilMs }) => untilMs)),
  }))
}

/** Turns records, grants and the user's choices into what the helper is asked for. Addresses are derived from keys, never taken from a record. */
import { isIPv4 } from 'node:net'
import { fromHex } from '../../../protocols/hex.ts'
import {
  decide,
  denialsOf,
  entriesBetween,
  type Grant,
  grantsFor,
  rulesOf,
  type Subject,
  verbsOf,
} from '../../../protocols/membership/policy.ts'
import { contains, ipv4Of, ipv6Of, subnetFault } from '../../../protocols/vpn/addresses.ts'
import { PORT_MAX } from '../../../protocols/vpn/ports.ts'
import type { Judged, Membership } from '../../engine/credentials/membership.ts'
import { ITEMS_MAX, type Ports, type Wanted } from '../../system/helpers/vpn/wanted.ts'
import { DECISION_STEPS, GrantedPorts, OverBudget, portsAt } from './granted-ports.ts'
import type { Choice, Choices, Guest } from './settings.ts'
import type { Device, Site } from './site.ts'

/** A network in which the VPN is up. */
export type Joined = { site: Site; choice: Choice; devices: readonly Device[] }
/** A subnet behind other members. `why` is set if this machine cannot use it, and otherwise `ports`. */
export type Route = {
  subnet: string
  site: Site
  peerId: string
  ports?: Ports
  why?: 'route:offer' | 'route:use' | 'denied'
}
export type Plan = Pick<
  Wanted,
  'peers' | 'uses' | 'offers' | 'input' | 'output' | 'reached' | 'forward' | 'denied' | 'guests'
>

type Denied = Wanted['denied']
type Output = Wanted['output']
/** A member or a guest. */
type Party = { judged: Judged; key: string; addresses: string[]; untilMs: number }

/** `routes` has the one that is chosen for each subnet. Returns a network instead if its grants take too long to apply. */
export function planOf(
  joined: readonly Joined[],
  { exit }: Pick<Choices, 'exit'>,
  routes: readonly Route[],
): Plan | { overBudget: Site } {
  const contested = contestedAddresses(joined)
  const taken = Map.groupBy(routes, ({ peerId }) => peerId)
  const plan: Plan = {
    peers: [],
    uses: [...routes.map(({ subnet }) => subnet), ...(exit ? ['exit'] : [])],
    offers: [],
    input: [],
    reached: routes.map((route) => reachedIn(route, taken.get(route.peerId) ?? [])),
    output: [],
    forward: [],
    denied: [],
    guests: [],
  }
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
      const isExit = exit?.network === id && exit.peerId === device?.member.peerId && mayExitAt(membership, device)
      const subnets = (taken.get(device?.member.peerId ?? '') ?? []).map(({ subnet }) => subnet)
      plan.peers.push({ key, addresses, routes: [...subnets, ...(isExit ? ['exit'] : [])], untilMs })
    }
    const askers = [...members, ...guests].flatMap(({ judged, addresses }) =>
      addresses.filter((one) => isIPv4(one)).map((address) => ({ subject: membership.subjectOf(judged), address })),
    )
    const offered = choice.offers.map(({ subnet, as }) => as ?? subnet)
    const grants = membership.policy?.statement.grants ?? []
    const granted = new GrantedPorts(membership)
    try {
      addAccess(plan, membership, granted, choice, [...members, ...guests])
      plan.output.push(...reachedBy(granted, [membership.self], members))
      for (const one of deniedAt(grants, membership.subjectOf(membership.self), offered, askers, granted))
        plan.denied.push(one)
      for (const guest of guests) addVisits(plan, granted, [guest.judged, membership.self], guest, members)
    } catch (error) {
      if (error instanceof OverBudget) return { overBudget: site }
      throw error
    }
  }
  return { ...plan, peers: merged(plan.peers) }
}

/** A router also lets through what is granted for its wider subnets. `all` are its routes. */
function reachedIn({ subnet }: Route, all: readonly Route[]): Wanted['reached'][number] {
  const granted = all.flatMap((one) => (one.ports && contains(one.subnet, subnet) ? one.ports : []))
  const unionOf = (protocol: 'tcp' | 'udp') => {
    const ranges: [number, number][] = []
    for (const [first, last] of granted.flatMap((one) => one[protocol]).sort(([a], [b]) => a - b)) {
      const before = ranges.at(-1)
      if (before !== undefined && before[1] >= first - 1) before[1] = Math.max(before[1], last)
      else ranges.push([first, last])
    }
    return ranges.slice(0, ITEMS_MAX)
  }
  const ports = { ping: granted.some(({ ping }) => ping), tcp: unionOf('tcp'), udp: unionOf('udp') }
  return { to: subnet, ...(!isEverything(ports) && { ports }) }
}

/** The exit checks the grant too, but one that ignored the policy would keep all of this machine's traffic. */
export function mayExitAt(membership: Membership, { member, exit }: Device): boolean {
  return exit && membership.decide(membership.self, member, 'exit:use').allowed
}

/** The policy compares subnets as text. So a router also refuses what the denial of any subnet has in common with one that it offers. */
export function deniedAt(
  grants: Grant[],
  router: Subject,
  offered: readonly string[],
  askers: readonly { subject: Subject; address: string }[],
  budget: Pick<GrantedPorts, 'spend'>,
): Denied {
  if (askers.length === 0) return []
  const subnetOf = (verb: string) => /^route:use (\S+)/.exec(verb)?.[1] ?? ''
  const subnets = new Set(rulesOf(grants).flatMap(({ deny }) => deny.map(subnetOf)))
  const routeVerbs = [...verbsOf(grants)].filter((verb) => verb.startsWith('route:use '))
  return [...subnets].flatMap((subnet) => {
    if (subnetFault(subnet) !== undefined) return []
    const shared = offered.some((one) => contains(one, subnet))
      ? [subnet]
      : offered.filter((one) => contains(subnet, one))
    if (shared.length === 0) return []
    const head = `route:use ${subnet}`
    const portsFor = portsAt(routeVerbs, head)
    const known = new Map<string, string>()
    const isDenied = (subject: Subject, verb: string) =>
      denialsOf(grants, subject, router, verb).some((one) => subnetOf(one.verb) === subnet) &&
      !decide({ grants }, subject, router, verb).allowed
    const alike = Map.groupBy(askers, ({ subject }) => {
      const { places, total } = entriesBetween(grants, subject, router, head)
      const key = places.join()
      const ask = (verb: string) => {
        budget.spend(DECISION_STEPS)
        return isDenied(subject, verb)
      }
      budget.spend(total + DECISION_STEPS)
      if (!known.has(key)) known.set(key, JSON.stringify(portsFor(ask)))
      return known.get(key) as string
    })
    return [...alike].flatMap(([text, group]) => {
      const [ports, from] = [JSON.parse(text) as Ports, group.map(({ address }) => address)]
      return isNothing(ports) ? [] : shared.map((to) => ({ from, to, ...(!isEverything(ports) && { ports }) }))
    })
  })
}

/** The same for `route:offer`, where half of a denied subnet would attract its clients. A grant that spells out a part of it is an exception, unless it is for more members. */
export function offerDenied(grants: Grant[], router: Subject, client: Subject): (subnet: string) => boolean {
  const subnetOf = (verb: string) => verb.slice('route:offer '.length)
  const verbs = new Set(rulesOf(grants).flatMap(({ deny }) => deny.filter((verb) => verb.startsWith('route:offer '))))
  const denials = [...verbs]
    .filter((verb) => subnetFault(subnetOf(verb)) === undefined && !decide({ grants }, router, client, verb).allowed)
    .flatMap((verb) => denialsOf(grants, router, client, verb).filter((one) => one.verb === verb))
  const isExcepted = (verb: string, { from, to }: (typeof denials)[number]) =>
    grantsFor(grants, router, client, verb).some(
      (one) => one.verb === verb && ['*', one.from].includes(from) && ['*', one.to].includes(to),
    )
  return (subnet) =>
    denials.some(
      (one) =>
        contains(subnet, subnetOf(one.verb)) ||
        (contains(subnetOf(one.verb), subnet) && !isExcepted(`route:offer ${subnet}`, one)),
    )
}

/** Every subnet that another member announces, as far as its network's budget goes. Calls `onCut` for a network where it did not. */
export function routesOf(joined: readonly Joined[], onCut?: (site: Site) => void): Route[] {
  return joined.flatMap((one) => {
    const routes: Route[] = []
    try {
      for (const route of routesIn(one)) routes.push(route)
    } catch (error) {
      if (!(error instanceof OverBudget)) throw error
      onCut?.(one.site)
    }
    return routes
  })
}

function* routesIn({ site, devices }: Joined): Generator<Route> {
  const { membership } = site.network
  const grants = membership.policy?.statement.grants ?? []
  const granted = new GrantedPorts(membership)
  const denials = rulesOf(grants).flatMap(({ deny }) => deny.filter((verb) => verb.startsWith('route:offer ')))
  for (const { member, routes } of devices) {
    let isDenied: ((subnet: string) => boolean) | undefined
    const deniedOffers = () => {
      const [from, to] = [membership.subjectOf(member), membership.subjectOf(membership.self)]
      granted.spend(verbsOf(grants).size)
      return offerDenied(grants, from, to)
    }
    for (const subnet of routes) {
      const route = { subnet, site, peerId: member.peerId }
      if (!membership.allows(member, `route:offer ${subnet}`)) {
        yield { ...route, why: 'route:offer' }
        continue
      }
      granted.spend(denials.length * DECISION_STEPS)
      isDenied ??= deniedOffers()
      const ports = isDenied(subnet) ? undefined : granted.between([membership.self], member, `route:use ${subnet}`)
      if (ports === undefined) yield { ...route, why: 'denied' }
      else yield isNothing(ports) ? { ...route, why: 'route:use' } : { ...route, ports }
    }
  }
}

/** IPv4 addresses that two keys derive. Neither gets it, since grants go by the address. A device counts even if it has no place in the tunnel. */
export function contestedAddresses(joined: readonly Joined[]): Set<string> {
  const keys = joined.flatMap(({ site, choice }) =>
    [site.network.membership.self, ...site.devices().map(({ member }) => member), ...choice.guests.map(guestOf)].map(
      ({ key }) => Buffer.from(key).toString('hex'),
    ),
  )
  const owners = Map.groupBy(new Set(keys), (key) => ipv4Of(fromHex(key)))
  return new Set([...owners].flatMap(([address, all]) => (all.length > 1 ? [address] : [])))
}

/** A guest as the policy sees it. Other members see only its host, so it never gets more than that has. */
export function guestOf({ name, key }: Guest): Judged {
  return { name, key: Buffer.from(key, 'base64'), invitedAs: undefined, labels: {}, isGuest: true }
}

function addAccess(
  plan: Plan,
  membership: Membership,
  granted: GrantedPorts,
  { offers, isExit }: Choice,
  parties: readonly Party[],
): void {
  const byPorts = (head: string) => {
    const alike = Map.groupBy(parties, ({ judged }) => JSON.stringify(granted.between([judged], membership.self, head)))
    return [...alike].map(([ports, group]) => ({
      from: group.flatMap(({ addresses }) => addresses),
      ports: JSON.parse(ports) as Ports,
    }))
  }
  plan.input.push(...byPorts('net:connect'))
  const holders = (verb: string) =>
    parties.flatMap(({ judged, addresses }) => (membership.allows(judged, verb) ? addresses : []))
  for (const { subnet, as } of offers) {
    plan.offers.push({ to: subnet, ...(as !== undefined && { as }) })
    for (const { from, ports } of byPorts(`route:use ${as ?? subnet}`))
      plan.forward.push({ from, to: as ?? subnet, ...(!isEverything(ports) && { ports }) })
  }
  if (!isExit) return
  plan.offers.push({ to: 'exit' })
  plan.forward.push({ from: holders('exit:use'), to: 'exit' })
}

function addVisits(
  plan: Plan,
  granted: GrantedPorts,
  clients: readonly Judged[],
  guest: Party,
  members: readonly Party[],
): void {
  const [, from] = guest.addresses
  if (from === undefined) return
  for (const { to, ports } of reachedBy(granted, clients, members))
    plan.guests.push({ from, to: to.filter((address) => isIPv4(address)), ports })
}

/** The members' addresses, grouped by the ports that all `clients` may reach there. */
function reachedBy(granted: GrantedPorts, clients: readonly Judged[], members: readonly Party[]): Output {
  const alike = Map.groupBy(members, ({ judged }) => JSON.stringify(granted.between(clients, judged, 'net:connect')))
  return [...alike].map(([ports, group]) => ({
    to: group.flatMap(({ addresses }) => addresses),
    ports: JSON.parse(ports) as Ports,
  }))
}

/** How many ports this machine may reach by the route. */
export function breadthOf({ ports }: Route): number {
  return [...(ports?.tcp ?? []), ...(ports?.udp ?? [])].reduce((sum, [first, last]) => sum + last - first + 1, 0)
}

function isNothing({ ping, tcp, udp }: Ports): boolean {
  return !ping && tcp.length + udp.length === 0
}

function isEverything({ ping, tcp, udp }: Ports): boolean {
  return ping && [tcp, udp].every(([range]) => range?.[0] === 1 && range[1] === PORT_MAX)
}

/** One entry per key: a member can be in several networks, and anybody can publish another's key, which only gives its own addresses away. */
export function merged(peers: Plan['peers']): Plan['peers'] {
  return [...Map.groupBy(peers, ({ key }) => key)].map(([key, all]) => {
    const untilMs = Math.max(...all.map((one) => one.untilMs))
    // The latest of each address or route comes last, and wins.
    const byEnd = all.toSorted((a, b) => a.untilMs - b.untilMs)
    const latest = new Map(byEnd.flatMap((one) => [...one.addresses, ...one.routes].map((of) => [of, one.untilMs])))
    const ends = [...latest].flatMap(([of, ms]) => (ms < untilMs ? { of, untilMs: ms } : [])).slice(0, ITEMS_MAX)
    return {
      key,
      addresses: [...new Set(all.flatMap(({ addresses }) => addresses))],
      routes: [...new Set(all.flatMap(({ routes }) => routes))],
      untilMs,
      ...(ends.length > 0 && { ends }),
    }
  })
}

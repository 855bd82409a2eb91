/** The tunnel's addresses, our route table, and the rules that lead to it. Each function compares with the kernel, and changes only what differs. */
import { isIPv4 } from 'node:net'
import { contains, IPV4_RANGE, ipv4Of } from '../../../../protocols/vpn/addresses.ts'
import { isMetadata, METADATA } from '../../../base/cloud-metadata.ts'
import { VPN_DEVICE } from '../../../base/loopback-names.ts'
import { MTU } from './mtu.ts'
import { MARK, ROUTE_TABLE } from './names.ts'
import { attempt, listed, run } from './programs.ts'
import { ownAddresses, type Way } from './ruleset.ts'
import type { NetStatus, Wanted } from './wanted.ts'

/** After Tailscale's (5210 to 5270), before the main table. */
const PRIORITY = { subnet: 5_299, local: 5_300, own: 5_301, tunnel: 5_302, end: 5_303 }
/** `kernel`, the only kind of rule that systemd-networkd does not delete. Other programs' rules at our priorities have another, and are left alone. */
const PROTOCOL = '2'
/** A route of last resort, which stays when the device goes. Without it, an exit would leak. */
const UNREACHABLE_METRIC = 9_999
/** Routes this wide stand for the default route, as OpenVPN's 0.0.0.0/1 does, and are no LAN. */
const WIDE_PREFIX = 7
/** The kernel's own tables. They are compared by number, since any program can name a table. */
const [MAIN, LOCAL] = ['254', '255']
/** Broadcast and multicast, which the VPN's range or an exit would cover. */
const LAN_ONLY = ['255.255.255.255', '224.0.0.0/4']
/** Stands for the internet in a lookup. It is reserved for documentation, so only a default route leads there. */
const ANYWHERE = '198.51.100.1'
/** Only so many routes are checked for diversions. */
const LOOKUPS_MAX = 64
const DEVICE_NAME = /^[\w.@-]{1,15}$/

type Family = '-4' | '-6'
type Route = { dst: string; type?: string; dev?: string; gateway?: string; prefsrc?: string; table?: string }
type Rule = { priority: number; protocol?: string; dst?: string; dstlen?: number }

export async function setAddresses(wanted: Wanted): Promise<void> {
  type Link = { mtu: number; flags: string[]; addr_info: { local: string; prefixlen: number; scope: string }[] }
  const [link] = await listed<Link>('address', 'show', 'dev', VPN_DEVICE)
  const present = link?.addr_info.flatMap((one) => (one.scope === 'link' ? [] : `${one.local}/${one.prefixlen}`)) ?? []
  const own = ownAddresses(wanted).map((address) => `${address}/${isIPv4(address) ? 32 : 48}`)
  const mtu = await tunnelMtu()
  await batch([
    ...(link?.mtu === mtu && link.flags.includes('UP') ? [] : [`link set ${VPN_DEVICE} mtu ${mtu} up`]),
    ...differences(
      present,
      own,
      (verb, one) => `address ${verb} ${one} dev ${VPN_DEVICE}${verb === 'add' && one.includes(':') ? ' nodad' : ''}`,
    ),
  ])
}

/**
 * Specific routes of the main table win over ours, so the LAN is never diverted. Neither is the traffic of WireGuard itself, nor that of `uid`,
 * the agent's user: it finds the paths that the tunnel depends on. An exit carries only IPv4, and blocks IPv6.
 * A cloud's metadata is neither diverted nor blocked: a `throw` route hands it back to the machine's other tables.
 */
export async function setRoutes(wanted: Wanted | undefined, uid: number, { hasDevice = true } = {}): Promise<void> {
  const uses = wanted?.uses ?? []
  const source = wanted && ipv4Of(Buffer.from(wanted.node, 'hex'))
  const targets = wanted ? [IPV4_RANGE, ...uses.map((to) => (to === 'exit' ? 'default' : to.replace('/32', '')))] : []
  const blocked = uses.includes('exit') ? ['unreachable default'] : []
  const spared = (all: readonly string[]) => all.map((to) => `throw ${to}`)
  const diverted = hasDevice ? targets.filter((to) => !isMetadata(to)) : []
  for (const [family, routes] of [
    [
      '-4',
      [...(wanted ? spared(LAN_ONLY) : []), ...(uses.length > 0 ? spared(METADATA.ipv4) : []), ...blocked, ...diverted],
    ],
    ['-6', blocked.length > 0 ? [...spared(METADATA.ipv6), ...blocked] : []],
  ] as const) {
    const present = await listed<Route>(family, 'route', 'show', 'table', String(ROUTE_TABLE))
    const texts = present.flatMap(({ type, dst, prefsrc }) => {
      if (type === 'unreachable' || type === 'throw') return `${type} ${dst}`
      // The kernel keeps a route whose source address is gone.
      return prefsrc !== source && diverted.includes(dst) ? [] : dst
    })
    const command = (verb: string, route: string) => {
      const way = /^(?:unreachable|throw) /.test(route)
        ? `metric ${UNREACHABLE_METRIC} protocol ${PROTOCOL}`
        : `dev ${VPN_DEVICE}`
      const from = verb === 'add' && way.startsWith('dev') ? ` src ${source}` : ''
      return `route ${verb === 'add' ? 'replace' : verb} ${route} ${way}${from} table ${ROUTE_TABLE}`
    }
    const { added, deleted } = await ruleChanges(family, routes.length > 0 ? rulesFor(uses, uid) : new Map())
    await batch([...added, ...differences(texts, routes, command), ...deleted], family)
  }
}

/** Whether the routes for an exit are in place. */
export async function isInternetBlocked(): Promise<boolean> {
  const routes = await listed<Route>('-4', 'route', 'show', 'table', String(ROUTE_TABLE))
  return routes.some(({ type }) => type === 'unreachable')
}

/** How the kernel reaches each address outside the tunnel. Those of this machine, and those without a route, are left out. */
export async function waysTo(addresses: readonly string[]): Promise<Map<string, Way>> {
  const routes = await lookUp([...new Set(addresses)].map((address) => `${address} mark ${MARK}`))
  return new Map(
    routes.flatMap(({ dst, type = 'unicast', dev = '', gateway = dst, prefsrc }) =>
      type === 'unicast' && prefsrc !== undefined && DEVICE_NAME.test(dev) && dev !== VPN_DEVICE
        ? [[dst, { device: dev, source: prefsrc, nextHop: gateway }] as const]
        : [],
    ),
  )
}

/** Asks the kernel where packets really go. The rules of Tailscale (5210 to 5270) and NetBird (105, 110) come before ours. */
export async function routingFaults({ uses, offers }: Wanted): Promise<Pick<NetStatus, 'diversions' | 'isExitCutOff'>> {
  const sampleOf = (to: string) =>
    to === 'exit' ? ANYWHERE : ((to === 'members' ? IPV4_RANGE : to).split('/')[0] as string)
  const targets = ['members', ...uses.slice(-LOOKUPS_MAX)]
  const isExit = offers.some(({ to }) => to === 'exit')
  const routes = await lookUp([...targets.map(sampleOf), ...(isExit ? [ANYWHERE] : [])], '-Numeric')
  const diversions = targets.flatMap((to) => {
    const { table = MAIN, dev } = routes.find(({ dst }) => dst === sampleOf(to)) ?? {}
    return dev === VPN_DEVICE || [MAIN, LOCAL].includes(table) ? [] : [{ to, table }]
  })
  return { diversions, isExitCutOff: isExit && !routes.some(({ dst }) => dst === ANYWHERE) }
}

/** The devices on which replies from these subnets, or from the internet, can arrive. */
export async function devicesFor(targets: readonly string[]): Promise<string[]> {
  const subnetOf = (dst: string) => (dst.includes('/') ? dst : `${dst}/32`)
  const leadsTo = (dst: string, to: string) =>
    dst === 'default' || (to !== 'exit' && (contains(subnetOf(dst), to) || contains(to, subnetOf(dst))))
  const routes = (await listed<Route>('-4', 'route', 'show')).filter(({ dst }) =>
    targets.some((to) => leadsTo(dst, to)),
  )
  return [...new Set(routes.flatMap(({ dev = '' }) => (DEVICE_NAME.test(dev) ? [dev] : [])))]
}

/** Leaves out the addresses that have no route. */
async function lookUp(queries: readonly string[], ...flags: string[]): Promise<Route[]> {
  if (queries.length === 0) return []
  const asked = queries.map((query) => `route get ${query}\n`).join('')
  const { output } = await attempt('ip', ['-json', ...flags, '-force', '-batch', '-'], asked)
  return output.split('\n').flatMap((line) => (line === '' ? [] : (JSON.parse(line) as Route[])))
}

/**
 * Maps what identifies each rule to the rest of it. A lookup in the main table skips the machine's later rules too, so it is limited to the
 * destinations that root has let us divert.
 */
function rulesFor(uses: readonly string[], uid: number): Map<string, string> {
  const lans = uses.includes('exit')
    ? [`${PRIORITY.local}`]
    : [IPV4_RANGE, ...uses].map((to) => `${PRIORITY.subnet} to ${to}`)
  const rules = new Map(lans.map((key) => [key, `lookup main suppress_prefixlength ${WIDE_PREFIX}`]))
  // Packets that the kernel itself sends count as root's.
  if (uid !== 0)
    rules.set(`${PRIORITY.end}`, 'nop').set(`${PRIORITY.own}`, `iif lo uidrange ${uid}-${uid} goto ${PRIORITY.end}`)
  return rules.set(`${PRIORITY.tunnel}`, `not fwmark ${MARK} lookup ${ROUTE_TABLE}`)
}

function keyOf({ priority, dst, dstlen = 32 }: Rule): string {
  return dst === undefined ? `${priority}` : `${priority} to ${dst}/${dstlen}`
}

async function ruleChanges(family: Family, wanted: ReadonlyMap<string, string>) {
  const all = await listed<Rule>(family, '-details', '-Numeric', 'rule', 'show')
  const ours = all.filter(
    ({ priority, protocol }) => protocol === PROTOCOL && Object.values(PRIORITY).includes(priority),
  )
  const present = new Set(ours.map(keyOf))
  return {
    added: [...wanted].flatMap(([key, rest]) =>
      present.has(key) ? [] : `rule add priority ${key} protocol ${PROTOCOL} ${rest}`,
    ),
    deleted: [...present.difference(wanted)].map((key) => `rule del priority ${key} protocol ${PROTOCOL}`),
  }
}

async function tunnelMtu(): Promise<number> {
  const [route] = await listed<Route>('-4', 'route', 'show', 'default')
  const [uplink] = route?.dev === undefined ? [] : await listed<{ mtu: number }>('link', 'show', 'dev', route.dev)
  return Math.max(MTU.min, Math.min(MTU.max, (uplink?.mtu ?? Number.POSITIVE_INFINITY) - MTU.overhead))
}

function differences<T>(
  present: readonly T[],
  wanted: readonly T[],
  command: (verb: 'add' | 'del', item: T) => string,
): string[] {
  const [have, want] = [new Set(present), new Set(wanted)]
  return [
    ...[...want.difference(have)].map((item) => command('add', item)),
    ...[...have.difference(want)].map((item) => command('del', item)),
  ]
}

async function batch(commands: readonly string[], family?: Family): Promise<void> {
  if (commands.length > 0) await run('ip', [...(family ? [family] : []), '-batch', '-'], `${commands.join('\n')}\n`)
}

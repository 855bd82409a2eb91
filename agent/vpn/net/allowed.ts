/**
 * The agent cannot decide where this machine's traffic goes, or what others reach through it. Root does, in a file with lines such as
 * `use 192.168.0.0/16`, `offer 192.168.7.0/24`, `use exit` and `offer exit`.
 */
import { readFile } from 'node:fs/promises'
import { BlockList, isIPv4 } from 'node:net'
import { SKEW_MS_MAX } from '../../../protocols/membership/statement.ts'
import { contains, IPV4_RANGE, prefixOf } from '../../../protocols/vpn/addresses.ts'
import { CIRCUIT_LEASE_MS } from '../../../protocols/vpn/exchange.ts'
import { isMetadata } from '../../cloud-metadata.ts'
import type { Wanted } from './wanted.ts'

const LINE = /^(use|offer) (exit|[\d.]{7,15}\/\d{1,2})$/
/** The longest that a certificate from an agent lasts. A running agent repeats what it wants, so a longer one works too. */
const PEER_MS_MAX = 90 * 24 * 3_600_000 + SKEW_MS_MAX
const SYSTEM_PORT_MAX = 1_023
const PRIVATE = ['10.0.0.0/8', '100.64.0.0/10', '169.254.0.0/16', '172.16.0.0/12', '192.168.0.0/16']

/** A missing file allows nothing. */
export async function readAllowed(path: string): Promise<string[]> {
  const lines = (await readFile(path, 'utf8').catch(() => '')).split('\n')
  return lines.map((line) => line.replace(/#.*/, '').trim().replace(/\s+/, ' ')).filter((line) => LINE.test(line))
}

/** `to` is a subnet, or `exit`. */
export function allows(allowed: readonly string[], verb: 'use' | 'offer', to: string): boolean {
  return allowed.some((line) => {
    const [word, what = ''] = line.split(' ')
    return word === verb && (what === to || contains(what, to))
  })
}

/** Leaves out what is not allowed, instead of refusing the whole: a revoked grant in it must still take effect. The agent said it at `toldMs`. */
export function permitted(wanted: Wanted, allowed: readonly string[], nowMs: number, toldMs: number): Wanted {
  const prefixes = new BlockList()
  for (const id of wanted.networks) prefixes.addSubnet(prefixOf(Buffer.from(id, 'hex')).replace('/48', ''), 48, 'ipv6')
  const isInside = (address: string) =>
    isIPv4(address) ? contains(IPV4_RANGE, `${address}/32`) : prefixes.check(address, 'ipv6')
  const uses = new Set(wanted.uses.filter((to) => allows(allowed, 'use', to)))
  const offers = wanted.offers.filter(
    ({ to, as = to }) => allows(allowed, 'offer', to) && as.split('/')[1] === to.split('/')[1],
  )
  const offered = new Set(offers.map(({ to, as = to }) => as))
  const circuits = wanted.circuits.filter((sides) => !sides.some(isProtected))
  const isOver = (untilMs: number) => Math.min(untilMs, toldMs + PEER_MS_MAX) <= nowMs
  const ended = new Set(
    wanted.peers.flatMap(({ addresses, untilMs, ends = [] }) =>
      isOver(untilMs) ? addresses : ends.flatMap((end) => (isOver(end.untilMs) ? end.of : [])),
    ),
  )
  // An exit sends from and receives for any address that no other peer has, so an ended one must leave the rules too.
  const isValid = (address: string) => isInside(address) && !ended.has(address)
  const peers = wanted.peers
    .filter(({ untilMs }) => !isOver(untilMs))
    .map((peer) => ({
      ...peer,
      addresses: peer.addresses.filter(isValid),
      ...(peer.vpcs && { vpcs: peer.vpcs.filter(isInside) }),
      routes: peer.routes.filter((to) => uses.has(to) && !ended.has(to)),
    }))
  const routed = new Set(peers.flatMap(({ routes }) => routes))
  return {
    ...wanted,
    uses: [...uses],
    offers,
    peers,
    ...(wanted.output && { output: wanted.output.map((grant) => ({ ...grant, to: grant.to.filter(isValid) })) }),
    ...(wanted.reached && { reached: wanted.reached.filter(({ to }) => routed.has(to)) }),
    ...(wanted.containers && { containers: wanted.containers.filter(isInside) }),
    circuits: toldMs + CIRCUIT_LEASE_MS > nowMs ? circuits : [],
    input: wanted.input
      .map((grant) => ({ ...grant, from: grant.from.filter((address) => !ended.has(address)) }))
      .filter(({ from }) => from.length > 0),
    forward: wanted.forward
      .filter(({ to }) => offered.has(to))
      .map((grant) => ({ ...grant, from: grant.from.filter(isValid) })),
    guests: wanted.guests
      .filter(({ from }) => isValid(from))
      .map((guest) => ({ ...guest, to: guest.to.filter(isInside) })),
  }
}

/** A circuit's check of the payload misses merged datagrams, so it must not lead to a LAN's DNS, SNMP or syslog. */
function isProtected({ address, port }: { address: string; port: number }): boolean {
  return isMetadata(address) || (port <= SYSTEM_PORT_MAX && PRIVATE.some((range) => contains(range, `${address}/32`)))
}

/**
 * The agent cannot decide where this machine's traffic goes, or what others reach through it. Root does, in a file with lines such as
 * `use 192.168.0.0/16`, `offer 192.168.7.0/24`, `use exit` and `offer exit`.
 */

import { readFile } from 'node:fs/promises'
import { BlockList, isIPv4 } from 'node:net'
import { SKEW_MS_MAX } from '../../../../protocols/membership/statement.ts'
import { contains, IPV4_RANGE, prefixOf } from '../../../../protocols/vpn/addresses.ts'
import { CIRCUIT_LEASE_MS } from '../../../../protocols/vpn/exchange.ts'
import { isMetadata } from '../../../base/cloud-metadata.ts'
import { reasonOf } from '../../../base/error.ts'
import { decodeText, encodingFault, splitLines } from '../../../base/user-text.ts'
import type { Warning } from '../../../tools/api/schemas.ts'
import type { Wanted } from './wanted.ts'

/** The longest that a certificate from an agent lasts. A running agent repeats what it wants, so a longer one works too. */
const PEER_MS_MAX = 90 * 24 * 3_600_000 + SKEW_MS_MAX
const SYSTEM_PORT_MAX = 1_023
const PRIVATE = ['10.0.0.0/8', '100.64.0.0/10', '169.254.0.0/16', '172.16.0.0/12', '192.168.0.0/16']

/** `allowed` has one verb and one subnet, or `exit`, in each entry. `allowFault` describes the first line that allows nothing. */
export async function readAllowFile(path: string): Promise<{ allowed: string[]; allowFault?: string }> {
  let text: string
  try {
    text = decodeText(await readFile(path))
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code === 'ENOENT') return { allowed: [] }
    return { allowed: [], allowFault: `${path} cannot be read: ${reasonOf(error)}` }
  }
  const lines = splitLines(text)
  const entries = lines.map(entriesIn)
  const allowed = entries.flatMap((some) => some ?? [])
  const at = entries.indexOf(undefined)
  if (at < 0) return { allowed }
  const fault =
    encodingFault(lines[at] ?? '') ?? 'must be `use` or `offer`, and then `exit` or IPv4 ranges like 192.168.7.0/24'
  return { allowed, allowFault: `${path}, line ${at + 1} ${fault}` }
}

/** A missing file allows nothing. */
export async function readAllowed(path: string): Promise<string[]> {
  return (await readAllowFile(path)).allowed
}

export function allowFileWarning(allowFault: string): Warning {
  return { code: 'vpn.allow_invalid', message: allowFault, next: 'That allows nothing until root corrects the file.' }
}

/** Undefined unless the whole line is understood. An address alone means that one host. */
function entriesIn(line: string): string[] | undefined {
  const [verb, ...words] =
    line
      .replace(/#.*/, '')
      .toLowerCase()
      .match(/[^\s,]+/g) ?? []
  if (verb === undefined) return []
  const targets = words.map((word) => (isIPv4(word) ? `${word}/32` : word))
  const isValid = targets.length > 0 && targets.every((to) => to === 'exit' || contains(to, to))
  return isValid && (verb === 'use' || verb === 'offer') ? targets.map((to) => `${verb} ${to}`) : undefined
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
    output: wanted.output.map((grant) => ({ ...grant, to: grant.to.filter(isValid) })),
    reached: wanted.reached.filter(({ to }) => routed.has(to)),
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

/** `agent netcheck`: reports this node's inbound and outbound connectivity. */

import { printable } from '../../base/printable.ts'
import type { CommandLine } from '../../tools/cli/command-line.ts'
import { count, showDuration, showMs } from '../../tools/cli/measures.ts'
import { fields, table } from '../../tools/cli/table.ts'
import type { Terminal } from '../../tools/cli/terminal.ts'
import type { NetcheckResult } from './schemas.ts'

const NAT: Readonly<Record<NetcheckResult['nat']['kind'], string>> = {
  none: 'none: members see this machine’s own address',
  'endpoint-independent': 'ordinary: the same address and port for every destination, so hole punching works',
  symmetric: 'symmetric: a different port for each destination',
  'no-udp': 'unknown: UDP is blocked',
  unknown: 'unknown: detection needs a member outside this LAN',
}
const UDP = { works: 'works', blocked: 'blocked', unknown: 'unknown: no member answered over UDP' } as const
/** A smaller clock offset does not matter. */
const CLOCK_MS_SHOWN = 1_000

export function addNetcheck(line: CommandLine): void {
  const command = line.command({
    usage: 'netcheck',
    summary: 'check connectivity: NAT, UDP, port mappings, relays, clock, DNS',
    details: 'Contacts only members (to learn this node’s public address), the router and the DNS resolver.',
    examples: [
      ['netcheck', 'diagnose connectivity and suggest fixes'],
      ['netcheck --json | jq -r .nat.kind', 'the NAT type'],
    ],
  })
  line.asks(command, async ({ client, terminal, isJson }) => {
    const result = await client.get<NetcheckResult>('netcheck')
    if (isJson) return terminal.json(result)
    terminal.print(...netcheckScreen(result, terminal))
  })
}

function netcheckScreen(result: NetcheckResult, terminal: Pick<Terminal, 'style' | 'columns'>): string[] {
  const { nat, udp, reachable, dns, advice, relays } = result
  const by = reachable.by.map(({ name, peerId, address }) => `${name ?? peerId} (${address})`).join(', ')
  const lines = fields(
    (
      [
        ['IPv4', addressesText(result.ipv4.addresses, result.ipv4.gateway === null ? 'no default route' : '')],
        ['IPv6', addressesText(result.ipv6.addresses, result.ipv6.hasRoute ? '' : 'no default route')],
        ['NAT', `${NAT[nat.kind]}${nat.seen === null ? '' : `, seen at ${nat.seen}`}`],
        ['UDP', UDP[udp]],
        ['Mapped ports', mappingText(result.portMapping)],
        [
          'Reached from outside',
          reachable.state === 'yes' ? `yes, by ${by}` : 'not seen: no inbound connection from outside so far',
        ],
        ['Clock', clockText(result.clockOffsetMs)],
        ['DNS', dnsText(dns)],
      ] as const
    ).map(([label, value]) => [label, printable(value)] as const),
  )
  const relayLines = relays.length === 0 ? ['Relays: none'] : relayTable(relays, terminal)
  const next = advice.map((one) => `${terminal.style('yellow', '!')} ${printable(one)}`)
  return [...lines, '', ...relayLines, '', ...(next.length > 0 ? next : ['No problems found.'])]
}

function addressesText(addresses: NetcheckResult['ipv4']['addresses'], otherwise: string): string {
  if (addresses.length === 0) return 'none'
  const shown = addresses.map(({ address, scope }) => `${address}${scope === 'public' ? ' (public)' : ''}`).join(', ')
  return otherwise === '' ? shown : `${shown}; ${otherwise}`
}

function mappingText({
  state,
  gateway,
  protocol,
  externalAddress,
  ports,
  reason,
}: NetcheckResult['portMapping']): string {
  const router = `the router ${gateway ?? ''}`.trim()
  if (state === 'mapped') {
    const shown = ports.map(({ transport, port, externalPort }) =>
      port === externalPort ? `${transport} ${port}` : `${transport} ${externalPort} → ${port}`,
    )
    return `${shown.join(', ')} at ${externalAddress}, by ${protocol}`
  }
  if (state === 'asking') return `waiting for ${router}`
  if (state === 'off')
    return protocol === null
      ? `off (port_mapping); ${reason ?? 'no router'}`
      : `off (port_mapping); ${router} supports ${protocol}`
  return `none: ${reason ?? router}`
}

function clockText(offsetMs: number | null): string {
  if (offsetMs === null) return 'unknown: no peers to compare with'
  if (Math.abs(offsetMs) < CLOCK_MS_SHOWN) return 'in sync with the others'
  return `${showDuration(Math.abs(offsetMs) / 1_000)} ${offsetMs > 0 ? 'behind' : 'ahead of'} the others`
}

function dnsText({ state, servers, ms, reason }: NetcheckResult['dns']): string {
  const who = servers.length === 0 ? 'no resolver' : servers.join(', ')
  if (state === 'failed') return `${who}: ${reason}`
  return `${who} answers${ms === null ? '' : ` in ${showMs(ms)}`}${reason === null ? '' : ` (${reason})`}`
}

function relayTable(relays: NetcheckResult['relays'], terminal: Pick<Terminal, 'style' | 'columns'>): string[] {
  const columns = [
    { title: 'RELAY', style: (text: string) => terminal.style('bold', text) },
    { title: 'RTT', align: 'right' as const },
    { title: 'NETWORK' },
    { title: 'MAY BE USED' },
    { title: 'PEER ID', cut: 'middle' as const },
  ]
  const rows = relays.map(({ name, rttMs, network, allowed, peerId }) => [
    name ?? '-',
    rttMs === null ? '-' : showMs(rttMs),
    network,
    allowed ? 'yes' : 'no: relay:use is missing',
    peerId,
  ])
  return [`${count(relays.length, 'relay')}:`, ...table(columns, rows, terminal.columns)]
}

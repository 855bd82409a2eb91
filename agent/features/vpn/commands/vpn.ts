/** `agent vpn`: bring the VPN up and down, show it, and add guests. */

import type { Command } from 'commander'
import { adviceIn } from '../../../base/advice.ts'
import { printable } from '../../../base/printable.ts'
import { type CommandLine, IN_NETWORK } from '../../../tools/cli/command-line.ts'
import { count, showMs, showSize } from '../../../tools/cli/measures.ts'
import { table } from '../../../tools/cli/table.ts'
import { guestConf } from '../client-conf.ts'
import type { Changed, GuestView, PeerView, Removed, VpnStatus } from '../schemas.ts'

export const VPN_IS_DOWN = 'The VPN is down. `agent vpn up` brings it up.'

type InNetwork = { network?: string }

export function addVpn(line: CommandLine): void {
  const parent = line.command({
    usage: 'vpn',
    summary: 'give the members of a network IP addresses that reach each other',
    details:
      'It uses WireGuard, and needs `sudo agent install --vpn` once on each machine. Ports stay closed until a grant opens them, such as `agent allow laptop net:connect tcp/22`.',
    examples: [['vpn status', 'show each member’s address, and the path to it']],
  })
  addUp(line, parent)
  addStatus(line, parent)
  addGuest(line, parent)
  addDown(line, parent)
}

function addUp(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'up [network]',
      summary: 'put this machine into the VPN of a network',
      details: 'It stays up across restarts and reboots.',
      examples: [
        ['vpn up', 'if this machine is in one network'],
        ['vpn up home --ipv4', 'for programs that cannot use IPv6'],
      ],
    })
    .option('--ipv4', 'also resolve the names of members to IPv4 addresses')
    .option(...IN_NETWORK)
  line.asks<[string | undefined], InNetwork & { ipv4?: boolean }>(command, async (session, options, named) => {
    const { client, terminal, isJson } = session
    const up = await client.post<Changed>('vpn', { network: named ?? options.network, ipv4: options.ipv4 })
    const status = await client.get<VpnStatus>('vpn')
    if (isJson) return terminal.json(status)
    const { address, peers = [] } = status.networks.find(({ network }) => network === up.network) ?? {}
    terminal.print(printable(`The VPN is up. This machine is ${up.member}.${up.network}.internal (${address}).`))
    if (peers.length === 0) terminal.note('Run `agent vpn up` on your other machines too.')
    terminal.note(
      adviceIn(
        named ?? options.network,
        'Ports stay closed until a grant opens them, such as `agent allow everyone net:connect tcp/22`.',
      ),
    )
  })
}

function addDown(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'down [network]',
      summary: 'take this machine out of the VPN',
      details: 'Its routes, exit and guests stop too. `agent vpn up` brings back the routes and guests.',
      examples: [['vpn down', 'in every network; removes the device, routes and firewall rules']],
    })
    .option(...IN_NETWORK)
  line.asks<[string | undefined], InNetwork>(command, async ({ client, terminal, isJson }, options, named) => {
    const network = named ?? options.network
    const exits = async () =>
      (await client.get<VpnStatus>('vpn')).routes.filter(
        ({ to, state }) => to === 'exit' && ['in use', 'offered'].includes(state),
      )
    const before = await exits()
    const result = await client.delete<Removed>('vpn', { network })
    if (isJson) return terminal.json(result)
    if ((await exits()).length < before.length)
      terminal.note('The exit is off now, and `agent vpn up` does not turn it on again.')
    terminal.print(
      `The VPN ${result.removed ? 'is' : 'was already'} down${network ? ` in ${printable(network)}` : ''}.`,
    )
  })
}

function addStatus(line: CommandLine, parent: Command): void {
  const command = line.command({
    parent,
    usage: 'status',
    summary: 'show each member’s address, and the path to it',
    details:
      'A path is direct, punched (through NAT), carried (by members, which see only ciphertext) or mesh (through the agents, which is slow).',
    examples: [['vpn status --json', 'with the IPv4 addresses too']],
  })
  line.asks(command, async ({ client, terminal, isJson }) => {
    const status = await client.get<VpnStatus>('vpn')
    if (isJson) return terminal.json(status)
    if (status.networks.length === 0 && status.warnings.length === 0) return terminal.print(VPN_IS_DOWN)
    for (const { network, address, ipv4, hasIpv4Names, peers, guests } of status.networks) {
      const withIpv4 = hasIpv4Names || guests.length > 0
      terminal.print(printable(`${network}: this machine is ${address}${withIpv4 ? ` and ${ipv4}` : ''}`))
      const all = [...peers, ...guests.map((guest) => ({ ...guest, name: `${guest.name} (guest)` }))]
      const titles = ['NAME', 'ADDRESS', ...(withIpv4 ? ['IPV4'] : []), 'PATH', 'RTT', 'RECEIVED', 'SENT']
      const rows = all.map((peer) => rowOf(peer, withIpv4))
      if (rows.length === 0) terminal.print('No other member has run `agent vpn up`.')
      else
        terminal.print(
          ...table(
            titles.map((title) => ({ title })),
            rows,
            terminal.columns,
          ),
        )
    }
    const exit = status.routes.find(({ to, state }) => to === 'exit' && state === 'in use')
    if (exit !== undefined) terminal.print(printable(`Internet traffic goes through ${exit.via}.`))
    if (status.relayed > 0) terminal.print(`This machine carries ${count(status.relayed, 'path')} for other members.`)
    for (const { message, next } of status.warnings) terminal.note(printable(`Warning: ${message}. ${next}`))
  })
}

function addGuest(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'guest <name>',
      summary: 'let a phone or another stock WireGuard client in through this machine',
      details:
        'Prints its configuration, once. The guest must be able to reach the UDP port 7480 of this machine. It reaches other members at their IPv4 addresses, as far as the policy allows both the guest and this machine.',
      examples: [
        ['vpn guest phone --qr', 'scan it with the WireGuard app'],
        ['vpn guest phone --rm', 'remove it again'],
      ],
    })
    .option('--qr', 'print a QR code instead of text')
    .option('--endpoint <host>', 'where the guest finds this machine, as HOST or HOST:PORT')
    .option('--exit', 'send all its traffic through this machine')
    .option('--rm', 'remove the guest')
    .option(...IN_NETWORK)
  type Options = InNetwork & { qr?: boolean; endpoint?: string; exit?: boolean; rm?: boolean }
  line.asks<[string], Options>(command, async ({ client, terminal, isJson }, options, name) => {
    const { network, endpoint, exit } = options
    if (options.rm) {
      const result = await client.delete<Removed>(`vpn/guests/${encodeURIComponent(name)}`, { network })
      if (isJson) return terminal.json(result)
      return terminal.print(result.removed ? `Removed the guest ${name}.` : `There is no guest ${name}.`)
    }
    const guest = await client.post<GuestView>('vpn/guests', { name, network, endpoint, exit })
    const configuration = guestConf(guest)
    if (isJson) return terminal.json({ name, endpoint: guest.endpoint, configuration })
    const { renderUnicodeCompact } = await import('uqr')
    terminal.print(options.qr ? renderUnicodeCompact(configuration, { border: 2 }) : configuration.trim())
    terminal.note(
      `${name} connects to ${guest.endpoint}. If this machine is behind a router, forward that UDP port to it.`,
    )
    terminal.note(
      adviceIn(
        network,
        `Give it access with a grant, such as \`agent allow name:${name} ${exit ? 'exit:use' : 'net:connect tcp/443'}\`.`,
      ),
    )
  })
}

export function wayOf({ path, via }: PeerView): string {
  return path === 'carried' ? `carried by ${via.join(', ')}` : path === 'none' ? 'unreachable' : path
}

function rowOf(peer: PeerView, withIpv4: boolean) {
  const { name, address, ipv4, rttMs, receivedBytes, sentBytes } = peer
  const way = wayOf(peer)
  const traffic = [showSize(receivedBytes), showSize(sentBytes)]
  return [name, address, ...(withIpv4 ? [ipv4] : []), way, rttMs === null ? '-' : showMs(rttMs), ...traffic].map(
    printable,
  )
}

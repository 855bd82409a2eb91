/** `agent route` and `agent exit`: reach subnets and the internet through a member. */

import { adviceIn } from '../../../base/advice.ts'
import { printable } from '../../../base/printable.ts'
import { type CommandLine, IN_NETWORK } from '../../../tools/cli/command-line.ts'
import { consented } from '../../../tools/cli/consent.ts'
import { table } from '../../../tools/cli/table.ts'
import type { Changed, Removed, VpnStatus } from '../schemas.ts'
import { VPN_IS_DOWN } from './vpn.ts'

type InNetwork = { network?: string }

export function addRoute(line: CommandLine): void {
  const parent = line.command({
    usage: 'route',
    summary: 'reach devices on another member’s LAN through the VPN',
    details:
      'The router needs the grant `route:offer SUBNET`, and its users `route:use SUBNET`, or `route:use SUBNET tcp/443` for one port. Root must agree on both machines; `agent route ls` prints the commands that are missing. If two members offer a subnet, the second takes over when the first fails.',
    examples: [['route ls', 'list the routes and exits']],
  })

  const add = line
    .command({
      parent,
      usage: 'add <subnet>',
      summary: 'offer a subnet that this machine can reach',
      examples: [
        ['route add 192.168.7.0/24', 'this machine’s LAN'],
        ['route add 192.168.7.0/24 --as 10.71.0.0/24', 'if another site has the same range'],
      ],
    })
    .option('--as <subnet>', 'the range that other members use for it')
    .option(...IN_NETWORK)
  line.asks<[string], InNetwork & { as?: string }>(
    add,
    async ({ client, terminal, isJson }, { network, as }, subnet) => {
      const changed = await client.post<Changed>('vpn/routes', { network, subnet, as })
      if (isJson) return terminal.json(changed)
      const { routes } = await client.get<VpnStatus>('vpn')
      const { next } = routes.find(({ to, via }) => to === (as ?? subnet) && via === changed.member) ?? {}
      terminal.print(`Added the route to ${subnet}${as === undefined ? '' : `, as ${as}`}.`)
      if (next)
        terminal.note(printable(`No member accepts it yet. On the machine that manages the network, run \`${next}\`.`))
      else terminal.note('`agent route ls` on another member shows what it still needs to use the route.')
    },
  )

  const list = line.command({
    parent,
    usage: 'ls',
    summary: 'list the routes and exits, and what is missing to use them',
    examples: [['route ls --json', 'for scripts']],
  })
  line.asks(list, async ({ client, terminal, isJson }) => {
    const { networks, routes } = await client.get<VpnStatus>('vpn')
    if (isJson) return terminal.json({ routes })
    if (networks.length === 0) return terminal.print(VPN_IS_DOWN)
    if (routes.length === 0) return terminal.print('No member offers a route. `agent route add SUBNET` offers one.')
    const rows = routes.map(({ to, via, state, network }) =>
      [to === 'exit' ? 'the internet' : to, networks.length > 1 ? `${via} (${network})` : via, state].map(printable),
    )
    terminal.print(...table([{ title: 'TO' }, { title: 'VIA' }, { title: 'STATE' }], rows, terminal.columns))
    const missing = new Set(routes.flatMap(({ next }) => next ?? []))
    if (missing.size > 0) terminal.note('To allow them, run:')
    for (const next of missing) terminal.note(printable(`  ${next}`))
  })

  const remove = line
    .command({
      parent,
      usage: 'rm <subnet>',
      summary: 'stop offering a subnet',
      examples: [['route rm 192.168.7.0/24', 'also succeeds if it is not offered']],
    })
    .option(...IN_NETWORK)
  line.asks<[string], InNetwork>(remove, async ({ client, terminal, isJson }, { network }, subnet) => {
    const result = await client.delete<Removed>('vpn/routes', { network, subnet })
    if (isJson) return terminal.json(result)
    terminal.print(`This machine ${result.removed ? 'no longer offers' : 'does not offer'} ${printable(subnet)}.`)
  })
}

export function addExit(line: CommandLine): void {
  const parent = line.command({
    usage: 'exit',
    summary: 'reach the internet through another member',
    details:
      'An exit carries IPv4, and blocks IPv6. The LAN stays reachable, and so does a DNS server on it. The agent’s own traffic does not use the exit.',
    examples: [['exit off', 'use this machine’s own connection again']],
  })

  const offer = line
    .command({
      parent,
      usage: 'offer',
      summary: 'let members with the grant exit:use reach the internet through this machine',
      examples: [['exit offer', 'on the machine at home']],
    })
    .option(...IN_NETWORK)
  line.asks<[], InNetwork>(offer, async ({ client, terminal, isJson }, { network }) => {
    const changed = await client.post<Changed>('vpn/exit', { network })
    if (isJson) return terminal.json(changed)
    terminal.print(
      printable(
        adviceIn(network, `This machine offers an exit. Use it elsewhere with \`agent exit use ${changed.member}\`.`),
      ),
    )
    const { warnings } = await client.get<VpnStatus>('vpn')
    for (const { code, message, next } of warnings)
      if (code === 'vpn.exit_cut_off') terminal.note(`Warning: ${message}. ${next}`)
  })

  const use = line
    .command({
      parent,
      usage: 'use <member>',
      summary: 'send this machine’s internet traffic through a member',
      details:
        'While that member cannot be reached, the internet is blocked. Replies take the exit too, so clients on the internet can no longer reach this machine’s servers.',
      examples: [['exit use nas', 'websites see the address of nas']],
    })
    .option(...IN_NETWORK)
    .option('-y, --yes', 'do not ask for confirmation, even over SSH')
  line.asks<[string], InNetwork & { yes?: boolean }>(
    use,
    async ({ client, terminal, isJson }, { network, yes }, member) => {
      await consented(
        { terminal },
        yes === true || process.env.SSH_CONNECTION === undefined,
        'If you are logged in over the internet, and not the LAN or the VPN, this locks you out.\nContinue?',
      )
      const changed = await client.post<Changed>('vpn/exit', { network, member })
      if (isJson) return terminal.json(changed)
      terminal.print(printable(`Internet traffic now goes through ${member}. \`agent exit off\` ends that.`))
    },
  )

  const off = line.command({
    parent,
    usage: 'off',
    summary: 'stop using an exit, or being one',
    examples: [['exit off', 'also succeeds if there is none']],
  })
  line.asks(off, async ({ client, terminal, isJson }) => {
    const result = await client.delete<Removed>('vpn/exit')
    if (isJson) return terminal.json(result)
    terminal.print(result.removed ? 'The exit is off.' : 'This machine neither uses nor offers an exit.')
  })
}

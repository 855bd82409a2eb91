/** `agent dns-conf` prints resolver settings for service names; `agent names` lists the names in use and their addresses. */

import { AgentError } from '../../../base/error.ts'
import { DNS_FILTER_PLACE, FIRST_UNPRIVILEGED_PORT } from '../../../base/loopback-names.ts'
import { printable } from '../../../base/printable.ts'
import type { CommandLine } from '../../../tools/cli/command-line.ts'
import { table } from '../../../tools/cli/table.ts'
import { dnsConfOf } from './install/settings.ts'
import type { NameList } from './schemas.ts'

const SHARED_PORT =
  'Note: other users of this machine can forge answers on a port above 1023. If you do not trust them, first set dns = "127.0.0.1:753" for the service.'
/** The line is not among the settings, because dnsmasq refuses to start if it is repeated, or with DNSSEC. */
const SHARED_CACHE = `Warning: dnsmasq caches whatever this address answers, so a compromised agent could forge any name for all its clients. To prevent that, run \`sudo agent install --dns\`, which adds a filter, and then this command again. Without the service or systemd-resolved, set cache-size=0 in /etc/dnsmasq.conf.`

export function addDnsConf(line: CommandLine): void {
  const command = line.command({
    usage: 'dns-conf [resolver]',
    summary: 'print the DNS settings for systemd-resolved or dnsmasq',
    details:
      'Run it again after joining or leaving a network, and after `agent install --dns` or `agent uninstall --dns`. For systemd-resolved, prefer `sudo agent install --dns`, which follows your networks and lets names use ports below 1024.',
    examples: [
      ['dns-conf', 'print the settings for both'],
      [
        'dns-conf systemd-resolved | sudo install -Dm644 /dev/stdin /etc/systemd/system/undernet-names.service',
        'then enable and start that unit',
      ],
      ['dns-conf dnsmasq | sudo install -Dm644 /dev/stdin /etc/dnsmasq.d/undernet.conf', 'then restart dnsmasq'],
    ],
  })
  line.asks(command, async ({ client, terminal, isJson }, _options: object, resolver: string | undefined) => {
    const view = await dnsConfOf(client)
    const wanted = view.resolvers.filter((one) => resolver === undefined || one.resolver === resolver)
    if (wanted.length === 0) {
      const known = view.resolvers.map((one) => one.resolver).join(', ')
      throw new AgentError('usage', `unsupported resolver ${resolver}`, { next: `Supported resolvers: ${known}.` })
    }
    if (isJson) return terminal.json({ ...view, resolvers: wanted })
    const port = Number(view.address.split(':').at(-1))
    if (port >= FIRST_UNPRIVILEGED_PORT) terminal.note(SHARED_PORT)
    if (port !== DNS_FILTER_PLACE.port && wanted.some((one) => one.resolver === 'dnsmasq')) terminal.note(SHARED_CACHE)
    for (const { file, lines, restart } of wanted) {
      if (resolver === undefined) terminal.print(`# ${file}; then: ${restart}`)
      terminal.print(...lines.map(printable))
      if (resolver === undefined) terminal.print('')
      else if (terminal.isInteractive) terminal.note('', `Put these into ${file}, then: sudo ${restart}`)
    }
  })
}

export function addNames(line: CommandLine): void {
  const command = line.command({
    usage: 'names',
    summary: 'list the service names in use on this machine, with their addresses',
    examples: [['names', 'each name’s address and connections']],
  })
  line.asks(command, async ({ client, terminal, isJson }) => {
    const { range, names } = await client.get<NameList>('names')
    if (isJson) return terminal.json({ range, names })
    if (names.length === 0) return terminal.print('No program on this machine has looked up a service yet.')
    const columns = [
      { title: 'NAME' },
      { title: 'ADDRESS' },
      { title: 'PORTS' },
      { title: 'CONNECTIONS', align: 'right' as const },
    ]
    const rows = names.map(({ name, address, ports, connections }) => [
      name,
      address,
      ports.join(' '),
      String(connections),
    ])
    terminal.print(...table(columns, rows, terminal.columns))
  })
}

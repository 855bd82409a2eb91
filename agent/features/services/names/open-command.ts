/**
 * `agent open`: opens a web app in the browser, by its name if that works on this machine, and otherwise through a forward.
 *
 * The URL is built here from validated parts, so that the agent cannot send the browser beyond loopback.
 */

import { AgentError } from '../../../base/error.ts'
import { showInBrowser } from '../../../tools/cli/browser.ts'
import type { CommandLine } from '../../../tools/cli/command-line.ts'
import { NETWORK_IN_NAME, runForward, usableService } from '../commands/forward.ts'
import { forwardedName, parseServiceName, serviceName } from '../internal-names.ts'
import { answersByName } from './by-name.ts'
import type { NameList } from './schemas.ts'

export function addOpen(line: CommandLine): void {
  const command = line.command({
    usage: 'open <name>',
    summary: 'open a web app in your browser',
    details:
      'Uses the service’s name if it works on this machine (`sudo agent install --dns` sets that up). Otherwise, it forwards a local port until you press Ctrl-C. As root or without a desktop, it only prints the URL.',
    flagHints: [NETWORK_IN_NAME],
    examples: [['open web', 'open the app that was added with `agent service add web 8080`']],
  })
  line.asks<[string]>(command, async (session, _options, typed) => {
    const { address, proto, instances } = await usableService(session, typed)
    const { service, network } = parseServiceName(address) ?? {}
    if (service === undefined || network === undefined || proto === 'udp')
      throw new AgentError('usage', `${typed} is not a web app`, { next: `Use it with \`agent forward ${typed}\`.` })
    const parts = { service, network, node: parseServiceName(typed.toLowerCase())?.node }
    const name = serviceName(parts)
    if (proto !== 'http') session.terminal.note(`${name} is not known to speak HTTP, so the page may not load.`)
    if (instances.every(({ state }) => state === 'ill'))
      session.terminal.note(`${name} is unhealthy, so the page may not load. \`agent trace ${typed}\` shows why.`)
    if (await answersByName(name, () => session.client.get<NameList>('names')))
      return void showInBrowser(session, `http://${name}/`)
    // A forward on the port of a local application could keep it from restarting.
    const local = instances.some(({ own }) => own) ? { port: 0 } : {}
    await runForward(session, { name, isolated: true, ...local }, ({ port }) => {
      showInBrowser(session, `http://${forwardedName(parts)}:${Number(port)}/`)
      session.terminal.note(
        'This address works until you press Ctrl-C. `agent doctor` shows how to get a permanent one.',
      )
    })
  })
}

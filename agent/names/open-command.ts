/**
 * `agent open`: opens a web app in the browser, by its name if that works on this machine, and otherwise through a forward.
 *
 * The URL is built here from validated parts, so that the agent cannot send the browser beyond loopback.
 */
import { spawn } from 'node:child_process'
import { lookup } from 'node:dns/promises'
import { untilAborted, withTimeout } from '../abort.ts'
import { isListenedOn } from '../bound-sockets.ts'
import type { CommandLine, Session } from '../cli/command-line.ts'
import { AgentError } from '../error.ts'
import { runForward, usableService } from '../routing/commands/forward.ts'
import { parseServiceName, serviceName } from '../routing/internal-names.ts'
import type { NameList } from './api.ts'

/** The agent answers in milliseconds; a slower resolver is asking somebody else. */
const LOOKUP_MS_MAX = 2_000
const HTTP_PORT = 80

export function addOpen(line: CommandLine): void {
  const command = line.command({
    usage: 'open <name>',
    summary: 'open a web app in your browser',
    details:
      'Uses the service’s name if it works on this machine (`sudo agent install --dns` sets that up). Otherwise, it forwards a local port until you press Ctrl-C. Without a desktop, it only prints the URL.',
    examples: [['open web', 'open the app that was added with `agent service add web 8080`']],
  })
  line.asks<[string]>(command, async (session, _options, typed) => {
    const { address, proto, instances } = await usableService(session, typed)
    const { service, network } = parseServiceName(address) ?? {}
    if (service === undefined || network === undefined || proto === 'udp')
      throw new AgentError('usage', `${typed} is not a web app`, { next: `Use it with \`agent forward ${typed}\`.` })
    const name = serviceName({ service, network, node: parseServiceName(typed.toLowerCase())?.node })
    if (proto !== 'http') session.terminal.note(`${name} is not known to speak HTTP, so the page may not load.`)
    if (instances.every(({ state }) => state === 'ill'))
      session.terminal.note(`${name} is unhealthy, so the page may not load. \`agent trace ${typed}\` shows why.`)
    if (await answersByName(session, name)) return show(session, `http://${name}/`)
    // A forward on the port of a local application could keep it from restarting.
    const local = instances.some(({ own }) => own) ? { port: 0 } : {}
    await runForward(session, { name, ...local }, ({ port }) => {
      show(session, `http://127.0.0.1:${Number(port)}/`)
      session.terminal.note(
        'This address works until you press Ctrl-C. `agent doctor` shows how to get a permanent one.',
      )
    })
  })
}

/** Whether the system's resolver leads to an address where this agent listens on port 80, and to no other server. */
async function answersByName({ client }: Session, name: string): Promise<boolean> {
  const found = await untilAborted(lookup(name, { all: true }), withTimeout(LOOKUP_MS_MAX)).catch(() => [])
  const addresses = found.map(({ address }) => address)
  const { names } = await client.get<NameList>('names')
  const own = names.find((one) => one.name === name && one.ports.includes(HTTP_PORT))?.address
  const isSafe = (host: string) => host.startsWith('127.') && (host === own || !isListenedOn({ host, port: HTTP_PORT }))
  return own !== undefined && addresses.includes(own) && addresses.every(isSafe)
}

function show({ terminal, isJson }: Session, url: string): void {
  if (isJson) terminal.json({ url })
  else terminal.print(terminal.style('bold', url))
  if (isJson || !['DISPLAY', 'WAYLAND_DISPLAY', 'BROWSER'].some((variable) => process.env[variable])) return
  // Detached, so that Ctrl-C ends the forward but not the browser.
  spawn('xdg-open', [url], { detached: true, stdio: 'ignore' })
    .on('error', () => terminal.note('Could not run xdg-open. Paste the URL into your browser.'))
    .unref()
}

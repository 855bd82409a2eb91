/** `agent dashboard`: opens the page, or shares a read-only copy. Links are built here from validated parts, since root may run this. */
import { randomInt } from 'node:crypto'
import { hostname } from 'node:os'
import { Option } from 'commander'
import { AgentError } from '../../../base/error.ts'
import { showInBrowser } from '../../../tools/cli/browser.ts'
import { type CommandLine, IN_NETWORK, type Session } from '../../../tools/cli/command-line.ts'
import { count, showDuration } from '../../../tools/cli/measures.ts'
import type { Ended, Link, Share } from '../schemas.ts'

const SECRET_PATTERN = /^[0-9a-f]{32}$/
const LOOPBACK_PATTERN = /^http:\/\/(127(?:\.\d{1,3}){3}|localhost|\[::1\]):(\d{1,5})$/
const ADDRESS_PATTERN = /^([a-z0-9-]{1,63}\.){3}internal$/
/** Suggested for the forward to a device without an agent. */
const LAN_PORT = 7488
/** Below those that the system gives to outgoing connections. */
const TUNNEL_PORTS = { first: 11_000, last: 32_000 }

type Options = { share?: boolean; unshare?: boolean; signOut?: boolean; network?: string }

export function addDashboard(line: CommandLine): void {
  const command = line
    .command({
      usage: 'dashboard',
      summary: 'open the dashboard in your browser',
      details:
        'The link works once, and signs that browser in for 30 days. As root or without a desktop, it is only printed. `agent top` shows the same in a terminal.',
      examples: [
        ['dashboard', 'machines, transfers, services, shared files and more, live'],
        ['dashboard --share', 'a read-only link for other machines, such as a tablet on the wall'],
        ['dashboard --unshare', 'that link stops working'],
      ],
    })
    .addOption(
      new Option('--share', 'offer a read-only dashboard as a service, and print its link').conflicts([
        'unshare',
        'signOut',
      ]),
    )
    .addOption(new Option('--unshare', 'stop offering it').conflicts('signOut'))
    .option('--sign-out', 'sign all browsers on this machine out')
    .option(...IN_NETWORK)
  line.asks<[], Options>(command, async (session, { share, unshare, signOut, network }) => {
    const { client, terminal, isJson } = session
    if (share) return await printShared(session, network)
    if (network !== undefined)
      throw new AgentError('usage', '--network applies only to --share', {
        next: 'The page lets you choose the network.',
      })
    if (!unshare && !signOut) return await open(session)
    const reply = await client.delete<Ended>(unshare ? 'dashboard/share' : 'dashboard/links')
    if (isJson) terminal.json(reply)
    else if (signOut) terminal.print(`Signed out ${count(Number(reply.ended), 'browser')}.`)
    else terminal.print(reply.ended > 0 ? 'The read-only link no longer works.' : 'The dashboard was not shared.')
  })
}

async function open(session: Session): Promise<void> {
  const { client, terminal, isJson } = session
  const { url, code, validSeconds } = await client.post<Link>('dashboard/links', {})
  const [, host, port] = LOOPBACK_PATTERN.exec(url) ?? []
  if (port === undefined || !SECRET_PATTERN.test(code)) throw invalidLink()
  if (showInBrowser(session, `${url}/#code=${code}`) || isJson) return
  // A browser keeps sessions by port, so machines that shared one could read each other's.
  const near = randomInt(TUNNEL_PORTS.first, TUNNEL_PORTS.last)
  terminal.note(
    `This link works once, within ${showDuration(Number(validSeconds))}, in a browser on this machine. From another machine:`,
    `  ssh -N -L ${near}:${host}:${port} ${hostname()}`,
    `  Then open http://127.0.0.1:${near}/#code=${code} there.`,
  )
}

async function printShared({ client, terminal, isJson }: Session, network: string | undefined): Promise<void> {
  const { address, key } = await client.post<Share>('dashboard/share', { network })
  if (!ADDRESS_PATTERN.test(address) || !SECRET_PATTERN.test(key)) throw invalidLink()
  const url = `http://${address}/#view=${key}`
  if (isJson) return terminal.json({ url, address, key })
  terminal.print(terminal.style('bold', url))
  terminal.note(
    'With this link, members can see the network’s machines, transfers, services, apps and volumes, but change nothing.',
    'For a device without an agent, such as a tablet, forward it to your LAN (unencrypted):',
    `  agent forward ${address} 0.0.0.0:${LAN_PORT}`,
    `  Then open http://THIS-MACHINE:${LAN_PORT}/#view=${key}, with this machine’s IP address.`,
    'To stop sharing: agent dashboard --unshare',
  )
}

function invalidLink(): AgentError {
  return new AgentError('corrupt', 'the agent returned an invalid link', { next: '`agent doctor` checks the agent.' })
}

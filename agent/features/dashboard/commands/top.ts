/** `agent top`: the dashboard in a terminal. This file asks the agent and owns the screen; top-frame.ts lays it out. */
import { setTimeout as delay } from 'node:timers/promises'
import { NETWORKS_MAX } from '../../../../protocols/hello/limits.ts'
import { untilAborted } from '../../../base/abort.ts'
import type { Client } from '../../../tools/api/client.ts'
import type { CommandLine, Session } from '../../../tools/cli/command-line.ts'
import { explained } from '../../../tools/cli/explained.ts'
import type { Terminal } from '../../../tools/cli/terminal.ts'
import type { InstanceList } from '../../apps/schemas.ts'
import type { MemberList } from '../../network-admin/schemas.ts'
import type { ServiceList } from '../../services/schemas.ts'
import { currentStatus } from '../../status/command.ts'
import type { TransferList } from '../../transfers/schemas.ts'
import type { Uptime } from '../../uptime/schemas.ts'
import type { VolumeView } from '../../volumes/schemas.ts'
import type { VpnStatus } from '../../vpn/schemas.ts'
import { frame, type Overview } from './top-frame.ts'

const DRAW_MS = 1_000
/** Only the status and the transfers are requested for every frame. */
const FRAMES_PER_REFRESH = 5
/** For a terminal that reports no size. */
const SIZE_DEFAULT = { columns: 80, rows: 24 }
/** The alternate screen, without a cursor or line wrapping; and back. */
const ENTER = '\x1b[?1049h\x1b[?25l\x1b[?7l'
const LEAVE = '\x1b[?7h\x1b[?25h\x1b[?1049l'
/** q, Ctrl-C and Ctrl-D. */
const QUIT_KEYS = ['q', 'Q', '\x03', '\x04']

export function addTop(line: CommandLine): void {
  const command = line.command({
    usage: 'top',
    summary: 'watch machines, transfers, services and apps in the terminal',
    details:
      'Redraws every second until you press q. Each tick beside a service is an hour: █ up, ▄ partly down, _ down, · not watched. If the output is not a terminal, it prints once.',
    examples: [['top > now.txt', 'one frame, for a report']],
  })
  line.asks(command, async (session) => {
    const { client, terminal, isJson } = session
    const overview = await overviewOf(client)
    if (isJson) terminal.json(overview)
    else if (terminal.isInteractive) await watch(session, overview)
    else terminal.print(...frame(overview, terminal))
  })
}

async function watch({ client, terminal, interrupted }: Session, first: Overview): Promise<void> {
  const quit = new AbortController()
  const signal = AbortSignal.any([interrupted(), quit.signal])
  let overview = first
  const draw = async () => {
    const size = { columns: terminal.columns ?? SIZE_DEFAULT.columns, rows: terminal.rows ?? SIZE_DEFAULT.rows }
    await terminal.redraw(frame(overview, terminal, size))
  }
  const redraw = () => void draw().catch(() => quit.abort())

  await using screen = new AsyncDisposableStack()
  screen.defer(onQuitKey(terminal, () => quit.abort()))
  await terminal.relay('stdout', ENTER)
  screen.defer(() => terminal.relay('stdout', LEAVE))
  process.on('SIGWINCH', redraw)
  screen.defer(() => void process.off('SIGWINCH', redraw))
  for (let nth = 1; !signal.aborted; nth++) {
    await draw()
    try {
      await delay(DRAW_MS, undefined, { signal })
      overview = await untilAborted(overviewOf(client, nth % FRAMES_PER_REFRESH === 0 ? undefined : overview), signal)
    } catch (error) {
      if (!signal.aborted) overview = { ...overview, lost: explained(error).message }
    }
  }
}

/** Returns a function that gives the keyboard back. */
function onQuitKey({ input }: Terminal, quit: () => void): () => void {
  if (!input.isTTY) return () => undefined
  const onKeys = (keys: Buffer) => QUIT_KEYS.some((key) => keys.includes(key)) && quit()
  input.setRawMode?.(true)
  input.on('data', onKeys)
  return () => {
    input.off('data', onKeys).pause()
    input.setRawMode?.(false)
  }
}

/** `earlier` supplies what changes slowly. */
async function overviewOf(client: Client, earlier?: Overview): Promise<Overview> {
  const [status, { transfers }] = await Promise.all([currentStatus(client), client.get<TransferList>('transfers')])
  if (earlier && earlier.lost === undefined) return { ...earlier, status, transfers }
  // A compromised agent could list millions, and each takes a request.
  const closed = status.networks.filter(({ kind }) => kind === 'closed').slice(0, NETWORKS_MAX)
  // A network that does not run has no lists, and the status says so.
  const optional = <Reply>(path: string, network?: string) =>
    client.get<Reply>(path, { network }).catch(() => undefined)
  const [services, uptime, apps, volumes, vpn, ...members] = await Promise.all([
    client.get<ServiceList>('services'),
    client.get<Uptime>('uptime'),
    optional<InstanceList>('instances'),
    optional<{ volumes: VolumeView[] }>('volumes'),
    client.isRemote ? undefined : optional<VpnStatus>('vpn'),
    ...closed.map(({ name }) => optional<MemberList>('members', name)),
  ])
  return {
    status,
    transfers,
    offline: services.offline ?? [],
    uptime,
    members: members.flatMap((list) => list?.members ?? []),
    apps: apps?.instances ?? [],
    volumes: volumes?.volumes ?? [],
    vpnPeers: vpn?.networks.flatMap(({ peers, guests }) => [...peers, ...guests]) ?? [],
  }
}

/** `agent status`: the health of this node and its networks at a glance, with advice for any problems. */

import { NETWORKS_MAX } from '../../../protocols/hello/limits.ts'
import { AgentError } from '../../base/error.ts'
import { printable } from '../../base/printable.ts'
import type { Setup } from '../../system/install/parts.ts'
import type { Client } from '../../tools/api/client.ts'
import type { CommandLine } from '../../tools/cli/command-line.ts'
import { count, showDuration, showMs, showSize } from '../../tools/cli/measures.ts'
import { connectedName } from '../../tools/cli/peer-name.ts'
import { fields, shorten, wrap } from '../../tools/cli/table.ts'
import type { Style, Terminal } from '../../tools/cli/terminal.ts'
import type { Health, Trouble } from '../../tools/health/schemas.ts'
import { type Ending, endingOf, endingText } from '../network-admin/commands/lifetime.ts'
import { shortAddress } from '../peers/command.ts'
import type { PeerView } from '../peers/schemas.ts'
import { showState } from '../services/services.ts'
import type { ConfinedStatus, Status } from './schemas.ts'

/** More names than this fill the line; `agent peers` has them all. */
const PEERS_SHOWN_MAX = 4

export function addStatus(line: CommandLine): void {
  const command = line.command({
    usage: 'status',
    summary: 'show what is wrong here or in your networks, and how to fix it',
    examples: [
      ['status', 'a one-screen summary'],
      ["status --json | jq '.peers | length'", 'for scripts'],
    ],
  })
  line.asks(command, async ({ client, terminal, isJson }) => {
    if (isJson) terminal.json(await client.get<ConfinedStatus>('status'))
    else terminal.print(...statusScreen(await currentStatus(client), terminal))
  })
}

/** @throws {AgentError} `failed` if the agent is too old to report its health */
export async function currentStatus(client: Client): Promise<ConfinedStatus> {
  const status = await client.get<ConfinedStatus>('status')
  if (Object.hasOwn(status, 'health')) return status
  throw new AgentError('failed', 'that agent is older than this command', {
    next: 'Upgrade it, or restart it if you have just upgraded. `agent status --json` works meanwhile.',
  })
}

export function statusScreen(
  status: ConfinedStatus,
  terminal: Pick<Terminal, 'style' | 'columns'>,
  nowMs = Date.now(),
): string[] {
  const { warnings, notices, listen, http, artifacts, content, networks } = status
  const verdict = warnings.length > 0 ? `${count(warnings.length, 'thing')} to look at` : printable(`${status.health}`)
  const scope = listen === undefined ? terminal.style('dim', ', as far as it concerns your network') : ''
  const health = terminal.style(healthStyleOf(status), `● ${verdict}`) + scope
  const entries: [string, string | string[]][] = [
    ['Peer id', status.peerId],
    ['Version', `${printable(status.version)}, up ${showDuration(status.uptimeSeconds)}`],
    ['Network', networksText(status, nowMs)],
    ['Peers', peersText(status)],
    [
      'Listens',
      listen?.length === 0 ? 'nowhere: this node only makes outgoing connections' : (listen ?? []).map(shortAddress),
    ],
    ['Shares', artifacts && content ? sharesText({ artifacts, content, networks }) : ''],
    ['Services', servicesText(status)],
    ['Content', content ? contentText(content) : ''],
    ['Nix cache', content ? cacheText(http ?? null, content) : ''],
  ]
  // Truncate everything to the terminal's width except the peer id, which users copy.
  const shown = fields(entries.filter(([, value]) => value.length > 0))
  // Each is compared with every line, and the agent may be lying.
  const endings = networks
    .slice(0, NETWORKS_MAX + 1)
    .flatMap(({ member }) => (member === undefined ? [] : [endingOf(member, nowMs)]))
  return [
    `${terminal.style('bold', printable(status.name))}  ${health}`,
    '',
    ...shown
      .map((text) => (terminal.columns && !text.startsWith('Peer id') ? shorten(text, terminal.columns) : text))
      .map((text) => coloured(text, endings, terminal)),
    ...[...warnings, ...notices].flatMap((trouble) => ['', ...troubleText(trouble, terminal)]),
  ]
}

export function healthStyleOf({ health }: Health): Style {
  return health === 'healthy' ? 'green' : health === 'checking' ? 'dim' : health === 'down' ? 'red' : 'yellow'
}

/** A warning and its advice, on separate lines that are never truncated. */
function troubleText({ message, next, severity }: Trouble, terminal: Pick<Terminal, 'style' | 'columns'>): string[] {
  const width = (terminal.columns ?? Number.POSITIVE_INFINITY) - '! '.length
  const lines = [message, ...(next ? [next] : [])].flatMap((text) => wrap(printable(text), width))
  const mark =
    severity === 'notice' ? terminal.style('dim', '-') : terminal.style(severity === 'down' ? 'red' : 'yellow', '!')
  return lines.map((line, nth) => `${nth === 0 ? mark : ' '} ${line}`)
}

/** Lists closed networks before the open one. */
function networksText({ networks, listen }: ConfinedStatus, nowMs: number): string[] {
  const closed = networks.filter(({ kind }) => kind === 'closed').map((network) => closedText(network, nowMs))
  const open = networks.filter(({ kind }) => kind === 'open').map(openText)
  // A confined caller is told neither the addresses nor about the open network.
  if (open.length > 0 || listen === undefined) return [...closed, ...open]
  return [...closed, closed.length > 0 ? 'the open network is off' : 'none, and the open network is off: agent join']
}

function openText({ name, nodes }: Status['networks'][number]): string {
  return `${printable(name)}, ${nodes > 1 ? `${count(nodes, 'node')} known` : 'no other node known yet'}`
}

/** `home: this node is pear, 2 of 3 members online`. The certificate is mentioned only if it needs attention. */
function closedText({ name, nodes, member, members = 0 }: Status['networks'][number], nowMs: number): string {
  const shown = printable(name)
  if (member === undefined) return `${shown} (closed), ${count(nodes, 'node')} known`
  const certificate = `certificate ${endingText(endingOf(member, nowMs))}`
  const here = `${shown}: this node is ${printable(member.name)}`
  if (member.state === 'member')
    return `${here}, ${nodes} of ${count(Math.max(nodes, members), 'member')} online${endingOf(member, nowMs).style === undefined ? '' : `, ${certificate}`}`
  if (member.state === 'revoked') return `${here}, but revoked: agent network show ${shown}`
  const state = member.state === 'expired' ? '' : `${printable(member.state.replaceAll('-', ' '))}, `
  return `${here}, but ${state}${certificate}: agent network show ${shown}`
}

/** Colours an expiry only if it survived truncation. */
function coloured(text: string, endings: readonly Ending[], terminal: Pick<Terminal, 'style'>): string {
  for (const ending of endings) {
    const { style } = ending
    if (style === undefined) continue
    const shown = `certificate ${endingText(ending)}`
    if (!text.includes(shown)) continue
    return text.replace(shown, () => `certificate ${terminal.style(style, endingText(ending))}`)
  }
  return text
}

function peersText({ peers }: ConfinedStatus): string {
  if (peers.length === 0) return 'none'
  const isMember = ({ networks }: PeerView) => Number(networks.some((one) => one !== 'open'))
  const nearest = peers.toSorted((a, b) => isMember(b) - isMember(a) || (a.rttMs ?? Infinity) - (b.rttMs ?? Infinity))
  const names = nearest.slice(0, PEERS_SHOWN_MAX).map(peerText)
  const more = peers.length > names.length ? [`${peers.length - names.length} more`] : []
  return `${peers.length} connected: ${[...names, ...more].join(', ')}`
}

/** `pear 1.3 ms`, with the closed networks that are shared with it. */
function peerText({ name, peerId, rttMs, networks }: PeerView): string {
  const closed = networks.filter((one) => one !== 'open')
  const shown = name === null ? shorten(peerId, 16, 'middle') : printable(connectedName({ name, peerId, networks }))
  return [
    shown,
    ...(rttMs === null ? [] : [showMs(rttMs)]),
    ...(closed.length > 0 ? [`(${printable(closed.join(', '))})`] : []),
  ].join(' ')
}

function sharesText({ artifacts, content, networks }: Pick<Status, 'artifacts' | 'content' | 'networks'>): string {
  const paths = content.pathsShared > 0 ? ` (${count(content.pathsShared, 'store path')})` : ''
  const inStore = networks.filter(({ share }) => share === 'store').map(({ name }) => printable(name))
  const store = inStore.length > 0 ? `the Nix store in ${inStore.join(', ')}` : ''
  const published = artifacts.own > 0 ? count(artifacts.own, 'artifact') : ''
  const shared = [published, store].filter(Boolean).join(' and ')
  const own = shared === '' ? 'nothing yet: agent publish <path>' : `${shared}${paths}`
  const known = artifacts.known - artifacts.own
  return known > 0 ? `${own}; ${known} from other nodes: agent search` : own
}

/** Empty if there are no services. */
function servicesText({ services }: ConfinedStatus): string {
  if (services.length === 0) return ''
  const own = services.filter(({ offer }) => offer !== null)
  const states = own
    .map(({ address, offer }) => `${printable(address)} ${showState(offer?.state ?? 'unknown')}`)
    .join(', ')
  const others = services.length - own.length
  const more = others > 0 ? `${count(others, 'service')} on other nodes: agent service ls` : ''
  return [states === '' ? '' : `offers ${states}`, more].filter((text) => text !== '').join('; ')
}

function contentText(content: Status['content']): string {
  const { blobs, bytes, quotaBytes, fetchedBytes, servedBytes, lanes } = content
  const laneBytes = lanes.fetchedBytes + lanes.servedBytes
  const byLanes = laneBytes > 0 ? ` (${showSize(laneBytes)} of both over bulk connections)` : ''
  const moved =
    fetchedBytes + servedBytes > 0
      ? `; fetched ${showSize(fetchedBytes)}, served ${showSize(servedBytes)}${byLanes}`
      : ''
  return `${count(blobs, 'item')}, ${showSize(bytes)} of ${showSize(quotaBytes)}${moved}`
}

function cacheText(http: string | null, content: Status['content']): string {
  if (http === null) return 'off'
  const asked = content.hits + content.misses
  return `${printable(http)}/nix${asked > 0 ? `, ${count(content.hits, 'hit')}, ${count(content.misses, 'miss', 'misses')}` : ''}`
}

/** The status that `agent install` ends with. */
export const statusReport: Setup['status'] = async (client, { terminal }) => {
  const status = await client.get<Status>('status')
  return { status, lines: () => statusScreen(status, terminal) }
}

/**
 * One frame of `agent top`. Rows are ordered with trouble first and columns by importance, so a small terminal loses the last of each. All
 * text from peers passes through `table` or `printable`.
 */

import { printable } from '../../../base/printable.ts'
import { showDuration, showMs, showSize } from '../../../tools/cli/measures.ts'
import { connectedName } from '../../../tools/cli/peer-name.ts'
import { progressBar } from '../../../tools/cli/progress.ts'
import { type Column, shorten, table } from '../../../tools/cli/table.ts'
import type { Style, Terminal } from '../../../tools/cli/terminal.ts'
import { labelOf, stateOf, styleOf } from '../../apps/commands/ps.ts'
import type { InstanceView } from '../../apps/schemas.ts'
import type { MemberView } from '../../network-admin/schemas.ts'
import type { ServiceList } from '../../services/schemas.ts'
import { healthStyleOf } from '../../status/command.ts'
import type { ConfinedStatus } from '../../status/schemas.ts'
import { nameOf, paceOf, peersOf, progressOf } from '../../transfers/command.ts'
import type { Transfer } from '../../transfers/schemas.ts'
import type { Uptime } from '../../uptime/schemas.ts'
import { whereOf } from '../../volumes/commands/show.ts'
import type { VolumeView } from '../../volumes/schemas.ts'
import { wayOf } from '../../vpn/commands/vpn.ts'
import type { PeerView as VpnPeer } from '../../vpn/schemas.ts'

/** For a pipe, which has no width: a peer's name could have any length. */
const PIPE_COLUMNS = 120
const DISK_BAR_WIDTH = 10
const SLOTS_PER_TICK = 2
const ENDED_SHOWN_MAX = 3

export type Overview = {
  status: ConfinedStatus
  transfers: Transfer[]
  offline: NonNullable<ServiceList['offline']>
  uptime: Uptime
  members: MemberView[]
  apps: InstanceView[]
  volumes: VolumeView[]
  vpnPeers: VpnPeer[]
  /** Why the rest is out of date. */
  lost?: string
}

type Styles = Pick<Terminal, 'style'>
/** `style` colours the second cell; red rows come first. */
type Row = { cells: string[]; style?: Style | undefined }
type Section = { columns: Column[]; rows: Row[] }

export function frame(overview: Overview, terminal: Styles, size?: { columns: number; rows: number }): string[] {
  const { columns: width = PIPE_COLUMNS, rows: height = Number.POSITIVE_INFINITY } = size ?? {}
  const line = (text: string, style: Style) => terminal.style(style, shorten(printable(text), width))
  const { text, style, next } = headlineOf(overview)
  const head = [line(`● ${overview.status.name}: ${text}`, style), ...(next ? [line(next, 'dim')] : [])]
  const foot = [line([...diskOf(overview), ...(size ? ['q quits'] : [])].join(' · '), 'dim')]
  const sections = [machinesOf, transfersOf, servicesOf, appsOf, volumesOf, vpnOf]
    .map((sectionOf) => sectionOf(overview))
    .filter(({ rows }) => rows.length > 0)
  const room = height - head.length - foot.length
  const gap = sections.reduce((sum, { rows }) => sum + rows.length + 2, 1) <= room ? [''] : []
  const shares = sharesOf(sections, room - sections.length)
  const body = sections.flatMap((section, at) => [...gap, ...linesOf(section, shares[at] ?? 1, width, terminal)])
  return [...head, ...[...body, ...gap].slice(0, Math.max(0, room)), ...foot].slice(0, height)
}

/** Deals out the lines in turn. Each section gets at least one row. */
function sharesOf(sections: readonly Section[], lines: number): number[] {
  const total = (most: number) => sections.reduce((sum, { rows }) => sum + Math.min(most, rows.length), 0)
  let most = 1
  while (total(most + 1) <= lines && total(most + 1) > total(most)) most++
  let spare = lines - total(most)
  return sections.map(({ rows }) => (rows.length > most && spare-- > 0 ? most + 1 : most))
}

function linesOf({ columns, rows: all }: Section, share: number, width: number, terminal: Styles): string[] {
  const rows = all.toSorted((a, b) => Number(b.style === 'red') - Number(a.style === 'red')).slice(0, share)
  const more = all.length > rows.length ? ` +${all.length - rows.length}` : ''
  const style = (text: string, row: number) => terminal.style(rows[row]?.style ?? [], text)
  const styled = columns.map((one, at) =>
    at === 0 ? { ...one, title: one.title + more } : { ...one, ...(at === 1 && { style }) },
  )
  const cells = rows.map((row) => row.cells)
  for (let kept = columns.length; kept > 1; kept--) {
    const [titles = '', ...lines] = table(styled.slice(0, kept), cells, width)
    // A table that does not fit comes back as blocks, without titles.
    if (titles.startsWith(styled[0]?.title ?? '') && lines.length === rows.length)
      return [terminal.style('bold', titles), ...lines]
  }
  return [styled[0]?.title ?? '', ...cells.map((row) => row.slice(0, 2).join(' '))].map((text) =>
    shorten(printable(text), width),
  )
}

function headlineOf({ status, lost }: Overview): { text: string; style: Style; next?: string | undefined } {
  if (lost !== undefined) return { text: lost, style: 'red', next: 'This is the last known state. Trying again.' }
  const { health, warnings, notices } = status
  const [worst, ...others] = warnings
  const style = healthStyleOf(status)
  if (worst === undefined)
    return { text: health === 'healthy' ? 'All is well' : 'Checking', style, next: notices[0]?.message }
  return { text: `${worst.message}${others.length > 0 ? ` (and ${others.length} more)` : ''}`, style, next: worst.next }
}

function machinesOf({ status, members }: Overview): Section {
  const memberIds = new Set(members.map(({ peerId }) => peerId))
  const isStranger = (peerId: string) => Number(!memberIds.has(peerId))
  const nearest = status.peers.toSorted(
    (a, b) => isStranger(a.peerId) - isStranger(b.peerId) || (a.rttMs ?? Infinity) - (b.rttMs ?? Infinity),
  )
  const connected = nearest.map(({ name, peerId, path, relay, rttMs, networks, connectedSeconds }): Row => {
    const way = relay === null ? path : `by ${relay.name ?? relay.peerId}`
    const cells = [
      connectedName({ name, peerId, networks }),
      way,
      rttOf(rttMs),
      networks.join(', '),
      showDuration(connectedSeconds),
    ]
    return { cells, style: relay === null ? 'green' : 'yellow' }
  })
  const shown = new Set([status.peerId, ...status.peers.map(({ peerId }) => peerId)])
  const others = [...new Map(members.map((one) => [one.peerId, one])).values()]
    .filter(({ peerId, state }) => !shown.has(peerId) && state !== 'revoked')
    .map(
      ({ name, state }): Row => ({
        cells: [name, state === 'here' ? 'not connected' : state.replace('away', 'offline')],
        style: 'dim',
      }),
    )
  const memberCount = nearest.filter(({ peerId }) => memberIds.has(peerId)).length
  return {
    columns: [
      { title: 'MACHINES', cut: 'middle' },
      { title: 'PATH', cut: 'end' },
      { title: 'RTT', align: 'right' },
      { title: 'NETWORKS', cut: 'end' },
      { title: 'CONNECTED' },
    ],
    rows: connected.toSpliced(memberCount, 0, ...others),
  }
}

function transfersOf({ transfers }: Overview): Section {
  const { open = [], ended = [] } = Object.groupBy(transfers, ({ endedAt }) => (endedAt === null ? 'open' : 'ended'))
  return {
    columns: [
      { title: 'TRANSFERS', cut: 'middle' },
      { title: 'PROGRESS' },
      { title: 'STATE' },
      { title: 'PEERS', cut: 'end' },
    ],
    rows: [...open, ...ended.slice(0, ENDED_SHOWN_MAX)].map((one) => ({
      cells: [nameOf(one), progressOf(one), paceOf(one), peersOf(one)],
      style: one.state === 'running' ? 'cyan' : one.state === 'paused' ? 'yellow' : 'dim',
    })),
  }
}

function servicesOf({ status, offline, uptime }: Overview): Section {
  const days = new Map(uptime.services.map((one) => [`${one.name}.${one.network}`, one]))
  const row = (address: string, state: string, style: Style): [string, Row] => {
    const name = address.replace(/\.internal$/, '')
    const { slots = [], availability = null } = days.get(name) ?? {}
    const share = availability === null ? '' : `${Math.floor(availability * 1_000) / 10}%`
    return [name, { cells: [name, state, ticksOf(slots), share], style }]
  }
  const present = status.services.map(({ address, network, name, healthyCount, instanceCount }) => {
    if (healthyCount > 0) {
      const isWhole = healthyCount === instanceCount
      return row(address, isWhole ? 'up' : `${healthyCount} of ${instanceCount} up`, isWhole ? 'green' : 'yellow')
    }
    const instances = status.instances.filter((one) => one.network === network && one.service === name)
    if (instances.some(({ state }) => state === 'unknown')) return row(address, 'starting', 'yellow')
    const isDrained = instances.length > 0 && instances.every(({ state }) => state === 'draining')
    return isDrained ? row(address, 'draining', 'yellow') : row(address, 'down', 'red')
  })
  const gone = offline.map(({ address, node }) => row(address, `${node} is offline`, 'red'))
  return {
    columns: [
      { title: 'SERVICES', cut: 'middle' },
      { title: 'STATE', cut: 'end' },
      { title: 'LAST 24 HOURS' },
      { title: 'UPTIME', align: 'right' },
    ],
    rows: [...new Map([...gone, ...present]).values()],
  }
}

function ticksOf(slots: readonly (number | null)[]): string {
  return Array.from({ length: [...slots].length / SLOTS_PER_TICK }, (_, nth) => {
    const watched = slots.slice(nth * SLOTS_PER_TICK, (nth + 1) * SLOTS_PER_TICK).filter((slot) => slot !== null)
    if (watched.length === 0) return '·'
    return watched.every((slot) => slot === 1) ? '█' : watched.some((slot) => slot > 0) ? '▄' : '_'
  }).join('')
}

function appsOf({ apps }: Overview): Section {
  return {
    columns: [
      { title: 'APPS', cut: 'middle' },
      { title: 'STATE', cut: 'end' },
      { title: 'NODE', cut: 'end' },
      { title: 'IMAGE', cut: 'middle' },
    ],
    rows: apps.map((one) => ({ cells: [labelOf(one, apps), stateOf(one), one.node, one.source], style: styleOf(one) })),
  }
}

function volumesOf({ volumes }: Overview): Section {
  return {
    columns: [
      { title: 'VOLUMES', cut: 'middle' },
      { title: 'COPIES', cut: 'end' },
      { title: 'ATTACHED', cut: 'end' },
      { title: 'SIZE', align: 'right' },
    ],
    rows: volumes.map((one) => ({
      cells: [one.ref, one.summary, whereOf(one), showSize(one.sizeBytes)],
      style: one.goodCopies < one.copies ? 'yellow' : 'green',
    })),
  }
}

function vpnOf({ vpnPeers }: Overview): Section {
  const numbers = ['RTT', 'RECEIVED', 'SENT'].map((title): Column => ({ title, align: 'right' }))
  return {
    columns: [{ title: 'VPN', cut: 'middle' }, { title: 'PATH', cut: 'end' }, ...numbers],
    rows: vpnPeers.map((one) => ({
      cells: [one.name, wayOf(one), rttOf(one.rttMs), showSize(one.receivedBytes), showSize(one.sentBytes)],
      style: one.path === 'none' ? 'red' : undefined,
    })),
  }
}

/** Empty for a member who is confined to one network. */
function diskOf({ status: { content }, uptime: { traffic } }: Overview): string[] {
  if (content === undefined || traffic === undefined) return []
  const { bytes, quotaBytes } = content
  const sum = (slots: number[]) => showSize(slots.reduce((total, one) => total + one, 0))
  return [
    ['Disk', ...progressBar(bytes, quotaBytes, DISK_BAR_WIDTH), showSize(bytes), 'of', showSize(quotaBytes)].join(' '),
    `24 h: ↓ ${sum(traffic.inBytes)} ↑ ${sum(traffic.outBytes)}`,
  ]
}

function rttOf(rttMs: number | null): string {
  return rttMs === null ? '-' : showMs(rttMs)
}

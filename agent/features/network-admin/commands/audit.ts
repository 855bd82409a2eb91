/** `agent audit`: the log of joins, refusals and changes. */

import { printable, printableJson } from '../../../base/printable.ts'
import type { CommandLine } from '../../../tools/cli/command-line.ts'
import { count as countText, readCount, showSize } from '../../../tools/cli/measures.ts'
import type { Style, Terminal } from '../../../tools/cli/terminal.ts'
import type { AuditEntry } from '../audit/schemas.ts'
import { nameText } from './name-text.ts'

const LIMIT_DEFAULT = 50
/** The API's limit. */
const LIMIT_MAX = 10_000
/** Fits the longest event name, so that streamed lines align. */
const EVENT_WIDTH = 20
/** Highlights events that need attention, by the word after the dot. */
const STYLES: Readonly<Record<string, Style>> = { refused: 'yellow', cut: 'yellow', revoked: 'red' }

export function addAudit(line: CommandLine): void {
  const command = line
    .command({
      usage: 'audit',
      summary: 'show the audit log: joins, refusals and changes',
      details: 'Shows the events recorded on this machine, oldest first. Times are in UTC.',
      examples: [
        ['audit', `the last ${LIMIT_DEFAULT} events`],
        ['audit --follow', 'keep printing new events until Ctrl-C'],
        [
          'audit --limit 10000 --json | jq \'select(.event == "peer.refused")\'',
          'one JSON object per line, for scripts',
        ],
      ],
    })
    .option('-f, --follow', 'keep printing new events')
    .option('-n, --limit <number>', 'maximum number of past events', String(LIMIT_DEFAULT))
  type Options = { follow?: boolean; limit: string }
  line.asks<[], Options>(command, async (session, { follow = false, limit }) => {
    const { client, terminal, isJson } = session
    const query = { follow: String(follow), limit: readCount(limit, '--limit', { min: 0, max: LIMIT_MAX }) }
    let isEmpty = true
    for await (const entry of client.lines<AuditEntry>('audit', query, session.interrupted())) {
      isEmpty = false
      terminal.print(isJson ? printableJson(entry) : auditLine(entry, terminal))
    }
    if (isEmpty && !isJson && query.limit > 0) terminal.print('No events yet. Watch for them: agent audit --follow')
  })
}

/** `2026-01-01 00:00:01Z  member.joined         pear (12D3KooW…iLiFq7q) in home`. */
function auditLine(entry: AuditEntry, terminal: Pick<Terminal, 'style'>): string {
  const { at, event, network, peerId, name } = entry
  const time = printable(at)
    .replace('T', ' ')
    .replace(/\.\d+Z$/, 'Z')
  const who = peerId === undefined ? printable(name ?? '') : nameText({ name, peerId })
  const where = network === undefined ? '' : `in ${printable(network)}`
  const style = STYLES[event.split('.')[1] ?? '']
  const shown = printable(event).padEnd(EVENT_WIDTH)
  const said = [joined([who, where], ' '), joined(reasonsOf(entry), ', ')]
  return `${terminal.style('dim', time)}  ${style === undefined ? shown : terminal.style(style, shown)}  ${joined(said, ': ')}`.trimEnd()
}

/** The event's details. Fields that this version does not know appear only with --json. */
function reasonsOf(entry: AuditEntry): string[] {
  const { why, rule, labels, version, by, address, invitation, count } = entry
  const text = (value: unknown, before = '') => (typeof value === 'string' ? before + printable(value) : '')
  return [
    ...flowText(entry),
    text(why),
    text(rule, 'rule '),
    text(labels),
    typeof version === 'number' ? `version ${version}` : '',
    text(invitation, 'invitation '),
    text(by, 'by '),
    text(address, 'from '),
    count === undefined || 'flows' in entry
      ? ''
      : `repeated ${count === 1 ? 'once' : `${count} times`} in the minute before`,
  ]
}

/** `web, 3 flows, sent 1.2 MB, received 30 kB, direct`. */
function flowText({ service, flows, sentBytes, receivedBytes, path }: AuditEntry): string[] {
  if (typeof flows !== 'number') return []
  const size = (value: unknown) => showSize(typeof value === 'number' ? value : 0)
  const moved = `sent ${size(sentBytes)}, received ${size(receivedBytes)}`
  const text = (value: unknown) => (typeof value === 'string' ? printable(value) : '')
  return [text(service), countText(flows, 'flow'), moved, text(path)]
}

function joined(parts: readonly string[], separator: string): string {
  return parts.filter((part) => part !== '').join(separator)
}

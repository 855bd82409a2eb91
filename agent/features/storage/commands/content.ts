/** `agent content`: lists stored content, why it is kept, and how often it was served. */

import { AgentError } from '../../../base/error.ts'
import { type CommandLine, IN_NETWORK } from '../../../tools/cli/command-line.ts'
import { count, showShortDuration, showSize } from '../../../tools/cli/measures.ts'
import { table } from '../../../tools/cli/table.ts'
import type { Terminal } from '../../../tools/cli/terminal.ts'
import type { ContentItem, ContentList, ContentReason } from '../schemas.ts'

const LIMIT_DEFAULT = 50
const ORDERS = ['size', 'used', 'served']
/** The name of the open network. */
const OPEN = 'open'
/** Length of the digest prefix shown for unnamed content. */
const DIGEST_SHOWN = 16
/** Most of a store path's hash, which would make every line wrap. --json has the full path. */
const STORE_HASH_TAIL = /(?<=^\/nix\/store\/\w{6})\w{26}/

export function addContent(line: CommandLine): void {
  const command = line
    .command({
      usage: 'content [ref]',
      summary: 'show what uses disk space, and why it is kept',
      details:
        'Prints a line for each file, folder, manifest and fetched store path, and for each path published from the Nix store. Given a reference (a name, content id, store path or digest), lists only its parts.',
      examples: [
        ['content', 'largest first'],
        ['content --sort served', 'most requested first'],
        ['content hello', 'the parts of one artifact'],
        ["content --json --limit 1000 | jq '[.items[] | select(.reasons == [])]'", 'for scripts'],
      ],
    })
    .option('--sort <order>', ORDERS.join(', '), 'size')
    .option('-n, --limit <number>', 'maximum number of results', String(LIMIT_DEFAULT))
    .option(...IN_NETWORK)
  type Options = { sort: string; limit: string; network?: string }
  line.asks<[string | undefined], Options>(
    command,
    async ({ client, terminal, isJson }, { sort, limit, network }, ref) => {
      if (!ORDERS.includes(sort))
        throw new AgentError('usage', `--sort must be one of ${ORDERS.join(', ')}, not ${JSON.stringify(sort)}`)
      const list = await client.get<ContentList>('content', { ref, sort, limit, network })
      if (isJson) return terminal.json(list)
      if (list.items.length > 0) terminal.print(...contentTable(list.items, terminal, Date.now()), '')
      terminal.print(summaryOf(list))
      if (list.truncated) terminal.note(`There are more results: try --limit ${Number(limit) * 2}.`)
    },
  )
}

export function contentTable(
  items: readonly ContentItem[],
  terminal: Pick<Terminal, 'style' | 'columns'>,
  nowMs: number,
): string[] {
  const columns = [
    { title: 'WHAT', cut: 'middle' as const, style: (text: string) => terminal.style('bold', text) },
    { title: 'SIZE', align: 'right' as const },
    { title: 'WHY', cut: 'end' as const },
    { title: 'SINCE', align: 'right' as const },
    { title: 'SERVED', align: 'right' as const },
    { title: 'LAST USE', align: 'right' as const },
  ]
  const rows = items.map(({ what, digest, place, sizeBytes, reasons, since, served, used }) => [
    what?.replace(STORE_HASH_TAIL, '…') ?? `${digest.slice(0, DIGEST_SHOWN)}…`,
    place === 'nowhere' ? 'gone' : showSize(sizeBytes),
    whyText(place, reasons),
    ageText(since, nowMs),
    served.bytes === 0 ? '-' : `${served.times}×, ${showSize(served.bytes)}`,
    ageText(used, nowMs),
  ])
  return table(columns, rows, terminal.columns)
}

/** `published as site, fetched for home`. */
function whyText(place: ContentItem['place'], reasons: readonly ContentReason[]): string {
  const told = [...new Set(reasons.map(reasonText))]
  const begun = place === 'arriving' ? ['partly fetched'] : place === 'store' ? ['in the Nix store'] : []
  return [...begun, ...told].join(', ') || 'unreferenced'
}

function reasonText({ why, name, network }: ContentReason): string {
  const where = network === undefined || network === OPEN ? '' : `${why === 'fetched' ? ' for' : ' in'} ${network}`
  return `${why}${name === undefined ? '' : ` as ${name}`}${where}`
}

function summaryOf({ blobs, bytes, quotaBytes, keptBytes, pathsShared }: ContentList): string {
  const store = pathsShared > 0 ? `; ${count(pathsShared, 'store path')} shared from the Nix store` : ''
  return `${count(blobs, 'item')}, ${showSize(bytes)} of ${showSize(quotaBytes)}, ${showSize(keptBytes)} published or pinned${store}`
}

function ageText(time: string | null, nowMs: number): string {
  const seconds = Math.max(0, (nowMs - Date.parse(time ?? '')) / 1_000)
  return Number.isNaN(seconds) ? '-' : showShortDuration(seconds)
}

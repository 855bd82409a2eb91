/** `agent image`: lists and inspects images, shows a tag's history, and deletes tags. */
import type { Command } from 'commander'
import { printable } from '../../../base/printable.ts'
import { agreed } from '../../../tools/cli/agreement.ts'
import { type CommandLine, IN_NETWORK } from '../../../tools/cli/command-line.ts'
import { showShortDuration, showSize } from '../../../tools/cli/measures.ts'
import { peerName } from '../../../tools/cli/peer-name.ts'
import { fields, table } from '../../../tools/cli/table.ts'
import type { Terminal } from '../../../tools/cli/terminal.ts'
import type {
  ImageDetail,
  ImageForgotten,
  ImageHistory,
  ImageList,
  ImageMadePublic,
  ImageRemoved,
  ImageSignature,
  ImageView,
  OciConf,
} from '../schemas.ts'

const LIMIT_DEFAULT = 50
/** The most that the agent returns at once. */
const PAGE_MAX = 1_000
const HISTORY_DEFAULT = 20
/** Length of an abbreviated digest. */
const DIGEST_SHOWN = 'sha256:'.length + 12

export function addImage(line: CommandLine): void {
  const parent = line.command({
    usage: 'image',
    summary: 'list, inspect and delete container images',
    examples: [
      ['image ls', 'list the known images'],
      ['image show home/team/app:1', 'what it is, who has it, who signed it'],
    ],
  })
  addList(line, parent)
  addShow(line, parent)
  addHistory(line, parent)
  addRemove(line, parent)
  addForget(line, parent)
  addMakePublic(line, parent)
}

function addList(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'ls [words...]',
      summary: 'list the images known to this node, most recently pushed first',
      details: 'Push one with any client: podman push 127.0.0.1:7478/NETWORK/REPOSITORY:TAG',
      examples: [
        ['image ls', 'everything'],
        ['image ls arm64 web', 'images with these words in their name, labels, platforms or publisher'],
      ],
    })
    .option('-n, --limit <number>', 'maximum number of results', String(LIMIT_DEFAULT))
    .option(...IN_NETWORK)
  type Options = { limit: string; network?: string }
  line.asks<[string[]], Options>(command, async ({ client, terminal, isJson }, { limit, network }, words) => {
    const result = await listPages(Number(limit), (page) =>
      client.get<ImageList>('images', { q: words.join(' '), network, ...page }),
    )
    if (isJson) return terminal.json(result)
    if (result.images.length === 0 && words.length > 0)
      return terminal.print(printable(`No image matches "${words.join(' ')}". \`agent image ls\` lists them all.`))
    if (result.images.length === 0) {
      // Fails if the registry is off.
      const conf = await client.get<OciConf>('oci-conf/podman').catch(() => undefined)
      const hint = conf ? ` Push one: podman push ${new URL(conf.url).host}/${network ?? 'NETWORK'}/REPOSITORY:TAG` : ''
      return terminal.print(printable(`No images${network === undefined ? '' : ` in ${network}`} yet.${hint}`))
    }
    terminal.print(...imageTable(result.images, terminal, Date.now()))
    if (result.truncated) terminal.note(`There are more results: try --limit ${Number(limit) * 2}.`)
  })
}

/** Reads pages until it has `limit` images. A push in between can repeat an image, which is listed once. */
export async function listPages(
  limit: number,
  read: (page: { limit: string; after: string | undefined }) => Promise<ImageList>,
): Promise<ImageList> {
  const images = new Map<string, ImageView>()
  let page: ImageList | undefined
  do {
    page = await read({ limit: String(Math.min(limit - images.size, PAGE_MAX)), after: page?.next })
    for (const image of page.images) images.set(`${image.network} ${image.name}`, image)
  } while (page.next !== undefined && images.size < limit)
  return { ...page, images: [...images.values()] }
}

function addShow(line: CommandLine, parent: Command): void {
  const command = line.command({
    parent,
    usage: 'show <image>',
    summary: 'show an image: its digest, who has it, and who signed it',
    details: 'A digest (`@sha256:…`) works too, as long as a tag points to it.',
    examples: [['image show home/team/app:1', 'as clients name it, without the host']],
  })
  line.asks<[string], object>(command, async ({ client, terminal, isJson }, _options, ref) => {
    const image = await client.get<ImageDetail>(`images/${encodeURIComponent(ref)}`)
    if (isJson) return terminal.json(image)
    terminal.print(...imageScreen(image, terminal, Date.now()))
    if (image.network === 'open' && !image.own)
      terminal.print('', 'It is in the open network. To check signatures, the agent may fetch them from strangers.')
  })
}

function addHistory(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'history <image>',
      summary: 'show a tag’s earlier digests and who changed it, as seen by this node',
      examples: [['image history home/team/app:latest', 'newest first']],
    })
    .option('-n, --limit <number>', 'maximum number of results', String(HISTORY_DEFAULT))
  line.asks<[string], { limit: string }>(command, async ({ client, terminal, isJson }, { limit }, ref) => {
    const history = await client.get<ImageHistory>(`images/${encodeURIComponent(ref)}/history`, { limit })
    if (isJson) return terminal.json(history)
    terminal.print(...historyTable(history, terminal))
  })
}

function addRemove(line: CommandLine, parent: Command): void {
  const command = line.command({
    parent,
    usage: 'rm <image>',
    summary: 'delete a tag from the whole network',
    details: 'Nodes that have the image keep it, and it can be pulled by digest as long as one of them does.',
    examples: [['image rm home/team/app:1', 'requires image:push on the repository']],
  })
  line.asks<[string], object>(command, async ({ client, terminal, isJson }, _options, ref) => {
    const removed = await client.delete<ImageRemoved>(`images/${encodeURIComponent(ref)}`)
    if (isJson) return terminal.json(removed)
    terminal.print(`Deleted ${printable(removed.name)}`, `  ${removed.digest}`)
  })
}

function addForget(line: CommandLine, parent: Command): void {
  const command = line.command({
    parent,
    usage: 'forget <repository>',
    summary: 'let the name of a repository that is gone mean Docker Hub again',
    details:
      'A short name that was an image of your network never switches to Docker Hub by itself, since a stranger may own it there. This applies to `agent run`, `agent up` and `agent build` on this machine.',
    examples: [['image forget home/postgres', 'postgres means docker.io/library/postgres again']],
  })
  line.asks<[string], object>(command, async ({ client, terminal, isJson }, _options, ref) => {
    const forgotten = await client.delete<ImageForgotten>(`images/${encodeURIComponent(ref)}/name`)
    if (isJson) return terminal.json(forgotten)
    terminal.print(`Forgot ${printable(forgotten.name)}. On this machine, its short name now means Docker Hub.`)
  })
}

function addMakePublic(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'make-public <repository>',
      summary: 'stop treating a repository as private',
      details:
        'A repository stays private once a member that may push there has said so, even if that member is revoked. Run this on each machine that has used it since. All its images then need only image:pull, and every local user can read them.',
      examples: [['image make-public home/web/site --yes', 'after a member has marked it by mistake']],
    })
    .option('-y, --yes', 'do not ask')
  line.asks<[string], { yes?: boolean }>(command, async (session, { yes = false }, ref) => {
    const { client, terminal, isJson } = session
    await agreed(session, yes, `Make every image in ${printable(ref)} public, including any that needed a login?`)
    const result = await client.delete<ImageMadePublic>(`images/${encodeURIComponent(ref)}/privacy`)
    if (isJson) return terminal.json(result)
    const [name, others] = [printable(result.name), result.privateAt.map(publisherText).join(', ')]
    if (others === '') return terminal.print(`${name} is no longer private on this machine.`)
    terminal.print(
      `${name} is still private, because of ${others}.`,
      'Run the same command there, and then here again.',
    )
  })
}

export function imageTable(
  images: readonly ImageView[],
  terminal: Pick<Terminal, 'style' | 'columns'>,
  nowMs: number,
): string[] {
  const columns = [
    { title: 'IMAGE', cut: 'middle' as const, style: (text: string) => terminal.style('bold', text) },
    { title: 'PLATFORMS', cut: 'end' as const },
    { title: 'SIZE', align: 'right' as const },
    { title: 'PUBLISHER', cut: 'middle' as const },
    { title: 'UPDATED', align: 'right' as const },
    { title: 'HELD BY', align: 'right' as const },
    { title: 'HERE' },
    { title: 'SIGNED', cut: 'end' as const },
  ]
  const rows = images.map((image) => [
    image.name,
    platformsText(image),
    showSize(image.sizeBytes),
    image.own ? 'this node' : peerName(image.publisher, image.network),
    ageText(image.updated, nowMs),
    String(image.holders),
    image.here === 'none' ? '-' : image.here,
    signedText(image.signatures),
  ])
  return table(columns, rows, terminal.columns)
}

function imageScreen(image: ImageDetail, terminal: Terminal, nowMs: number): string[] {
  const { publisher, upstream } = image
  const entries: [string, string | string[]][] = [
    ['Digest', image.digest],
    ['Network', printable(image.network ?? '')],
    ['Private', image.private ? 'yes: other members need image:private' : ''],
    ['Type', printable(image.artifactType ?? image.mediaType)],
    ['Platforms', image.platforms.map(printable).join(', ')],
    ['Size', `${showSize(image.sizeBytes)} (${image.sizeBytes} bytes)`],
    ['Labels', Object.entries(image.labels).map(([key, value]) => `${printable(key)}=${printable(value)}`)],
    [upstream === undefined ? 'Pushed by' : 'Resolved by', image.own ? 'this node' : publisherText(publisher)],
    ['Updated', `${ageText(image.updated, nowMs)} ago`],
    ['Upstream', upstream === undefined ? '' : upstreamText(upstream, terminal, nowMs)],
    ['Here', { all: 'all of it', part: 'some of it', none: 'none of it' }[image.here]],
    ['Held by', image.heldBy.map((holder) => `${publisherText(holder)}${holder.connected ? '' : ' (not connected)'}`)],
    ['Signatures', image.signatures.map((one) => signatureText(one, terminal))],
  ]
  return [
    terminal.style('bold', printable(image.name)),
    '',
    ...fields(
      entries.filter(([, value]) => value.length > 0),
      terminal.columns,
      ['Digest'],
    ),
  ]
}

function historyTable({ moves }: ImageHistory, terminal: Pick<Terminal, 'columns'>): string[] {
  const columns = [
    { title: 'WHEN' },
    { title: 'DIGEST' },
    { title: 'BY', cut: 'middle' as const },
    { title: '', cut: 'end' as const },
  ]
  const rows = moves.map(({ moved, digest, publisher, counts }) => [
    moved.replace('T', ' ').replace(/\.\d+Z$/, 'Z'),
    digest === null ? 'deleted' : digest.slice(0, DIGEST_SHOWN),
    publisherText(publisher),
    counts ? '' : 'not allowed to push',
  ])
  return table(columns, rows, terminal.columns)
}

function platformsText({ platforms, artifactType }: ImageView): string {
  return platforms.length > 0 ? platforms.join(', ') : (artifactType ?? '-')
}

function signedText(signatures: readonly ImageSignature[]): string {
  if (signatures.length === 0) return '-'
  const good = signatures.find(({ verified }) => verified === true)
  if (good !== undefined) return good.key ?? 'yes'
  return signatures.some(({ verified }) => verified === null) ? 'not checked' : 'not by a known key'
}

function signatureText({ digest, artifactType, publisher, verified, key }: ImageSignature, terminal: Terminal): string {
  const verdict =
    verified === null
      ? 'not checked: no key is configured (image_keys), or the signature is unavailable'
      : verified
        ? terminal.style('green', `verified by ${printable(key ?? '')}`)
        : terminal.style('yellow', 'not signed by a key in image_keys')
  const from = publisher === '' ? '' : `, reported by ${printable(publisher)}`
  return `${digest.slice(0, DIGEST_SHOWN)} (${printable(artifactType)}${from}): ${verdict}`
}

function upstreamText(
  { registry, checked, fresh, reason }: NonNullable<ImageView['upstream']>,
  terminal: Terminal,
  nowMs: number,
): string {
  const said = `${printable(registry)}, checked ${ageText(checked, nowMs)} ago`
  if (reason !== undefined) return terminal.style('yellow', `${said}; currently unreachable: ${printable(reason)}`)
  return fresh ? said : `${said}; will be checked again on the next pull`
}

function publisherText({ name, peerId }: ImageView['publisher']): string {
  return name === null ? peerId : `${printable(name)} (${peerId})`
}

function ageText(time: string, nowMs: number): string {
  const seconds = Math.max(0, (nowMs - Date.parse(time)) / 1_000)
  return Number.isNaN(seconds) ? '-' : showShortDuration(seconds)
}

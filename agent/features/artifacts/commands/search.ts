/** `agent search` and `agent show`: what is shared here and by peers. */

import { printable, shellWord } from '../../../base/printable.ts'
import { type CommandLine, IN_NETWORK } from '../../../tools/cli/command-line.ts'
import { defaultNetwork } from '../../../tools/cli/default-network.ts'
import { count, showShortDuration, showSize } from '../../../tools/cli/measures.ts'
import { peerName } from '../../../tools/cli/peer-name.ts'
import { fields, table } from '../../../tools/cli/table.ts'
import type { Terminal } from '../../../tools/cli/terminal.ts'
import { imageTable } from '../../oci/commands/image.ts'
import type { ArtifactDetail, ArtifactView, FetchedArtifact, SearchResult } from '../schemas.ts'
import { isStrangers, UNKNOWN_STRANGER } from '../strangers.ts'

const LIMIT_DEFAULT = 50
/** Strangers can list any number, which would push the publisher off the screen. */
const HOLDERS_MAX = 20
const COPIED = 'Others list the same content, so this may not be its author.'
/** The name of the open network. */
const OPEN = 'open'

export function addSearch(line: CommandLine): void {
  const command = line
    .command({
      usage: 'search [words...]',
      summary: 'find artifacts and images by name, description, file names, kind or publisher',
      details:
        'All words must match, but part of a word is enough, case is ignored, and one typo in a word is forgiven. Without words, lists everything, newest first.',
      examples: [
        ['search hello', 'anything with hello in its name or description'],
        ['search nix apple', 'Nix paths that the node apple shares'],
        ["search --json hello | jq -r '.artifacts[0].cid'", 'for scripts'],
      ],
    })
    .option('-n, --limit <number>', 'maximum number of results', String(LIMIT_DEFAULT))
    .option(...IN_NETWORK)
  type Options = { limit: string; network?: string }
  line.asks<[string[]], Options>(command, async ({ client, terminal, isJson }, { limit, network }, words) => {
    const q = words.join(' ')
    const result = await client.get<SearchResult>('search', { q, limit, network })
    if (isJson) return terminal.json(result)
    const { artifacts, images } = result
    if (artifacts.length + images.length === 0) terminal.print(...nothingFound(q))
    terminal.print(...resultTables(result, terminal))
    if (result.truncated || result.imagesTruncated)
      terminal.note(`There are more results: try --limit ${Number(limit) * 2}.`)
    const [first] = artifacts
    if (terminal.isInteractive && first !== undefined) {
      const usual = await defaultNetwork(client)
      // A member gets no command for a stranger's artifact without having asked for the open network.
      if (isStrangers(first) && (network ?? usual ?? OPEN) !== OPEN) return
      const isBare = first.network !== OPEN && first.network === usual
      // Its publisher chose the name, which must not pass for an option.
      const word = first.name.startsWith('-') ? `${first.publisher.peerId}/${first.name}` : first.name
      const ref = shellWord(printable(word)) + (isBare ? '' : ` --network ${shellWord(printable(first.network))}`)
      terminal.note('', `Details: agent show ${ref}    Fetch: agent get ${ref} --to DIR`)
    }
  })
}

/** Artifacts and images have different columns, but neither kind from strangers comes before the other from members. */
function resultTables({ artifacts, images }: SearchResult, terminal: Terminal): string[] {
  const isLate = images.every(isStrangers) ? () => false : isStrangers
  const tables = [false, true].flatMap((late) => {
    const files = artifacts.filter((one) => isLate(one) === late)
    const tags = images.filter((one) => isLate(one) === late)
    return [
      ...(files.length > 0 ? ['', ...artifactTable(files, terminal, Date.now())] : []),
      ...(tags.length > 0 ? ['', ...imageTable(tags, terminal, Date.now())] : []),
    ]
  })
  return tables.slice(1)
}

export function addShow(line: CommandLine): void {
  const command = line
    .command({
      usage: 'show <ref>',
      summary: 'show what an artifact is, who can see it and who has it',
      details: 'The reference is a name, publisher/name, or a content id (CID).',
      examples: [
        ['show hello', 'by name'],
        ['show apple/hello', 'the one published by the node apple'],
      ],
    })
    .option(...IN_NETWORK)
  line.asks<[string], { network?: string }>(command, async ({ client, terminal, isJson }, { network }, ref) => {
    const artifact = await client.get<ArtifactDetail>(`artifacts/${encodeURIComponent(ref)}`, { network })
    if (isJson) return terminal.json(artifact)
    terminal.print(...artifactScreen(artifact, terminal, Date.now()))
  })
}

/** One line about an artifact: `hello (nix, 51 paths, 230 MiB) in home`. */
export function artifactText({ name, type, pathCount, version, sizeBytes, network = OPEN }: FetchedArtifact): string {
  const paths = pathCount === undefined ? '' : `${count(pathCount, 'path')}, `
  return `${printable(name)} (${type}, ${paths}${showSize(sizeBytes)}${version === undefined ? '' : `, version ${Number(version)}`}) in ${network === OPEN ? 'the open network' : printable(network)}`
}

/** Follows the report of a download. */
export function strangerLines({ stranger, copied }: { stranger?: string; copied?: true }): string[] {
  if (stranger === UNKNOWN_STRANGER) return ['  No member lists this CID, so it may come from a stranger.']
  if (stranger === undefined) return []
  return [`  Published by a stranger: ${printable(stranger)}`, ...(copied ? [`  ${COPIED}`] : [])]
}

/** Who can see what is published in a network. */
export function audienceText(network: string, terminal: Terminal): string {
  if (network === OPEN) return terminal.style('yellow', 'Public: everybody can find and read it.')
  return `Only members of ${printable(network)} can see it.`
}

function artifactTable(artifacts: ArtifactView[], terminal: Terminal, nowMs: number): string[] {
  const columns = [
    { title: 'NAME', cut: 'end' as const, style: (text: string) => terminal.style('bold', text) },
    { title: 'NETWORK', cut: 'end' as const },
    { title: 'KIND' },
    { title: 'SIZE', align: 'right' as const },
    { title: 'PUBLISHER', cut: 'middle' as const },
    { title: 'AGE', align: 'right' as const },
    { title: 'DESCRIPTION', cut: 'end' as const },
  ]
  const rows = artifacts.map(({ name, network, type, sizeBytes, publisher, own, issued, description }) => [
    name,
    network,
    type,
    showSize(sizeBytes),
    own ? 'this machine' : peerName(publisher, network),
    ageText(issued, nowMs),
    description,
  ])
  return table(columns, rows, terminal.columns)
}

function artifactScreen(artifact: ArtifactDetail, terminal: Terminal, nowMs: number): string[] {
  const { network, publisher, own, holders, signer, signerTrusted, signedBy, refused } = artifact
  const entries: [string, string | string[]][] = [
    ['Content id', artifact.cid],
    ['Network', [printable(network), audienceText(network, terminal)]],
    ['Kind', artifact.type],
    ['Size', `${showSize(artifact.sizeBytes)} (${artifact.sizeBytes} bytes)`],
    ['Description', printable(artifact.description)],
    ['Publisher', own ? 'this machine' : [nodeText(publisher, network), ...(artifact.copied ? [COPIED] : [])]],
    [
      'Published',
      `${ageText(artifact.issued, nowMs)} ago; stays listed until ${printable(artifact.expires).slice(0, 10)}, extended automatically`,
    ],
    ['Store path', printable(artifact.root ?? '')],
    ['Closure', artifact.pathCount === undefined ? '' : count(artifact.pathCount, 'path')],
    ['Signed by', signerText(artifact, terminal)],
    ['Refused', printable(refused ?? '')],
    [
      'Held by',
      [
        ...holders.slice(0, HOLDERS_MAX).map((holder) => holderText(holder, network)),
        ...(holders.length > HOLDERS_MAX ? [`and ${holders.length - HOLDERS_MAX} more: see --json`] : []),
      ],
    ],
  ]
  return [
    terminal.style('bold', printable(artifact.name)),
    '',
    ...fields(
      entries.filter(([, value]) => value.length > 0),
      terminal.columns,
      ['Content id', 'Store path'],
    ),
    ...(signer !== undefined && network === OPEN && !own
      ? [
          '',
          'To check its signature, the agent asks the open network for its list of store paths. A stranger may send that.',
        ]
      : []),
    ...(artifact.type === 'app'
      ? [
          '',
          `To see what it would get: agent run ${shellWord(printable(artifact.cid))}${network === OPEN ? ' --from open' : ''} --dry-run`,
        ]
      : []),
    ...(artifact.nixAdvice === undefined ? [] : ['', printable(artifact.nixAdvice)]),
    ...(signer !== undefined && !signerTrusted && (signedBy ?? artifact.nixAdvice) === undefined && !own
      ? [
          '',
          ...(network === OPEN
            ? ['Anyone can publish a copy under any key name, so check the publisher’s peer id.']
            : []),
          'To install it with Nix, first add its signer’s key, provided you trust it:',
          `  agent trust add ${signer.startsWith('-') ? '-- ' : ''}${shellWord(printable(signer))}`,
        ]
      : []),
  ]
}

function signerText({ signer, signerTrusted, signedBy, own, refused }: ArtifactDetail, terminal: Terminal): string {
  if (signer === undefined || (own && refused !== undefined)) return ''
  if (signedBy !== undefined || own) return `${printable(signedBy ?? signer)}, ${terminal.style('green', 'trusted')}`
  const doubt = signerTrusted ? 'according to the publisher; not verified' : 'not trusted here'
  return `${printable(signer)}, ${terminal.style('yellow', doubt)}`
}

/** A member's name is certified. A stranger can claim any name, so its peer id is shown too. */
function nodeText({ name, peerId }: ArtifactView['publisher'], network: string): string {
  if (name === null) return peerId
  return network === OPEN ? `${printable(name)} (${peerId})` : printable(name)
}

function holderText(holder: ArtifactDetail['holders'][number], network: string): string {
  const { own, connected, copy } = holder
  const state = { complete: '', partial: 'partial copy', unconfirmed: own ? 'copy missing' : 'copy not confirmed' }[
    copy
  ]
  const notes = [own && 'this machine', connected ? state : 'not connected'].filter(Boolean)
  return `${nodeText(holder, network)}${notes.length > 0 ? ` (${notes.join(', ')})` : ''}`
}

export function ageText(issued: string, nowMs: number): string {
  const seconds = Math.max(0, (nowMs - Date.parse(issued)) / 1_000)
  return Number.isNaN(seconds) ? '-' : showShortDuration(seconds)
}

function nothingFound(words: string): string[] {
  if (words === '') {
    return [
      'Nothing is shared yet, here or by any peer.',
      'Share something: agent publish <store path | folder | file>',
    ]
  }
  return [
    `Nothing found for ${printable(words)}.`,
    `${words.includes(' ') ? 'Try fewer words. ' : ''}\`agent search\` alone lists everything, and \`agent peers\` shows the connected machines.`,
    'Search does not cover services (`agent service ls`) or Nix builds that were not published.',
  ]
}

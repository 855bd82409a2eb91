/** `agent publish` and `agent unpublish`: what this node offers. */

import { AgentError } from '../../../base/error.ts'
import { printable, shellWord } from '../../../base/printable.ts'
import { type CommandLine, IN_NETWORK, type Session } from '../../../tools/cli/command-line.ts'
import { Interrupted } from '../../../tools/cli/interruption.ts'
import { count, showSize } from '../../../tools/cli/measures.ts'
import { Progress } from '../../../tools/cli/progress.ts'
import { waitForAgent } from '../folders/commands/retries.ts'
import type { FolderResult } from '../folders/schemas.ts'
import type { PublishResult, Unpublished } from '../schemas.ts'
import { artifactText, audienceText } from './search.ts'
import type { Source } from './source.ts'

const TOO_MANY_NAMES = '  There are too many different file names for search to find them all.'
const NAMES_HIDDEN = '  Search will not find its file names, because some members may not fetch from this machine.'

export function addPublish(line: CommandLine): void {
  const command = line
    .command({
      usage: 'publish <path>',
      summary: 'share a file, a folder, a Nix store path and its closure, or an app',
      details:
        'A store path (or a link to one, such as ./result) is served from the Nix store; files and folders are copied to the agent, unless you use --follow. A folder keeps its permissions, modification times and links; a single file keeps its content, and whether it is executable. From a folder, it leaves out .git, .env files and private keys, and whatever .undernetignore and .gitignore list; it names all of these. Publishing a name again adds a version, and earlier ones stay available until you unpublish them. `-` is standard input.',
      examples: [
        ['publish ./result', 'the output of nix-build, with its dependencies'],
        ['publish ./site --name site -d "our pages"', 'a folder'],
        ['publish - --name dump.sql < dump.sql', 'standard input, as a file'],
        ['publish ./notes --network home', 'if this machine is in several networks'],
      ],
    })
    .option('--name <name>', 'name to publish it under (default: taken from the path)')
    .option('-f, --follow', 'keep running: serve a folder in place, without a copy, and publish every change')
    .option('--app', 'publish the app with this name or CID, instead of a path')
    .option('--with-secrets', 'include a folder’s .git, .env files and private keys, or an app’s variables and files')
    .option('-d, --description <text>', 'description shown in search results')
    .option(IN_NETWORK[0], 'where to publish (default: your only network); "open" is public')
  line.asks<[string], Options>(command, async (session, { follow = false, app, withSecrets, ...naming }, path) => {
    const signal = session.interrupted()
    if (app && follow) throw new AgentError('usage', '--follow works only with folders')
    if (app) {
      const request = { ref: path, withSecrets, ...naming }
      return report(session, await session.client.post<PublishResult>('apps/publish', request, signal), naming)
    }
    const { sourceOf } = await import('./source.ts')
    const source = await sourceOf(path, naming.name, signal)
    if (source.kind !== 'folder') {
      if (withSecrets) throw new AgentError('usage', '--with-secrets goes with a folder or --app')
      if (!follow) return report(session, await publish(session, source, naming, signal), naming)
      throw new AgentError('usage', '--follow works only with folders outside the Nix store', {
        next: 'Leave it out, or publish the folder that contains the file.',
      })
    }
    const { Publisher } = await import('../folders/commands/publisher.ts')
    const publisher = new Publisher(session, source.path, { name: source.name, ...naming }, { withSecrets })
    await publisher.confirmName(naming.name !== undefined)
    if (!follow) return reportFolder(session, await publisher.copy(signal), naming, false)
    try {
      await waitForAgent(session, signal)
      await publisher.follow((result, isFirst) => {
        if (isFirst || session.isJson) reportFolder(session, result, naming, true)
        else session.terminal.print(`Published ${artifactText(result.artifact)}`, ...removedLines(result))
      }, signal)
    } catch (error) {
      if (!signal.aborted) throw error
      throw new Interrupted('Stopped. This machine will not serve the folder’s files until you publish it again.')
    }
  })
}

export function addUnpublish(line: CommandLine): void {
  const command = line
    .command({
      usage: 'unpublish <ref>',
      summary: 'stop sharing an artifact that this node published',
      details:
        'With a name, its earlier versions go too: peers stop listing it, but keep any copies they have fetched. With NAME@VERSION or --earlier, the current version stays: nobody can fetch the others any more, and members delete them from their caches. Pinned copies, and files that `agent get` has written, are out of reach.',
      examples: [
        ['unpublish hello', 'by name or content id'],
        ['unpublish report@1', 'one earlier version'],
        ['unpublish report --earlier', 'all but the current version'],
      ],
    })
    .option('--earlier', 'withdraw all earlier versions, and keep the current one')
    .option(...IN_NETWORK)
  type Flags = { network?: string; earlier?: boolean }
  line.asks<[string], Flags>(command, async ({ client, terminal, isJson }, { network, earlier }, ref) => {
    const artifact = await client.post<Unpublished>('unpublish', { ref, network, earlier })
    if (isJson) terminal.json(artifact)
    else if (artifact.withdrawn === undefined) terminal.print(`No longer shared: ${artifactText(artifact)}`)
    else
      terminal.print(
        printable(`Withdrawn: ${artifact.withdrawn.map((version) => `${artifact.name}@${version}`).join(', ')}`),
        '  Whoever has fetched or pinned it still has a copy. If it held a secret, replace that secret.',
      )
  })
}

type Naming = { name?: string; description?: string; network?: string }
type Options = Naming & { follow?: boolean; app?: boolean; withSecrets?: boolean }

export function report({ terminal, isJson }: Session, result: PublishResult, { network }: Naming, getFlags = ''): void {
  if (isJson) {
    terminal.json(result)
    return
  }
  const { artifact, announcedTo } = result
  const [how, where] =
    artifact.type === 'app' ? ['run it with: agent run', '--from'] : ['fetch it with: agent get', '--network']
  const isNamed = artifact.network === 'open' || network !== undefined
  const named = isNamed ? ` ${where} ${shellWord(printable(artifact.network))}` : ''
  terminal.print(
    `Published ${artifactText(artifact)}`,
    `  ${audienceText(artifact.network, terminal)}`,
    `  ${printable(artifact.cid)}`,
    announcedTo > 0
      ? `  ${count(announcedTo, 'peer')} notified; ${how} ${shellWord(printable(artifact.name))}${named}${getFlags}`
      : '  No peer is connected: peers will learn of it when they connect.',
  )
  if (artifact.root !== undefined && terminal.isInteractive)
    terminal.note(
      '',
      `To install it on a peer (see agent nix-conf):  nix-store --realise ${shellWord(printable(artifact.root))}`,
    )
}

function reportFolder(session: Session, result: FolderResult, naming: Naming, isInPlace: boolean): void {
  report(session, result, naming, isInPlace ? ' --follow' : '')
  if (session.isJson) return
  session.terminal.print(
    isInPlace
      ? `  Serving ${count(result.files, 'file')} in place and watching for changes. Keep this running; Ctrl-C stops it.`
      : `  Copied ${showSize(result.copiedBytes)} of new data to the agent. To serve the folder in place and publish every change, add --follow.`,
    ...(result.allSearchable ? [] : [result.namesHidden ? NAMES_HIDDEN : TOO_MANY_NAMES]),
    ...removedLines(result),
  )
}

function removedLines({ removed, artifact: { name, network } }: FolderResult): string[] {
  if (removed === undefined) return []
  const more = removed.count > removed.paths.length ? ', …' : ''
  return [
    printable(
      `  Removed ${count(removed.count, 'file')} (${removed.paths.join(', ')}${more}), which earlier versions still have.`,
    ),
    `  To withdraw those: agent unpublish ${shellWord(printable(name))} --earlier --network ${shellWord(printable(network))}`,
  ]
}

async function publish(
  { client, terminal }: Session,
  source: Exclude<Source, { kind: 'folder' }>,
  { name, ...said }: Naming,
  signal: AbortSignal,
): Promise<PublishResult> {
  if (source.kind === 'store path') {
    const request = { storePath: source.path, ...said, ...(name !== undefined && { name }) }
    return await client.post<PublishResult>('publish', request, signal)
  }
  using progress = new Progress(terminal.progressOutput, `Sending ${name ?? source.name}`)
  async function* shown(bytes: AsyncIterable<Uint8Array>) {
    let doneBytes = 0
    for await (const chunk of bytes) {
      yield chunk
      doneBytes += chunk.byteLength
      progress.show(doneBytes, source.kind === 'store path' ? undefined : source.sizeBytes)
    }
  }
  const { kind: type, sizeBytes, executable } = source
  const query = { type, name: name ?? source.name, sizeBytes, executable: executable && 'true', ...said }
  return await client.upload<PublishResult>('upload', query, shown(source.bytes), signal)
}

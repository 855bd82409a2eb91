/** `agent publish` and `agent unpublish`: what this node offers. */

import { type CommandLine, IN_NETWORK, type Session } from '../../cli/command-line.ts'
import { count } from '../../cli/measures.ts'
import { Progress } from '../../cli/progress.ts'
import type { ArtifactView, PublishResult } from '../api.ts'
import { artifactText, audienceText } from './search.ts'

export function addPublish(line: CommandLine): void {
  const command = line
    .command({
      usage: 'publish <path>',
      summary: 'share a file, a folder, or a Nix store path and its closure',
      details:
        'A store path (or a link to one, such as ./result) is served from the Nix store; files and folders are copied to the agent. `-` is standard input.',
      examples: [
        ['publish ./result', 'the output of nix-build, with its dependencies'],
        ['publish ./site --name site -d "our pages"', 'a folder'],
        ['publish - --name dump.sql < dump.sql', 'standard input, as a file'],
        ['publish ./notes --network home', 'if this machine is in several networks'],
      ],
    })
    .option('--name <name>', 'name to publish it under (default: taken from the path)')
    .option('-d, --description <text>', 'description shown in search results')
    .option(IN_NETWORK[0], 'where to publish (default: your only network); "open" is public')
  line.asks<[string], Naming>(command, async (session, options, path) => {
    const { terminal, isJson } = session
    const result = await publish(session, path, options)
    if (isJson) return terminal.json(result)
    const { artifact, announcedTo } = result
    terminal.print(
      `Published ${artifactText(artifact)}`,
      `  ${audienceText(artifact.network, terminal)}`,
      `  ${artifact.cid}`,
      announcedTo > 0
        ? `  ${count(announcedTo, 'peer')} notified; fetch it with: agent get ${artifact.name}${artifact.network === 'open' ? ' --network open' : ''}`
        : '  No peer is connected: peers will learn of it when they connect.',
    )
    if (artifact.root !== undefined && terminal.isInteractive)
      terminal.note('', `To install it on a peer (see agent nix-conf):  nix-store --realise ${artifact.root}`)
  })
}

export function addUnpublish(line: CommandLine): void {
  const command = line
    .command({
      usage: 'unpublish <ref>',
      summary: 'stop sharing an artifact that this node published',
      details: 'Peers stop listing it, but keep any copies they have fetched.',
      examples: [['unpublish hello', 'by name or CID']],
    })
    .option(...IN_NETWORK)
  line.asks<[string], { network?: string }>(command, async ({ client, terminal, isJson }, { network }, ref) => {
    const artifact = await client.post<ArtifactView>('unpublish', { ref, network })
    if (isJson) terminal.json(artifact)
    else terminal.print(`No longer shared: ${artifactText(artifact)}`)
  })
}

type Naming = { name?: string; description?: string; network?: string }

async function publish(session: Session, path: string, { name, ...said }: Naming): Promise<PublishResult> {
  const { client, terminal } = session
  const signal = session.interrupted()
  const { sourceOf } = await import('./source.ts')
  const source = await sourceOf(path, signal)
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
  const query = { type: source.kind, name: name ?? source.name, ...said }
  return await client.upload<PublishResult>('upload', query, shown(source.bytes), signal)
}

/**
 * `agent get`: the agent fetches an artifact, and this command writes it to the caller's directory, so the caller needs only access to the
 * agent's socket. The agent keeps what it has fetched, so an interrupted command resumes.
 */

import { type CommandLine, IN_NETWORK, type Session } from '../../cli/command-line.ts'
import { Interrupted } from '../../cli/interruption.ts'
import { showMs, showSize } from '../../cli/measures.ts'
import { Progress } from '../../cli/progress.ts'
import { AgentError } from '../../error.ts'
import { printable } from '../../printable.ts'
import type { FetchEvent, FetchResult } from '../api.ts'
import { place } from './place.ts'
import { artifactText } from './search.ts'

/** A CID, in any of its usual encodings. */
const CID_PATTERN = /^[0-9A-Za-z]{46,}$/

export function addGet(line: CommandLine): void {
  const command = line
    .command({
      usage: 'get <ref>',
      summary: 'fetch an artifact from the peers that have it',
      details:
        'The reference is a name, publisher/name, or a CID. In a closed network, names refer to what members publish; add --network open for anything else. Every byte is verified against the CID, and a Nix closure that is not requested by CID must also be signed by a trusted key. A file or folder is written to DIR/<name>, a Nix closure to DIR/nix/store/... Existing files are never overwritten.',
      examples: [
        ['get site --to ./public', 'into ./public/site'],
        ['get apple/hello --to /tmp/hello', 'the one published by the node apple'],
      ],
    })
    .option('--to <dir>', 'destination directory', '.')
    .option(...IN_NETWORK)
  line.asks<[string], { to: string; network?: string }>(command, async (session, { to, network }, ref) => {
    const { terminal, isJson } = session
    const startedAt = performance.now()
    const signal = session.interrupted()
    try {
      const { artifact, parts } = await fetchArtifact(session, { ref, network }, signal)
      checkResult(ref, { artifact, parts })
      const placed = await placeParts(session, { artifact, parts }, to, signal)
      if (isJson) return terminal.json({ artifact, files: placed })
      const took = performance.now() - startedAt
      const rate = took > 0 ? `, ${showSize(artifact.sizeBytes / (took / 1_000))}/s` : ''
      terminal.print(`Got ${artifactText(artifact)}: ${showMs(took)}${rate}`)
      const [first] = placed
      if (artifact.type !== 'nix') terminal.print(`  ${first?.path}${first?.isNew ? '' : ' (already up to date)'}`)
      else {
        terminal.print(`  ${placed.length} store paths in ${to}/nix/store`)
        if (terminal.isInteractive && artifact.root !== undefined)
          terminal.note(
            '',
            `To install it on this machine (see agent nix-conf):  nix-store --realise ${printable(artifact.root)}`,
          )
      }
    } catch (error) {
      if (signal.aborted)
        throw new Interrupted('Interrupted. The agent keeps what it has fetched: run the command again to resume.')
      throw error
    }
  })
}

async function fetchArtifact(
  { client, terminal }: Session,
  asked: { ref: string; network: string | undefined },
  signal: AbortSignal,
): Promise<FetchResult> {
  using progress = new Progress(terminal.progressOutput, `Fetching ${asked.ref}`)
  for await (const event of client.events<FetchEvent>('fetch', asked, signal)) {
    if (event.type === 'progress') progress.show(event.doneBytes, event.totalBytes)
    else if (event.type === 'done') return spelledAs(asked.ref, event.result)
  }
  throw new Error('unreachable: the client throws on a truncated response')
}

/** Names match in any case, but the entry is created as the user spelled it: the agent must not turn `Makefile` into `makefile`. */
function spelledAs(ref: string, result: FetchResult): FetchResult {
  const name = ref.slice(ref.lastIndexOf('/') + 1)
  return name.toLowerCase() === result.artifact.name.toLowerCase()
    ? { ...result, artifact: { ...result.artifact, name } }
    : result
}

async function placeParts(
  { client, terminal }: Session,
  { artifact, parts }: FetchResult,
  to: string,
  signal: AbortSignal,
): Promise<{ path: string; isNew: boolean }[]> {
  using progress = new Progress(terminal.progressOutput, `Writing ${artifact.name}`)
  const totalBytes = parts.reduce((sum, { sizeBytes }) => sum + sizeBytes, 0)
  let doneBytes = 0
  const placed: { path: string; isNew: boolean }[] = []
  for (const part of parts) {
    async function* bytes() {
      for await (const chunk of client.download(`blobs/${part.digest}`, signal)) {
        doneBytes += chunk.byteLength
        progress.show(doneBytes, totalBytes)
        yield chunk
      }
    }
    placed.push(await place(part, { name: artifact.name, directory: to }, bytes, signal))
  }
  return placed
}

/** The caller may be root, so the agent does not get to choose what is created: either store paths, or one entry with the requested name. */
function checkResult(ref: string, { artifact, parts }: FetchResult): void {
  if (parts.every(({ kind, path }) => kind === 'nar' && path !== undefined)) return
  const isNamed = CID_PATTERN.test(ref) || artifact.name === ref.split('/').at(-1)
  if (isNamed && parts.length === 1 && parts[0]?.path === undefined) return
  throw new AgentError('corrupt', `the agent answered with something other than ${ref}`, {
    next: 'Nothing was written. Check the agent with `agent doctor`.',
  })
}

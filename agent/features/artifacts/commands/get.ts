/**
 * `agent get`: the agent fetches an artifact, and this command writes it to the caller's directory, so the caller needs only access to the
 * agent's socket. The agent keeps what it has fetched, so an interrupted command resumes.
 */

import { existsSync } from 'node:fs'
import { basename, dirname, join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import type { CID } from 'multiformats/cid'
import { AgentError } from '../../../base/error.ts'
import { printable, shellWord } from '../../../base/printable.ts'
import { isStorePath } from '../../../linux/files/store-links.ts'
import { type CommandLine, IN_NETWORK, type Session } from '../../../tools/cli/command-line.ts'
import { Interrupted } from '../../../tools/cli/interruption.ts'
import { count, showMs, showSize } from '../../../tools/cli/measures.ts'
import { Progress } from '../../../tools/cli/progress.ts'
import { matching, validated } from '../../../tools/cli/reply-form.ts'
import type { Changes } from '../folders/commands/mirror.ts'
import type { Following } from '../folders/commands/receiver.ts'
import { Retries, waitForAgent } from '../folders/commands/retries.ts'
import type { FetchEvent, FetchedArtifact, FetchResult, History, Resolved } from '../schemas.ts'
import { awaitFetch, namingStranger } from './fetching.ts'
import { checkOrigin, type Named, savedOrigin, saveOrigin } from './origin.ts'
import { checkRoomForAll, type Destination, type Kept, type Placed, place } from './place.ts'
import { artifactText, strangerLines } from './search.ts'

const PEER_ID = /^12D3KooW\w{44}$/
const VERSION_SUFFIX = /@\d+$/
/** How often --follow asks the local agent for the latest version. In the open network, the agent then syncs with the publisher twice a minute. */
const POLL_MS = 500
/**
 * In the open network, --follow owes `factor` times as much rest as an update took, or tiny records could keep the agent decoding what it already has.
 * Beyond `countedMs`, an update is mostly a download. It rests only for what it owes beyond `freeMs`.
 */
const REST = { factor: 9, countedMs: 3_000, freeMs: 60_000 }

/** `cid` is set only if the user typed one: then the agent chooses the name. */
type Wanted = Named & {
  ref: string
  cid: CID | undefined
  network: string | undefined
  to: string
  update: boolean
  follow: boolean
  following?: Following
}
/** `changes` is set if an existing folder was updated. */
type Got = { artifact: FetchedArtifact; files: Placed[]; changes?: Changes | undefined }

export function addGet(line: CommandLine): void {
  const command = line
    .command({
      usage: 'get <ref>',
      summary: 'fetch an artifact from the peers that have it',
      details:
        'The reference is a name, publisher/name, name@version, or a content id (CID). In a closed network, names and CIDs refer to what is shared in it; add --network open for anything public. A CID that nobody lists there, such as an earlier version, is looked for in the default network. Every byte is verified against the CID, and a Nix closure that is not requested by CID must also be signed by a trusted key, except for store paths that are named after the hash of their content. A file or folder is written to DIR/<name>, a Nix closure to DIR/nix/store/... An existing file or folder is changed only with --update or --follow, which stay with the publisher and network that it came from. They keep files that you added or edited, and rename one to NAME.local-1 if it is in the way. Nothing is sent back to the publisher.',
      examples: [
        ['get site --to ./public', 'into ./public/site'],
        ['get site --to ./public --update', 'fetch only what has changed since'],
        ['get apple/hello --to ~/tools', 'the one published by the node apple'],
      ],
    })
    .option('--to <dir>', 'destination directory', '.')
    .option('-u, --update', 'bring an existing copy up to date, including deletions')
    .option('-f, --follow', 'keep running, and update the copy whenever a new version is published')
    .option(...IN_NETWORK)
  type Options = { to: string; network?: string; update?: boolean; follow?: boolean }
  line.asks<[string], Options>(command, async (session, { to, network, follow = false, update = follow }, ref) => {
    const cid = (await import('../cid-text.ts')).parseCid(ref)
    // With a CID, the agent would choose which directory is changed.
    if ((update && cid) || (follow && VERSION_SUFFIX.test(ref)))
      throw new AgentError(
        'usage',
        follow ? '--follow needs a name, not a version or CID' : '--update needs a name, not a CID',
      )
    const names = PEER_ID.test(dirname(ref)) ? 'key' : ref.includes('/') ? 'name' : undefined
    const signal = session.interrupted()
    try {
      await (follow ? keepUp : get)(
        session,
        { ref, cid, network, to, update, names, namesNetwork: network !== undefined, follow },
        signal,
      )
    } catch (error) {
      if (signal.aborted)
        throw new Interrupted('Interrupted. The agent keeps what it has fetched: run the command again to resume.')
      throw error
    }
  })
}

/** Sticks to the first publisher by its key, so that nobody else can take over the name. */
async function keepUp(session: Session, asked: Wanted, signal: AbortSignal): Promise<never> {
  const { client, terminal } = session
  const latest = async ({ ref, network }: Wanted) =>
    (await client.get<History>('history', { ref, network })).versions[0]
  await waitForAgent(session, signal)
  const first = await preferringOrigin(asked, latest).catch(async (error: unknown) => {
    if (asked.names !== 'key' || !(error instanceof AgentError) || error.code !== 'not-found') throw error
    // This makes the agent ask the publisher.
    await client.get<Resolved>('resolve', { ref: asked.ref, network: asked.network }, signal)
    return await latest(asked)
  })
  if (first === undefined || first.type === 'nix') throw cannotUpdate(asked)
  const { publisher, network } = first
  const wanted = {
    ...asked,
    following: {},
    network,
    ref: asked.names === 'key' ? asked.ref : publishedBy(publisher, asked.ref),
  }
  terminal.note(
    printable(
      `Following ${(network !== 'open' && publisher.name) || publisher.peerId}/${first.name}. Keep this running; Ctrl-C stops it.`,
    ),
  )
  if (network === 'open') terminal.note('It is in the open network, where any stranger can publish.')
  const retries = new Retries(terminal)
  let restedMs = 0
  for (let current: string | undefined; ;) {
    let waitMs = POLL_MS
    const startedMs = performance.now()
    try {
      if ((await latest(wanted))?.cid !== current) {
        current = undefined
        current = (await get(session, wanted, signal)).cid
      }
      retries.succeeded()
    } catch (error) {
      if (signal.aborted || (error instanceof AgentError && error.code === 'usage')) throw error
      waitMs = retries.failed(error)
    }
    const nowMs = performance.now()
    restedMs = Math.max(restedMs, nowMs) + REST.factor * Math.min(REST.countedMs, nowMs - startedMs)
    const restMs = network === 'open' ? restedMs - nowMs - REST.freeMs : 0
    await delay(Math.max(waitMs, restMs), undefined, { signal })
  }
}

async function get(session: Session, wanted: Wanted, signal: AbortSignal): Promise<FetchedArtifact> {
  const { terminal, isJson } = session
  const { ref, cid, to } = wanted
  const startedAt = performance.now()
  const exact = wanted.update ? await settled(session, wanted, signal) : wanted
  const result = await fetchArtifact(session, exact, signal)
  const kept: Kept[] = []
  // Reported at once, because the update may still fail.
  const onKept = ({ path, movedTo }: Kept) => {
    kept.push({ path, ...(movedTo && { movedTo }) })
    if (!isJson) terminal.note(printable(`Kept your version of ${path}${movedTo ? ` as ${movedTo}` : ''}`))
  }
  const checkAndWrite = async () => {
    checkResult(exact.ref, cid !== undefined, result)
    // Store paths would be written beside the copy, whoever that came from.
    if (wanted.update && result.parts[0]?.path !== undefined) throw cannotUpdate(wanted)
    if (wanted.update) checkOrigin(result.artifact, wanted)
    if (cid && !(await (await import('./cid-check.ts')).matchesCid(cid, result, session.client, signal)))
      throw wrongAnswer(ref)
    return await write(session, result, { ...wanted, onKept, signal })
  }
  const got = await checkAndWrite().catch((error: Error) => {
    // Some of its files may have been written. A follower has shown the peer id, and keeps trying.
    return explainDenial(wanted.follow ? error : namingStranger(error, result.artifact, session))
  })
  if (isJson) terminal.json({ ...got, ...(wanted.update && { kept }) })
  else report(session, got, to, performance.now() - startedAt)
  return got.artifact
}

/** Names the publisher of an update by key. Whoever has taken the name over is refused before the agent fetches from it, and so comes to favour it. */
async function settled({ client }: Session, wanted: Wanted, signal: AbortSignal): Promise<Wanted> {
  const name = nameIn(wanted.ref)
  const artifact = await preferringOrigin(wanted, ({ ref, network }) =>
    client.get<Resolved>('resolve', { ref, network }, signal),
  )
  if (artifact.name !== name) throw wrongAnswer(wanted.ref)
  if (artifact.type === 'nix') throw cannotUpdate(wanted)
  if (savedOrigin(name, wanted.to) === undefined) return wanted
  checkOrigin(artifact, wanted)
  const [version = ''] = VERSION_SUFFIX.exec(wanted.ref) ?? []
  const ref = wanted.names === 'key' ? wanted.ref : publishedBy(artifact.publisher, name) + version
  return { ...wanted, ref, network: artifact.network }
}

/** Others may list a name too, or take its publisher's, so an update first asks the publisher and network that the copy came from. */
async function preferringOrigin<Answer extends Pick<Resolved, 'publisher'> | undefined>(
  wanted: Wanted,
  ask: (wanted: Wanted) => Promise<Answer>,
): Promise<Answer> {
  const name = nameIn(wanted.ref)
  const saved = wanted.update ? savedOrigin(name, wanted.to) : undefined
  if (!saved?.origin) return await ask(wanted)
  // The open network is asked only if the user says so.
  const network = wanted.network ?? (saved.network === 'open' ? undefined : saved.network)
  const askThere = (ref: string) =>
    ask({ ...wanted, ref, network }).catch((error: unknown) => {
      const isSame = ref === wanted.ref && network === wanted.network
      if (isSame || !(error instanceof AgentError) || error.code !== 'not-found') throw error
      return ask(wanted)
    })
  const ofOrigin = `${saved.origin}/${basename(wanted.ref)}`
  if (wanted.names === undefined) return await askThere(ofOrigin)
  return await askThere(wanted.ref).catch(async (error: unknown) => {
    if (wanted.names === 'key' || !(error instanceof AgentError) || error.code !== 'usage') throw error
    const own = await ask({ ...wanted, ref: ofOrigin, network }).catch(() => undefined)
    if (own?.publisher.name === dirname(wanted.ref)) return own
    const next = `This copy of ${name} came from ${saved.origin}. ${error.next ?? ''}`
    throw new AgentError('usage', error.message, { cause: error, next })
  })
}

async function write(
  session: Session,
  { artifact, parts }: FetchResult,
  how: Wanted & { onKept: (kept: Kept) => void; signal: AbortSignal },
): Promise<Got> {
  if (parts[0]?.kind === 'tree') {
    const { receiveFolder } = await import('../folders/commands/receiver.ts')
    const statedBytes = how.cid ? undefined : artifact.sizeBytes
    const { sizeBytes, changes, ...placed } = await receiveFolder(session, artifact, parts[0], { ...how, statedBytes })
    return { artifact: { ...artifact, sizeBytes }, files: [placed], changes }
  }
  const update = how.update ? { earlier: await versionDigests(session, artifact, how), onKept: how.onKept } : undefined
  const destination = { name: artifact.name, directory: how.to, update, isExecutable: artifact.executable === true }
  const sizeBytes = parts.reduce((sum, part) => sum + part.sizeBytes, 0)
  const isFile = parts[0]?.kind === 'file'
  const isRecorded = isFile && savedOrigin(artifact.name, how.to) !== undefined
  if (how.update && isFile && !isRecorded && existsSync(join(how.to, artifact.name)))
    session.terminal.note(`There is no record of where ${artifact.name} came from, so its publisher is not checked.`)
  const files = await placeParts(session, parts, destination, how.signal)
  if (isFile && (how.update || !isRecorded)) saveOrigin(artifact, how)
  return { artifact: { ...artifact, sizeBytes }, files }
}

/** The error names an entry that could not be created, but the user has to look at its directory. */
function explainDenial(cause: NodeJS.ErrnoException): never {
  if (cause.code !== 'EACCES' || cause.path === undefined || existsSync(cause.path)) throw cause
  throw new AgentError('not-allowed', `cannot write to ${dirname(cause.path)}: permission denied`, {
    cause,
    next: 'Choose another directory with --to, or run the command as its owner.',
  })
}

/** The reference, with its publisher given by key. */
function publishedBy(publisher: { peerId: string }, ref: string): string {
  return `${validated('history', () => matching(publisher.peerId, PEER_ID))}/${nameIn(ref)}`
}

async function versionDigests(
  { client }: Session,
  { publisher, network }: FetchedArtifact,
  { ref }: Wanted,
): Promise<string[]> {
  const { CID } = await import('multiformats/cid')
  // Several machines may publish the same content under this name.
  const named = publisher ? publishedBy(publisher, ref) : ref.replace(VERSION_SUFFIX, '')
  const { versions } = await client.get<History>('history', { ref: named, network })
  return versions.map(({ cid }) => Buffer.from(CID.parse(cid).multihash.digest).toString('hex'))
}

function report({ terminal }: Session, { artifact, files, changes }: Got, to: string, tookMs: number): void {
  const [first] = files
  const rate = first?.isNew && !changes ? `, ${showSize(artifact.sizeBytes / (tookMs / 1_000))}/s` : ''
  terminal.print(`Got ${artifactText(artifact)}: ${showMs(tookMs)}${rate}`, ...strangerLines(artifact))
  if (artifact.type !== 'nix') {
    const changed = changes
      ? `: ${changes.written} added or changed, ${changes.removed} removed, ${showSize(changes.receivedBytes)} received`
      : ''
    terminal.print(`  ${first?.path}${first?.isNew ? changed : ' (already up to date)'}`)
    return
  }
  terminal.print(`  ${count(files.length, 'store path')} in ${to}/nix/store`)
  const { root } = artifact
  // For a derivation, that command would run its builder. A path outside the store could lead to one.
  if (terminal.isInteractive && root !== undefined && isStorePath(root) && !root.endsWith('.drv'))
    terminal.note(
      '',
      `To install it on this machine (see agent nix-conf):  nix-store --realise ${shellWord(printable(root))}`,
    )
}

async function fetchArtifact(
  session: Session,
  { ref, network, follow }: Wanted,
  signal: AbortSignal,
): Promise<FetchResult> {
  const events = session.client.events<FetchEvent>('fetch', { ref, network, lazy: true }, signal)
  return await awaitFetch(events, session, { name: nameIn(ref), isAnnounced: follow === true })
}

async function placeParts(
  { client, terminal }: Session,
  parts: FetchResult['parts'],
  destination: Destination,
  signal: AbortSignal,
): Promise<{ path: string; isNew: boolean }[]> {
  checkRoomForAll(parts, destination)
  using progress = new Progress(terminal.progressOutput, `Writing ${destination.name}`)
  const totalBytes = parts.reduce((sum, { sizeBytes }) => sum + sizeBytes, 0)
  let doneBytes = 0
  const placed: { path: string; isNew: boolean }[] = []
  for (const part of parts) {
    async function* bytes() {
      let leftBytes = part.sizeBytes
      for await (const chunk of client.download(`blobs/${part.digest}`, signal)) {
        leftBytes -= chunk.byteLength
        if (leftBytes < 0) throw wrongAnswer(destination.name)
        doneBytes += chunk.byteLength
        progress.show(doneBytes, totalBytes)
        yield chunk
      }
    }
    placed.push(await place(part, destination, bytes, signal))
  }
  return placed
}

/** The caller may be root, so the agent does not get to choose what is created: either store paths, or one entry with the requested name. */
function checkResult(ref: string, isCid: boolean, { artifact, parts }: FetchResult): void {
  const areStorePaths = parts.length > 0 && parts.every(({ kind, path }) => kind === 'nar' && typeof path === 'string')
  const isNamed = isCid || artifact.name === nameIn(ref)
  const isEntry = isNamed && parts.length === 1 && parts[0]?.path === undefined
  const areKnown = parts.every(({ kind }) => ['file', 'nar', 'tree'].includes(kind))
  // Digests become part of a request's path, and sizes limit what is written.
  const areValid = parts.every(
    ({ digest, sizeBytes }) =>
      typeof digest === 'string' && /^[0-9a-f]{64}$/.test(digest) && Number.isInteger(sizeBytes) && sizeBytes >= 0,
  )
  const isPublishers = !PEER_ID.test(dirname(ref)) || artifact.publisher?.peerId === dirname(ref)
  if (!((areStorePaths || isEntry) && isPublishers && areKnown && areValid)) throw wrongAnswer(ref)
  if (isCid && isEntry && artifact.name.startsWith('-'))
    throw new AgentError(
      'not-allowed',
      `${ref} is named ${artifact.name}, which other commands would take for an option`,
      {
        next: 'Nothing was written. If you want a file of that name, ask for it as PUBLISHER/NAME.',
      },
    )
}

function cannotUpdate({ ref, follow }: Wanted): AgentError {
  const flag = follow ? '--follow' : '--update'
  return new AgentError('usage', `${flag} works only with folders and files, and ${ref} is a Nix closure`)
}

function wrongAnswer(ref: string): AgentError {
  return new AgentError('corrupt', `the agent answered with something other than ${ref}`, {
    next: 'Nothing was written. Check the agent with `agent doctor`.',
  })
}

function nameIn(ref: string): string {
  return ref.slice(ref.lastIndexOf('/') + 1).replace(VERSION_SUFFIX, '')
}

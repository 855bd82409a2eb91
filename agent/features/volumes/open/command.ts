/** `agent volume open` and `close`: a snapshot as a read-only directory on this machine. mount-process.ts serves it. */
import { spawn } from 'node:child_process'
import { readdirSync } from 'node:fs'
import { basename, dirname, join, resolve } from 'node:path'
import { fileURLToPath } from 'node:url'
import type { Command } from 'commander'
import { AgentError } from '../../../base/error.ts'
import { printable, shellWord } from '../../../base/printable.ts'
import { resolveLinks } from '../../../linux/files/exact-path.ts'
import { createDestination } from '../../../linux/files/held-path.ts'
import { type CommandLine, IN_NETWORK, type Session } from '../../../tools/cli/command-line.ts'
import { socketCandidates } from '../../../tools/cli/find-socket.ts'
import { MOMENT_HELP, showTime, snapshotAt, splitRef } from '../commands/moment.ts'
import { ageOf, volumePath } from '../commands/show.ts'
import type { VolumeView } from '../schemas.ts'
import { openDirectories, unmount } from './fusermount.ts'
import type { Orders, Report } from './mount-process.ts'
import type { Listing } from './schemas.ts'

/** In the bundle it is a file of its own. */
const PROGRAM = fileURLToPath(
  new URL(import.meta.url.endsWith('.ts') ? './mount-process.ts' : './mount-process.js', import.meta.url),
)

type Options = { network?: string; at?: string }

export function addOpen(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'open <name> <directory>',
      summary: 'show a snapshot as a read-only directory on this machine',
      details:
        'Files are fetched from a member as you read them, and only you can see them. Later changes to the volume do not appear. It needs the package fuse3, but neither root nor btrfs.',
      examples: [['volume open db ~/db', 'the newest snapshot; add --at yesterday for an earlier one']],
    })
    .option('--at <when>', MOMENT_HELP)
    .option(...IN_NETWORK)
  line.asks<[string, string], Options>(command, async (session, { network, at }, text, given) => {
    const { client, terminal, isJson } = session
    expectLocal(session, 'open')
    const { ref, what } = splitRef(text, at)
    const volume = await client.get<VolumeView>(volumePath(ref), { network })
    const { name: snapshot, takenMs } = snapshotAt(readable(volume), what)
    const opened = { network: volume.network, volume: `${volume.name}.${volume.id}`, snapshot }
    await client.post('volume-files/keep', opened)
    const [root] = (await client.post<Listing>('volume-files/stat', { ...opened, path: '' })).entries
    if (root === undefined) throw new AgentError('corrupt', `that snapshot of ${ref} has no root directory`)
    const { socket } = command.optsWithGlobals<{ socket?: string }>()
    const sockets = (socket === undefined ? await socketCandidates() : [socket]).map((path) => resolve(path))
    const directory = emptyDirectory(given)
    const pid = await serve({ sockets, directory, name: `${volume.name}@${snapshot}`, opened, root })
    if (isJson) return terminal.json({ ...opened, takenMs, directory, pid })
    terminal.print(printable(`Opened ${ref} as of ${showTime(takenMs)} (${ageOf(takenMs)}) in ${directory}.`))
    terminal.note(printable(`Close it with \`agent volume close ${shellWord(directory)}\`.`))
  })
}

export function addClose(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'close <directory>',
      summary: 'close a directory that `volume open` has opened',
      details: 'It needs no running agent.',
      examples: [['volume close ~/db', 'the directory stays, empty']],
    })
    .option('--force', 'even if programs are using it; they keep what they have open')
  line.asks<[string], { force?: boolean }>(command, async (session, { force = false }, given) => {
    expectLocal(session, 'close')
    const all = openDirectories()
    const directory = pathOf(given, all)
    if (!all.includes(directory))
      throw new AgentError('not-found', `no volume is open in ${directory}`, {
        next:
          all.length === 0
            ? 'You have none open. Only the user who opened a volume can close it.'
            : `These are open: ${all.join(', ')}.`,
      })
    unmount(directory, { isLazy: force })
    if (session.isJson) session.terminal.json({ directory })
    else session.terminal.print(printable(`Closed ${directory}.`))
  })
}

function expectLocal({ client }: Session, verb: string): void {
  if (client.isRemote)
    throw new AgentError('usage', `\`agent volume ${verb}\` only works on the machine where you run it`, {
      next: 'Run it without --on: any member can open a volume.',
    })
}

/** Leaves out the holders that keep only streams. */
function readable(volume: VolumeView): VolumeView {
  const snapshots = volume.snapshots.map((one) => ({
    ...one,
    holders: one.holders.filter(({ canAttach }) => canAttach),
  }))
  return { ...volume, snapshots }
}

/** Follows links, but never into an open volume, whose server may be gone. */
function pathOf(given: string, open: readonly string[]): string {
  let path = resolve(given)
  try {
    path = join(resolveLinks(dirname(path)), basename(path))
    return open.includes(path) ? path : resolveLinks(path)
  } catch {
    return path
  }
}

function emptyDirectory(given: string): string {
  const open = openDirectories()
  const directory = pathOf(given, open)
  if (open.includes(directory))
    throw new AgentError('taken', `a volume is already open in ${directory}`, {
      next: `Close it with \`agent volume close ${shellWord(directory)}\`.`,
    })
  const { path, isExposed } = createDestination(given)
  // fusermount takes a path, and mounts wherever that leads by then.
  if (isExposed)
    throw new AgentError('not-allowed', `another user controls ${path}, so root does not mount a volume there`, {
      next: 'Name a new directory in /mnt, or run the command as an ordinary user.',
    })
  if (readdirSync(path).length > 0)
    throw new AgentError('taken', `${path} is not empty`, { next: 'Name an empty or new directory.' })
  return path
}

/** Resolves with the id of the serving process, once the mount is there. */
async function serve(orders: Orders): Promise<number | undefined> {
  const child = spawn(process.execPath, [PROGRAM], {
    cwd: '/',
    detached: true,
    stdio: ['ignore', 'ignore', 'ignore', 'ipc'],
  })
  child.send(orders)
  const { failure } = await new Promise<Report>((resolve, reject) => {
    child.once('message', resolve).once('error', reject)
    child.once('disconnect', () =>
      reject(new AgentError('failed', 'the process that serves the directory did not start')),
    )
  })
  child.unref()
  if (failure === undefined) return child.pid
  throw new AgentError(failure.code, failure.message, failure.next === undefined ? {} : { next: failure.next })
}

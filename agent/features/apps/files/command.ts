/** `agent cp`: copies files between this machine and an app, or the directory of a compose project. */
import { existsSync, mkdtempDisposableSync, symlinkSync } from 'node:fs'
import { basename, dirname, join, posix, resolve } from 'node:path'
import type { ReadEntry } from 'tar'
import { directoryVolumeOf } from '../../../../protocols/run/directory-volume.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { resolveLinks } from '../../../linux/files/exact-path.ts'
import type { Query } from '../../../tools/api/client.ts'
import { type CommandLine, IN_NETWORK, type Session } from '../../../tools/cli/command-line.ts'
import { instancePath } from '../commands/ps.ts'
import { subpathOf } from '../compose/subpaths.ts'
import { mergeInto } from './merge.ts'

/** A local path with a colon begins with ./ or /. */
const REMOTE = /^([a-z0-9][a-z0-9.-]*):(.*)$/s

type Options = { node?: string; network?: string }
type Remote = { path: string; query: Query & { path: string } }

export function addCp(line: CommandLine): void {
  const command = line
    .command({
      usage: 'cp <from> <to>',
      summary: 'copy files into or out of an app',
      details:
        'APP:/PATH is a path in an app’s container. PROJECT:./PATH is a relative path of a compose project, which works while the project is down too. As with cp, the copy goes into <to> if that is a directory, and DIRECTORY/. means its contents. Use - for a tar archive on standard input or output; for a project, that keeps the owners too. A copy into an app that breaks off leaves a part of a file there; any other changes nothing.',
      examples: [
        ['cp web.0:/www/index.html .', 'get a file from the first replica'],
        ['cp ./index.html web.0:/www/', 'put it into a directory'],
      ],
    })
    .option('--node <name>', 'for a project that has files on several machines')
    .option(...IN_NETWORK)
  line.asks<[string, string], Options>(command, async (session, options, from, to) => {
    const [source, target] = [remoteOf(from, options), remoteOf(to, options)]
    if (source !== undefined && target === undefined) await copyOut(session, source, to)
    else if (target !== undefined && source === undefined) await copyIn(session, from, target)
    else
      throw new AgentError('usage', 'one of the two paths must be in an app, and the other on this machine', {
        next: 'Write APP:/PATH or PROJECT:./PATH for the first kind, and begin the second with ./ if it has a colon.',
      })
    if (session.isJson && to !== '-') session.terminal.json({ from, to })
  })
}

function remoteOf(text: string, { node, network }: Options): Remote | undefined {
  const [, name, path = ''] = REMOTE.exec(text) ?? []
  if (name === undefined) return undefined
  const ending = /\/\.?$/.exec(path)?.[0] ?? ''
  if (!/^[.~]\.?(?:\/|$)/.test(path))
    return { path: instancePath(name, 'files'), query: { network, path: `${posix.resolve('/', path)}${ending}` } }
  const query = { network, node, app: name, path: `/${subpathOf(path)}${ending}` }
  return { path: `volumes/${directoryVolumeOf(name)}/files`, query }
}

async function copyIn({ client, interrupted }: Session, from: string, { path, query }: Remote): Promise<void> {
  const { entriesAt, pack, transfer } = await import('./local.ts')
  const isContents = from === '-' || /(?:^|\/)\.$/.test(from)
  const top = isContents ? undefined : basename(resolve(from))
  const entries = entriesAt(isContents ? `${resolve(from)}/` : resolve(from), top ?? '.')
  const archive = from === '-' ? process.stdin : pack(entries.filter(({ name }) => name !== '.'))
  await Array.fromAsync(transfer(client, { path, query: { ...query, action: 'write', top } }, archive, interrupted()))
}

/** The archive comes from another machine, so only what was asked for is unpacked, without owners or special modes. */
async function copyOut({ client, terminal, interrupted }: Session, { path, query }: Remote, to: string): Promise<void> {
  const [{ transfer }, { extract }] = await Promise.all([import('./local.ts'), import('tar')])
  const asked = posix.resolve(query.path)
  const archive = transfer(client, { path, query: { ...query, path: asked, action: 'read' } }, undefined, interrupted())
  if (to === '-') {
    for await (const bytes of archive) await terminal.relay('stdout', bytes)
    return
  }
  const isInto = existsSync(`${to}/`)
  const cwd = isInto ? to : dirname(to)
  if (!existsSync(`${cwd}/`)) throw new AgentError('not-found', `there is no directory ${cwd}`)
  const name = !isInto ? basename(to) : query.path.endsWith('/.') ? '.' : posix.basename(asked)
  // For a mount of a stopped container, Podman does not call the first entry by its name.
  let top: string | undefined
  const renamed = (entry: string) => {
    top ??= asked === '/' ? '/' : posix.resolve('/', entry)
    const below = posix.relative(top, posix.resolve('/', entry))
    if (below.split('/')[0] === '..') throw new Error(`it has ${entry}, which was not asked for`)
    return posix.join(name, below)
  }
  const links: { path: string; target: string }[] = []
  const filter = (_: string, entry: ReadEntry) => {
    entry.path = renamed(entry.path)
    if (entry.type === 'Link') entry.linkpath = renamed(entry.linkpath ?? '')
    if (entry.type === 'SymbolicLink') links.push({ path: entry.path, target: entry.linkpath ?? '' })
    return ['File', 'Directory', 'Link'].includes(entry.type) && entry.path !== '.'
  }
  try {
    using arriving = mkdtempDisposableSync(join(cwd, '.agent-cp-'))
    await extract({ input: archive, cwd: arriving.path, preserveOwner: false, strict: true, filter })
    makeLinks(arriving.path, links)
    mergeInto(arriving.path, cwd)
  } catch (cause) {
    if (cause instanceof AgentError) throw cause
    throw new AgentError('failed', `cannot unpack the files in ${cwd}: ${reasonOf(cause)}`, { cause })
  }
}

/** Links come last, so that nothing is written through one. The library would refuse those that lead out of the directory. */
function makeLinks(directory: string, links: readonly { path: string; target: string }[]): void {
  const root = resolveLinks(directory)
  for (const { path, target } of links) {
    const at = resolve(root, path)
    if (resolveLinks(dirname(at)) !== dirname(at)) throw new Error(`${path} lies behind a link`)
    symlinkSync(target, at)
  }
}

/**
 * The files of the installed program: Node, the bundle, and koffi with its native code. They are copied into a directory named after their content
 * hash, so a new version is installed alongside the running one, which stays intact until it exits.
 */
import { createHash } from 'node:crypto'
import {
  chmodSync,
  closeSync,
  existsSync,
  mkdirSync,
  openSync,
  readdirSync,
  readFileSync,
  readSync,
  renameSync,
  rmSync,
  statSync,
  writeFileSync,
} from 'node:fs'
import { basename, dirname, join } from 'node:path'
import { AgentError } from '../../base/error.ts'
import { resolveLinks } from '../../linux/files/exact-path.ts'
import type { Root } from './root.ts'

/** Relative to the program's directory. SELinux lets services execute files in a `bin` directory. */
export const NODE = 'bin/node'
export const MAIN = 'dist/main.js'
/** Hex digits of the content hash. */
const ID_LENGTH = 16
const READ_BYTES = 1024 * 1024
/** Files that Node loads, as opposed to documentation and sources. */
const LOADED = /\.(js|cjs|mjs|json|node)$/
const NOT_LOADED = new Set(['doc', 'vendor', 'lib', 'cnoke.cjs'])

export type ProgramFile = { /** In the program's directory. */ path: string; source: string; isExecutable: boolean }
export type Program = { id: string; files: readonly ProgramFile[]; sizeBytes: number }

/**
 * The currently running program. `entry` is the bundle's script that Node was started with.
 *
 * @throws {AgentError} `usage` if there is no Node binary that can be copied
 */
export function runningProgram(entry = process.argv[1] ?? ''): Program {
  const bundle = dirname(resolveLinks(entry))
  const node = nodeFor(bundle)
  const bundled = readdirSync(bundle, { withFileTypes: true })
    .filter((one) => one.isFile() && LOADED.test(one.name))
    .map(({ name }) => ({ path: join('dist', name), source: join(bundle, name), isExecutable: false }))
  const files = [{ path: NODE, source: node, isExecutable: true }, ...bundled, ...packageFiles('koffi', bundle)]
  return programOf(files)
}

export function programOf(files: readonly ProgramFile[]): Program {
  const sorted = files.toSorted((a, b) => (a.path < b.path ? -1 : 1))
  return {
    id: idOf(sorted),
    files: sorted,
    sizeBytes: sorted.reduce((sum, { source }) => sum + statSync(source).size, 0),
  }
}

/** Prefers the self-contained Node shipped with the agent. Falls back to the running one, unless that depends on the Nix store. */
function nodeFor(bundle: string): string {
  const own = shippedWith(bundle, 'node/bin/node')
  if (own !== undefined) return resolveLinks(own)
  const node = resolveLinks(process.execPath)
  if (!node.startsWith('/nix/store/')) return node
  throw new AgentError('usage', `${node} needs libraries from the Nix store, which may be garbage-collected`, {
    next: 'Run this with another Node, such as the one that npm ci installs: node_modules/.bin/node dist/main.js install',
  })
}

/** The files of a runtime dependency and of its native package for this platform. */
function packageFiles(name: string, bundle: string): ProgramFile[] {
  const directory = shippedWith(bundle, name)
  if (directory === undefined)
    throw new AgentError('failed', `${name} is not installed beside the agent`, { next: 'Run npm ci there.' })
  const native = join(dirname(directory), '@koromix', `koffi-${process.platform}-${process.arch}`)
  const targets = [[`node_modules/${name}`, directory] as const]
  if (existsSync(native)) targets.push([`node_modules/@koromix/${basename(native)}`, native])
  return targets.flatMap(([path, source]) => walk(source, path))
}

/** Looks in the bundle's own node_modules. Node's resolution would go on to /tmp/node_modules, where any user can plant a program. */
function shippedWith(bundle: string, path: string): string | undefined {
  const project = /^(.*)\/(dist$|node_modules\/)/.exec(bundle)?.[1] ?? bundle
  return [bundle, project].map((place) => join(place, 'node_modules', path)).find((one) => existsSync(one))
}

function walk(source: string, path: string): ProgramFile[] {
  return readdirSync(source, { withFileTypes: true }).flatMap((one): ProgramFile[] => {
    if (NOT_LOADED.has(one.name)) return []
    const inner = { path: join(path, one.name), source: join(source, one.name), isExecutable: false }
    if (one.isDirectory()) return walk(inner.source, inner.path)
    return one.isFile() && LOADED.test(one.name) ? [inner] : []
  })
}

function idOf(files: readonly ProgramFile[]): string {
  const hash = createHash('sha256')
  for (const { path, source } of files) hash.update(`${path}\n${hashOfFile(source)}\n`)
  return hash.digest('hex').slice(0, ID_LENGTH)
}

function hashOfFile(file: string): string {
  const hash = createHash('sha256')
  const buffer = Buffer.allocUnsafe(READ_BYTES)
  const opened = openSync(file, 'r')
  try {
    for (let length = 1; length > 0;) {
      length = readSync(opened, buffer, 0, READ_BYTES, null)
      hash.update(buffer.subarray(0, length))
    }
  } finally {
    closeSync(opened)
  }
  return hash.digest('hex')
}

/** Whether the installed copy is complete and unmodified. Earlier installers left the files to the user who had unpacked them. */
export function isWhole({ id, files }: Program, root: Root, directory: string): boolean {
  const there = files.map(({ path, isExecutable }) => ({ path, source: root.at(join(directory, path)), isExecutable }))
  const { uid, mode } = statSync(root.at(directory))
  const isOwned = there.every(({ source }) => statSync(source, { throwIfNoEntry: false })?.uid === uid)
  return isOwned && (mode & 0o777) === 0o755 && idOf(there) === id
}

/** Copies the program atomically. */
export function copyProgram({ files }: Program, root: Root, directory: string): void {
  const [place, temporary] = [root.at(directory), root.at(`${directory}.new`)]
  rmSync(temporary, { recursive: true, force: true })
  mkdirSync(temporary, { mode: 0o755 })
  for (const { path, source, isExecutable } of files) {
    const target = join(temporary, path)
    mkdirSync(dirname(target), { recursive: true, mode: 0o755 })
    for (let parent = dirname(target); parent.startsWith(temporary); parent = dirname(parent)) chmodSync(parent, 0o755)
    // copyFile would keep the source's owner, who could then change what root runs.
    writeFileSync(target, readFileSync(source), { mode: 0o600 })
    chmodSync(target, isExecutable ? 0o755 : 0o644)
  }
  // An existing directory is a damaged copy.
  rmSync(place, { recursive: true, force: true })
  renameSync(temporary, place)
}

/**
 * Records what `agent install` changed, so that `agent uninstall` removes exactly that. Changes are recorded before they are made, so an interrupted
 * installation can be completed or undone.
 *
 * Root acts on the manifest, so the agent's user must not be able to write it. It lives in a root-owned directory outside the agent's state, together
 * with copies of the original files.
 */
import { closeSync, fsyncSync, mkdirSync, openSync, renameSync, rmSync, writeFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { AgentError, reasonOf } from '../../base/error.ts'
import { hashOf, type Root } from './root.ts'

const DIRECTORY = '/var/lib/undernet-install'
const FORMAT = 1
/** Room for a dozen files, their directories, and a few files per registry. */
const ENTRIES_MAX = 1_000

/** What a change configures: `agent` for the agent itself, or the name of one of the parts in parts.ts. */
export type Part = string

/** An original file. Its saved copy is named after its hash. */
export type Before = { hash: string; mode: number; uid: number; gid: number }

export type FileEntry = {
  kind: 'file'
  path: string
  part: Part
  /** With `block`, the installer owns only the lines between its markers. */
  how: 'whole' | 'block'
  before: Before | null
  /** Hashes of the versions written, newest last. Any other hash means that the file was edited. */
  ours: string[]
  /** `agent uninstall` left it, because it was edited, or has yet to restart its program. */
  isLeft?: true
}
export type Entry =
  | FileEntry
  | { kind: 'directory'; path: string; part: Part }
  | { kind: 'link'; path: string; part: Part; target: string }
  /** A directory and all its contents. */
  | { kind: 'tree'; path: string; part: Part }
  /** A user and the group of the same name. `path` holds the name. */
  | { kind: 'user'; path: string; part: Part }

export class Manifest {
  readonly #root: Root
  readonly #entries: Map<string, Entry>
  readonly #unfinished: Set<Part>

  private constructor(root: Root, entries: readonly Entry[], unfinished: readonly Part[]) {
    this.#root = root
    this.#entries = new Map(entries.map((entry) => [entry.path, entry]))
    this.#unfinished = new Set(unfinished)
  }

  /** Only root can read an existing manifest. */
  static exists(root: Root): boolean {
    return root.stat(DIRECTORY) !== undefined
  }

  /** Loads the existing manifest, or returns an empty one. @throws {AgentError} `corrupt`, `not-allowed` */
  static load(root: Root): Manifest {
    const file = join(DIRECTORY, 'manifest.json')
    const text = root.read(file)?.toString('utf8')
    if (text === undefined) return new Manifest(root, [], [])
    try {
      const { entries, unfinished } = parseManifest(JSON.parse(text))
      return new Manifest(root, entries, unfinished)
    } catch (cause) {
      throw new AgentError('corrupt', `${root.at(file)} is not what \`agent install\` wrote: ${reasonOf(cause)}`, {
        cause,
        next: 'Restore it from a backup, or move it away and remove the installed files manually.',
      })
    }
  }

  /** @throws {AgentError} `failed` if a newer version has installed a part that is not among these */
  requireKnown(parts: readonly Part[]): void {
    const unknown = this.entries.find(({ part }) => part !== 'agent' && !parts.includes(part))?.part
    if (unknown !== undefined)
      throw new AgentError('failed', `a newer version of the agent has set up --${unknown} here`, {
        next: `Use that version, or first remove the part with it: sudo agent uninstall --${unknown}`,
      })
  }

  /** In creation order. */
  get entries(): readonly Entry[] {
    return [...this.#entries.values()]
  }

  /**
   * True after an interrupted run: programs may not have reloaded files that are already in place. An intruder can make a run fail, so this must never
   * bring back what root has removed or stopped.
   */
  isUnfinished(part: Part): boolean {
    return this.#unfinished.has(part)
  }

  begin(part: Part): void {
    this.#unfinished.add(part)
    this.#save()
  }

  finish(part: Part): void {
    if (this.#unfinished.delete(part)) this.#save()
  }

  get(path: string): Entry | undefined {
    return this.#entries.get(path)
  }

  file(path: string): FileEntry | undefined {
    const entry = this.#entries.get(path)
    return entry?.kind === 'file' ? entry : undefined
  }

  /** Whether a part is installed. What `agent uninstall` had to leave does not count. */
  has(part: Part): boolean {
    return this.entries.some((entry) => entry.part === part && entry.kind === 'file' && !entry.isLeft)
  }

  /** Call before making the change. */
  record(entry: Entry): void {
    this.#entries.set(entry.path, entry)
    this.#save()
  }

  /** Call after undoing the change. */
  forget(path: string): void {
    if (this.#entries.delete(path)) this.#save()
  }

  /** Saves a copy of a file that is about to change, and returns its hash. */
  keep(bytes: Buffer): string {
    const hash = hashOf(bytes)
    const file = this.#root.at(join(DIRECTORY, hash))
    this.#makeDirectory()
    writeDurably(file, bytes)
    return hash
  }

  /** Reads a saved copy. @throws {AgentError} `corrupt` */
  kept(hash: string): Buffer {
    const bytes = this.#root.read(join(DIRECTORY, hash))
    if (bytes !== undefined && hashOf(bytes) === hash) return bytes
    throw new AgentError('corrupt', `the copy ${this.#root.at(join(DIRECTORY, hash))} is missing or damaged`)
  }

  /** Call once nothing is left of the installation. undo.ts handles the directories that it created. */
  remove(): void {
    rmSync(this.#root.at(DIRECTORY), { recursive: true, force: true })
  }

  #save(): void {
    this.#makeDirectory()
    const text = `${JSON.stringify({ format: FORMAT, unfinished: [...this.#unfinished], entries: this.entries }, undefined, 1)}\n`
    writeDurably(this.#root.at(join(DIRECTORY, 'manifest.json')), Buffer.from(text))
  }

  #makeDirectory(): void {
    // In an image under construction, even these may be missing.
    for (const path of ['/var', dirname(DIRECTORY), DIRECTORY]) {
      if (this.#root.stat(path) !== undefined) continue
      if (path !== DIRECTORY) this.#entries.set(path, { kind: 'directory', path, part: 'agent' })
      mkdirSync(this.#root.at(path), { mode: path === DIRECTORY ? 0o700 : 0o755 })
    }
  }
}

function writeDurably(file: string, bytes: Buffer): void {
  const temporary = `${file}.new`
  writeFileSync(temporary, bytes, { mode: 0o600 })
  const opened = openSync(temporary, 'r')
  try {
    fsyncSync(opened)
  } finally {
    closeSync(opened)
  }
  renameSync(temporary, file)
}

/** @throws a plain Error */
export function parseManifest(raw: unknown): { entries: Entry[]; unfinished: Part[] } {
  const { format, entries, unfinished, isUnfinished } = record(raw)
  if (format !== FORMAT) throw new Error(`its format is ${JSON.stringify(format)}, not ${FORMAT}`)
  if (!Array.isArray(entries) || entries.length > ENTRIES_MAX) throw new Error('it has no list of entries')
  const parsed = entries.map(parseEntry)
  // The first release wrote one flag for all parts.
  const named = isUnfinished === true ? parsed.map(({ part }) => part) : [unfinished].flat()
  return { entries: parsed, unfinished: [...new Set(named.filter(isPart))] }
}

function parseEntry(raw: unknown): Entry {
  const { kind, path, part, target, how, before, ours, isLeft } = record(raw)
  if (typeof path !== 'string' || path.includes('\0')) throw new Error('an entry has no path')
  const isName = kind === 'user'
  if (isName ? !/^[a-z_][a-z0-9_-]{0,30}$/.test(path) : !isPlain(path))
    throw new Error(`${path} is not a valid path for an entry`)
  if (!isPart(part)) throw new Error(`${path} has the invalid part ${JSON.stringify(part)}`)
  const common = { path, part }
  if (kind === 'directory' || kind === 'tree' || kind === 'user') return { kind, ...common }
  if (kind === 'link' && typeof target === 'string') return { kind, ...common, target }
  if (kind !== 'file' || (how !== 'whole' && how !== 'block')) throw new Error(`${path} is of an unknown kind`)
  if (!Array.isArray(ours) || !ours.every(isHash)) throw new Error(`${path} has no hashes`)
  return {
    kind,
    ...common,
    how,
    before: before === null ? null : parseBefore(before),
    ours,
    ...(isLeft === true && { isLeft }),
  }
}

function parseBefore(raw: unknown): Before {
  const { hash, mode, uid, gid } = record(raw)
  if (!isHash(hash)) throw new Error('a saved copy has no hash')
  return { hash, mode: whole(mode, 0o7777), uid: whole(uid, 2 ** 32), gid: whole(gid, 2 ** 32) }
}

function record(raw: unknown): Record<string, unknown> {
  if (typeof raw !== 'object' || raw === null || Array.isArray(raw)) throw new Error('expected an object')
  return raw as Record<string, unknown>
}

function whole(raw: unknown, max: number): number {
  if (typeof raw === 'number' && Number.isInteger(raw) && raw >= 0 && raw <= max) return raw
  throw new Error(`${JSON.stringify(raw)} is not a number from 0 to ${max}`)
}

function isPart(raw: unknown): raw is Part {
  return typeof raw === 'string' && /^[a-z]+$/.test(raw)
}

function isHash(raw: unknown): raw is string {
  return typeof raw === 'string' && /^[0-9a-f]{64}$/.test(raw)
}

/** Absolute, normalized, and not the root itself. */
function isPlain(path: string): boolean {
  return (
    path.startsWith('/') &&
    path.length > 1 &&
    !path
      .split('/')
      .slice(1)
      .some((name) => name === '' || /^\.\.?$/.test(name))
  )
}

/**
 * Brings a project's directory volume in line with the user's files. The volume remembers what it was sent, so an update has only what the user has
 * changed since. The node applies it (../files/update-process.ts), and refuses it whole if a container has changed the same files.
 */
import { createHash, hash } from 'node:crypto'
import { readlinkSync } from 'node:fs'
import { entries as entriesOf, WriteEntry } from 'tar'
import {
  CHANGES_FILE,
  type Change,
  directoryVolumeOf,
  INCOMING,
  SENT_FILE,
  UNDO_FILE,
  type UpdateOutcome,
} from '../../../../protocols/run/directory-volume.ts'
import { AgentError } from '../../../base/error.ts'
import type { Client } from '../../../tools/api/client.ts'
import { count, showSize } from '../../../tools/cli/measures.ts'
import { contentOf, type Entry, entriesAt, pack, transfer } from '../files/local.ts'
import { isBelow, locate } from './local-file.ts'
import type { Part } from './local-mounts.ts'
import { sourceAt } from './subpaths.ts'

/** In all of a project's relative paths. Their list is about 30 MB. */
const ENTRIES_MAX = 200_000
/** Whoever deletes more than this from a directory that containers write to is freeing space, and not editing configuration. */
const REMOVED_BYTES_MAX = 1024 * 1024

/** `state` is as in a `Change`. A file with the same size and time is not read again. With `isData`, a container has written it. */
type Sent = { state: string; mode: number; sizeBytes: number; mtimeMs: number; isData?: true }
/** The volume's `SENT_FILE`. `from` stands for the directory that it was sent from. */
type Ledger = { from: string; entries: Map<string, Sent> }
type Found = Entry & Sent

/** `app` is one of the services that use the volume on that node. */
export type Destination = { client: Client; project: string; app: string; node: string; network: string | undefined }

export class DirectoryUpdate {
  readonly #to: Destination
  readonly #parts: readonly Part[]
  readonly #found: ReadonlyMap<string, Found>
  readonly #ledger: Ledger
  readonly #changes: Change[] = []
  /** Files that the user has deleted, and that stay in the volume. */
  readonly #spared: string[] = []

  private constructor(to: Destination, parts: readonly Part[], found: Map<string, Found>, old: Ledger, from: string) {
    this.#to = to
    this.#parts = parts
    this.#found = found
    this.#ledger = { from, entries: new Map(old.entries) }
    for (const [path, { state, mode, sizeBytes, mtimeMs }] of found) {
      const was = old.entries.get(path)
      this.#ledger.entries.set(path, { ...was, state, mode, sizeBytes, mtimeMs })
      if (was?.state !== state || (was.mode !== mode && state !== 'directory'))
        this.#changes.push({ path, ...(was && { was: was.state }), now: state })
    }
    const partOf = (path: string) => parts.find(({ subpath }) => found.has(subpath) && isBelow(subpath, path))
    const gone = [...old.entries].filter(([path]) => !found.has(path) && partOf(path))
    const data = new Map(gone.filter(([path]) => partOf(path)?.isWritten))
    const isMuch = data.values().reduce((sum, { sizeBytes }) => sum + sizeBytes, 0) > REMOVED_BYTES_MAX
    for (const [path, { state, isData }] of gone) {
      this.#ledger.entries.delete(path)
      // Another checkout may never have had the data.
      if (!data.has(path) || (old.from === from && !isMuch && !isData)) this.#changes.push({ path, was: state })
      else if (old.from === from && state !== 'directory') this.#spared.push(path)
    }
    this.#changes.sort((a, b) => (a.path < b.path ? -1 : 1))
  }

  /** Compares the parts with what the node has. `from` tells this directory from other checkouts. */
  static async plan(to: Destination, parts: readonly Part[], from: string, signal: AbortSignal) {
    const old = await ledgerOf(to, signal)
    return new DirectoryUpdate(to, parts, await scan(parts, old, signal), old, from)
  }

  get node(): string {
    return this.#to.node
  }

  /** Changes whenever the user's files in these parts do. */
  revisionOf(parts: readonly Part[]): string {
    const own = [...this.#found].filter(([path]) => parts.some(({ subpath }) => isBelow(subpath, path)))
    const lines = own.map(([path, { state, mode }]) => `${path}\0${state}\0${state === 'directory' ? '' : mode}\0`)
    return hash('sha256', lines.join('')).slice(0, 32)
  }

  /** Such as `./www: 3 files to send (2 KiB), 1 to delete`; undefined if there is nothing to do. */
  get summary(): string | undefined {
    if (this.#changes.length === 0 && this.#spared.length === 0) return undefined
    const files = this.#changes.filter(({ was, now }) => (now ?? was) !== 'directory')
    const sizeBytes = files.reduce((sum, { path }) => sum + (this.#found.get(path)?.sizeBytes ?? 0), 0)
    const paths = [...this.#changes.map(({ path }) => path), ...this.#spared]
    const tops = new Set(this.#parts.map(({ top }) => top).filter((top) => paths.some((path) => isBelow(top, path))))
    const deleted = files.filter(({ now }) => now === undefined).length
    const counts = [
      ...(files.length > deleted ? [`${count(files.length - deleted, 'file')} to send (${showSize(sizeBytes)})`] : []),
      ...(deleted > 0 ? [`${count(deleted, 'file')} to delete`] : []),
    ]
    return [...tops].map(sourceAt).join(', ') + (counts.length > 0 ? `: ${counts.join(', ')}` : '')
  }

  /** Resolves with some of the files that the user has deleted and that stay. @throws {AgentError} `taken` for a conflict */
  async apply(signal: AbortSignal): Promise<string[]> {
    const { project } = this.#to
    const own = { [CHANGES_FILE]: this.#changes, [SENT_FILE]: { ...this.#ledger, entries: [...this.#ledger.entries] } }
    const sent = this.#changes.flatMap(({ path }) => this.#found.get(path) ?? [])
    const outcome = await this.#send(own, sent, signal)
    const conflicts = outcome.conflicts.map(sourceAt)
    const [first] = conflicts
    if (first === undefined) return [...outcome.kept, ...this.#spared].map(sourceAt)
    throw new AgentError('taken', `both you and a container of ${project} have changed ${conflicts.join(', ')}`, {
      next: `No file or service was changed. Take the container’s version with \`agent cp ${project}:${first} ${first}\`, or replace it with \`agent cp ${first} ${project}:${first}\`. Then run \`agent up\` again.`,
    })
  }

  /** Call after `apply`. Resolves with false if a container has changed one of the files meanwhile. */
  async undo(signal: AbortSignal): Promise<boolean> {
    return (await this.#send({ [UNDO_FILE]: true }, [], signal)).conflicts.length === 0
  }

  /** `own` has the JSON files beside the entries. */
  async #send(own: Record<string, unknown>, entries: readonly Entry[], signal: AbortSignal): Promise<UpdateOutcome> {
    const archive = pack(
      entries.map((one) => ({ ...one, name: `${INCOMING}/files/${one.name}` })),
      [
        new WriteEntry({ path: INCOMING, type: 'Directory', mode: 0o700 }),
        ...Object.entries(own).map(
          ([name, value]) => new WriteEntry({ path: `${INCOMING}/${name}`, mode: 0o600 }, JSON.stringify(value)),
        ),
      ],
    )
    const reply = await Array.fromAsync(transfer(this.#to.client, routeOf(this.#to, 'update', '/'), archive, signal))
    return JSON.parse(Buffer.concat(reply).toString()) as UpdateOutcome
  }
}

function routeOf({ project, app, node, network }: Destination, action: string, path: string) {
  return { path: `volumes/${directoryVolumeOf(project)}/files`, query: { app, node, network, action, path } }
}

async function ledgerOf(to: Destination, signal: AbortSignal): Promise<Ledger> {
  try {
    for await (const file of entriesOf(transfer(to.client, routeOf(to, 'read', `/${SENT_FILE}`), undefined, signal))) {
      const { from, entries } = JSON.parse(await file.text()) as { from: string; entries: [string, Sent][] }
      return { from, entries: new Map(entries) }
    }
  } catch (error) {
    if (!(error instanceof AgentError && error.code === 'not-found')) throw error
  }
  return { from: '', entries: new Map() }
}

/** @throws {AgentError} `limit` */
async function scan(parts: readonly Part[], old: Ledger, signal: AbortSignal): Promise<Map<string, Found>> {
  const entries = new Map<string, Entry>()
  const tops = new Map(parts.map((one) => [one.subpath, one.real]))
  // A part that is a link in the part around it replaces that link.
  for (const [subpath, real] of [...tops].sort(([a], [b]) => a.length - b.length)) {
    if (locate(real) === undefined || entries.get(subpath)?.local === real) continue
    for (const entry of entriesAt(real, subpath))
      if (entries.set(entry.name, entry).size > ENTRIES_MAX)
        throw new AgentError('limit', `with ${sourceAt(subpath)}, the project mounts more than ${ENTRIES_MAX} files`, {
          next: 'Move the data out of the project’s directory, and bring it in with `agent cp` after `agent up`.',
        })
  }
  const found = new Map<string, Found>()
  for (const [path, entry] of entries) {
    signal.throwIfAborted()
    const { mode, size, mtimeMs } = entry.stats
    const sizeBytes = entry.stats.isFile() ? size : 0
    const was = old.entries.get(path)
    const isSame = was?.mode === mode && was.sizeBytes === sizeBytes && was.mtimeMs === mtimeMs
    found.set(path, { ...entry, mode, sizeBytes, mtimeMs, state: isSame ? was.state : await stateOf(entry) })
  }
  return found
}

async function stateOf(entry: Entry): Promise<string> {
  if (entry.stats.isDirectory()) return 'directory'
  if (entry.stats.isSymbolicLink()) return `link:${readlinkSync(entry.local, 'latin1')}`
  const digest = createHash('sha256')
  for await (const chunk of contentOf(entry)) digest.update(chunk)
  return digest.digest('hex')
}

/**
 * Makes an untrusted tree behave like a snapshot: entries are well formed and listed once, a listed directory gains none, and a path stays what it first was. Otherwise a holder or
 * a compromised agent could show `cp` a link and then a file under one name, and so read or write any file as the user who copies.
 *
 * Known gap: the holder still chooses what the files contain, and where their links point.
 */
import { hash, randomUUID } from 'node:crypto'
import { DatabaseSync, type StatementSync } from 'node:sqlite'
import { parseAs } from '../../../../protocols/schema.ts'
import { fileEntries, fileEntry, isInOrder, PATH_BYTES_MAX } from '../../../../protocols/volume-files/files.ts'
import { AgentError } from '../../../base/error.ts'
import type { Entry } from '../../../system/helpers/volumes/disks.ts'

/** Of 4 KiB each: a GiB, for about thirty million paths. Further ones fail. */
const PAGES_MAX = 2 ** 18
/** Without a secret, anyone could find two paths with the same id, and make one stand for the other. */
const SALT = randomUUID()
/** Sorts after every name. */
const END = '\u0100'

/** Paths are components joined by `/`, as latin1, and empty for the root. A method rejects with `not-allowed` for EACCES; anything else is EIO. */
export type Tree = {
  stat(path: string): Promise<Entry | null>
  list(path: string, after: string | undefined): Promise<{ entries: Entry[]; more: boolean }>
  read(path: string, offset: number, length: number, signal?: AbortSignal): Promise<Uint8Array>
}

export class SteadyTree implements Tree, Disposable {
  readonly read: Tree['read']
  readonly #tree: Tree
  /** Temporary: beyond 2 MiB it moves to a file that has no name. */
  readonly #db = new DatabaseSync('')
  readonly #select: StatementSync
  readonly #insert: StatementSync
  readonly #selectListed: StatementSync
  readonly #extendListed: StatementSync

  constructor(tree: Tree) {
    this.read = tree.read.bind(tree)
    this.#tree = tree
    this.#db.exec(`PRAGMA journal_mode = MEMORY; PRAGMA max_page_count = ${PAGES_MAX};
      CREATE TABLE seen (id INTEGER PRIMARY KEY, mode INTEGER, sizeBytes INTEGER, modifiedMs INTEGER, target TEXT) STRICT;
      CREATE TABLE listed (id INTEGER PRIMARY KEY, last TEXT NOT NULL) STRICT`)
    this.#select = this.#db.prepare('SELECT mode, sizeBytes, modifiedMs, target FROM seen WHERE id = ?')
    this.#insert = this.#db.prepare('INSERT INTO seen VALUES (?, ?, ?, ?, ?)')
    this.#selectListed = this.#db.prepare('SELECT last FROM listed WHERE id = ?')
    this.#extendListed = this.#db.prepare(
      'INSERT INTO listed VALUES (?, ?) ON CONFLICT DO UPDATE SET last = max(last, excluded.last)',
    )
    // `run` returns the new row's id, and throws if that does not fit a number.
    for (const statement of [this.#insert, this.#extendListed]) statement.setReadBigInts(true)
  }

  /** Does not ask for a path that has been listed, since programs take a failed `lstat` to mean that it is no link. */
  async stat(path: string): Promise<Entry | null> {
    const id = idOf(path)
    const seen = this.#seen(id, '')
    if (seen !== undefined) return seen
    checkLength(path)
    const said = await this.#tree.stat(path)
    const slash = path.lastIndexOf('/')
    const isListed = path !== '' && path.slice(slash + 1) <= this.#lastListed(path.slice(0, Math.max(slash, 0)))
    return said === null || isListed ? (this.#seen(id, '') ?? null) : this.#first(id, parseAs(fileEntry, said))
  }

  async list(path: string, after: string | undefined): ReturnType<Tree['list']> {
    checkLength(path)
    const said = await this.#tree.list(path, after)
    const entries = parseAs(fileEntries, said.entries)
    if (!isInOrder(entries, after) || (said.more && entries.length === 0))
      throw new AgentError('corrupt', 'the directory has invalid or repeated names')
    const last = this.#lastListed(path)
    const steady = entries.map((one) => {
      const id = idOf(childOf(path, one.name))
      const entry = one.name <= last ? this.#seen(id, one.name) : this.#first(id, one)
      if (entry === undefined) throw new AgentError('corrupt', 'the directory has gained an entry')
      return entry
    })
    this.#extendListed.run(idOf(path), said.more ? (entries.at(-1)?.name ?? '') : END)
    return { entries: steady, more: said.more }
  }

  [Symbol.dispose](): void {
    this.#db[Symbol.dispose]()
  }

  /** Even reading fails on a full disk. That is final, or a failed `lstat` of a link could be followed by an `open` that works. */
  #seen(id: bigint, name: string): Entry | undefined {
    try {
      const row = this.#select.get(id) as Omit<Entry, 'name'> | undefined
      return row && { ...row, name }
    } catch (error) {
      this[Symbol.dispose]()
      throw error
    }
  }

  /** Listings start at the beginning, so every name up to this one is known. */
  #lastListed(directory: string): string {
    return (this.#selectListed.get(idOf(directory))?.last as string | undefined) ?? ''
  }

  #first(id: bigint, entry: Entry): Entry {
    const seen = this.#seen(id, entry.name)
    if (seen === undefined) this.#insert.run(id, entry.mode, entry.sizeBytes, entry.modifiedMs, entry.target ?? '')
    return seen ?? entry
  }
}

/** An honest agent refuses it too. Each node keeps its whole path, so an endless tree would take quadratic memory. */
function checkLength(path: string): void {
  if (path.length > PATH_BYTES_MAX) throw new AgentError('limit', 'the path is too long')
}

export function childOf(path: string, name: string): string {
  return path === '' ? name : `${path}/${name}`
}

/** A path's node id and inode number, which thus stays the same after the kernel has forgotten the node. 1 is the root's. */
export function idOf(path: string): bigint {
  return (hash('sha256', SALT + path, 'buffer').readBigUInt64LE() >> 2n) + 2n
}

/**
 * A read-only view of the local Nix store through Nix's own database. It needs only read access, and Nix may be
 * installed, upgraded or removed while the agent runs.
 *
 * The WAL files exist only while some process has the database open, and a reader that cannot create them cannot open
 * it normally. It is then opened as immutable. That is only valid until the next write, so it is reopened for each use.
 *
 * A store that a user without rights can change counts as missing: see store-owner.ts.
 *
 * Known gap: a user of nix-daemon can register a path with signatures that crowd out the trusted one.
 */

import { existsSync, statSync } from 'node:fs'
import { DatabaseSync } from 'node:sqlite'
import { pathToFileURL } from 'node:url'
import { type Digest, PATHS_MAX } from '../../../../protocols/artifact/artifact.ts'
import { hexOf } from '../../../../protocols/hex.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { type CallerRules, ownRules } from '../../../tools/http/caller.ts'
import { decodeNix32 } from '../formats/nix32.ts'
import { isSignature } from '../formats/signing.ts'
import { type StoreRefusal, storeRefusal } from './store-owner.ts'

/** In WAL mode only crash recovery blocks readers. Kept short, because waiting blocks the whole agent. */
const BUSY_MS = 250
/** How long a check of the store's owners lasts. Only users with rights can change its outcome. */
const OWNERS_FRESH_MS = 1_000

/** Nix's metadata for a valid path. */
export type PathInfo = {
  path: string
  narHash: Digest
  narSize: number
  /** Full paths, sorted; a path may refer to itself. */
  references: string[]
  /** Each `name:base64`. */
  signatures: string[]
  /** Nix's content address, of paths that have one. */
  ca: string | undefined
  /** Full path of the derivation that made it. */
  deriver: string | undefined
  /** Built on this machine. */
  ultimate: boolean
}

type Row = {
  id: number
  path: string
  hash: string
  narSize: number
  sigs: string | null
  ca: string | null
  deriver: string | null
  ultimate: number | null
}

/** Summary of a valid path. Ids increase monotonically and are never reused. */
type StoreRow = { id: number; path: string; narHash: Digest }

type Opened = { db: DatabaseSync; inode: bigint; immutable: boolean }

export class NixStore implements Disposable {
  /** `/nix/store`, without a slash at the end. */
  readonly directory: string
  readonly #databasePath: string
  readonly #rules: CallerRules
  #opened: Opened | undefined
  #owners: { refusal: StoreRefusal | undefined; untilMs: number } | undefined

  constructor(directory: string, databasePath: string, rules = ownRules(false)) {
    this.#rules = rules
    this.directory = directory
    this.#databasePath = databasePath
  }

  /** The store that Nix itself would use in this environment, whether it exists yet or not. */
  static ofMachine(env: Readonly<Record<string, string | undefined>> = process.env, rules?: CallerRules): NixStore {
    const state = env.NIX_STATE_DIR ?? '/nix/var/nix'
    return new NixStore(env.NIX_STORE_DIR ?? '/nix/store', `${state}/db/db.sqlite`, rules)
  }

  get isInstalled(): boolean {
    return this.#isTrusted() && existsSync(this.#databasePath)
  }

  /** Why the store counts as missing, although it may exist. */
  get refusal(): StoreRefusal | undefined {
    return this.#isTrusted() ? undefined : this.#owners?.refusal
  }

  /** The store path that `path` is or lies in: `/nix/store/<hash>-<name>`; undefined when it is elsewhere. */
  storePathOf(path: string): string | undefined {
    if (!path.startsWith(`${this.directory}/`)) return undefined
    const [name = ''] = path.slice(this.directory.length + 1).split('/', 1)
    return /^[0-9a-df-np-sv-z]{32}-./.test(name) ? `${this.directory}/${name}` : undefined
  }

  /** Undefined if the path is not valid. @throws {AgentError} `failed` */
  info(path: string): PathInfo | undefined {
    return this.#query((db) => this.#infoOf(db, 'path = ?', path))
  }

  /** The path with this hash part. @throws {AgentError} `failed` */
  byHashPart(hashPart: string): PathInfo | undefined {
    const least = `${this.directory}/${hashPart}`
    const found = this.#query((db) => this.#infoOf(db, 'path >= ? ORDER BY path LIMIT 1', least))
    return found?.path.startsWith(`${least}-`) ? found : undefined
  }

  /** By its id. @throws {AgentError} `failed` */
  byId(id: number): PathInfo | undefined {
    return this.#query((db) => this.#infoOf(db, 'id = ?', id))
  }

  /**
   * The database's inode, and a string that changes whenever Nix writes to it; undefined if there is no database. Costs
   * three system calls.
   */
  stamp(): { inode: bigint; text: string } | undefined {
    if (!this.#isTrusted()) return undefined
    const [file, log] = ['', '-wal'].map((suffix) =>
      statSync(`${this.#databasePath}${suffix}`, { bigint: true, throwIfNoEntry: false }),
    )
    if (file === undefined) return undefined
    return { inode: file.ino, text: `${file.ino} ${file.mtimeNs} ${file.size} ${log?.mtimeNs} ${log?.size}` }
  }

  /** Valid paths with ids greater than `id`, in order. @throws {AgentError} `failed` */
  rowsAfter(id: number, limit: number): StoreRow[] {
    const statement = 'SELECT id, path, hash FROM ValidPaths WHERE id > ? AND narSize > 0 ORDER BY id LIMIT ?'
    const rows = this.#query((db) => db.prepare(statement).all(id, limit)) as Pick<Row, 'id' | 'path' | 'hash'>[]
    return (rows ?? []).map(({ hash, ...row }) => ({ ...row, narHash: digestOf(hash) ?? '' }))
  }

  /** Ids of the references of these paths, or of their referrers if `isUp`. @throws {AgentError} `failed` */
  neighbours(ids: readonly number[], isUp: boolean): { of: number; id: number }[] {
    const [from, to] = isUp ? ['reference', 'referrer'] : ['referrer', 'reference']
    const found = this.#query((db) => {
      const statement = db.prepare(`SELECT ${from} AS "of", ${to} AS id FROM Refs WHERE ${from} = ?`)
      return ids.flatMap((id) => statement.all(id) as { of: number; id: number }[])
    })
    return found ?? []
  }

  /**
   * A path and all that it needs, sorted by path; undefined when it is not valid.
   *
   * @throws {AgentError} `limit` over PATHS_MAX paths, `failed`
   */
  closure(root: string): PathInfo[] | undefined {
    return this.#query((db) => {
      const found = new Map<string, PathInfo>()
      const waiting = [root]
      for (let path = waiting.pop(); path !== undefined; path = waiting.pop()) {
        if (found.has(path)) continue
        const info = this.#infoOf(db, 'path = ?', path)
        if (!info) {
          if (path === root) return undefined
          throw new AgentError('failed', `${path} is referenced but not valid`, { next: 'Run `nix-store --verify`.' })
        }
        found.set(path, info)
        if (found.size > PATHS_MAX) {
          throw new AgentError('limit', `the closure of ${root} has more than ${PATHS_MAX} paths`)
        }
        waiting.push(...info.references)
      }
      return [...found.values()].sort(byPath)
    })
  }

  [Symbol.dispose](): void {
    this.#close()
  }

  #isTrusted(): boolean {
    const nowMs = performance.now()
    if (this.#owners === undefined || this.#owners.untilMs < nowMs) {
      try {
        const refusal = storeRefusal(this.directory, this.#databasePath, this.#rules)
        this.#owners = { refusal, untilMs: nowMs + OWNERS_FRESH_MS }
      } catch {
        // Missing, or hidden from the agent.
        this.#owners = undefined
        return false
      }
    }
    return this.#owners.refusal === undefined
  }

  #infoOf(db: DatabaseSync, condition: string, value: string | number): PathInfo | undefined {
    const info = infoOf(db, condition, value)
    return info && this.storePathOf(info.path) === info.path ? info : undefined
  }

  #query<T>(work: (db: DatabaseSync) => T | undefined): T | undefined {
    const stats = this.#isTrusted() ? statSync(this.#databasePath, { bigint: true, throwIfNoEntry: false }) : undefined
    const inode = stats?.ino
    if (inode === undefined) {
      this.#close()
      return undefined
    }
    try {
      // Opening a pipe would block.
      if (!stats?.isFile()) throw new Error('it is not a regular file')
      if (this.#opened?.inode !== inode || this.#opened.immutable) {
        this.#close()
        this.#opened = { ...open(this.#databasePath), inode }
      }
      return work(this.#opened.db)
    } catch (cause) {
      if (cause instanceof AgentError) throw cause
      this.#close()
      throw new AgentError('failed', `Nix's database ${this.#databasePath} cannot be read: ${reasonOf(cause)}`, {
        cause,
        next: 'The agent needs read access to this file and its directory.',
      })
    }
  }

  #close(): void {
    this.#opened?.db.close()
    this.#opened = undefined
  }
}

function open(path: string): { db: DatabaseSync; immutable: boolean } {
  const db = new DatabaseSync(path, { readOnly: true, timeout: BUSY_MS })
  try {
    db.prepare('SELECT 1 FROM ValidPaths LIMIT 1').get()
    return { db, immutable: false }
  } catch (error) {
    db.close()
    // With a WAL file there may be changes that only it holds.
    if (existsSync(`${path}-wal`)) throw error
  }
  const url = pathToFileURL(path)
  url.searchParams.set('immutable', '1')
  return { db: new DatabaseSync(url, { readOnly: true }), immutable: true }
}

function infoOf(db: DatabaseSync, condition: string, value: string | number): PathInfo | undefined {
  const columns = 'id, path, hash, narSize, sigs, ca, deriver, ultimate'
  const row = db.prepare(`SELECT ${columns} FROM ValidPaths WHERE ${condition}`).get(value) as Row | undefined
  // Very old databases have paths without a size; Nix computes it when it is asked for.
  if (!row?.narSize) return undefined
  const narHash = digestOf(row.hash)
  if (narHash === undefined) return undefined
  const references = db
    .prepare('SELECT path FROM Refs JOIN ValidPaths ON reference = id WHERE referrer = ? ORDER BY path')
    .all(row.id) as { path: string }[]
  return {
    path: row.path,
    narHash,
    narSize: row.narSize,
    references: references.map(({ path }) => path),
    // Any user of nix-daemon can add some, with line breaks too.
    signatures: row.sigs?.split(' ').filter(isSignature) ?? [],
    ca: row.ca ?? undefined,
    deriver: row.deriver ?? undefined,
    ultimate: row.ultimate === 1,
  }
}

/** `sha256:` and hexadecimal digits; some versions write base 32. */
function digestOf(hash: string): Digest | undefined {
  if (!hash.startsWith('sha256:')) return undefined
  const text = hash.slice('sha256:'.length)
  if (/^[0-9a-f]{64}$/.test(text)) return text
  const bytes = decodeNix32(text, 32)
  return bytes && hexOf(bytes)
}

function byPath(one: { path: string }, other: { path: string }): number {
  return one.path < other.path ? -1 : 1
}

/**
 * A binary cache's auxiliary files: build logs (`log/<derivation>`) and realisations (`realisations/<id>.doi`, or
 * `build-trace-v2/<derivation>/<output>.doi` since Nix 2.35). Pushed files are stored as evictable blobs; logs of
 * local builds are read from Nix's log directory.
 *
 * They are served to the local Nix only, never announced or sent to peers. Nothing is signed here: Nix verifies realisations by their own signatures.
 */
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { constants } from 'node:fs'
import { type FileHandle, open, realpath } from 'node:fs/promises'
import { PassThrough } from 'node:stream'
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { isOpenedAt } from '../../../../protocols/nar/write.ts'
import { AgentError } from '../../../base/error.ts'
import type { BlobStore } from '../../../engine/content/content.ts'
import { type Database, migrate } from '../../../engine/state/database.ts'

/** Sized for logs; a realisation takes about a kilobyte. */
const FILE_BYTES_MAX = 64 * 1024 * 1024
/** The oldest rows are deleted first. */
const ROWS_MAX = 100_000
const LOG_PATTERN = /^log\/([0-9a-df-np-sv-z]{2})([0-9a-df-np-sv-z]{30}-[0-9a-zA-Z+\-._?=]{1,211}\.drv)$/
const REALISATION_PATTERN = /^realisations\/sha256:[0-9a-f]{64}![0-9a-zA-Z+\-._?=]{1,64}\.doi$/
const TRACE_PATTERN =
  /^build-trace-v2\/[0-9a-df-np-sv-z]{32}-[0-9a-zA-Z+\-._?=]{1,211}\.drv\/[0-9a-zA-Z+\-._?=]{1,64}\.doi$/
/** The directories of a cache that hold such files. */
export const SIDE_DIRECTORIES = ['log', 'realisations', 'build-trace-v2'] as const
/** Nix compresses logs depending on its `compress-build-log` setting. */
const LOG_ENDINGS = ['.bz2', '']

const SCHEMA = [
  `CREATE TABLE nix_side_files (
     name TEXT PRIMARY KEY, digest TEXT NOT NULL, encoding TEXT, since_ms INTEGER NOT NULL
   ) STRICT, WITHOUT ROWID;
   CREATE INDEX nix_side_files_since ON nix_side_files (since_ms);`,
]

export type SideFile = {
  bytes: AsyncIterable<Uint8Array>
  /** As in Content-Encoding. */
  encoding: string | undefined
  /** Idempotent. */
  close: () => Promise<void>
}

type Deps = {
  db: Database
  blobs: Pick<BlobStore, 'open' | 'write'>
  /** Usually `/nix/var/log/nix`. Undefined while there is no store that the agent may read. */
  logDirectory: () => string | undefined
}

export class SideFiles {
  readonly #deps: Deps

  constructor(deps: Deps) {
    migrate(deps.db, 'nix-side-files', SCHEMA)
    this.#deps = deps
  }

  /** Whether this is a valid log or realisation name. */
  isName(name: string): boolean {
    return LOG_PATTERN.test(name) || REALISATION_PATTERN.test(name) || TRACE_PATTERN.test(name)
  }

  /** Stores a file unchanged. @throws {AgentError} `not-found` for an invalid name, `limit` */
  async put(
    name: string,
    encoding: string | undefined,
    chunks: AsyncIterable<Uint8Array>,
    signal: AbortSignal,
  ): Promise<void> {
    if (!this.isName(name))
      throw new AgentError('not-found', `${name.slice(0, 100)} is not a file that this cache stores`)
    const { digest } = await this.#deps.blobs.write(undefined, bounded(chunks), signal)
    const { db } = this.#deps
    db.prepare('INSERT OR REPLACE INTO nix_side_files VALUES (?, ?, ?, ?)').run(
      name,
      digest,
      encoding ?? null,
      Date.now(),
    )
    const { rows } = db.prepare('SELECT count(*) AS rows FROM nix_side_files').get() as { rows: number }
    if (rows > ROWS_MAX)
      db.prepare(
        'DELETE FROM nix_side_files WHERE name IN (SELECT name FROM nix_side_files ORDER BY since_ms LIMIT ?)',
      ).run(rows - ROWS_MAX)
  }

  async open(name: string, signal: AbortSignal): Promise<SideFile | undefined> {
    const row = this.#deps.db.prepare('SELECT digest, encoding FROM nix_side_files WHERE name = ?').get(name)
    const { digest, encoding } = (row ?? {}) as { digest?: Digest; encoding?: string | null }
    const source = digest === undefined ? undefined : await this.#deps.blobs.open(digest, signal)
    if (source === undefined) return await this.#localLog(name)
    return {
      bytes: source.read(0, source.sizeBytes, signal),
      encoding: encoding ?? undefined,
      close: async () => source.close?.(),
    }
  }

  async #localLog(name: string): Promise<SideFile | undefined> {
    const [, first, rest] = LOG_PATTERN.exec(name) ?? []
    const directory = this.#deps.logDirectory()
    if (first === undefined || rest === undefined || directory === undefined) return undefined
    for (const ending of LOG_ENDINGS) {
      const file = await openLog(directory, `drvs/${first}/${rest}${ending}`).catch(() => undefined)
      if (file === undefined) continue
      if (ending !== '') return await unpacked(file)
      // Nobody reads it if the client has gone, and an unhandled error would end the agent.
      const bytes = file.createReadStream().on('error', () => undefined)
      return { bytes, encoding: undefined, close: async () => void bytes.destroy() }
    }
    return undefined
  }
}

/** An ordinary user may own the directory, and put a pipe there, or a link to the agent's keys. */
async function openLog(directory: string, name: string): Promise<FileHandle | undefined> {
  const path = `${await realpath(directory)}/${name}`
  await using unused = new AsyncDisposableStack()
  const file = unused.use(await open(path, constants.O_RDONLY | constants.O_NOFOLLOW | constants.O_NONBLOCK))
  if (!(await file.stat()).isFile() || !isOpenedAt(file.fd, Buffer.from(path))) return undefined
  unused.move()
  return file
}

/** Nix 2.34 no longer accepts bzip2 as a content encoding, and Node has no decoder. The log of a build that is still running ends early. */
async function unpacked(file: FileHandle): Promise<SideFile> {
  await using _closing = file
  const child = spawn('bzip2', ['--decompress'], { stdio: [file.fd, 'pipe', 'ignore'], detached: true })
  // Node discards the output of a program that exits before anything reads it.
  const bytes = new PassThrough()
  child.stdout?.on('error', () => bytes.end()).pipe(bytes)
  await once(child, 'spawn')
  const close = async () => {
    child.kill('SIGKILL')
    child.stdout?.destroy()
  }
  return { bytes, encoding: undefined, close }
}

async function* bounded(chunks: AsyncIterable<Uint8Array>): AsyncGenerator<Uint8Array> {
  let bytes = 0
  for await (const chunk of chunks) {
    bytes += chunk.byteLength
    if (bytes > FILE_BYTES_MAX) throw new AgentError('limit', `more than ${FILE_BYTES_MAX} bytes`)
    yield chunk
  }
}

/**
 * Backs up a running node: a consistent snapshot of each database, plus its keys and configuration.
 *
 * SQLite copies the databases off the event loop. Temporary files go into `backup.new` in the state directory, which only its owner can read.
 * Leftovers from a crash are removed at the next backup or start.
 */
import { createHash } from 'node:crypto'
import {
  createReadStream,
  createWriteStream,
  existsSync,
  mkdirSync,
  readdirSync,
  readFileSync,
  rmSync,
  statSync,
} from 'node:fs'
import { join } from 'node:path'
import { backup, DatabaseSync } from 'node:sqlite'
import { pipeline } from 'node:stream/promises'
import { createGzip } from 'node:zlib'
import { AgentError } from '../../base/error.ts'
import { type TarFile, writeTar } from '../../base/tar.ts'
import { databaseFiles } from '../../engine/state/directory.ts'
import { type BackupManifest, CONFIG_FILE, KEY_DIRECTORY, MANIFEST } from '../../system/helpers/state/backup-format.ts'

/** In the state directory. */
const WORK = 'backup.new'
/** Not copied as plain files: the lock, sockets, databases with their logs, spares, damaged files, pre-upgrade copies and temporary files. */
const LEFT_OUT =
  /^(lock|lock-.*|holder\.json|.*\.sock|.*-wal|.*-shm|.*\.db|.*\.spare|.*\.db\.damaged-.*|.*\.before-upgrade|.*\.new)$/
/** A page count that covers any SQLite database. */
const PAGES_ALL = 2 ** 31 - 1
/** Keys and notes take a few KB. Larger files are skipped. */
const FILE_BYTES_MAX = 1024 * 1024

/** How to read each file, by its name. Each is read twice, and must give the same bytes. */
type Contents = Map<string, () => TarFile['bytes']>

export type BackupSource = {
  /** The state directory. */
  directory: string
  /** Undefined if there is no configuration file. */
  configFile: string | undefined
  node: Pick<BackupManifest, 'version' | 'peerId' | 'name'>
  now?: () => number
}

/** Removes a backup's temporary files. */
export function clearBackup(directory: string): void {
  rmSync(join(directory, WORK), { recursive: true, force: true })
}

/**
 * Returns the path of a tar.gz, which is not yet encrypted. The caller reads it and then calls `clearBackup`.
 *
 * @throws {AgentError} `taken` if a backup is in progress
 */
export async function makeBackup(source: BackupSource): Promise<string> {
  const { directory, configFile, node, now = Date.now } = source
  const work = join(directory, WORK)
  if (existsSync(work))
    throw new AgentError('taken', 'a backup is already in progress', { next: 'Wait for it to finish.' })
  mkdirSync(work, { mode: 0o700 })
  try {
    const databases = databaseFiles(directory)
    mkdirSync(join(work, KEY_DIRECTORY), { mode: 0o700 })
    const schema: Record<string, number> = {}
    for (const name of databases) await copyDatabase(join(directory, name), join(work, name), schema)
    const contents: Contents = new Map(databases.map((name) => [name, () => createReadStream(join(work, name))]))
    for (const name of keptFiles(directory)) contents.set(name, snapshot(join(directory, name)))
    if (configFile !== undefined && existsSync(configFile)) contents.set(CONFIG_FILE, snapshot(configFile))
    const files: BackupManifest['files'] = []
    for (const [name, read] of contents) files.push({ name, ...(await measure(read())) })
    const madeMs = now()
    const manifest: BackupManifest = { v: 1, ...node, made: new Date(madeMs).toISOString(), schema, files }
    const out = join(work, 'backup.tar.gz')
    const archive = writeTar(entries(manifest, contents), madeMs)
    await pipeline(archive, createGzip(), createWriteStream(out, { flags: 'wx', mode: 0o600 }))
    for (const name of databases) rmSync(join(work, name))
    return out
  } catch (error) {
    clearBackup(directory)
    throw error
  }
}

/** Takes a consistent snapshot despite concurrent writes. */
async function copyDatabase(from: string, to: string, schema: Record<string, number>): Promise<void> {
  const db = new DatabaseSync(from)
  try {
    db.exec('PRAGMA busy_timeout = 5000')
    // Copy in one step: a write between steps would restart the backup.
    await backup(db, to, { rate: PAGES_ALL })
  } finally {
    db.close()
  }
  const copy = new DatabaseSync(to)
  try {
    // Make the copy a single file, without a write-ahead log.
    copy.exec('PRAGMA journal_mode = DELETE; DROP TABLE IF EXISTS schema_upgrade')
    const rows = copy.prepare('SELECT part, version FROM schema_versions').all() as { part: string; version: number }[]
    for (const { part, version } of rows) schema[part] = Math.max(version, schema[part] ?? 0)
  } finally {
    copy.close()
  }
}

function keptFiles(directory: string): string[] {
  const isKept = (path: string) => {
    const stats = statSync(join(directory, path), { throwIfNoEntry: false })
    return stats?.isFile() === true && stats.size <= FILE_BYTES_MAX
  }
  const own = readdirSync(directory).filter((name) => !LEFT_OUT.test(name))
  const keys = existsSync(join(directory, KEY_DIRECTORY)) ? readdirSync(join(directory, KEY_DIRECTORY)) : []
  return [...own, ...keys.filter((name) => !LEFT_OUT.test(name)).map((name) => `${KEY_DIRECTORY}/${name}`)].filter(
    isKept,
  )
}

/** Reads a small file once, since it may change during the backup, as the audit log does. */
function snapshot(path: string): () => Buffer[] {
  const bytes = readFileSync(path)
  return () => [bytes]
}

async function measure(bytes: TarFile['bytes']): Promise<{ sizeBytes: number; sha256: string }> {
  const hash = createHash('sha256')
  let sizeBytes = 0
  for await (const chunk of bytes) {
    hash.update(chunk)
    sizeBytes += chunk.byteLength
  }
  return { sizeBytes, sha256: hash.digest('hex') }
}

function* entries(manifest: BackupManifest, contents: Contents): Generator<TarFile> {
  const text = Buffer.from(JSON.stringify(manifest, undefined, 2))
  yield { name: MANIFEST, sizeBytes: text.byteLength, bytes: [text] }
  for (const { name, sizeBytes } of manifest.files) yield { name, sizeBytes, bytes: contents.get(name)?.() ?? [] }
}

/**
 * Restores a backup into a state directory that no agent is using, or rolls the databases back after an upgrade.
 *
 * The whole backup is verified before any existing file is touched. The old state then moves to `replaced-<time>`. During the swap, a `restoring`
 * directory keeps agents from starting, so an interruption cannot give the node a new identity. Running the restore again completes it.
 * If a step of the swap fails, the earlier ones are undone. Only after the swap is anything deleted from what stays in place (kept.ts).
 */

import {
  chmodSync,
  createWriteStream,
  existsSync,
  lstatSync,
  mkdirSync,
  readdirSync,
  readFileSync,
  renameSync,
  rmdirSync,
  writeFileSync,
} from 'node:fs'
import type { FileHandle } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { DatabaseSync } from 'node:sqlite'
import { Readable } from 'node:stream'
import { pipeline } from 'node:stream/promises'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { loadNodeKey } from '../../../engine/credentials/keys/node-key.ts'
import type { KnownPassphrase } from '../../../engine/credentials/keys/passphrase.ts'
import {
  databaseFiles,
  LOCK_FILES,
  RESTORED_SUFFIX,
  RESTORING,
  StateDirectory,
} from '../../../engine/state/directory.ts'
import { syncPathNow } from '../../../engine/state/disk.ts'
import { entriesOf, inside, type Path, remove } from '../../../engine/state/entries.ts'
import { SCHEMA_VERSIONS } from '../../../engine/state/schema.ts'
import { sparePathOf } from '../../../engine/state/spare.ts'
import { COPY_SUFFIX } from '../../../engine/state/upgrade.ts'
import { SERVICE_STATE } from '../../../tools/config/paths.ts'
import { type BackupManifest, CONFIG_FILE, KEY_DIRECTORY } from './backup-format.ts'
import { clearInherited } from './inherited.ts'
import { ASIDE, BLOBS, isKept, type Survey, surveyKept } from './kept.ts'
import { readBackup } from './read-backup.ts'
import { type EndedTokens, endTokens } from './tokens.ts'

/** Holds extracted files until they are verified. */
const ARRIVING = 'restore.new'
/** The backup's configuration, if it cannot go in its place. */
const RESTORED_CONFIG = 'agent.toml.restored'
/** The restore has made or checked these itself by the time of the swap. */
const OWN = [...LOCK_FILES, RESTORING, ARRIVING]
/** A backup's databases are whole without these. SQLite would act on a forged one, and some versions delete any file that it names. A spare could bring tokens back. */
const COMPANION = /(-journal|-wal|-shm|\.spare)$/i

export type RestoreOptions = {
  /** The backup file and the target state directory. */
  file: string
  directory: string
  passphrase: KnownPassphrase
  /** Where to write the configuration, unless one exists. Undefined leaves it in the state directory. */
  configFile: string | undefined
  /** Whether an existing node may be moved aside. */
  replace: boolean
  now?: () => Date
}

type Moves = { makeDirectory(path: string): void; rename(from: Path, to: Path): void }

export type Restored = {
  manifest: BackupManifest
  /** Where the previous state was moved. */
  replaced: string | undefined
  /** Where the backup's configuration was written. Undefined if it has none or an identical one exists. */
  config: string | undefined
  /** Blobs that were deleted because they were not as the backup lists them. */
  damagedBlobs: number
  /** Where the blobs that the backup does not list were moved. */
  laterContent: { directory: string; items: number; sizeBytes: number } | undefined
  /** Blobs that earlier restores have moved aside, and that this backup does not list either. */
  stillAside: number
  /** Those, or directories of them, that this backup may need but that could not be checked or moved. */
  unreturned: number
  /** Symbolic links that were not kept, at or in `blobs` and `restic`. */
  links: number
  /** Entries of `blobs` and `restic` that the agent does not use, and that were left. */
  unknown: number
  /** The size of the kept directories themselves. */
  directoryBytes: number
  /** Restic repositories that were kept. */
  repositories: number
  ended: EndedTokens
}

/**
 * Pass `opened` if this process can no longer open the backup file.
 *
 * @throws {AgentError} `taken` if an agent is using the directory, or it holds a node and `replace` is not set; `failed` if a newer agent made the
 * backup; errors from readBackup
 */
export async function restoreBackup(options: RestoreOptions, opened?: FileHandle): Promise<Restored> {
  const { file, directory, passphrase, configFile, replace, now = () => new Date() } = options
  if (!replace) refuseOtherFiles(directory)
  using state = StateDirectory.open(directory, { evenRestoring: true })
  clearInherited(`${directory}/`)
  const isUnfinished = existsSync(state.file(RESTORING))
  if (!replace && !isUnfinished && existsSync(state.file('node.key'))) throw nodeExistsError(directory)
  const arriving = state.file(ARRIVING)
  remove(arriving)
  mkdirSync(join(arriving, KEY_DIRECTORY), { recursive: true, mode: 0o700 })
  mkdirSync(join(arriving, dirname(CONFIG_FILE)), { mode: 0o700 })
  try {
    const keep = (name: string, bytes: AsyncIterable<Uint8Array>) => writeFile(join(arriving, name), bytes)
    const manifest = await readBackup(file, passphrase, keep, refuseNewer, opened)
    for (const { name } of manifest.files) if (COMPANION.test(name)) remove(join(arriving, name))
    checkFiles(arriving, manifest)
    const ended = endTokens(join(arriving, 'state.db'))
    markRestored(arriving)
    // The backup of a restored node has one from that time.
    remove(join(arriving, RESTORED_CONFIG))
    const { strays, later, returning, ...found } = await surveyKept(directory, join(arriving, 'state.db')).catch(
      (cause: unknown) => {
        throw unchangedError(directory, cause)
      },
    )
    const restoring = state.file(RESTORING)
    const { replaced, config, laterContent } = allOrNothing(directory, (moves) => {
      remove(restoring)
      // The marker of an earlier attempt must outlast a failure of this one.
      if (isUnfinished) mkdirSync(restoring, { mode: 0o700 })
      else moves.makeDirectory(restoring)
      syncPathNow(directory)
      const laterContent = putLaterAside(later, join(directory, BLOBS), now(), moves)
      const aside = putAside(directory, now(), moves)
      for (const name of readdirSync(arriving))
        if (name !== dirname(CONFIG_FILE)) moves.rename(join(arriving, name), state.file(name))
      return { replaced: aside, laterContent, config: putConfig(join(arriving, CONFIG_FILE), configFile, directory) }
    })
    syncPathNow(directory)
    removeStrays(strays, directory)
    found.unreturned += putBack(returning, join(directory, BLOBS))
    rmdirSync(restoring)
    syncPathNow(directory)
    return { manifest, replaced, config, laterContent, ended, ...found }
  } finally {
    remove(arriving)
  }
}

/**
 * Restores the database copies saved before an upgrade.
 *
 * @throws {AgentError} `not-found` if there are none
 */
export function undoUpgrade(
  directory: string,
  now = () => new Date(),
): { databases: string[]; replaced: string; ended?: EndedTokens } {
  using state = StateDirectory.open(directory)
  const copies = databaseFiles(directory, `.db${COPY_SUFFIX}`)
  if (copies.length === 0)
    throw new AgentError('not-found', `there is no copy from before an upgrade in ${directory}`, {
      next: 'Copies are kept for a month. Install the newer agent again, or restore a backup.',
    })
  const replaced = asideName(directory, now())
  const databases = copies.map((copy) => copy.slice(0, -COPY_SUFFIX.length))
  const ended = databases.includes('state.db') && endTokensInCopy(state.file(`state.db${COPY_SUFFIX}`))
  allOrNothing(directory, (moves) => {
    moves.makeDirectory(state.file(replaced))
    moves.makeDirectory(state.file(join(replaced, KEY_DIRECTORY)))
    for (const database of databases) {
      // The spare would undo the rollback.
      for (const file of [sparePathOf(database), database])
        for (const name of ['', '-journal', '-wal', '-shm'].map((suffix) => file + suffix))
          if (existsSync(state.file(name))) moves.rename(state.file(name), state.file(join(replaced, name)))
      moves.rename(state.file(`${database}${COPY_SUFFIX}`), state.file(database))
    }
    if (ended) markRestored(directory)
  })
  syncPathNow(directory)
  return { databases, replaced: state.file(replaced), ...(ended && { ended }) }
}

function markRestored(directory: string): void {
  for (const name of databaseFiles(directory).filter((one) => dirname(one) === KEY_DIRECTORY)) {
    const mark = join(directory, name + RESTORED_SUFFIX)
    remove(mark)
    writeFileSync(mark, '', { flag: 'wx', mode: 0o600, flush: true })
  }
}

function endTokensInCopy(path: string): EndedTokens {
  try {
    return endTokens(path)
  } catch (cause) {
    throw new AgentError('corrupt', `cannot use the copy ${path}: ${reasonOf(cause)}`, {
      cause,
      next: 'Nothing was replaced. Install the newer agent again, or restore a backup.',
    })
  }
}

function refuseNewer({ schema, version }: BackupManifest): void {
  const newer = Object.entries(schema).filter(([part, at]) => at > (SCHEMA_VERSIONS[part] ?? at))
  if (newer.length === 0) return
  throw new AgentError(
    'failed',
    `the backup was made by a newer agent (${version}); this one would lose some of its data`,
    {
      next: 'Install that version or a newer one, then restore again.',
    },
  )
}

/** The hashes already match. This finds damage that existed when the backup was made. */
function checkFiles(directory: string, { peerId, files }: BackupManifest): void {
  const key = loadNodeKey(join(directory, 'node.key'))
  if (key?.peerId !== peerId)
    throw new AgentError('corrupt', 'the key in the backup does not belong to the node named in its manifest')
  for (const { name } of files) {
    if (!name.endsWith('.db')) continue
    const db = new DatabaseSync(join(directory, name), { readOnly: true })
    try {
      const { quick_check } = db.prepare('PRAGMA quick_check(1)').get() as { quick_check: string }
      if (quick_check !== 'ok')
        throw new AgentError('corrupt', `the database ${name} in the backup is damaged: ${quick_check}`)
    } finally {
      db.close()
    }
  }
}

async function writeFile(path: string, bytes: AsyncIterable<Uint8Array>): Promise<void> {
  await pipeline(Readable.from(bytes), createWriteStream(path, { flags: 'wx', mode: 0o600, flush: true }))
}

/** Installs the configuration. If a different one exists or the path is not writable, saves it in the state directory instead. */
function putConfig(from: string, to: string | undefined, directory: string): string | undefined {
  if (!existsSync(from)) return undefined
  const text = readFileSync(from)
  if (to !== undefined) {
    if (existsSync(to) && readFileSync(to).equals(text)) return undefined
    try {
      mkdirSync(dirname(to), { recursive: true })
      // It may have a token in a URL.
      writeFileSync(to, text, { mode: 0o600, flag: 'wx' })
      return to
    } catch (error) {
      if (!/^(EEXIST|EACCES|EPERM|EROFS)$/.test((error as NodeJS.ErrnoException).code ?? '')) throw error
    }
  }
  const beside = join(directory, RESTORED_CONFIG)
  writeFileSync(beside, text, { mode: 0o600, flag: 'wx' })
  return beside
}

function putAside(directory: string, time: Date, moves: Moves): string | undefined {
  const there = entriesOf(directory).filter(({ name, path }) => !OWN.includes(name) && !isKept(name, path))
  if (there.length === 0) return undefined
  const name = asideName(directory, time)
  const aside = join(directory, name)
  moves.makeDirectory(aside)
  for (const { path, bytes } of there) moves.rename(path, inside(aside, bytes))
  return aside
}

/** Within `blobs`, which may be another disk. The agent does not look there. */
function putLaterAside(later: Survey['later'], blobs: string, time: Date, moves: Moves): Restored['laterContent'] {
  if (later.length === 0) return undefined
  const directory = join(blobs, asideName(blobs, time))
  moves.makeDirectory(directory)
  for (const { path, name } of later) moves.rename(path, join(directory, name))
  for (const prefix of new Set(later.map(({ name }) => name.slice(0, 2)))) syncPathNow(join(blobs, prefix))
  return { directory, items: later.length, sizeBytes: later.reduce((sum, { sizeBytes }) => sum + sizeBytes, 0) }
}

/** Call once the strays are gone, since one may have the place of a blob or its directory. Returns how many could not be moved. */
function putBack(returning: Survey['returning'], blobs: string): number {
  let stuck = 0
  for (const [prefix, all] of Map.groupBy(returning, ({ name }) => join(blobs, name.slice(0, 2)))) {
    for (const { path, name } of all)
      try {
        mkdirSync(prefix, { recursive: true, mode: 0o700 })
        renameSync(path, join(prefix, name))
      } catch {
        // The node is in place by now, and works without this blob.
        stuck++
      }
    for (const path of [prefix, blobs]) if (existsSync(path)) syncPathNow(path)
  }
  return stuck
}

/** Syncs too, or a power cut could bring them back after the marker is gone. @throws {AgentError} `failed` */
function removeStrays(strays: Buffer[], directory: string): void {
  try {
    for (const path of strays) remove(path)
    for (const parent of new Set(strays.map((path) => dirname(path.toString('latin1')))))
      syncPathNow(Buffer.from(parent, 'latin1'))
  } catch (cause) {
    throw new AgentError('failed', `restoring a backup into ${directory} did not finish: ${reasonOf(cause)}`, {
      cause,
      next: `Move or delete that path as root, and run the command again. The agent will not start until then.${reclaimAdvice(directory)}`,
    })
  }
}

/** Undoes the moves, last first, if the work fails. If that fails too, a restore's marker stays. @throws {AgentError} `failed` */
function allOrNothing<Result>(directory: string, work: (moves: Moves) => Result): Result {
  const undo: (() => void)[] = []
  try {
    return work({
      makeDirectory(path) {
        mkdirSync(path, { mode: 0o700 })
        undo.push(() => rmdirSync(path))
      },
      rename(from, to) {
        const stats = lstatSync(from)
        // Only a writable directory can move to another parent.
        if (stats.isDirectory() && (stats.mode & 0o200) === 0) {
          chmodSync(from, 0o700)
          // No setuid or setgid bit: the owner may have swapped in a program by then.
          undo.push(() => chmodSync(from, stats.mode & 0o777))
        }
        renameSync(from, to)
        undo.push(() => renameSync(to, from))
      },
    })
  } catch (cause) {
    for (const step of undo.toReversed()) step()
    syncPathNow(directory)
    throw unchangedError(directory, cause)
  }
}

function unchangedError(directory: string, cause: unknown): AgentError {
  return new AgentError('failed', `the state in ${directory} cannot be replaced: ${reasonOf(cause)}`, {
    cause,
    next: `Nothing was changed. Unmount that path, or make it writable for the agent’s user, and run the command again. If that does not help, move ${directory} aside first; its content and restic repositories then stay there.${reclaimAdvice(directory)}`,
  })
}

/** Only directories, since a file may be a hard link to someone else's, and only at a path that no user can redirect. */
function reclaimAdvice(directory: string): string {
  if (directory !== SERVICE_STATE) return ''
  return ` If other users own directories there, take them all back: sudo find ${directory}/ -type d ! -user undernet ! \\( -path ${directory}/lost+found -user root \\) -execdir chown -h undernet {} +`
}

/** A restore would move them aside and make the directory private. @throws {AgentError} `taken` unless it is empty or an agent's */
function refuseOtherFiles(directory: string): void {
  const names = existsSync(directory) ? readdirSync(directory) : []
  if (names.some((name) => name === 'node.key' || name === RESTORING)) return
  if (names.every((name) => OWN.includes(name) || isKept(name, join(directory, name)))) return
  throw new AgentError('taken', `${directory} is not empty, and contains no node`, {
    next: 'Choose a new directory with --state, or use --replace to move its contents into a subdirectory.',
  })
}

function nodeExistsError(directory: string): AgentError {
  return new AgentError('taken', `${directory} already contains a node`, {
    next: 'Use --replace to move the existing state into a subdirectory, or --state to restore into another directory.',
  })
}

/** An unused name such as `replaced-2026-11-23T01-02-03Z`. */
function asideName(directory: string, time: Date): string {
  const name = `${ASIDE}${time
    .toISOString()
    .replace(/\.\d+Z$/, 'Z')
    .replaceAll(':', '-')}`
  for (let count = 1; ; count++) {
    const tried = count === 1 ? name : `${name}-${count}`
    if (lstatSync(join(directory, tried), { throwIfNoEntry: false }) === undefined) return tried
  }
}

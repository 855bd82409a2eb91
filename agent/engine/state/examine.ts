/** Read-only checks of a stopped agent's state directory, for `agent doctor`. */
import { constants, existsSync, lstatSync, statSync } from 'node:fs'
import { join } from 'node:path'
import { DatabaseSync } from 'node:sqlite'
import { AgentError, reasonOf } from '../../base/error.ts'
import { databaseFiles, RESTORING } from './directory.ts'
import { freeBytesOf } from './disk.ts'
import { ownerOf } from './owner.ts'
import { refuseNewer } from './upgrade.ts'

const OPEN_TO_WRITERS = constants.S_IWGRP | constants.S_IWOTH

export type StateFinding = { id: string; state: 'ok' | 'warning' | 'failed'; message: string; next?: string }

export function examineState(directory: string): StateFinding[] {
  // SQLite follows links and creates files. Root may have found the directory missing or empty a moment ago.
  if (process.getuid?.() === 0 && !isRootsOwn(directory)) return []
  const findings: StateFinding[] = []
  if (existsSync(join(directory, RESTORING))) {
    const next = 'Run `agent restore` again with the same file to resume.'
    const message = `restoring a backup into ${directory} did not finish`
    findings.push({ id: 'restore.unfinished', state: 'failed', message, next })
  }
  // SQLite cannot even read without room for the index of its log, and would report an I/O error.
  if (freeBytesOf(directory) === 0) return findings
  const databases = databaseFiles(directory)
  const found = databases.flatMap((name) => examineDatabase(join(directory, name)) ?? [])
  if (found.length > 0 || databases.length === 0) return [...findings, ...found]
  return [
    ...findings,
    { id: 'database', state: 'ok', message: `${databases.length} databases passed the integrity check` },
  ]
}

function isRootsOwn(directory: string): boolean {
  return ownerOf(directory, { mustExist: true }) === undefined && (statSync(directory).mode & OPEN_TO_WRITERS) === 0
}

function examineDatabase(path: string): StateFinding | undefined {
  const companions = ['-journal', '-wal', '-shm'].map((suffix) => `${path}${suffix}`)
  const odd = companions.find((one) => lstatSync(one, { throwIfNoEntry: false })?.isFile() === false)
  if (odd !== undefined) return corrupt(odd, 'it is not a regular file')
  // Check this first, because opening the database recovers the log.
  const log = statSync(`${path}-wal`, { throwIfNoEntry: false })
  let db: DatabaseSync | undefined
  try {
    db = new DatabaseSync(path, { readOnly: true })
    if (db.prepare("SELECT 1 FROM sqlite_master WHERE type = 'view' COLLATE NOCASE").get())
      return corrupt(path, 'it has a view, which no agent creates')
    const { quick_check } = db.prepare('PRAGMA quick_check(1)').get() as { quick_check: string }
    if (quick_check !== 'ok') return corrupt(path, quick_check)
    refuseNewer(db, path)
  } catch (error) {
    if (!(error instanceof AgentError)) return corrupt(path, reasonOf(error))
    return { id: 'state.newer', state: 'failed', message: error.message, next: error.next ?? '' }
  } finally {
    db?.close()
  }
  if (log === undefined || log.size === 0) return undefined
  return {
    id: 'database.unclean',
    state: 'warning',
    message: `the agent is still starting, or did not shut down cleanly: ${path} has an unrecovered write-ahead log`,
    next: 'Nothing is lost: the agent recovers it when it next starts. If this happens again, check `sudo journalctl -u undernet`.',
  }
}

function corrupt(path: string, reason: string): StateFinding {
  return {
    id: 'database.corrupt',
    state: 'failed',
    message: `${path} is damaged: ${reason}`,
    next: 'Start the agent: it sets a damaged database aside, and rebuilds it from its spare. Check the disk, too.',
  }
}

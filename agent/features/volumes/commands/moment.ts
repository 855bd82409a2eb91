/** Reads times as people type them, and finds the snapshot that they mean by `db@before-upgrade`, `db@nas` or `--at yesterday`. A time without a zone is local. */

import { AgentError } from '../../../base/error.ts'
import { parseDuration } from '../../../tools/config/quantities.ts'
import type { VolumeView } from '../schemas.ts'

const DATE =
  /^(yesterday|today|\d{4}-\d\d-\d\d)?(?:(?:^|[ T])(\d\d?)(:\d\d(?::\d\d)?)(?:(?<=:\d\d:\d\d)(\.\d{1,9}))?(Z|[+-]\d\d:\d\d)?)?$/

export const MOMENT_HELP = 'a named snapshot, a branch, or a time: 10m, 3h, yesterday, 14:00, "2026-12-24 14:00"'

export type SnapshotView = VolumeView['snapshots'][number]

/** Splits `NAME@WHAT`. `at` is the value of --at. @throws {AgentError} `usage` if both are given */
export function splitRef(text: string, at?: string): { ref: string; what: string | undefined } {
  const [ref = '', ...rest] = text.split('@')
  if (rest.length > 0 && at !== undefined) throw new AgentError('usage', `give either ${text} or --at, not both`)
  return { ref, what: rest.length > 0 ? rest.join('@') : at }
}

/** A snapshot's own name, or else a label or a branch, which members choose. @throws {AgentError} `usage` if it is both */
export function snapshotNamed({ ref, snapshots, branches }: VolumeView, what: string): SnapshotView | undefined {
  const exact = snapshots.find(({ name }) => name === what)
  if (exact !== undefined) return exact
  const labelled = snapshots.find(({ label }) => label === what)
  const branch = branches.find(({ name }) => name === what)?.snapshot
  if (labelled !== undefined && branch !== undefined && labelled.name !== branch)
    throw new AgentError('usage', `${ref}@${what} is both a named snapshot and a branch`, {
      next: `Write ${ref}@${labelled.name} for the snapshot, or ${ref}@${branch} for the branch.`,
    })
  return labelled ?? snapshots.find(({ name }) => name === branch)
}

/** Without `what`, the newest. A time means the last snapshot before it that an online member has. @throws {AgentError} `not-found` */
export function snapshotAt(volume: VolumeView, what: string | undefined, now = new Date()): SnapshotView {
  const named = what === undefined ? undefined : snapshotNamed(volume, what)
  const timeMs = what === undefined ? Number.POSITIVE_INFINITY : spanOf(what, now)?.toMs
  // A snapshot may be named after the day on which it was taken.
  if (named !== undefined && (timeMs === undefined || showTime(named.takenMs).slice(0, 10) === what)) return named
  if (named !== undefined)
    throw new AgentError('usage', `${volume.ref}@${what} is both a time and the name of a snapshot`, {
      next: `Write ${volume.ref}@${named.name} for the snapshot, or give the time in full, as in "${showTime(now.getTime())}".`,
    })
  const next = `\`agent volume show ${volume.ref}\` lists its snapshots.`
  if (timeMs === undefined)
    throw new AgentError('not-found', `${volume.ref} has no snapshot ${JSON.stringify(what)}`, {
      next: `Give ${MOMENT_HELP}. ${next}`,
    })
  const online = volume.snapshots.filter(({ isMain, holders }) => isMain && holders.some(({ isOnline }) => isOnline))
  const found = online.find(({ takenMs }) => takenMs <= timeMs)
  if (found !== undefined) return found
  const oldest = online.at(-1)
  if (oldest === undefined)
    throw new AgentError('not-found', `no machine that is online has a copy of ${volume.ref}`, { next })
  throw new AgentError('not-found', `the oldest snapshot of ${volume.ref} is from ${showTime(oldest.takenMs)}`, {
    next,
  })
}

/** `2026-12-24 14:00:05`, which `snapshotAt` accepts. */
export function showTime(timeMs: number): string {
  const shifted = new Date(timeMs - new Date(timeMs).getTimezoneOffset() * 60_000)
  return shifted.toISOString().slice(0, 19).replace('T', ' ')
}

/** The first and the last millisecond of the day or second that the text names; undefined if it is no time. */
export function spanOf(text: string, now: Date): { fromMs: number; toMs: number } | undefined {
  const agoMs = durationOf(text.replace(/ ago$/, ''))
  if (agoMs !== undefined) return { fromMs: now.getTime() - agoMs, toMs: now.getTime() - agoMs }
  const [match, day, hour, rest, fraction = '', zone = ''] = DATE.exec(text) ?? []
  if (!match) return undefined
  const relative = new Date(now.getFullYear(), now.getMonth(), now.getDate() - Number(day === 'yesterday'), 12)
  const date = day?.includes('-') ? day : showTime(relative.getTime()).slice(0, 10)
  // Date takes February 30 for a day in March.
  if (new Date(date).toJSON()?.slice(0, 10) !== date) return undefined
  const at = (time: string) => new Date(`${date}T${time}${fraction}${zone}`).getTime()
  const fromMs = at(hour === undefined ? '00:00' : `${hour.padStart(2, '0')}${rest}`)
  const toMs = hour === undefined ? at('23:59:59.999') : fromMs + (fraction === '' ? 999 : 0)
  return Number.isNaN(fromMs) ? undefined : { fromMs, toMs }
}

/** Undefined for anything else, which may be a date or a snapshot's name. `0` is such a name. */
function durationOf(text: string): number | undefined {
  try {
    return text === '0' ? undefined : parseDuration(text)
  } catch {
    return undefined
  }
}

/**
 * Logs to the systemd journal with its native protocol (https://systemd.io/JOURNAL_NATIVE_PROTOCOL/). Each entry has a priority, a readable message
 * and structured fields, so `journalctl UNDERNET_EVENT=peer.refused UNDERNET_PEER_ID=12D3...` finds it.
 *
 * If journald is restarting or an entry is too large, the entry goes to stderr with a priority prefix instead, so it is late rather than lost.
 */
import { fstatSync } from 'node:fs'
import type { LogLines } from '../../base/log.ts'
import { printable } from '../../base/printable.ts'
import { openDatagrams, type Send } from './datagrams.ts'

const JOURNAL_SOCKET = '/run/systemd/journal/socket'
const STDERR = 2
/** As in <syslog.h>. */
const PRIORITIES: Readonly<Record<string, number>> = { error: 3, warn: 4, info: 6, debug: 7 }
/** journald limits field names to 64 characters. No event comes close to FIELDS_MAX. */
const NAME_LENGTH_MAX = 64
const FIELDS_MAX = 64

type Environment = Readonly<Record<string, string | undefined>>
type Entry = { level: string; msg?: string; err?: { message?: string; stack?: string } } & Record<string, unknown>

/** A log destination if stderr is connected to the journal, otherwise undefined. */
export function openJournal(
  identifier: string,
  env: Environment = process.env,
  socket = JOURNAL_SOCKET,
): LogLines | undefined {
  if (!isJournal(env)) return undefined
  let send: Send
  try {
    send = openDatagrams(socket)
  } catch {
    send = () => false
  }
  return {
    write(line) {
      const entry = JSON.parse(line) as Entry
      if (!send(journalEntry(entry, identifier))) process.stderr.write(`<${priorityOf(entry)}>${line}`)
    },
  }
}

/** JOURNAL_STREAM identifies the stderr that systemd set up. A shell may have redirected it since. */
function isJournal({ JOURNAL_STREAM }: Environment): boolean {
  const { dev, ino } = fstatSync(STDERR)
  return JOURNAL_STREAM === `${dev}:${ino}`
}

/** Encodes an entry in the native protocol. */
export function journalEntry({ level, msg = '', err, ...fields }: Entry, identifier: string): Buffer {
  // journald adds its own timestamp.
  const logged = Object.entries(fields)
    .filter(([key]) => key !== 'time')
    .slice(0, FIELDS_MAX)
  const words = logged.map(([key, value]) => `${key}=${textOf(value)}`)
  const why = err?.stack ?? err?.message
  return Buffer.concat([
    field('PRIORITY', String(priorityOf({ level }))),
    field('SYSLOG_IDENTIFIER', identifier),
    field('MESSAGE', [[msg, ...words].join(' '), ...(why?.split('\n') ?? [])].map(printable).join('\n')),
    field('UNDERNET_EVENT', msg),
    ...(err?.message === undefined ? [] : [field('UNDERNET_REASON', err.message)]),
    ...logged.map(([key, value]) => field(fieldName(key), textOf(value))),
  ])
}

function priorityOf({ level }: Pick<Entry, 'level'>): number {
  return PRIORITIES[level] ?? 6
}

function textOf(value: unknown): string {
  return typeof value === 'string' ? value : (JSON.stringify(value) ?? '')
}

/** `peerId` is UNDERNET_PEER_ID. */
function fieldName(key: string): string {
  const name = key.replace(/([a-z0-9])([A-Z])/g, '$1_$2').toUpperCase()
  return `UNDERNET_${name.replace(/[^A-Z0-9_]/g, '_')}`.slice(0, NAME_LENGTH_MAX)
}

/** Multi-line values are length-prefixed, so that untrusted text cannot inject a field. */
function field(name: string, value: string): Buffer {
  if (!value.includes('\n')) return Buffer.from(`${name}=${value}\n`)
  const bytes = Buffer.from(value)
  const length = Buffer.alloc(8)
  length.writeBigUInt64LE(BigInt(bytes.byteLength))
  return Buffer.concat([Buffer.from(`${name}\n`), length, bytes, Buffer.from('\n')])
}

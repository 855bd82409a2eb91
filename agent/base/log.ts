/**
 * The agent's log: JSON lines on stderr, readable lines on a terminal, or journal entries (system/systemd/journal.ts). An entry is an event name
 * (`noun.verbed`, `noun.verb_failed`) with fields, written once where the event is handled. Secrets are never logged.
 */
import { Writable } from 'node:stream'
import { styleText } from 'node:util'
import { destination, type Logger, type LoggerOptions, levels, pino } from 'pino'
import { printable } from './printable.ts'

/** Longer than any host name and most paths. */
const URL_LENGTH_MAX = 300
/** Others choose some values, such as host names and reasons. A stack needs more room. */
const LENGTH_MAX = { field: 1_000, stack: 4_000 }
/** For each event, since others can cause many at will. Metrics count all of them. */
const ENTRIES_PER_MINUTE_MAX = 100

export type Log = Pick<Logger, 'debug' | 'info' | 'warn' | 'error'>
export type LogLevel = 'debug' | 'info' | 'warn' | 'error' | 'silent'

/** Takes pino's lines. */
export type LogLines = { write(line: string): void }
type Told = {
  /** Receives the lines, if present. */
  journal?: LogLines | undefined
  terminal?: boolean
  onEntry?: (level: string, event: string) => void
}

/** The daemon's logger. Its level can be changed at run time (`log.level = 'debug'`). `onEntry` is called for each entry. */
export function makeLog(level: LogLevel, { journal, terminal = process.stderr.isTTY, onEntry }: Told = {}): Logger {
  const options: LoggerOptions = {
    level,
    hooks: { logMethod: counting(onEntry), streamWrite: (line) => withShortFields(withoutPasses(line)) },
    base: null,
    timestamp: pino.stdTimeFunctions.isoTime,
    formatters: { level: (label: string) => ({ level: label }) },
    serializers: { url: shownUrl },
  }
  if (journal) return pino(options, journal)
  return terminal ? pino(options, readable()) : pino(options, destination({ fd: 2, sync: true }))
}

/** Works on the finished line, so that it covers errors and nested values, and `shownUrl` sees a whole URL. */
function withShortFields(line: string): string {
  if (line.length <= LENGTH_MAX.field) return line
  const shortened = (key: string, value: unknown) => {
    const max = key === 'stack' ? LENGTH_MAX.stack : LENGTH_MAX.field
    return typeof value === 'string' && value.length > max ? `${value.slice(0, max).toWellFormed()}…` : value
  }
  return `${JSON.stringify(JSON.parse(line), shortened)}\n`
}

/** Reduces a `url` field to host and port, or to the path of a local request. Credentials, queries and remote paths may contain secrets. */
function shownUrl(url: string): string {
  const [, host, path = ''] = /^(?:[a-z][a-z\d+.-]*:\/\/(?:[^/?#]*@)?([^/?#]*))?([^?#]*)/i.exec(url) ?? []
  // With a slash in a password, what looks like the host is the login.
  if (host !== undefined && url.slice(url.indexOf(host) + host.length).includes('@') && host.includes(':')) return '…'
  const shown = host ?? (path.startsWith('/') ? path : path.slice(path.lastIndexOf('@') + 1))
  return shown.slice(0, URL_LENGTH_MAX)
}

/** Hides the secret repository names of jobs (oci/serve/passes.ts), which errors quote. */
function withoutPasses(text: string): string {
  return text.replace(/pass-[0-9a-f]{32}/g, 'pass-…')
}

/** The event name is the second argument of a log call. */
function counting(onEntry: Told['onEntry']): NonNullable<NonNullable<LoggerOptions['hooks']>['logMethod']> {
  const counts = new Map<string, number>()
  let sinceMs = performance.now()
  return function logMethod(args, method, level) {
    const [, second] = args as unknown[]
    const event = typeof second === 'string' ? second : ''
    onEntry?.(levels.labels[level] ?? String(level), event)
    if (this.level === 'debug') return method.apply(this, args)
    if (performance.now() - sinceMs > 60_000) {
      counts.clear()
      sinceMs = performance.now()
    }
    const count = counts.get(event) ?? 0
    counts.set(event, count + 1)
    if (count < ENTRIES_PER_MINUTE_MAX) method.apply(this, args)
    else if (count === ENTRIES_PER_MINUTE_MAX) method.call(this, { of: event }, 'log.rate_limited')
  }
}

const COLOURS = { debug: 'gray', info: 'green', warn: 'yellow', error: 'red' } as const

/** Turns pino's JSON lines into `15:04:05 info  peer.connected peerId=12D3... rttMs=3`. */
function readable(): Writable {
  return new Writable({
    write(line: Buffer, _encoding, done) {
      process.stderr.write(readableLine(line.toString()))
      done()
    },
  })
}

/** One entry; below it the stack of an error, if there is one. */
export function readableLine(line: string): string {
  const { level, time, msg, err, ...fields } = JSON.parse(line) as {
    level: keyof typeof COLOURS
    time: string
    msg?: string
    err?: { message?: string; stack?: string }
  }
  const words = Object.entries(fields).map(
    ([key, value]) => `${key}=${typeof value === 'string' ? value : JSON.stringify(value)}`,
  )
  const label = styleText(COLOURS[level] ?? 'gray', level.padEnd(5), { stream: process.stderr })
  // Some fields quote what a peer wrote.
  const lines = [[msg ?? '', ...words].join(' '), ...(err?.stack ?? err?.message ?? '').split('\n')].map(printable)
  return `${time.slice(11, 19)} ${label} ${lines.filter((one) => one !== '').join(`\n${' '.repeat(15)}`)}\n`
}

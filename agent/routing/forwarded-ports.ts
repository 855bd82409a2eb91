/**
 * The networks that each local port has led to, at any address. A page outlives the forward that loaded it, and the agent too, and must not pass
 * for a page of this machine then (web-pages.ts).
 */
import { reasonOf } from '../error.ts'
import type { Log } from '../log.ts'
import { type Database, migrate } from '../state/database.ts'

const DAY_MS = 24 * 3_600_000
/** After this long without a connection, the next start forgets a port, so that it can serve another network. */
const UNUSED_DAYS_MAX = 30

const STEPS = [
  `CREATE TABLE forwarded_ports (
     port INTEGER NOT NULL,
     network TEXT NOT NULL,
     day INTEGER NOT NULL,
     PRIMARY KEY (port, network)
   ) STRICT;`,
]

export class ForwardedPorts {
  readonly #db: Database
  readonly #log: Log
  /** By network name and port, the day of the last connection. */
  readonly #days = new Map<string, Map<number, number>>()

  constructor(db: Database, log: Log) {
    migrate(db, 'forwarded-ports', STEPS)
    this.#db = db
    this.#log = log
    const rows = db.prepare('SELECT * FROM forwarded_ports WHERE day >= ?').all(today() - UNUSED_DAYS_MAX)
    for (const { port, network, day } of rows as { port: number; network: string; day: number }[])
      this.#daysOf(network).set(port, day)
  }

  /** Call before a connection to the port gets anything from the network. */
  note(port: number, network: string): void {
    const [days, day] = [this.#daysOf(network), today()]
    if (days.get(port) === day) return
    days.set(port, day)
    try {
      this.#db.prepare('DELETE FROM forwarded_ports WHERE day < ?').run(day - UNUSED_DAYS_MAX)
      this.#db.prepare('REPLACE INTO forwarded_ports VALUES (?, ?, ?)').run(port, network, day)
    } catch (error) {
      // A full disk must not stop a forward.
      this.#log.warn({ port, reason: reasonOf(error) }, 'forward.not_saved')
    }
  }

  /** Whether that port, or by default any, has led to a network other than this one. */
  hasLedBeyond(network: string, port?: number): boolean {
    return this.#days.entries().some(([other, days]) => other !== network && (port === undefined || days.has(port)))
  }

  #daysOf(network: string): Map<number, number> {
    const days = this.#days.get(network) ?? new Map<number, number>()
    this.#days.set(network, days)
    return days
  }
}

function today(): number {
  return Math.floor(Date.now() / DAY_MS)
}

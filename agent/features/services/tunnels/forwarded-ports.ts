/**
 * The networks that each local port has led to. A page outlives the forward that loaded it, and the agent too, and must not pass
 * for a page of this machine then (web-pages.ts).
 */
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { type Database, migrate } from '../../../engine/state/database.ts'

const LOOPBACK = /^(?:(?:::ffff:)?127\.|::1$)/
const DAY_MS = 24 * 3_600_000
/** After this long without a connection, the next start forgets a port, so that it can serve another network. */
const UNUSED_DAYS_MAX = 30

const STEPS = [
  `CREATE TABLE forwarded_ports (
     network TEXT NOT NULL,
     place ANY NOT NULL,
     day INTEGER NOT NULL,
     PRIMARY KEY (network, place)
   ) STRICT;`,
]

/** A port, or any port at an address other than loopback. */
type Place = number | 'lan'

export class ForwardedPorts {
  readonly #db: Database
  readonly #log: Log
  /** By network name and place, the day of the last connection. */
  readonly #days = new Map<string, Map<Place, number>>()

  constructor(db: Database, log: Log) {
    migrate(db, 'forwarded-ports', STEPS)
    this.#db = db
    this.#log = log
    const rows = db.prepare('SELECT * FROM forwarded_ports WHERE day >= ?').all(today() - UNUSED_DAYS_MAX)
    for (const { network, place, day } of rows as { network: string; place: Place; day: number }[])
      this.#daysOf(network).set(place, day)
  }

  /** Call before a connection to that local address gets anything from the network. */
  note(port: number, network: string, address: string): void {
    this.#note(network, port)
    if (!LOOPBACK.test(address)) this.#note(network, 'lan')
  }

  /** Whether that place, or by default any, has led to a network other than this one. */
  hasLedBeyond(network: string, place?: Place): boolean {
    return this.#days.entries().some(([other, days]) => other !== network && (place === undefined || days.has(place)))
  }

  #note(network: string, place: Place): void {
    const [days, day] = [this.#daysOf(network), today()]
    if (days.get(place) === day) return
    days.set(place, day)
    try {
      this.#db.prepare('DELETE FROM forwarded_ports WHERE day < ?').run(day - UNUSED_DAYS_MAX)
      this.#db.prepare('REPLACE INTO forwarded_ports VALUES (?, ?, ?)').run(network, place, day)
    } catch (error) {
      // A full disk must not stop a forward.
      this.#log.warn({ reason: reasonOf(error) }, 'forward.not_saved')
    }
  }

  #daysOf(network: string): Map<Place, number> {
    const days = this.#days.get(network) ?? new Map<Place, number>()
    this.#days.set(network, days)
    return days
  }
}

function today(): number {
  return Math.floor(Date.now() / DAY_MS)
}

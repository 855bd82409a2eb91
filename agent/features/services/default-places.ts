/**
 * The network of each configured service that names none: the default network at the time when the service first had one. It stays there. Once
 * this node has left that network, the service is offered nowhere, since the members of the next default network were never meant to reach it.
 */
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import { type Database, durably, migrate } from '../../engine/state/database.ts'

/** `network` is an id, or null after leaving. */
const STEPS = ['CREATE TABLE default_places (service TEXT PRIMARY KEY, network TEXT) STRICT;']

type Networks = Pick<RunningNetworks, 'byDefault'>

export class DefaultPlaces {
  readonly #db: Database
  readonly #networks: Networks

  constructor(db: Database, networks: Networks) {
    migrate(db, 'default-places', STEPS)
    this.#db = db
    this.#networks = networks
  }

  /** Places the new ones among these services, and forgets all others. */
  keep(services: readonly string[]): void {
    const [placed, meant] = [this.#all(), this.#networks.byDefault()]
    const gone = [...placed.keys()].filter((one) => !services.includes(one))
    const added = meant === undefined ? [] : services.filter((one) => !placed.has(one))
    if (gone.length + added.length === 0) return
    durably(this.#db, () => {
      for (const one of gone) this.#db.prepare('DELETE FROM default_places WHERE service = ?').run(one)
      for (const one of added)
        this.#db.prepare('INSERT OR IGNORE INTO default_places VALUES (?, ?)').run(one, meant?.id ?? null)
    })
  }

  /** The name of a service's network, unless this node has left it. Only leaving changes the default network. */
  of(service: string): string | undefined {
    const meant = this.#networks.byDefault()
    return this.#all().get(service) === meant?.id ? meant?.name : undefined
  }

  forget(id: string): void {
    this.#db.prepare('UPDATE default_places SET network = NULL WHERE network = ?').run(id)
  }

  #all(): Map<string, string | null> {
    const rows = this.#db.prepare('SELECT service, network FROM default_places').all()
    return new Map((rows as { service: string; network: string | null }[]).map((row) => [row.service, row.network]))
  }
}

/** A configured forward stays in its network in the same way, under a name that no service can have. */
export function forwardPlace(name: string): string {
  return `forward ${name}`
}

/** What the user has chosen for the VPN, and the paths that must outlast a restart of the agent. */
import { randomBytes } from 'node:crypto'
import { type Database, durably, migrate } from '../../engine/state/database.ts'
import type { Place, Wanted } from '../../system/helpers/vpn/wanted.ts'

const STEPS = ['CREATE TABLE vpn (name TEXT PRIMARY KEY, json TEXT NOT NULL) STRICT']

export type Offer = { subnet: string; as?: string }
/** `key` is WireGuard's public key, in base64. */
export type Guest = { name: string; key: string }
/** For a network in which the VPN is up. */
export type Choice = { ipv4: boolean; offers: Offer[]; isExit: boolean; guests: Guest[] }

export type Choices = {
  /** By the network's id. */
  networks: Record<string, Choice>
  /** The same for networks in which it has been taken down, so that guests keep their keys. */
  earlier?: Record<string, Choice>
  exit?: { network: string; peerId: string } | undefined
}

export type Hole = Wanted['holes'][number]
/** `route` has the peer ids of the source, the relays and the target. */
export type Circuit = { network: string; route: string[] }
export type Relayed = Circuit & { sides: Wanted['circuits'][number]; untilMs: number }

export type Paths = {
  /** By the peer's id. */
  links: Record<string, { hole?: Hole | undefined; carried: { place: Place; circuit: Circuit }[] }>
  relayed: Relayed[]
}

type Values = {
  /** WireGuard's, in base64. It is not derived from the node key, because the kernel shows it to root. */
  privateKey: string
  choices: Choices
  paths: Paths
}

export class Settings {
  readonly #db: Database
  readonly #values: Partial<Values>

  constructor(db: Database) {
    migrate(db, 'vpn', STEPS)
    this.#db = db
    const rows = db.prepare('SELECT name, json FROM vpn').all()
    this.#values = Object.fromEntries(rows.map(({ name, json }) => [name, JSON.parse(String(json))]))
  }

  get choices(): Choices {
    return this.#values.choices ?? { networks: {} }
  }

  get paths(): Paths {
    return this.#values.paths ?? { links: {}, relayed: [] }
  }

  /** Created on first use, and then kept, since guests know its public key. */
  privateKey(): string {
    return this.#values.privateKey ?? this.set('privateKey', randomBytes(32).toString('base64'))
  }

  set<Name extends keyof Values>(name: Name, value: Values[Name]): Values[Name] {
    const json = JSON.stringify(value)
    if (json !== JSON.stringify(this.#values[name]))
      durably(this.#db, () => this.#db.prepare('INSERT OR REPLACE INTO vpn VALUES (?, ?)').run(name, json))
    this.#values[name] = value
    return value
  }
}

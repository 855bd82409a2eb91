/**
 * Which members of a closed network this node has found offline, and since when. It is stored, because after a restart peers hand back a dead
 * member's last announcement for as long as its lease runs.
 */

import { reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import type { NodeView } from '../catalog/nodes.ts'
import { type Database, migrate, transaction } from '../state/database.ts'

/** After a start, how long the first sync with a member may take, through a relay if need be. */
const SEARCH_MS_MAX = 15_000

/** Of an announcement in a small network, where a live member soon connects or renews it. Longer ones are believed. */
const SHORT_LEASE_MS = 60_000

const STEPS = ['CREATE TABLE absences (peer TEXT PRIMARY KEY, since INTEGER NOT NULL, expires INTEGER NOT NULL) STRICT']

/** `expires` identifies the announcement that the member left behind; 0 if none. */
type Absence = { since: number; expires: number }
/** `unknown`: this node has only just started, and has no news of the member since. */
export type Standing = 'online' | 'offline' | 'unknown' | 'left'

type Network = {
  readonly self: string
  readonly db: Database
  readonly log: Log
  readonly members: { list(): { peerId: string }[] }
  readonly nodes: { get(peerId: string): Pick<NodeView, 'expires'> | undefined }
  readonly catchingUp: { readonly expectsOffers: boolean }
  stateOf(peerId: string): 'here' | 'away' | 'left'
  /** Undefined unless the member is connected. */
  memberOf(peerId: string): unknown
}

export class Absences {
  readonly #network: Network
  readonly #hasSynced: () => boolean
  readonly #absent = new Map<string, Absence>()
  readonly #startedMs = performance.now()
  readonly #startedWallMs = Date.now()

  constructor(network: Network, hasSynced: () => boolean) {
    const { db } = network
    this.#network = network
    this.#hasSynced = hasSynced
    migrate(db, 'absences', STEPS)
    for (const { peer, since, expires } of db.prepare('SELECT * FROM absences').all())
      this.#absent.set(String(peer), { since: Number(since), expires: Number(expires) })
  }

  /** The sender of this announcement has disconnected, so it no longer shows that the member is online. */
  noteGone({ peerId, expires }: Pick<NodeView, 'peerId' | 'expires'>): void {
    this.#change([[peerId, { since: Date.now(), expires }]])
  }

  isOutdated({ peerId, expires }: Pick<NodeView, 'peerId' | 'expires'>): boolean {
    return this.#absent.get(peerId)?.expires === expires
  }

  /** For another member. A connection counts too, because a wrong clock hides the member's presence. */
  standingOf(peerId: string): Standing {
    if (this.#network.memberOf(peerId) !== undefined) return 'online'
    const state = this.#network.stateOf(peerId)
    if (state === 'left') return state
    if (state === 'here') return this.#isHearsay(peerId) ? 'unknown' : 'online'
    return this.#absent.has(peerId) || !this.#searches() ? 'offline' : 'unknown'
  }

  /** Unlike `standingOf`, this gives a member that has only just appeared the benefit of the doubt. */
  isAbsent(peerId: string): boolean {
    return this.#absent.has(peerId) && this.standingOf(peerId) === 'offline'
  }

  /** Whether this node has yet to find out about some member. */
  get isUnsure(): boolean {
    return this.#ageMs < SHORT_LEASE_MS && this.#others().some((peerId) => this.standingOf(peerId) === 'unknown')
  }

  /** The members that are offline, each with the time at which this node noticed, in milliseconds since 1970. Stores what has changed. */
  update(): Map<string, number> {
    const offline = new Set(this.#others().filter((peerId) => this.standingOf(peerId) === 'offline'))
    const absence = { since: Date.now(), expires: 0 }
    this.#change([
      ...[...offline.difference(this.#absent)].map((peerId) => [peerId, absence] as const),
      ...[...this.#absent.keys()].filter((peerId) => !offline.has(peerId)).map((peerId) => [peerId] as const),
    ])
    return new Map(this.#absent.entries().map(([peerId, { since }]) => [peerId, since]))
  }

  #others(): string[] {
    const { members, self } = this.#network
    return members.list().flatMap(({ peerId }) => (peerId === self ? [] : peerId))
  }

  #searches(): boolean {
    if (this.#network.catchingUp.expectsOffers) return true
    return !this.#hasSynced() && this.#ageMs < SEARCH_MS_MAX
  }

  /** Whether the member announced itself before this node started, and so may have died unseen. */
  #isHearsay(peerId: string): boolean {
    const { expires = 0 } = this.#network.nodes.get(peerId) ?? {}
    return this.#ageMs < SHORT_LEASE_MS && expires - SHORT_LEASE_MS < this.#startedWallMs
  }

  get #ageMs(): number {
    return performance.now() - this.#startedMs
  }

  /** A peer id without an absence is forgotten. */
  #change(changes: readonly (readonly [peerId: string, absence?: Absence])[]): void {
    if (changes.length === 0) return
    const { db, log } = this.#network
    for (const [peerId, absence] of changes)
      if (absence === undefined) this.#absent.delete(peerId)
      else this.#absent.set(peerId, absence)
    try {
      transaction(db, () => {
        const put = db.prepare('REPLACE INTO absences VALUES (?, ?, ?)')
        const drop = db.prepare('DELETE FROM absences WHERE peer = ?')
        for (const [peerId, absence] of changes)
          if (absence === undefined) drop.run(peerId)
          else put.run(peerId, absence.since, absence.expires)
      })
    } catch (error) {
      // On a full disk, it holds until the agent restarts.
      log.warn({ reason: reasonOf(error) }, 'absences.save_failed')
    }
  }
}

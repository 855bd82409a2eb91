/**
 * This node's seats in failover groups, kept in the state database. As a supply, it holds back the start of a container until the node has
 * the lease, and adds the group to the instance's record.
 */
import { uptime } from 'node:os'
import { manifestCid } from '../../../../protocols/artifact/artifact.ts'
import { decodeApp } from '../../../../protocols/run/app.ts'
import type { Group } from '../../../../protocols/run/failover.ts'
import { type InstanceBody, type Slot, slotName } from '../../../../protocols/run/instance.ts'
import { untilAborted } from '../../../base/abort.ts'
import { AgentError } from '../../../base/error.ts'
import { type Database, durably, migrate } from '../../../engine/state/database.ts'
import type { Warning } from '../../../tools/api/schemas.ts'
import type { Grants } from '../host/grants.ts'
import type { Supplied, Supply } from '../host/supply.ts'
import { adoptionHint } from '../wants.ts'
import { type Ballot, Election } from './election.ts'

/** In one network. Each costs a request every five seconds, and up to two manifests. */
const SEATS_MAX = 128
/** Each takeover adds one to the epoch, which otherwise counts milliseconds. */
const TAKEOVERS_MAX = 1_000

const STEPS = [
  `CREATE TABLE failover_seats (
    network TEXT NOT NULL, id TEXT NOT NULL, fields TEXT NOT NULL, manifest BLOB, earlier BLOB, PRIMARY KEY (network, id)
  ) STRICT;`,
]

type Fields = Slot & {
  group: Group
  ballot: Ballot
  /** As the asker chose it. Any voter can raise that of the term. Older agents did not store it. */
  epoch?: number | undefined
  askedBy: string
  /** The asker of the second manifest. Older agents did not store it. */
  earlierBy?: string | undefined
  /** See `Assignment`. */
  authors?: readonly string[] | undefined
  earlierAuthors?: readonly string[] | undefined
  project: string | undefined
  /** Of the app's replicated volumes, by name. A namesake may appear before a takeover. */
  volumeIds?: [string, string][]
  /** The holder that was still running when this agent stopped. Until that or a witness answers, this node cannot tell what it wrote later. */
  left?: string | undefined
  /** Whether this node's instance in the slot belongs to the group. */
  hasInstance: boolean
}
type SeatDeps = {
  self: string
  grants: Pick<Grants, 'lapseOf' | 'memberOf'>
  isDrained(): boolean
  save(fields: Fields): void
}
type SeatsNetwork = { id: string; name: string; self: string; nameOf(peerId: string): string }
type Row = { fields: string; manifest: Uint8Array | null; earlier: Uint8Array | null }

/** Monotonic. Unlike `performance.now()`, it goes on while the machine sleeps, as the other voters' clocks do. */
export function nowMs(): number {
  return uptime() * 1_000
}

export class Seat {
  fields: Fields
  readonly election: Election
  /** By CID: the app that was deployed, then the one that a rollback returns to. None if this node only votes. */
  readonly manifests: ReadonlyMap<string, Uint8Array>
  /** The apps of the manifests, as supplies see them. */
  readonly standing: readonly Supplied[]
  readonly sinceMs = nowMs()
  /** Whether Podman answered, and had room, when this node last wanted to take over. */
  hasEngine = true
  /** The container that was last allowed to start. During an update, it is not the instance's yet. */
  started: string | undefined
  /** The container that waits for the lease, and so is not running. */
  waiting: string | undefined
  /** When a holder last asked this node for a lease. */
  heldMs = -Infinity
  isForgotten = false
  readonly #deps: SeatDeps
  #stepped = Promise.withResolvers<void>()

  constructor(fields: Fields, manifests: readonly Uint8Array[], deps: SeatDeps) {
    this.fields = fields
    this.manifests = new Map(manifests.map((one) => [manifestCid(one).toString(), one]))
    const { name, slot, askedBy, earlierBy = askedBy, group } = fields
    const common = { name, slot, container: group.id, earlier: undefined, replicated: new Map() }
    this.standing = manifests.map((one, at) => ({
      ...common,
      app: decodeApp(one),
      askedBy: at === 0 ? askedBy : earlierBy,
      authors: at === 0 ? fields.authors : fields.earlierAuthors,
    }))
    this.#deps = deps
    this.election = new Election({
      self: deps.self,
      group: fields.group,
      ballot: fields.ballot,
      nowMs: this.sinceMs,
      canRun: (app) => this.hasEngine && !deps.isDrained() && this.#mayTakeOver(app),
      save: (ballot) => this.store({ ballot }),
    })
  }

  /** That of the holder's instance. The asker answers for it, so a voter must not raise it above that of a later deployment. */
  get epoch(): number {
    const { epoch = 0 } = this.election.term ?? {}
    return Math.min(epoch, (this.fields.epoch ?? epoch) + TAKEOVERS_MAX)
  }

  /** The app with this CID, if this node has it. */
  asked(cid: string): Supplied | undefined {
    return this.standing[[...this.manifests.keys()].indexOf(cid)]
  }

  /**
   * An app whose asker has lost its grants is left to its holder, which may come back. If the holder is no member any more, the app is taken over but
   * not started (`Host.adopt`), since it would otherwise vanish.
   */
  #mayTakeOver(cid: string): boolean {
    const { grants } = this.#deps
    const asked = this.asked(cid)
    if (asked === undefined) return false
    return grants.lapseOf(asked) === undefined || grants.memberOf(this.election.term?.holder ?? '') === undefined
  }

  store(change: Partial<Fields>): void {
    this.#deps.save({ ...this.fields, ...change })
    this.fields = { ...this.fields, ...change }
  }

  /** Resolves once the condition holds or the seat is forgotten. */
  async until(condition: () => boolean, signal: AbortSignal): Promise<void> {
    while (!this.isForgotten && !condition()) await untilAborted(this.#stepped.promise, signal)
  }

  /** Has `until` look again. */
  wake(): void {
    this.#stepped.resolve()
    this.#stepped = Promise.withResolvers()
  }
}

export class Seats implements Supply {
  /** This machine is about to go down, so it is no standby. */
  isDrained = false
  readonly #db: Database
  readonly #network: SeatsNetwork
  readonly #grants: SeatDeps['grants']
  /** By the group's id, oldest first. */
  readonly #seats = new Map<string, Seat>()

  constructor(db: Database, network: SeatsNetwork, grants: SeatDeps['grants']) {
    this.#db = db
    this.#grants = grants
    this.#network = network
    const rows = db.prepare('SELECT * FROM failover_seats WHERE network = ? ORDER BY rowid').all(network.id) as Row[]
    for (const { fields, manifest, earlier } of rows) {
      const stored = JSON.parse(fields) as Fields
      const manifests = [manifest, earlier].filter((one) => one !== null)
      this.#seat({ epoch: stored.ballot.term?.epoch, ...stored }, manifests)
    }
  }

  /** Creates the table, and returns what `Part` needs in order to forget a network. */
  static open(db: Database): { networks(): string[]; forget(network: string): void } {
    migrate(db, 'failover', STEPS)
    const networks = db.prepare('SELECT DISTINCT network FROM failover_seats')
    return {
      networks: () => networks.all().map(({ network }) => String(network)),
      forget: (network) => void db.prepare('DELETE FROM failover_seats WHERE network = ?').run(network),
    }
  }

  list(): Seat[] {
    return [...this.#seats.values()]
  }

  get isFull(): boolean {
    return this.#seats.size >= SEATS_MAX
  }

  get(id: string): Seat | undefined {
    return this.#seats.get(id)
  }

  at(slot: Slot): Seat[] {
    return this.list().filter(({ fields }) => slotName(fields) === slotName(slot))
  }

  /** The seat that this node's instance belongs to. */
  guarding(slot: Slot): Seat | undefined {
    return this.at(slot).find(({ fields }) => fields.hasInstance)
  }

  /** The seats whose instances should run, and on the same node as this one's. The first leads, and the others follow it. */
  unitOf(seat: Seat): Seat[] {
    const { group, askedBy } = seat.fields
    const isRunning = ({ election }: Seat) => election.term?.wanted === 'running'
    if (group.unit === undefined || !isRunning(seat)) return [seat]
    return this.list()
      .filter((one) => one.fields.group.unit === group.unit && one.fields.askedBy === askedBy && isRunning(one))
      .sort((a, b) => (slotName(a.fields) < slotName(b.fields) ? -1 : 1))
  }

  /** The node of the seat's leader, if that is another than this one. Each instance has its own election, so they can end differently. */
  leaderAway(seat: Seat): string | undefined {
    const [leader = seat] = this.unitOf(seat)
    return leader === seat || leader.election.isHolder ? undefined : leader.election.term?.holder
  }

  /** @throws {AgentError} `limit`, `taken` */
  expectRoom({ id }: Group, replaced?: Seat): void {
    if (this.#seats.has(id)) throw new AgentError('taken', 'that failover group exists already')
    if (this.isFull && replaced === undefined) throw this.#fullError()
  }

  /** @throws {AgentError} as `expectRoom` */
  add(fields: Fields, manifests: readonly Uint8Array[]): Seat {
    this.expectRoom(fields.group)
    const [manifest = null, earlier = null] = manifests
    const insert = this.#db.prepare('INSERT INTO failover_seats VALUES (?, ?, ?, ?, ?)')
    durably(this.#db, () => insert.run(this.#network.id, fields.group.id, JSON.stringify(fields), manifest, earlier))
    return this.#seat(fields, manifests)
  }

  /** Ends the group without a majority. What is left of the seat tells that to the voters when they return, and can start nothing. */
  abandon(seat: Seat): void {
    const { term } = seat.election
    this.delete(seat)
    if (term === undefined) return
    const ballot = { term: { ...term, revision: term.revision + 1, wanted: 'ended' as const }, backs: term.holder }
    this.add({ ...seat.fields, ballot, hasInstance: false }, [])
  }

  delete(seat: Seat): void {
    if (seat.isForgotten) return
    const remove = this.#db.prepare('DELETE FROM failover_seats WHERE network = ? AND id = ?')
    durably(this.#db, () => remove.run(this.#network.id, seat.fields.group.id))
    this.#seats.delete(seat.fields.group.id)
    seat.isForgotten = true
    seat.wake()
  }

  /** The apps that this node may have to take over. */
  standing(): Supplied[] {
    return this.list().flatMap((seat) => seat.standing)
  }

  /** For the apps that this node stands by for, but would not start. */
  warnings(): Warning[] {
    return this.list().flatMap((seat) => {
      const {
        fields,
        election: { term },
      } = seat
      const asked = term?.wanted === 'running' && !fields.hasInstance ? seat.asked(term.app) : undefined
      const lapse = asked && this.#grants.lapseOf(asked)
      if (term === undefined || asked === undefined || lapse === undefined) return []
      return {
        code: 'failover.asker_lapsed',
        message: `this machine will not start ${fields.name} in ${this.#network.name} as its standby: ${lapse}`,
        next: adoptionHint(fields.name, asked.app, term.app, true),
      }
    })
  }

  /** The same supply, except that its sweep keeps what this node would need for a takeover. */
  keeping(supply: Supply): Supply {
    return {
      check: (...args) => supply.check?.(...args),
      prepare: (...args) => supply.prepare?.(...args),
      fill: async (...args) => await supply.fill?.(...args),
      beforeStart: async (...args) => await supply.beforeStart?.(...args),
      sweep: async (instances, signal) => await supply.sweep?.(() => [...instances(), ...this.standing()], signal),
    }
  }

  async beforeStart(instance: Supplied, signal: AbortSignal): Promise<void> {
    const seat = this.guarding(instance)
    if (seat === undefined) return
    seat.waiting = instance.container
    try {
      await seat.until(() => seat.election.hasLease(nowMs()) && this.leaderAway(seat) === undefined, signal)
      seat.started = instance.container
    } finally {
      seat.waiting = undefined
    }
  }

  describe(body: InstanceBody): InstanceBody {
    const seat = this.guarding(body)
    if (seat === undefined) return body
    const { election, fields, waiting } = seat
    const { from, handover } = (election.isHolder && election.term) || {}
    const origin = { ...(from && { from }), ...(handover !== undefined && { isHandover: true as const }) }
    const failover = { group: fields.group.id, standbys: election.standbys(nowMs()), ...origin }
    const leader = this.leaderAway(seat)
    if (waiting === undefined || (election.hasLease(nowMs()) && leader === undefined)) {
      const asked = seat.asked(body.app)
      // This explains why no standby is ready.
      const why = body.why ?? (asked && failover.standbys.length === 0 ? this.#grants.lapseOf(asked) : undefined)
      return { ...body, failover, ...(why && { why }) }
    }
    const { exitCode, ...rest } = body
    const why = leader
      ? `it follows the rest of ${fields.project} to ${this.#network.nameOf(leader)}`
      : `its machine keeps it stopped until it reaches most of the ${fields.group.voters.length} members that vote on its failover`
    return { ...rest, failover, state: 'waiting', why }
  }

  /** `agent ps` does not list a group that nobody runs, so this says whose they are. */
  #fullError(): AgentError {
    const byAsker = Map.groupBy(this.list(), ({ fields }) => fields.askedBy)
    const [askedBy = '', seats = []] = [...byAsker].sort(([, a], [, b]) => b.length - a.length)[0] ?? []
    const asker = this.#network.nameOf(askedBy)
    return new AgentError(
      'limit',
      `a machine takes part in the failover of at most ${SEATS_MAX} instances, and ${asker} deployed ${seats.length} of them`,
      { next: 'Run some apps without --failover. If `agent ps` does not list them, deny that member run:start.' },
    )
  }

  #seat(fields: Fields, manifests: readonly Uint8Array[]): Seat {
    const { id, self } = this.#network
    const update = this.#db.prepare('UPDATE failover_seats SET fields = ? WHERE network = ? AND id = ?')
    const save = (next: Fields) => void durably(this.#db, () => update.run(JSON.stringify(next), id, next.group.id))
    const seat = new Seat(fields, manifests, { self, grants: this.#grants, isDrained: () => this.isDrained, save })
    this.#seats.set(fields.group.id, seat)
    return seat
  }
}

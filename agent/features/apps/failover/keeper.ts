/**
 * Drives this node's elections, and makes its instances follow them: it takes over, stops a container whose lease has run out, and removes
 * one that has moved. Without seats it has no timer and sends nothing.
 */
import { setTimeout as delay } from 'node:timers/promises'
import { LEASE_MS, type Term, type Vote } from '../../../../protocols/run/failover.ts'
import { slotName } from '../../../../protocols/run/instance.ts'
import { withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { ClosedNetwork } from '../../../engine/networks/closed-network.ts'
import type { Directory, Placed } from '../directory.ts'
import type { Grants } from '../host/grants.ts'
import type { Host } from '../host/host.ts'
import type { Instance } from '../host/instance.ts'
import type { Hosts } from '../hosts.ts'
import type { Podman } from '../podman/podman.ts'
import type { Round } from './election.ts'
import { nowMs, type Seat, type Seats } from './seats.ts'

const TICK_MS = 250
/** Includes dialling. It also bounds the calls in flight, since rounds are seconds apart. */
const VOTE_MS_MAX = 10_000
/** A container without a lease has this long before it is killed, which is well before a standby may start. */
const FENCE_SECONDS = 3
/** With less on its disk, Podman may fail to create the container. */
const FREE_BYTES_MIN = 64 * 1024 * 1024
/** From the agent's start, for its first lease. */
const MEETING_MS_MAX = 20_000
/** Before a chore is done again. */
const AGAIN_MS = 1_000
/** Before a seat logs the same event again. */
const LOG_AGAIN_MS = 60_000
/** A seat whose holder has never called is left from a deployment that failed. */
const UNUSED_MS_MAX = 60 * 60_000

export type KeeperDeps = {
  network: ClosedNetwork
  directory: Directory
  podman: Podman
  host: Host
  seats: Seats
  grants: Pick<Grants, 'memberOf'>
}

export class Keeper implements Disposable {
  /** Slots that a request is changing. Their instances are left to it. */
  readonly busy = new Set<string>()
  readonly #deps: KeeperDeps
  readonly #stopping = new AbortController()
  readonly #chores = new Set<string>()
  /** What the record of each seat's instance was last told. */
  readonly #shown = new WeakMap<Seat, string>()
  readonly #logged = new WeakMap<Seat, { event: string; atMs: number }>()
  #hosts: Pick<Hosts, 'ask'> | undefined
  #timer: NodeJS.Timeout | undefined

  constructor(deps: KeeperDeps) {
    this.#deps = deps
  }

  open(hosts: Pick<Hosts, 'ask'>): void {
    this.#hosts = hosts
    this.tick()
  }

  [Symbol.dispose](): void {
    this.#stopping.abort()
    clearTimeout(this.#timer)
    for (const seat of this.#deps.seats.list()) {
      const { election, heldMs } = seat
      try {
        if (!election.isHolder && nowMs() - heldMs < LEASE_MS) seat.store({ left: election.term?.holder })
      } catch (error) {
        this.#deps.network.log.warn({ instance: slotName(seat.fields), reason: reasonOf(error) }, 'failover.failed')
      }
    }
  }

  /** Call after a seat has been added. */
  tick(): void {
    clearTimeout(this.#timer)
    const seats = this.#deps.seats.list()
    if (seats.length === 0 || this.#hosts === undefined || this.#stopping.signal.aborted) return
    this.#timer = setTimeout(() => this.tick(), TICK_MS).unref()
    for (const seat of seats) this.#step(seat)
  }

  /** Resolves once a handover is possible, or the agent has had its time to reach the voters after a start. */
  async awaitVoters(seat: Seat): Promise<void> {
    const { election, sinceMs } = seat
    const isPossible = () =>
      election.hasLease(nowMs()) && election.standbys(nowMs()).length > 0 && this.#isDispensable(seat)
    await seat
      .until(() => isPossible() || nowMs() - sinceMs > MEETING_MS_MAX, this.#stopping.signal)
      .catch(() => undefined)
  }

  /** Call once the seat's container has stopped. @throws {AgentError} `failed` */
  handOver(seat: Seat, to: string): void {
    if (!this.#isDispensable(seat))
      throw new AgentError('failed', 'without this machine, most of the members that vote on its failover would be off')
    if (this.busy.has(slotName(seat.fields)) || !seat.election.handOver(to, nowMs()))
      throw new AgentError(
        'failed',
        'it is being changed, or most of the members that vote on its failover do not answer',
      )
    this.#log(seat, 'failover.handed_over', { peerId: to })
    this.#step(seat)
  }

  /** Whether so many voters have been revoked or have left that no majority can form again. */
  isDeserted({ fields: { group } }: Seat): boolean {
    const staying = group.voters.filter((one) => this.#deps.network.members.get(one)?.hasLeft === false)
    return 2 * staying.length <= group.voters.length
  }

  /** Call before adding a seat. If none is free, drops those of groups whose asker could not form them today, and that no other member runs. */
  makeRoom(): void {
    const { seats } = this.#deps
    if (!seats.isFull) return
    for (const seat of seats.list()) {
      const { askedBy, hasInstance } = seat.fields
      if (!hasInstance && this.hasLapsed(seat) && this.#recordsOf(seat).every(({ peerId }) => peerId === askedBy))
        seats.delete(seat)
    }
  }

  /** Whether the member that formed the group could no longer do so here. */
  hasLapsed({ fields: { name, askedBy } }: Seat): boolean {
    const { network, grants } = this.#deps
    if (askedBy === network.self) return false
    const asker = grants.memberOf(askedBy)
    return asker === undefined || !network.membership.allows(asker, `run:start ${name}`)
  }

  /** Whether most voters are online without this one. */
  #isDispensable({ fields: { group } }: Seat): boolean {
    const { network } = this.#deps
    const staying = group.voters.filter((one) => one !== network.self && network.stateOf(one) === 'here')
    return 2 * staying.length > group.voters.length
  }

  #recordsOf({ fields: { name, group } }: Seat): Placed[] {
    return this.#deps.directory.of(name).filter(({ failover }) => failover?.group === group.id)
  }

  #step(seat: Seat, first?: () => void): void {
    if (seat.isForgotten || this.#stopping.signal.aborted) return
    try {
      // Before anything that needs the disk, which may be full.
      this.#fence(seat)
      first?.()
      this.#follow(seat)
      const round = seat.isForgotten ? undefined : seat.election.tick(nowMs())
      if (round !== undefined) this.#send(seat, round)
      this.#show(seat)
    } catch (error) {
      this.#log(seat, 'failover.failed', { reason: reasonOf(error) })
    }
    seat.wake()
  }

  #send(seat: Seat, round: Round): void {
    const { network } = this.#deps
    const { name, slot, group } = seat.fields
    const request = { op: 'vote', name, slot, group: group.id, call: { kind: round.kind, term: round.term } } as const
    const signal = withTimeout(VOTE_MS_MAX, this.#stopping.signal)
    for (const voter of group.voters) {
      const member = network.members.get(voter)
      if (voter === network.self || member === undefined || !network.allows(member.key, `run:host ${name}`)) continue
      this.#hosts?.ask(voter, request, 'vote', { signal }).then(
        ({ vote }) => this.#step(seat, () => count(seat, voter, round, vote)),
        // Silence is an answer too.
        () => undefined,
      )
    }
    // A standby without Podman must leave the takeover to another.
    if (seat.manifests.size > 0 && !seat.election.isHolder) this.checkEngine(seat)
  }

  /** Finds out whether this node could take over. */
  checkEngine(seat: Seat): void {
    this.#chore(seat, 'check', async () => {
      seat.hasEngine = await this.#deps.podman.engine().then(
        ({ freeDiskBytes }) => freeDiskBytes > FREE_BYTES_MIN,
        () => false,
      )
    })
  }

  /** The supervisor then tries to start the container again, and waits in `Seats.beforeStart`. */
  #fence(seat: Seat): void {
    const instance = this.#instanceOf(seat)
    const mustStop = () => seat.election.mustStop(nowMs()) || this.#deps.seats.leaderAway(seat) !== undefined
    if (instance === undefined || instance.pausedMs !== undefined || !mustStop()) return
    const { container: own, ended } = instance.assignment
    for (const container of new Set([own, seat.started ?? own])) {
      if (container === seat.waiting || (ended !== undefined && !this.busy.has(slotName(seat.fields)))) continue
      this.#chore(seat, `stop ${container}`, async () => {
        const { podman } = this.#deps
        await podman.find('POST', `/containers/${container}/stop`, { query: { timeout: FENCE_SECONDS } })
        // Podman returns at once if a slower stop is under way. The kill fails if the container has ended.
        if (mustStop()) await podman.call('POST', `/containers/${container}/kill`).catch(() => undefined)
        this.#log(seat, 'failover.lease_lost')
        instance.supervisor?.ended()
      })
    }
  }

  #follow(seat: Seat): void {
    const { host, seats } = this.#deps
    const { election, fields } = seat
    const { term, isHolder } = election
    if (this.busy.has(slotName(fields))) return
    const isOver = election.isOver(nowMs()) || this.#isObsolete(seat)
    const instance = this.#instanceOf(seat)
    const isOutdated = instance !== undefined && instance.assignment.epoch !== seat.epoch
    const leader = seats.leaderAway(seat)
    const isIdle =
      instance === undefined || instance.pausedMs !== undefined || seat.waiting === instance.assignment.container
    if (isOver && (!fields.hasInstance || (isHolder && term?.wanted === 'ended'))) {
      seats.delete(seat)
      if (fields.hasInstance) host.announce(fields)
    } else if (fields.hasInstance && (isOver || !isHolder || isOutdated)) {
      this.#chore(seat, 'change', async () => {
        await host.remove(fields, { withVolumes: false })
        seat.store({ hasInstance: false })
        this.#log(seat, 'failover.yielded', { peerId: term?.holder })
      })
    } else if (leader !== undefined && isIdle) election.handOver(leader, nowMs())
    else if (instance !== undefined) election.want(wishOf(instance), nowMs())
    else if (term?.wanted === 'running' && election.hasLease(nowMs())) {
      // A machine can be chosen just as it begins to go down.
      if (seats.isDrained) election.handOver(election.standbys(nowMs())[0] ?? '', nowMs())
      else this.#chore(seat, 'change', () => this.#takeOver(seat, term))
    }
  }

  async #takeOver(seat: Seat, { app, from }: Term): Promise<void> {
    const { epoch } = seat
    const { name, slot, project } = seat.fields
    const [manifest, askedBy] = [seat.manifests.get(app), seat.asked(app)?.askedBy]
    if (manifest === undefined || askedBy === undefined) return
    const [other = '', earlier] = [...seat.manifests].find(([cid]) => cid !== app) ?? []
    const wanted = { name, slot, epoch, manifest, askedBy, earlier, earlierBy: seat.asked(other)?.askedBy, project }
    const origins = { authors: seat.asked(app)?.authors, earlierAuthors: seat.asked(other)?.authors }
    await this.#deps.host.adopt({ ...wanted, ...origins, placedBy: seat.fields.askedBy }, () =>
      seat.store({ hasInstance: true }),
    )
    this.#log(seat, 'failover.took_over', { peerId: from })
  }

  /** Whether the seat was never used, can never win, or belongs to a deployment that a later one has replaced. */
  #isObsolete(seat: Seat): boolean {
    const { directory, network } = this.#deps
    const { name, slot, group, hasInstance } = seat.fields
    const { term } = seat.election
    if (term === undefined) return nowMs() - seat.sinceMs > UNUSED_MS_MAX
    if (!hasInstance && this.isDeserted(seat)) return true
    const others = directory.of(name).filter((one) => one.slot === slot && one.failover?.group !== group.id)
    // A seat that has ended the group stays until the voters know.
    if (others.length === 0 || (seat.election.isHolder && term.wanted === 'ended')) return false
    // Its asker chose the epoch, and may have planted the seat to take the slot later.
    if (!hasInstance && this.hasLapsed(seat) && this.#recordsOf(seat).length === 0) return true
    // Without its voters the holder gives up too, so ending the group takes the right to stop the app there.
    const places = [network.self, ...(network.members.get(term.holder) ? [term.holder] : [])]
    // The holder's own may still be that from before this group, and it ends the group itself when it replaces the app.
    return others
      .filter(({ peerId, epoch }) => peerId !== term.holder && epoch > (seat.fields.epoch ?? term.epoch))
      .some((one) => places.every((at) => directory.mayReplace(one, at)))
  }

  #show(seat: Seat): void {
    const body = this.#instanceOf(seat)?.body
    const shown = JSON.stringify([body?.failover, body?.state === 'waiting', body?.why])
    if (body === undefined || shown === this.#shown.get(seat)) return
    this.#shown.set(seat, shown)
    this.#deps.host.announce(body)
  }

  #instanceOf({ fields }: Seat): Instance | undefined {
    return fields.hasInstance ? this.#deps.host.find(fields) : undefined
  }

  /** Starts work unless the seat's work of that name is under way or has just ended. */
  #chore(seat: Seat, name: string, work: () => Promise<void>): void {
    const key = `${seat.fields.group.id} ${name}`
    if (this.#chores.has(key)) return
    this.#chores.add(key)
    void work()
      .catch((error: unknown) => this.#log(seat, 'failover.failed', { reason: reasonOf(error) }))
      .then(() => delay(AGAIN_MS, undefined, { ref: false }))
      .then(() => this.#chores.delete(key))
  }

  #log(seat: Seat, event: string, fields: object = {}): void {
    const last = this.#logged.get(seat)
    if (this.#stopping.signal.aborted || (last?.event === event && nowMs() - last.atMs < LOG_AGAIN_MS)) return
    this.#logged.set(seat, { event, atMs: nowMs() })
    this.#deps.network.log.warn({ instance: slotName(seat.fields), ...fields }, event)
  }
}

function count(seat: Seat, voter: string, round: Round, vote: Vote | undefined): void {
  seat.election.count(voter, round, vote, nowMs())
  // A voter that has stayed until the holder fell silent has the holder's last records.
  if (vote !== undefined && seat.fields.left !== undefined && vote.left !== seat.fields.left)
    seat.store({ left: undefined })
}

/** What the group should know about the holder's instance. */
export function wishOf({ cid, assignment }: Instance): Pick<Term, 'app' | 'wanted'> {
  return { app: cid, wanted: assignment.ended === undefined ? 'running' : 'stopped' }
}

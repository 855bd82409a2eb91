/**
 * Answers requests about failover, and stands between other requests and an instance that has it: a change is reported as done only once a
 * majority of the group has stored it, so no standby can bring back what was stopped, replaced or removed.
 */
import { manifestCid } from '../../../../protocols/artifact/artifact.ts'
import { type App, decodeApp } from '../../../../protocols/run/app.ts'
import { AUTHORS_MAX, type RequestOf } from '../../../../protocols/run/exchange.ts'
import { type Group, isFoundedBy, type Term, type Vote } from '../../../../protocols/run/failover.ts'
import { type InstanceBody, type Slot, slotName } from '../../../../protocols/run/instance.ts'
import { withTimeout } from '../../../base/abort.ts'
import { AgentError } from '../../../base/error.ts'
import { peerIdOf } from '../../../engine/credentials/keys/peer-id.ts'
import { containerSpec } from '../host/container-spec.ts'
import type { Asked, Authors, Grants } from '../host/grants.ts'
import type { Replicated } from '../host/replicated.ts'
import type { Asker } from '../host/rights.ts'
import type { Preparation, Supplied, Supply, Work } from '../host/supply.ts'
import { expectMovable } from './groups.ts'
import { type Keeper, type KeeperDeps, wishOf } from './keeper.ts'
import { nowMs, type Seat } from './seats.ts'

/** For a majority to answer. It allows for one lost round. */
const CONFIRM_MS_MAX = 12_000
/** Seats of one slot whose holder has not called yet: two askers may race, and failed deployments must not pile up. */
const UNUSED_MAX = 2

export type GuardDeps = Pick<KeeperDeps, 'network' | 'host' | 'seats'> & {
  keeper: Keeper
  grants: Pick<Grants, 'expectOfAuthors' | 'lapseOf' | 'membersAmong' | 'mayEnter'>
  /** Those that download what a container needs. */
  fetchers: readonly Supply[]
  replicated: Pick<Replicated, 'has' | 'copy' | 'idsOf'>
}

export class Guard {
  readonly #deps: GuardDeps
  /** The last request in line for each slot. */
  readonly #turns = new Map<string, Promise<unknown>>()

  constructor(deps: GuardDeps) {
    this.#deps = deps
  }

  fetch({ name, app }: RequestOf<'fetch'>, work: Work): Promise<void> {
    return this.#fetch({ name, slot: 0 }, decodeApp(app), work)
  }

  /** Takes a seat in a new group. A standby fetches now what it would need later, when the holder may be gone. */
  async standBy(request: RequestOf<'standby'>, work: Work): Promise<void> {
    const { name, slot, epoch, group, app: manifest, project, authors = [] } = request
    const { network, seats, keeper, replicated, grants } = this.#deps
    const askedBy = peerIdOf(work.asker.member.key)
    const [first = ''] = group.hosts
    const isStandby = group.hosts.indexOf(network.self) > 0
    if (first === network.self || !group.voters.includes(network.self) || isStandby !== (manifest !== undefined))
      throw misplaced()
    expectFounder(work.asker, request, group)
    const members = grants.membersAmong(request)
    const manifests: Uint8Array[] = []
    let before: Asked | undefined
    let volumeIds: [string, string][] = []
    if (manifest !== undefined) {
      const app = decodeApp(manifest)
      expectMovable(name, app, replicated)
      await this.#fetch({ name, slot }, app, work, { authors, members })
      volumeIds = replicated.idsOf(app)
      const other = request.volumeIds && volumeIds.find(([, id], at) => id !== request.volumeIds?.[at])
      if (other !== undefined) throw new AgentError('taken', `it has another volume called ${other[0]}`)
      // A rollback returns to the app that runs now.
      const earlier = seats
        .at({ name, slot })
        .flatMap(inUse)
        .find((one) => Buffer.compare(one.manifest, manifest) !== 0)
      before = this.#inherited(earlier?.asked, work.asker)
      manifests.push(manifest, ...(earlier && before ? [earlier.manifest] : []))
    }
    work.admit()
    const unused = seats.at({ name, slot }).filter(({ election }) => election.term === undefined)
    for (const seat of unused.toReversed().slice(UNUSED_MAX - 1)) seats.delete(seat)
    const ballot = { term: undefined, backs: first }
    const origins = {
      askedBy,
      authors: members,
      earlierBy: before?.askedBy,
      earlierAuthors: before?.authors,
    }
    keeper.makeRoom()
    seats.add({ name, slot, epoch, group, ballot, ...origins, project, volumeIds, hasInstance: false }, manifests)
    keeper.tick()
  }

  /**
   * The app that a rollback returns to, as a new group gets it; undefined if it does not. The group can start it with its old asker's grants, so
   * whoever forms the group must be able to enter it, and counts as one of its authors.
   */
  #inherited(asked: Asked | undefined, asker: Asker): Asked | undefined {
    const { network, grants } = this.#deps
    const peerId = peerIdOf(asker.member.key)
    if (asked === undefined || peerId === network.self || peerId === asked.askedBy) return asked
    const authors = [...new Set([...(asked.authors ?? []), peerId])]
    return grants.mayEnter(asker, asked) && authors.length <= AUTHORS_MAX ? { ...asked, authors } : undefined
  }

  /** Undefined if this node has no seat in the group. */
  vote(request: RequestOf<'vote'>, { member }: Asker): Vote | undefined {
    const seat = this.#deps.seats.get(request.group)
    if (seat === undefined) return undefined
    const from = peerIdOf(member.key)
    if (slotName(seat.fields) !== slotName(request) || !seat.fields.group.voters.includes(from))
      throw new AgentError('not-allowed', 'only its voters may call a failover group')
    if (!seat.hasEngine) this.#deps.keeper.checkEngine(seat)
    const vote = seat.election.answer(from, request.call, nowMs())
    if (request.call.kind === 'hold') seat.heldMs = nowMs()
    if (seat.fields.left === from) seat.store({ left: undefined })
    const { left } = seat.fields
    return { ...vote, ...(left && { left }) }
  }

  /** Deploys, ends the group of the previous deployment, and opens the new one if the request has one. */
  run(request: RequestOf<'run'>, work: Work): Promise<InstanceBody> {
    const { network, host, replicated, keeper, seats } = this.#deps
    const { name, failover: group } = request
    return this.#inTurn(request, work, async (old) => {
      if (group !== undefined) {
        if (group.hosts[0] !== network.self) throw misplaced()
        expectFounder(work.asker, request, group)
        expectMovable(name, decodeApp(request.app), replicated)
        // Otherwise the app would be left running without failover.
        keeper.makeRoom()
        seats.expectRoom(group, old)
      }
      if (old !== undefined) await this.#orGiveUp(old, () => this.#expectLease(old, work.signal), work)
      await host.run(request, work)
      if (old !== undefined) await this.#orGiveUp(old, () => this.#end(old, work.signal), work)
      if (group !== undefined) await this.#open(request, group, work)
      return host.get(request).body
    })
  }

  change(request: RequestOf<'start' | 'stop' | 'rollback'>, work: Work): Promise<InstanceBody> {
    const { host } = this.#deps
    return this.#inTurn(request, work, async (seat) => {
      if (seat !== undefined && request.op !== 'stop') await this.#expectLease(seat, work.signal)
      const body = await host[request.op](request, work)
      if (seat !== undefined) await this.#confirm(seat, wishOf(host.get(request)), work.signal)
      return body
    })
  }

  remove(request: RequestOf<'remove'>, work: Work): Promise<void> {
    const { signal } = work
    return this.#inTurn(request, work, async (seat) => {
      // After a move, the instance may have yielded already, so only the term knows the app.
      const app = seat?.election.term?.app
      if (seat?.election.isHolder && app !== undefined) {
        await this.#orGiveUp(seat, () => this.#expectLease(seat, signal), work)
        await this.#orGiveUp(seat, () => this.#confirm(seat, { app, wanted: 'ended' }, signal), work)
      }
      // While the seat exists, the container cannot start without a lease.
      await this.#deps.host.remove(request, request, work)
      if (seat?.election.isHolder) this.#deps.seats.delete(seat)
    })
  }

  async #fetch(slot: Slot, app: App, work: Work, authors: Authors = { authors: [], members: [] }): Promise<void> {
    const { host, fetchers, replicated, grants } = this.#deps
    await host.fit(slot.name, app, work)
    await using undo = new AsyncDisposableStack()
    const askedBy = peerIdOf(work.asker.member.key)
    const supplied = { ...slot, app, earlier: undefined, askedBy, container: '', replicated: new Map() }
    await using meanwhile = new AsyncDisposableStack()
    const lists = { imageVerbs: [], imageVolumes: [], newVolumes: [], meanwhile }
    const preparation: Preparation = {
      ...supplied,
      ...lists,
      step: work.step,
      undo,
      hasRun: () => false,
      expect(verb) {
        grants.expectOfAuthors(authors, verb)
        work.asker.expect(verb)
      },
    }
    for (const supply of fetchers) await supply.prepare?.(preparation, containerSpec(preparation, ''), work.signal)
    // A takeover uses this image, and does not check the authors' grants again.
    for (const verb of [...preparation.imageVerbs, ...preparation.imageVolumes.map(({ name }) => `volume:use ${name}`)])
      grants.expectOfAuthors(authors, verb)
    undo.move()
    await replicated.copy(app, work)
  }

  async #open({ name, slot }: Slot, group: Group, { asker, signal }: Work): Promise<void> {
    const { network, host, seats } = this.#deps
    const instance = host.get({ name, slot })
    const { epoch, manifest, askedBy, authors, earlier, project } = instance.assignment
    const before = this.#inherited(earlier && instance.asked(manifestCid(earlier).toString()), asker)
    const ballot = { term: { revision: 0, epoch, holder: network.self, ...wishOf(instance) }, backs: network.self }
    const fields = {
      name,
      slot,
      epoch,
      group,
      ballot,
      askedBy,
      authors,
      earlierBy: before?.askedBy,
      earlierAuthors: before?.authors,
      project,
      volumeIds: [...instance.replicated].map(([volume, { id }]): [string, string] => [volume, id]),
      hasInstance: true,
    }
    await this.#confirm(
      seats.add(fields, earlier && before ? [manifest, earlier] : [manifest]),
      wishOf(instance),
      signal,
    )
  }

  async #end(seat: Seat, signal: AbortSignal): Promise<void> {
    const { host, seats } = this.#deps
    await this.#confirm(seat, { ...wishOf(host.get(seat.fields)), wanted: 'ended' }, signal)
    seats.delete(seat)
    host.announce(seat.fields)
  }

  /** A group that can never have a majority again is given up here, at a person's request. */
  async #seatOf(slot: Slot, work: Work): Promise<Seat | undefined> {
    const seat = this.#deps.seats.guarding(slot)
    if (!seat?.election.isHolder || !this.#deps.keeper.isDeserted(seat)) return seat
    await this.#giveUp(seat, work)
    return undefined
  }

  /** For a step that ends the group. An asker that has lapsed may have chosen voters that never agree. */
  async #orGiveUp(seat: Seat, step: () => Promise<void>, work: Work): Promise<void> {
    if (seat.isForgotten) return
    try {
      await step()
    } catch (error) {
      if (work.signal.aborted || !seat.election.isHolder || !this.#deps.keeper.hasLapsed(seat)) throw error
      await this.#giveUp(seat, work)
    }
  }

  /** The instance becomes an ordinary one. That would start a container that waits for the lease, so one whose asker has lapsed is stopped first. */
  async #giveUp(seat: Seat, work: Work): Promise<void> {
    const { seats, grants, host } = this.#deps
    const instance = host.find(seat.fields)
    if (instance !== undefined && grants.lapseOf(instance.asked()) !== undefined) await host.stop(seat.fields, work)
    if (!seat.isForgotten) seats.abandon(seat)
    host.announce(seat.fields)
  }

  #expectLease(seat: Seat, signal: AbortSignal): Promise<void> {
    return this.#wait(seat, () => seat.election.hasLease(nowMs()), 'nothing was changed', signal)
  }

  async #confirm(seat: Seat, wish: Pick<Term, 'app' | 'wanted'>, signal: AbortSignal): Promise<void> {
    const { election } = seat
    const isStored = () => {
      election.want(wish, nowMs())
      if (wish.wanted === 'ended' && election.isOver(nowMs())) return true
      return election.isConfirmed && election.term?.app === wish.app && election.term.wanted === wish.wanted
    }
    await this.#wait(seat, isStored, 'a standby may not know of this change', signal)
  }

  async #wait(seat: Seat, condition: () => boolean, outcome: string, signal: AbortSignal): Promise<void> {
    const { name, group, askedBy } = seat.fields
    const { election } = seat
    const limited = withTimeout(CONFIRM_MS_MAX, signal)
    const waiting = seat.until(() => !election.isHolder || condition(), limited)
    this.#deps.keeper.tick()
    try {
      await waiting
    } catch (cause) {
      signal.throwIfAborted()
      if (!limited.aborted) throw cause
      const { network } = this.#deps
      const voters = group.voters.map((one) => network.members.nameOf(one) ?? 'a former member')
      throw new AgentError('failed', `the failover of ${name} needs most of ${voters.join(', ')}, so ${outcome}`, {
        next: `Try again when they are online and have run:host. If some are gone for good, \`agent member revoke NAME\` forgets them. If you do not trust ${network.nameOf(askedBy)}, which chose them, deny it run:start.`,
      })
    }
    if (!election.isHolder)
      throw new AgentError('failed', `${name} has just moved to another machine`, { next: 'Try again.' })
  }

  #inTurn<T>(slot: Slot, work: Work, change: (seat: Seat | undefined) => Promise<T>): Promise<T> {
    const { keeper } = this.#deps
    const key = slotName(slot)
    const result = (this.#turns.get(key) ?? Promise.resolve()).then(() => {
      work.admit()
      keeper.busy.add(key)
      return this.#seatOf(slot, work)
        .then(change)
        .finally(() => keeper.busy.delete(key))
    })
    const over: Promise<unknown> = result
      .catch(() => undefined)
      .then(() => this.#turns.get(key) === over && this.#turns.delete(key))
    this.#turns.set(key, over)
    return result
  }
}

/** The seat's manifests with their askers, the current one first. */
function inUse(seat: Seat): { manifest: Uint8Array; asked: Supplied | undefined }[] {
  const { term } = seat.election
  return (term === undefined ? [] : [term.app, ...seat.manifests.keys()]).flatMap((cid) => {
    const manifest = seat.manifests.get(cid)
    return manifest === undefined ? [] : { manifest, asked: seat.asked(cid) }
  })
}

/** @throws {AgentError} `not-allowed`, `usage` */
function expectFounder(asker: Asker, slot: Slot, group: Group): void {
  asker.expect(`run:stop ${slot.name}`)
  if (!isFoundedBy(peerIdOf(asker.member.key), slot, group))
    throw new AgentError('usage', 'the id of the failover group does not match the group')
}

function misplaced(): AgentError {
  return new AgentError('usage', 'the request does not match this machine’s place in the failover group')
}

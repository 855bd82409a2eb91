/**
 * Prepares this machine for a planned stop, such as a poweroff: its apps stop, their last changes reach the copies, and each app with failover
 * goes to a standby at once. The other apps start again when the drain ends, as it does with the agent.
 *
 * Each app goes through these steps by itself, so that one which is slow to stop keeps no other down. A project with failover counts as one app.
 */
import { slotName } from '../../../protocols/run/instance.ts'
import { withTimeout } from '../../base/abort.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import { waitWhile } from '../../engine/networks/catching-up.ts'
import type { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import type { Volumes } from '../volumes/volumes.ts'
import type { Directory } from './directory.ts'
import type { DrainRequest, Outcome } from './drain-api.ts'
import type { Keeper } from './failover/keeper.ts'
import { nowMs, type Seat, type Seats } from './failover/seats.ts'
import type { Host } from './host/host.ts'
import type { Instance } from './host/instance.ts'

/** For copies that are behind to catch up while the app still runs. */
const CATCH_UP_MS_MAX = 20_000
/** For the last changes. A poweroff waits for this. */
const COPY_MS_MAX = 60_000
/** For a standby to start the app. It needs this machine until it has the volumes. */
const TAKEOVER_MS_MAX = 30_000

export type DrainSite = {
  network: Pick<ClosedNetwork, 'nameOf' | 'log' | 'catchingUp'>
  host: Pick<Host, 'list' | 'beginDrain' | 'pause' | 'endDrain'>
  seats: Pick<Seats, 'guarding' | 'unitOf' | 'isDrained'>
  keeper: Pick<Keeper, 'awaitVoters' | 'handOver'>
  directory: Pick<Directory, 'inSlot' | 'settled'>
  volumes: Pick<Volumes, 'flush' | 'flushTo'>
}
type Report = (outcome: Outcome) => void

/** Never rejects: what fails is reported, and the rest is still done. */
export async function drain(site: DrainSite, { keep }: DrainRequest, emit: Report): Promise<void> {
  const { network, host, seats, volumes } = site
  const report: Report = (outcome) => {
    if (outcome.type === 'failed') network.log.warn({ reason: outcome.text }, 'drain.failed')
    emit(outcome)
  }
  if (keep !== 'apps') {
    seats.isDrained = true
    await host.beginDrain()
    const running = host.list().filter((one) => one.assignment.ended === undefined && !(keep === 'jobs' && one.isJob))
    const leaderOf = (one: Instance) => {
      const seat = seats.guarding(one.assignment)
      return seat ? seats.unitOf(seat)[0] : one
    }
    // The leader of a unit is the first by name.
    const byName = running.toSorted((a, b) => (slotName(a.assignment) < slotName(b.assignment) ? -1 : 1))
    await Promise.all(
      Map.groupBy(byName, leaderOf)
        .values()
        .map((unit) => drainUnit(site, unit, report)),
    )
  }
  // Just after a start, the members with copies may not have connected yet.
  await waitWhile(() => network.catchingUp.isUnderWay)
  for (const { name, failure } of await volumes.flush(within(COPY_MS_MAX)))
    if (failure === undefined) report({ type: 'succeeded', text: `Saved the volume ${name} on its copies.` })
    else report({ type: 'failed', text: `the latest changes to ${name} are only on this machine: ${failure}` })
}

export function endDrain({ seats, host }: DrainSite): void {
  seats.isDrained = false
  host.endDrain()
}

/** Instances that fail over together stop together, and go to the same standby. The leader comes first. */
async function drainUnit(site: DrainSite, instances: readonly Instance[], report: Report): Promise<void> {
  const all = instances.map(({ assignment }) => {
    const name = assignment.slot === 0 ? assignment.name : slotName(assignment)
    return { name, assignment, seat: site.seats.guarding(assignment) }
  })
  const seated = all.flatMap(({ name, seat }) => (seat ? { name, seat } : []))
  const standbys = () => {
    const [first = [], ...others] = seated.map(({ seat }) => seat.election.standbys(nowMs()))
    return first.filter((peerId) => others.every((one) => one.includes(peerId)))
  }
  await Promise.all(seated.map(({ seat }) => site.keeper.awaitVoters(seat)))
  const [first] = standbys()
  if (first !== undefined) await copyTo(site, instances, first, CATCH_UP_MS_MAX).catch(() => undefined)
  const pausing = all.map(({ name, assignment }) =>
    site.host.pause(assignment).then(
      () => [],
      (error: unknown) => `${name} could not be stopped: ${reasonOf(error)}`,
    ),
  )
  const failures = (await Promise.all(pausing)).flat()
  for (const text of failures) report({ type: 'failed', text })
  if (failures.length > 0) return
  const [leader] = seated
  if (leader === undefined) return report({ type: 'succeeded', text: `Stopped ${all[0]?.name}.` })
  const reasons: string[] = []
  for (const peerId of standbys())
    try {
      await copyTo(site, instances, peerId, COPY_MS_MAX)
      // The keeper has the others follow.
      site.keeper.handOver(leader.seat, peerId)
      const outcomes = seated.map(({ seat, name }) => takeover(site, seat, name, peerId))
      for (const outcome of await Promise.all(outcomes)) report(outcome)
      return
    } catch (error) {
      reasons.push(reasonOf(error))
    }
  for (const { name } of all)
    report({ type: 'failed', text: `${name} stays on this machine, stopped: ${reasons[0] ?? 'no standby is ready'}` })
}

async function copyTo(
  { volumes }: DrainSite,
  instances: readonly Instance[],
  peerId: string,
  msMax: number,
): Promise<void> {
  const work = within(msMax)
  const refs = new Set(instances.flatMap(({ replicated }) => [...replicated].map(([name, { id }]) => `${name}.${id}`)))
  await Promise.all([...refs].map((ref) => volumes.flushTo(ref, work, peerId)))
}

/** Waits until the standby has started the app, or has failed to. */
async function takeover({ directory, network }: DrainSite, seat: Seat, name: string, to: string): Promise<Outcome> {
  const { fields, epoch } = seat
  const successor = () => directory.inSlot(fields).find((one) => one.peerId === to && one.epoch >= epoch)
  const hasStarted = () => !['unknown', 'waiting', 'failed'].includes(successor()?.state ?? 'unknown')
  await directory.settled(hasStarted, TAKEOVER_MS_MAX)
  const node = network.nameOf(to)
  if (hasStarted()) return { type: 'succeeded', text: `Handed ${name} over to ${node}.` }
  const why = successor()?.why ?? 'it has not answered'
  return { type: 'failed', text: `${name} was handed over to ${node}, but has not started there: ${why}` }
}

function within(msMax: number) {
  const late = new AbortController()
  const reason = new AgentError('failed', `the copy took more than ${msMax / 1_000} s`)
  withTimeout(msMax).addEventListener('abort', () => late.abort(reason))
  return { step: () => undefined, signal: late.signal }
}

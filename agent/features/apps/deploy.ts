/**
 * Deploys an app from the asking node: asks the members for room, chooses, then creates or replaces the replicas one after the other. If one
 * fails, those before it are put back as they were.
 */
import { randomInt } from 'node:crypto'
import { setTimeout as delay } from 'node:timers/promises'
import { manifestCid } from '../../../protocols/artifact/artifact.ts'
import { type App, decodeApp, encodeApp, outlineOf } from '../../../protocols/run/app.ts'
import type { RunRequest } from '../../../protocols/run/exchange.ts'
import { slotName } from '../../../protocols/run/instance.ts'
import { withTimeout } from '../../base/abort.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import type { MemberView } from '../../engine/catalog/members.ts'
import { allowHint } from '../../engine/credentials/missing-right.ts'
import type { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import type { FacesInternet } from '../../engine/networks/exposure.ts'
import { lapseOf } from '../../engine/networks/lapse.ts'
import { memberNamed } from '../../engine/networks/member-named.ts'
import type { Volumes } from '../volumes/volumes.ts'
import type { DataPlaces } from './data-places.ts'
import type { Directory, Placed } from './directory.ts'
import { chooseGroup, expectMovable, formGroup, votersOf } from './failover/groups.ts'
import { imageVolumeAt, isImageVolume, isImageVolumeOf } from './host/image-volumes.ts'
import { type Asking, type Hosts, mayHost } from './hosts.ts'
import { pullOn, type Renewal, renew } from './newer-images.ts'
import { type Candidate, place } from './placement.ts'
import { expectNoConflict } from './replaced.ts'
import type { DeployEvent, DeployRequest, PlanStep } from './schemas.ts'
import { droppedBy, expectData } from './update-rules.ts'
import { agreeing, expectAttachable, expectSurvivable, plainVolumesOf, replicatedOf } from './volume-rules.ts'

/** Podman's service may have to start first, and the image's manifest be fetched. */
const FIT_MS_MAX = 20_000
/** In a larger network, this many members are asked, drawn at random. */
const ASKED_MAX = 32
/** Putting a replica back includes starting it. */
const UNDO_MS_MAX = 10 * 60_000
/** After a move has failed, an agent may need this long to restart, or the other node to stop its container and release the volumes. */
const PUT_BACK = { msMax: 90_000, everyMs: 1_000 }
const WHY_RESTART = 'a machine with fewer rights deployed it, so it gets a new container'

export type Site = {
  network: ClosedNetwork
  directory: Directory
  hosts: Hosts
  volumes: Pick<Volumes, 'find' | 'names'>
  dataPlaces: Pick<DataPlaces, 'find'>
  facesInternet: FacesInternet
}
type Job = { site: Site; wanted: Deployment; emit: (event: DeployEvent) => void; signal: AbortSignal }
export type Deployment = Omit<DeployRequest, 'app' | 'cid' | 'published' | 'from' | 'network'> & {
  name: string
  manifest: Uint8Array
  /** A job whose name was made up. */
  isUnnamed: boolean
  /** How many replicas this node's last deployment of that name had. */
  ownReplicas?: number
  /** For `agent move`: the one replica to place. The others stay as they are. */
  slot?: number
  /** For an app that the user has neither written nor named by its hash. */
  origin?: Origin | undefined
}
/** An app goes only where each of its `authors` (peer ids) could run it too. Otherwise the user reads `text`, and `next` on how to allow it. */
export type Origin = {
  authors: string[]
  text: string
  next: string
  /** It comes from another network and wants only a container, so what remains to check is what the pull shows. */
  isForeign?: boolean
}
/** `before` is what holds the slot now. With failover, `standbys` are the members that may stand by, best first. */
type Step = Omit<PlanStep, 'standbys'> & Renewal & { before: Placed | undefined; standbys?: Candidate[] }

/** Resolves with the replicas as they are afterwards; none for a dry run. @throws {AgentError} */
export async function deploy(job: Job): Promise<Placed[]> {
  const { site, wanted, emit } = job
  const steps = await (wanted.failover ? planFailover(job) : plan(job))
  await renew(job, steps)
  emit({ type: 'plan', name: wanted.name, steps: steps.map((step) => shown(job, step)) })
  if (wanted.fetches) for (const step of steps) if (step.action === 'move') await prefetch(job, step)
  if (wanted.dryRun) return []
  const undo: (() => Promise<unknown>)[] = []
  const placed: Placed[] = []
  try {
    for (const step of steps) if (step.action !== 'remove') placed.push(await carryOut(job, step, undo))
  } catch (error) {
    for (const step of undo.reverse())
      await step().catch((cause: unknown) => emit({ type: 'note', text: `could not undo a step: ${reasonOf(cause)}` }))
    throw error
  }
  for (const { before, action } of steps) {
    if (before === undefined || !['remove', 'move'].includes(action) || !site.hosts.isOnline(before.peerId)) continue
    const request = { op: 'remove', name: before.name, slot: before.slot, withVolumes: false } as const
    await site.hosts.ask(before.peerId, request, 'removed', job).catch((error: unknown) => {
      // The move has succeeded, perhaps away from a full disk.
      if (action !== 'move' || job.signal.aborted) throw error
      emit({ type: 'note', text: `its old container is stopped, but could not be removed: ${reasonOf(error)}` })
    })
  }
  return placed
}

function shown(job: Job, { before, standbys, renew, ...step }: Step): PlanStep {
  const voters = standbys && votersOf(job)
  const able = standbys?.filter(({ peerId, room }) => room && peerId !== step.peerId && voters?.includes(peerId))
  return { ...step, ...(able && step.action !== 'remove' && { standbys: able.map(({ peerId }) => peerId) }) }
}

/** Brings the image and the replicated volumes to a replica's new node while it still runs on the old one. */
async function prefetch({ site, wanted, emit, signal }: Job, { slot, peerId, node }: Step): Promise<void> {
  const request = { op: 'fetch', name: wanted.name, app: encodeApp(outlineOf(decodeApp(wanted.manifest))) } as const
  await site.hosts.ask(peerId, request, 'fetched', {
    signal,
    onReply: (reply) => (reply.type === 'step' ? emit({ type: 'step', slot, node, text: reply.text }) : undefined),
  })
}

async function plan(job: Job): Promise<Step[]> {
  const { site, wanted } = job
  const { directory, hosts } = site
  const { name, manifest, nodes = [], force = false } = wanted
  const app = decodeApp(manifest)
  expectNoConflict(site, directory.of(name))
  const current = directory.current(name).filter(({ slot }) => slot === (wanted.slot ?? slot))
  const foreign = current.filter(({ project }) => project !== wanted.project)
  if (foreign[0] !== undefined) throw takenBy(foreign[0], directory.refsOf(foreign))
  const volumes = new Set(app.volumes?.map((one) => one.name))
  checkDropped(job, current, volumes)
  const away = current.find(({ peerId }) => !hosts.isOnline(peerId))
  if (away !== undefined && !force) throw unreachable(job, away, volumes)
  const reachable = current.filter(({ peerId }) => hosts.isOnline(peerId))
  const replicated = replicatedOf(site, app).map((one) => one.name)
  const plain = volumes.difference(new Set(replicated))
  const holders = directory.list().filter((one) => plainVolumesOf(one).some((volume) => plain.has(volume)))
  const places = placesOf(job, plain)
  const writers = replicatedOf(site, app).flatMap(({ writer }) => writer ?? [])
  const involved = [...reachable, ...holders, ...places, ...writers]
  const candidates = await candidatesOf(job, app, new Set(involved.map(({ peerId }) => peerId)))
  const isOnEach = wanted.everywhere === true || (nodes.length > 1 && wanted.replicas === undefined)
  if (!isOnEach && wanted.replicas === undefined) expectOwnCount(wanted, current.length)
  const refused = nodes.length > 0 && candidates.find(({ refusal }) => refusal !== undefined)?.refusal
  if (refused) throw refused
  const choices = place(
    {
      name,
      app,
      replicas: isOnEach ? 'each' : (wanted.replicas ?? Math.max(1, current.length)),
      spread: wanted.spread,
      existing: new Map(reachable.map(({ slot, peerId }) => [slot - (wanted.slot ?? 0), peerId])),
      holders: new Set(holders.map(({ peerId }) => peerId)),
      formerHomes: new Set(places.flatMap(({ peerId, volume }) => (plain.has(volume) ? [] : peerId))),
      exposed: new Set(candidates.map(({ peerId }) => peerId).filter(site.facesInternet)),
      replicated,
      isNamed: nodes.length > 0,
    },
    candidates,
  ).map((one) => ({ ...one, slot: wanted.slot ?? one.slot }))
  const cid = manifestCid(manifest).toString()
  const steps = choices.map(({ slot, peerId, why }): Step => {
    const before = current.find((one) => one.slot === slot)
    const restarts = candidates.find((one) => one.peerId === peerId)?.room?.restarts ?? []
    const action = actionOf(before, peerId, cid, restarts)
    const reason = action === 'keep' ? changeOf(before, wanted) : action === 'restart' ? WHY_RESTART : why
    return { slot, peerId, node: hosts.nameOf(peerId), why: reason, before, action }
  })
  for (const step of steps) checkLeft(job, app, step)
  expectAttachable(site, wanted, app, steps)
  const chosen = steps.map(({ peerId }) => peerId)
  if (nodes.length === 0 && !force) expectData(name, places, chosen, candidates)
  checkSettings(job, app, current, candidates)
  const surplus = current.filter(({ slot }) => !choices.some((one) => one.slot === slot))
  for (const before of surplus) {
    const { slot, peerId } = before
    steps.push({ slot, peerId, node: hosts.nameOf(peerId), why: 'it is not needed any more', before, action: 'remove' })
  }
  return steps
}

/** The data that a replica leaves behind by moving, or that a new mount hides. @throws {AgentError} `usage` */
function checkLeft({ site, wanted, emit }: Job, app: App, { action, before, node }: Step): void {
  if (before === undefined) return
  const { name, project, force } = wanted
  const from = site.hosts.nameOf(before.peerId)
  const paths = [app.volumes, app.binds, app.tmpfs].flatMap((mounts) => mounts?.map(({ path }) => path) ?? [])
  const hidden = new Map(paths.map((path) => [imageVolumeAt({ ...before, project }, path), path]))
  const isNew = app.volumes?.some((one) => !before.volumes.includes(one.name))
  for (const volume of isNew ? before.volumes.filter((one) => hidden.has(one)) : [])
    emit({
      type: 'note',
      text: `what ${name} has had at ${hidden.get(volume)} stays in the volume ${volume} on ${from}`,
    })
  const isUsed = (volume: string) =>
    app.volumes?.some((one) => one.name === volume) || (isImageVolume(volume) && !hidden.has(volume))
  const left = action === 'move' ? plainVolumesOf(before).filter(isUsed) : []
  const [first] = left
  if (first === undefined) return
  if (force) {
    emit({ type: 'note', text: `${name} starts without ${left.join(', ')}, which stays on ${from}` })
    return
  }
  const copies = project === undefined ? '' : ' with `x-undernet: { copies: 1 }`'
  const keep = isImageVolume(first)
    ? `Its image declares that volume; to have it move in future, mount a replicated volume there${copies}.`
    : `To take it along, first run \`agent volume set ${first} --copies 1\`.`
  throw new AgentError(
    'usage',
    `${name} has its data on ${from} (${left.join(', ')}), and only replicated volumes move`,
    {
      next: `To start it on ${node} without that data, add --force. The old volume is kept. ${keep}`,
    },
  )
}

/** Where the app's plain volumes are, and those that its image has left behind when it last ran. */
function placesOf({ site, wanted: { name, project } }: Job, plain: ReadonlySet<string>) {
  const inUse = new Set(site.directory.list().flatMap(({ volumes }) => volumes))
  const isNew = site.directory.of(name).length === 0
  const isLeftBehind = (volume: string) => isNew && !inUse.has(volume) && isImageVolumeOf(volume, name, project)
  return site.dataPlaces
    .find(name, (volume) => plain.has(volume) || isLeftBehind(volume))
    .map((one) => ({ ...one, node: site.hosts.nameOf(one.peerId) }))
}

/** A flag is easily forgotten, whereas a compose file says all there is. @throws {AgentError} `usage` */
function checkSettings({ wanted, emit }: Job, app: App, current: readonly Placed[], candidates: readonly Candidate[]) {
  const { name, project, slot, failover, yes, force, dryRun } = wanted
  const hosting = candidates.filter(({ peerId }) => current.some((one) => one.peerId === peerId))
  const present = hosting.flatMap(({ room }) => room?.settings ?? [])
  const dropped = project === undefined && slot === undefined ? droppedBy(app, present) : []
  if (!failover && current.some((one) => one.failover !== undefined)) dropped.push('--failover')
  if (dropped.length === 0) return
  const text = `this update of ${name} drops ${new Intl.ListFormat('en-GB').format(dropped)}`
  if (yes || force || dryRun || project !== undefined) return emit({ type: 'note', text })
  emit({ type: 'question', text })
  throw new AgentError('usage', text, { next: 'Repeat all that the app should keep, or add --yes.' })
}

/** An update keeps the number of replicas, but any member that may start the app somewhere can add some. @throws {AgentError} `usage` */
function expectOwnCount({ name, ownReplicas = 1 }: Deployment, count: number): void {
  if (count <= ownReplicas) return
  throw new AgentError('usage', `${name} has ${count} replicas, which is more than this machine has asked for`, {
    next: `Check them with \`agent ps\`. Then add \`--replicas ${count}\` to keep them all, or a lower number to remove the rest.`,
  })
}

/** As `checkSettings`, for volumes. @throws {AgentError} `usage` */
function checkDropped({ wanted, emit }: Job, current: readonly Placed[], kept: ReadonlySet<string>): void {
  const dropped = [...new Set(current.flatMap(({ volumes }) => volumes))].filter(
    (one) => !kept.has(one) && !isImageVolume(one),
  )
  if (dropped.length === 0) return
  const what = `the volume${dropped.length > 1 ? 's' : ''} ${dropped.map((one) => `"${one}"`).join(', ')}`
  if (!wanted.force && wanted.project === undefined)
    throw new AgentError('usage', `${wanted.name} uses ${what}, which this update leaves out`, {
      next: `Repeat ${dropped.map((one) => `\`-v ${one}:PATH\``).join(' and ')}, or add --force to run it without that data, which is kept.`,
    })
  emit({ type: 'note', text: `${wanted.name} will no longer use ${what}; the data is kept` })
}

/** --node says only where the app starts, so any member with the labels may stand by. */
async function planFailover(job: Job): Promise<Step[]> {
  const { site, wanted } = job
  const { name, manifest } = wanted
  const app = decodeApp(manifest)
  const volumes = replicatedOf(site, app)
  expectMovable(name, app, new Set(volumes.map((one) => one.name)))
  const voters = votersOf(job)
  const steps = await plan(job)
  expectSurvivable(site, wanted, volumes, steps.filter(({ action }) => action !== 'remove').length)
  const anywhere = { ...job, wanted: { ...job.wanted, nodes: [], everywhere: false } }
  const load = ({ peerId }: Candidate) => steps.filter((one) => one.peerId === peerId).length
  const copies = volumes.flatMap(({ holders }) => holders.map(({ peerId }) => peerId))
  const held = ({ peerId }: Candidate) => copies.filter((one) => one === peerId).length
  const isExposed = ({ peerId }: Candidate) => Number(volumes.length > 0 && site.facesInternet(peerId))
  const free = ({ room }: Candidate) => room?.freeBytes ?? 0
  const all = (await candidatesOf(anywhere, app, new Set([...copies, ...(wanted.unit?.standbys ?? [])]))).sort(
    (a, b) => isExposed(a) - isExposed(b) || held(b) - held(a) || load(a) - load(b) || free(b) - free(a),
  )
  // A standby keeps a copy, so one that faces the Internet is taken only if it has the data already, or no other is able.
  const hasChoice = all.some((one) => one.room !== undefined && load(one) === 0 && !isExposed(one))
  const standbys =
    wanted.unit?.standbys.flatMap((peerId) => all.filter((one) => one.peerId === peerId)) ??
    all.filter((one) => !(hasChoice && isExposed(one) && held(one) < volumes.length))
  for (const { action, peerId } of steps) if (action !== 'remove') chooseGroup(name, peerId, standbys, voters)
  return steps.map((step) => ({ ...step, standbys }))
}

function actionOf(before: Placed | undefined, peerId: string, cid: string, restarts: number[]): PlanStep['action'] {
  if (before === undefined) return 'create'
  if (before.peerId !== peerId) return 'move'
  if (before.app !== cid) return 'update'
  if (restarts.includes(before.slot)) return 'restart'
  return ['stopped', 'exited', 'failed'].includes(before.state) ? 'start' : 'keep'
}

/** For a replica whose container stays as it is. */
function changeOf(before: Placed | undefined, { failover = false }: Deployment): string {
  if (failover === (before?.failover !== undefined)) return 'nothing has changed'
  return `turning ${failover ? 'on' : 'off'} failover`
}

/** Asks the members that match the request. Those in `involved` are always among them. */
async function candidatesOf({ site, wanted, signal }: Job, app: App, involved: Set<string>): Promise<Candidate[]> {
  const { network, hosts } = site
  const { name, nodes = [], labels = {}, everywhere, origin } = wanted
  const named = nodes.length > 0 ? [...new Set(nodes.map((one) => memberNamed(network, one)))] : network.members.list()
  const matching = named
    .map((member) => ({
      ...member,
      name: hosts.nameOf(member.peerId),
      labels: network.membership.subjectOf(member).labels,
    }))
    .filter((member) => Object.entries(labels).every(([key, value]) => member.labels[key] === value))
  if (matching.length === 0) {
    const text = Object.entries(labels).map(([key, value]) => `${key}=${value}`)
    throw new AgentError('not-found', `no member that may run the app has the label ${text.join(' and ')}`, {
      next: '`agent member ls` shows the labels, and `agent member label` sets them.',
    })
  }
  const isAllowed = (peerId: string) => peerId === network.self || mayHost(network, peerId, name)
  const rank = ({ peerId }: MemberView) => {
    if (involved.has(peerId)) return 0
    if (!isAllowed(peerId)) return 4
    if (!hosts.isOnline(peerId)) return 3
    // A delegate can invent members that claim to be online.
    return (peerId === network.self || network.memberOf(peerId) ? 1 : 2) + Math.random()
  }
  const drawn = matching.map((member) => ({ member, rank: rank(member) })).sort((a, b) => a.rank - b.rank)
  const count = everywhere || nodes.length > 0 ? drawn.length : ASKED_MAX + involved.size
  const askRoom = (peerId: string, more: { authors?: string[] } = {}) => {
    const request = { op: 'fit', name, app: encodeApp(outlineOf(app)), ...more } as const
    return hosts.ask(peerId, request, 'room', { signal: withTimeout(FIT_MS_MAX, signal) })
  }
  const roomOf = async ({ peerId, name: node }: MemberView) => {
    if (!isAllowed(peerId))
      throw new AgentError('not-allowed', `${node}: the policy does not let it run ${name} (run:host)`, {
        next: allowHint('everyone', "'run:*'", network.name),
      })
    if (!hosts.isOnline(peerId))
      throw (
        lapseOf(network) ??
        new AgentError('failed', `${node}: offline`, { next: '`agent member ls` shows who is online.' })
      )
    const { room } = await askRoom(peerId)
    // It must not get the app by ignoring the policy. It is asked first, so that an honest one audits the attempt.
    const missing = network.missingAt(peerId, `run:start ${name}`)
    if (missing !== undefined) throw new AgentError('not-allowed', `${node}: ${missing}`)
    // Asked separately, so that a refusal is known to be about the authors.
    if (origin !== undefined && !origin.isForeign)
      await askRoom(peerId, { authors: origin.authors }).catch((cause: unknown) => {
        throw new AgentError('not-allowed', `${origin.text} (${reasonOf(cause)})`, { cause, next: origin.next })
      })
    // This node knows the writer of a replicated volume itself.
    const elsewhere = replicatedOf(site, app).flatMap((one) => (one.writer?.peerId === peerId ? [] : one.name))
    const names = (app.volumes ?? []).map((one) => one.name)
    return { ...room, volumes: names.filter((one) => room.volumes.includes(one) && !elsewhere.includes(one)) }
  }
  const candidates = await Promise.all(
    drawn.slice(0, count).map(async ({ member }): Promise<Candidate> => {
      try {
        return { ...member, room: await roomOf(member) }
      } catch (cause) {
        signal.throwIfAborted()
        if (cause instanceof AgentError) return { ...member, refusal: cause }
        const next = 'Try again, or run `agent doctor` on that machine.'
        return { ...member, refusal: new AgentError('failed', `${member.name}: ${reasonOf(cause)}`, { cause, next }) }
      }
    }),
  )
  return agreeing(
    candidates,
    replicatedOf(site, app).map((one) => one.name),
    (peerId, volume) => {
      const member = network.members.get(peerId)
      const mayUse = peerId === network.self || (member && network.membership.allows(member, `volume:use ${volume}`))
      return mayUse === true && (app.volumes ?? []).some((one) => one.name === volume)
    },
  )
}

async function carryOut(job: Job, step: Step, undo: (() => Promise<unknown>)[]): Promise<Placed> {
  const { site, wanted, emit, signal } = job
  const { hosts, network } = site
  const { name, manifest, project, until = 'healthy' } = wanted
  const { slot, peerId, node, action, before, standbys } = step
  const epoch = epochFor(
    peerId,
    site.directory.of(name).filter((one) => one.slot === slot),
  )
  const failover = standbys && { failover: await formGroup(job, { slot, epoch }, peerId, standbys) }
  for (const standby of failover?.failover.hosts.slice(1) ?? []) await pullOn(job, standby, slot)
  const later = (to: string, request: RunRequest, type: 'instance' | 'removed') =>
    undo.push(() => hosts.ask(to, request, type, { signal: withTimeout(UNDO_MS_MAX) }))
  const undoneBefore = undo.length
  const asking: Asking = {
    signal,
    onReply: (reply) => (reply.type === 'step' ? emit({ type: 'step', slot, node, text: reply.text }) : undefined),
  }
  let stoppedMs: number | undefined
  if (action === 'move' && before !== undefined && hosts.isOnline(before.peerId)) {
    await prefetch(job, step)
    emit({ type: 'step', slot, node: hosts.nameOf(before.peerId), text: 'stopping' })
    if (before.state !== 'stopped') {
      undo.push(() => putBack(job, before, peerId))
      stoppedMs = performance.now()
    }
    await hosts.ask(before.peerId, { op: 'stop', name, slot }, 'instance', job)
  } else if (action === 'move' && before !== undefined) {
    const text = `${name} may still be running on ${hosts.nameOf(before.peerId)}; that copy ${fateOf(site, before, peerId)}`
    emit({ type: 'note', text })
  }
  const optional = {
    ...(project && { project }),
    ...(step.renew && { renew: step.renew }),
    ...(wanted.origin && { authors: wanted.origin.authors }),
    ...(wanted.origin?.isForeign && { foreign: true as const }),
    ...(wanted.isUnnamed && { unnamed: true as const }),
  }
  const request: RunRequest = { op: 'run', name, slot, epoch, app: manifest, until, ...optional }
  const { instance } = await hosts.ask(peerId, { ...request, ...failover }, 'instance', asking)
  if (stoppedMs !== undefined) emit({ type: 'moved', slot, node, gapMs: Math.round(performance.now() - stoppedMs) })
  if (action === 'update') later(peerId, { op: 'rollback', name, slot }, 'instance')
  if (action === 'create') later(peerId, { op: 'remove', name, slot, withVolumes: false }, 'removed')
  // The old node has yielded to the higher epoch, so a move that succeeded stays.
  if (action === 'move') undo.length = undoneBefore
  return { ...instance, name, slot, peerId, key: memberNamed(network, peerId).key }
}

/**
 * The clock orders two deployments that did not know of each other. A replica that stays keeps its epoch, but no more than it needs: this node
 * answers for it from now on, and one that its host has dated ahead would outrank later deployments. `records` are those of the slot, newest first.
 */
export function epochFor(
  peerId: string,
  records: readonly Pick<Placed, 'peerId' | 'epoch'>[],
  nowMs = Date.now(),
): number {
  const [current] = records
  const needed = Math.max(nowMs, (records.find((one) => one.peerId !== peerId)?.epoch ?? 0) + 1)
  return current?.peerId === peerId ? Math.min(current.epoch, needed) : needed
}

/**
 * Starts a replica again after its move to another node has failed. Volumes that have gone ahead are never taken by force: a container outlives
 * its agent, so a silent node may be writing to them.
 */
async function putBack({ site: { hosts, directory, network }, emit }: Job, before: Placed, to: string): Promise<void> {
  const { name, slot, peerId } = before
  const [ref, node] = [slot === 0 ? name : slotName(before), hosts.nameOf(peerId)]
  const note = (text: string) => emit({ type: 'note', text })
  const signal = withTimeout(UNDO_MS_MAX)
  const untilMs = performance.now() + PUT_BACK.msMax
  for (let tries = 1; ; tries++) {
    // Only the reply was lost.
    if (directory.current(name).some((one) => one.slot === slot && one.peerId === to && one.epoch > before.epoch))
      return note(`${ref} runs on ${hosts.nameOf(to)} after all`)
    try {
      await hosts.ask(peerId, { op: 'start', name, slot }, 'instance', { signal })
      return note(`${ref} runs on ${node} again`)
    } catch (error) {
      if (!(error instanceof AgentError)) throw error
      if (!(error.code === 'taken' || error.code === 'unavailable') || performance.now() > untilMs) {
        const advice = error.next === undefined ? 'Run' : `${error.next} Then run`
        return note(
          `${ref} may be left stopped: ${error.message}. ${advice} \`agent start ${ref} --network ${network.name}\``,
        )
      }
      if (tries === 1)
        note(`waiting up to ${PUT_BACK.msMax / 1_000} s to start ${ref} on ${node} again (${error.message})`)
      await delay(PUT_BACK.everyMs)
    }
  }
}

/** For an app that was given no name: the name that it is published under, its image or environment, and for a job a number. */
export function defaultName({ image, environments = [], restart }: App, published?: string): string {
  const source =
    published?.replace(/^.*\/|@.*$/g, '') ??
    image?.repository.split('/').at(-1) ??
    environments[0]?.path.replace(/^.*\/\w{32}-|-\d.*$/g, '') ??
    ''
  const plain = source
    .toLowerCase()
    .replace(/[^a-z0-9]+/g, '-')
    .slice(0, 40)
    .replace(/^-|-$/g, '')
  const base = plain || 'app'
  return restart === undefined ? `${base}-${randomInt(10_000, 100_000)}` : base
}

function takenBy({ name, project }: Placed, refs: readonly string[]): AgentError {
  const owner = project === undefined ? 'was started by `agent run`' : `belongs to the compose project ${project}`
  return new AgentError('taken', `${name} exists already, and ${owner}`, {
    next: `Choose another name, or remove it with \`agent rm ${refs.join(' ')}\`.`,
  })
}

function unreachable({ site, wanted }: Job, away: Placed, used: ReadonlySet<string>): AgentError {
  const lapse = lapseOf(site.network)
  if (lapse !== undefined) return lapse
  const { name, peerId } = away
  const node = site.hosts.nameOf(peerId)
  const flags = wanted.nodes?.length ? '--force' : '`--force --node MACHINE`'
  const stranded = replicatedOf(site, decodeApp(wanted.manifest)).filter(({ writer }) => !writer?.isOnline)
  const attach = stranded.map((one) => `run \`agent volume attach ${one.name}\` on another machine and `).join('')
  const how = plainVolumesOf(away).some((one) => used.has(one))
    ? `${flags} to start another copy without the data that is on ${node}`
    : '--force to start another copy elsewhere'
  return new AgentError('failed', `${name} is on ${node}, which is offline and may still be running it`, {
    // `agent up --force` attaches the volumes itself.
    next: `Wait for ${node}, or ${wanted.project === undefined ? attach : ''}add ${how}. The old one ${fateOf(site, away)}.`,
  })
}

/** What becomes of a replica on an offline machine if this node starts another on `host`. */
function fateOf({ network, directory, hosts }: Site, { name, peerId }: Placed, host = network.self): string {
  const node = hosts.nameOf(peerId)
  return directory.mayReplace({ name, peerId: host, placedBy: network.self }, peerId)
    ? `stops when ${node} is back`
    : `keeps running until it is removed, since stopping it needs run:stop on ${node}`
}

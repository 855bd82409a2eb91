/** Makes this node the writer of a volume: by a move, which loses nothing, or by a takeover from the newest copy that can be reached. */
import type { How, Outcome } from '../../../protocols/volume/exchange.ts'
import type { Snapshot } from '../../../protocols/volume/volume.ts'
import { withTimeout } from '../../base/abort.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import type { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import type { Holder, Volume, VolumeCatalog } from './catalog.ts'
import { showTime } from './commands/moment.ts'
import type { Peers, Work } from './peers.ts'
import type { Replicas } from './replicas.ts'

/** Time for the previous writer to attach the volume again after a move has failed. */
const UNDO_MS_MAX = 30_000

export type AttachDeps = { network: ClosedNetwork; catalog: VolumeCatalog; peers: Peers; replicas: Replicas }

/** @throws {AgentError} `unavailable` if the work is unattended and the copy is far behind; others */
export async function attach(deps: AttachDeps, key: string, how: How, work: Work): Promise<Outcome> {
  const { network, catalog, peers } = deps
  const wasOrphan = catalog.expect(key).isOrphan
  const online = catalog.expect(key).entries.flatMap(({ peerId }) => (peers.isOnline(peerId) ? [peerId] : []))
  const replies = await peers.refresh(catalog.expect(key), online, work.signal)
  const volume = catalog.expect(key)
  const { name, writer } = volume
  if (writer?.peerId === network.self) return { snapshot: volume.history.heads([writer])[0], isComplete: true }
  if (writer !== undefined && replies.has(writer.peerId)) {
    if (how === 'takeover') throw attachedElsewhere(deps, volume)
    try {
      return await move(deps, volume, writer, work)
    } catch (error) {
      if (how === 'move' || work.signal.aborted) throw error
      work.step(`taking it over, since it cannot be moved: ${reasonOf(error)}`)
    }
  } else if (writer !== undefined && how !== 'anyway') expectLost(deps, volume, writer, replies, how)
  const { history, entries, isOrphan, required } = catalog.expect(key)
  // Whoever gave only the name did not ask for the word of holders.
  if (isOrphan && !wasOrphan) throw new AgentError('not-found', `there is no volume ${name}`)
  // An app names its volumes by id too, and asks for a move.
  if (isOrphan && how === 'move')
    throw new AgentError(
      'not-allowed',
      `no member with volume:use vouches for ${name}, so a revoked machine may have written it`,
      {
        next: `To use it anyway, run \`agent volume attach ${key}\`.`,
      },
    )
  using _adopting = isOrphan ? catalog.adopt(key) : undefined
  const reachable = entries.filter(({ peerId }) => peerId === network.self || replies.has(peerId))
  const [[head], [newest]] = [history.heads(reachable), history.heads(entries)]
  const offline = entries.filter((one) => newest !== undefined && history.covers(one, newest.name))
  const where = offline.map(({ peerId }) => peers.nameOf(peerId)).join(' and ')
  if (head === undefined)
    throw new AgentError('not-found', `no machine that is online has a copy of ${name}`, {
      next: where ? `Bring ${where} back online.` : `Delete what is left of it with \`agent volume rm ${name}\`.`,
    })
  if (how === 'move' && head.name !== newest?.name)
    throw new AgentError('failed', `the newest state of ${name} is on ${where}, which cannot be reached`, {
      next: `To continue from an older copy, run \`agent volume attach ${name}\`.`,
    })
  if (work.isUnattended && required !== undefined && !history.contains(head.name, required))
    throw tooOld(deps, volume, head, 'far behind what')
  if (work.isUnwitnessed && writer !== undefined && !replies.has(writer.peerId))
    throw tooOld(deps, volume, head, 'when the standbys were shut down, and may lack the last that')
  if (isOrphan)
    work.step(`Warning: no member with volume:use vouches for ${name}. A revoked machine may have written this state.`)
  const answered = [...replies.keys()]
  return { snapshot: await goOnFrom(deps, volume, head.name, { ...work, answered }), isComplete: false }
}

function tooOld({ network, peers }: AttachDeps, { name, history }: Volume, head: Snapshot, how: string): AgentError {
  const node = peers.nameOf(history.latestWriter()?.node ?? '')
  const taken = showTime(head.takenMs)
  return new AgentError('unavailable', `the newest copy of ${name} is from ${taken}, ${how} ${node} wrote`, {
    next: `Bring ${node} back, and nothing is lost. To go on without those writes, run \`agent volume attach ${name}\` on ${peers.nameOf(network.self)}.`,
  })
}

/** The error for a volume that must be attached on this node, and is not. */
export function attachedElsewhere(
  { network, peers }: Pick<AttachDeps, 'network' | 'peers'>,
  { name, writer }: Volume,
): AgentError {
  const takeOver = `Run \`agent volume attach ${name}\` to continue on this machine from its newest copy.`
  if (writer === undefined) return new AgentError('taken', `${name} is not attached on any machine`, { next: takeOver })
  const node = peers.nameOf(writer.peerId)
  if (!peers.isOnline(writer.peerId))
    return new AgentError('taken', `${name} is attached on ${node}, which is offline`, { next: takeOver })
  return new AgentError('taken', `${name} is attached on ${node}`, {
    next: `Run \`agent volume move ${name} ${peers.nameOf(network.self)}\` to bring it here.`,
  })
}

async function move(deps: AttachDeps, volume: Volume, writer: Holder, work: Work): Promise<Outcome> {
  const { peers, replicas } = deps
  const { key, history } = volume
  const { replica, upkeep } = await replicas.image(volume, work)
  using _staying = upkeep.stay()
  await replicas.follow(replica)
  // Most of it, while the writer still has the volume.
  const [head] = history.heads([writer])
  if (head !== undefined) await replica.fetch(head.name, false, work)
  try {
    const { snapshot } = await peers.ask(writer.peerId, key, { op: 'release' }, work)
    if (snapshot === undefined) throw new AgentError('failed', `${peers.nameOf(writer.peerId)} named no last snapshot`)
    await replica.fetch(snapshot.name, false, work)
    // If this node was cut off for long, the writer has taken the volume back.
    if (replica.volume.writer !== undefined) throw attachedElsewhere(deps, replica.volume)
    return { snapshot: await goOnFrom(deps, volume, snapshot.name, work), isComplete: true }
  } catch (error) {
    const undoing = { ...work, signal: withTimeout(UNDO_MS_MAX) }
    const isRefusal = error instanceof AgentError && error.code === 'taken'
    if (!isRefusal) await peers.ask(writer.peerId, key, { op: 'attach', how: 'move' }, undoing).catch(() => undefined)
    throw error
  }
}

async function goOnFrom(
  { replicas }: AttachDeps,
  volume: Volume,
  want: string,
  work: Work,
): Promise<Outcome['snapshot']> {
  const { replica, upkeep } = await replicas.image(volume, work)
  using _staying = upkeep.stay()
  await replicas
    .follow(replica)
    .catch((error: unknown) => work.step(`Warning: ${volume.name} goes on at its earlier size: ${reasonOf(error)}`))
  const name = await replica.fetch(want, false, work)
  const snapshot = replica.entry.holds.find((one) => one.name === name)
  using _pin = replica.pin(name)
  work.signal.throwIfAborted()
  await replica.attach(name)
  upkeep.round()
  return snapshot
}

/** A dead machine and a broken link look alike. So the writer counts as lost only if nobody sees it, and it is not this node that is cut off. */
function expectLost(deps: AttachDeps, volume: Volume, writer: Holder, replies: Map<string, Outcome>, how: How): void {
  const { network, peers } = deps
  const { name } = volume
  const node = peers.nameOf(writer.peerId)
  if (how === 'move')
    throw new AgentError('failed', `${name} is attached on ${node}, which cannot be reached`, {
      next: `If that machine is lost, run \`agent volume attach ${name}\` to continue from the newest copy.`,
    })
  const [witness] = [...replies].flatMap(([peerId, { seesWriter }]) => (seesWriter ? [peers.nameOf(peerId)] : []))
  const nodes = new Set([network.self, ...volume.entries.map(({ peerId }) => peerId)])
  const isMajority = 2 * (replies.size + 1) > nodes.size
  if (witness === undefined && (isMajority || network.nodes.get(writer.peerId) === undefined)) return
  const why = witness === undefined ? 'it was online a moment ago' : `${witness} is connected to it`
  throw new AgentError('taken', `${node} may still be writing to ${name}: ${why}`, {
    next: `${witness === undefined ? 'Try again in a minute, or run' : 'Run'} \`agent volume attach ${name} --anyway\` to continue here now. What ${node} writes from now on is kept as a branch.`,
  })
}

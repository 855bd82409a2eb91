/**
 * Chooses the nodes for an app's replicas, once, on the asking node. A replica stays where it is unless the request rules that node out, so
 * nothing moves by itself and no partition can make a second copy.
 *
 * Known gap: a member with `run:host` can claim an app's name or volume, and so be sent the next update, unless the
 * request names a node.
 */
import type { App } from '../../../protocols/run/app.ts'
import type { Room } from '../../../protocols/run/exchange.ts'
import { AgentError } from '../../base/error.ts'
import { showSize } from '../../tools/cli/measures.ts'

/** Listed in an error. */
const REFUSALS_MAX = 8

/** A member that matches the request, with its room or else the reason why it cannot run the app. */
export type Candidate = { peerId: string; name: string; labels: Readonly<Record<string, string>> } & (
  | { room: Room; refusal?: never }
  | { room?: never; refusal: AgentError }
)
type Able = Candidate & { room: Room }

export type Wish = {
  name: string
  app: Pick<App, 'volumes' | 'memoryBytes' | 'gpu'>
  /** `each` puts one on every candidate that is able. */
  replicas: number | 'each'
  /** A label whose values should get equally many replicas. */
  spread?: string | undefined
  /** The node of each existing replica, by slot. */
  existing: ReadonlyMap<number, string>
  /** Nodes known to have one of the volumes, including those that did not answer. */
  holders: ReadonlySet<string>
  /** Nodes known to have a volume that its image declares. */
  formerHomes?: ReadonlySet<string>
  /** Nodes that an app with volumes gets only if no other fits. */
  exposed?: ReadonlySet<string>
  /** Those of its volumes that this node knows to be replicated. They follow the app. */
  replicated: readonly string[]
  /** The user chose these nodes by name, so a volume elsewhere does not rule them out. */
  isNamed: boolean
}

export type Choice = { slot: number; peerId: string; why: string }

/** One choice for each slot. @throws {AgentError} if a replica fits nowhere */
export function place(wish: Wish, candidates: readonly Candidate[]): Choice[] {
  const able = candidates.filter((one): one is Able => one.room !== undefined)
  const chosen: (Choice & { node: Able })[] = []
  for (const [slot, peerId] of wish.existing) {
    const node = candidates.find((one) => one.peerId === peerId)
    const isWanted = wish.replicas === 'each' ? !chosen.some((one) => one.node === node) : slot < wish.replicas
    if (node === undefined || !isWanted) continue
    if (node.room === undefined) throw node.refusal
    chosen.push({ slot, peerId, node, why: 'it is there already' })
  }
  const stays = chosen.length
  const count = wish.replicas === 'each' ? Math.max(1, able.length) : wish.replicas
  for (let slot = 0; chosen.length < count; slot++) {
    if (chosen.some((one) => one.slot === slot)) continue
    const added = (node: Able) => chosen.slice(stays).filter((one) => one.node === node).length
    const fitting = able.filter((node) => node.room.freeBytes >= (added(node) + 1) * (wish.app.memoryBytes ?? 0))
    const [node, why] = best(wish, chosen.length === 0 ? withVolumes(wish, fitting, candidates) : fitting, chosen)
    if (node === undefined) throw nowhere(wish.name, candidates)
    chosen.push({ slot, peerId: node.peerId, node, why })
  }
  return chosen.map(({ slot, peerId, why }) => ({ slot, peerId, why })).sort((a, b) => a.slot - b.slot)
}

/** An app must not start on an empty volume just because the node with its data is unavailable. */
function withVolumes(
  { holders, isNamed, name, replicas, replicated }: Wish,
  fitting: Able[],
  candidates: readonly Candidate[],
): Able[] {
  const plainOf = ({ room }: Able) => room.volumes.filter((one) => !replicated.includes(one))
  const holding = fitting.filter((one) => plainOf(one).length > 0)
  const rivals = holding.map((one) => `${one.name} (${plainOf(one).join(', ')})`)
  // Their data differs, and any host can claim to have it.
  if (!isNamed && replicas !== 'each' && rivals.length > replicas)
    throw new AgentError(
      'usage',
      `several machines have volumes for ${name}: ${rivals.slice(0, REFUSALS_MAX).join(', ')}`,
      {
        next: 'Choose the one with the right data: with --node, or in a compose file with the constraint `node.hostname == NAME`.',
      },
    )
  if (holding.length > 0) return holding
  const writers = fitting.filter(({ room }) => room.volumes.length > 0)
  if (holders.size === 0 || isNamed) return writers.length > 0 ? writers : fitting
  const refusal = candidates.find(({ peerId }) => holders.has(peerId))?.refusal
  const why = refusal?.message ?? 'which does not match the request'
  throw new AgentError('failed', `${name} needs a volume on another machine: ${why}`, {
    next: 'To start with an empty volume instead, choose a machine with --node.',
  })
}

function best(wish: Wish, fitting: readonly Able[], chosen: readonly { node: Able }[]): [Able | undefined, string] {
  const { spread, app, formerHomes } = wish
  const isAvoided = ({ peerId }: Able) => app.volumes !== undefined && wish.exposed?.has(peerId) === true
  const alike = (node: Able) =>
    spread === undefined ? 0 : chosen.filter((one) => one.node.labels[spread] === node.labels[spread]).length
  const rank = (node: Able) => [
    ...(wish.replicas === 'each' ? [] : [alike(node)]),
    chosen.filter((one) => one.node === node).length,
    -node.room.volumes.length,
    -Number(formerHomes?.has(node.peerId) === true),
    Number(isAvoided(node)),
    -Number(app.gpu === true && node.room.hasGpu),
    -node.room.freeBytes,
  ]
  const [node] = fitting.toSorted((a, b) => {
    const other = rank(b)
    return rank(a).reduce((order, value, at) => order || value - (other[at] ?? 0), 0)
  })
  if (node === undefined) return [undefined, '']
  const { volumes, hasGpu, freeBytes } = node.room
  const gpu = app.gpu && !hasGpu ? '; it has no GPU, so the app gets the CPU' : ''
  if (volumes.length > 0) return [node, `it has the volume ${[...new Set(volumes)].join(', ')}${gpu}`]
  if (wish.isNamed || wish.replicas === 'each') return [node, `as requested${gpu}`]
  if (formerHomes?.has(node.peerId)) return [node, `it has the data that ${wish.name} left there${gpu}`]
  if (app.gpu && hasGpu) return [node, 'it has a GPU']
  if (fitting.length === 1) return [node, `no other machine can run it${gpu}`]
  if (chosen.length > 0) return [node, `it spreads the replicas${spread === undefined ? '' : ` by ${spread}`}${gpu}`]
  const among = !isAvoided(node) && fitting.some(isAvoided) ? ' among those that do not face the Internet' : ''
  return [node, `it has the most free memory (${showSize(freeBytes)})${among}${gpu}`]
}

function nowhere(name: string, candidates: readonly Candidate[]): AgentError {
  const refusals = candidates.flatMap(({ refusal }) => refusal ?? [])
  const [first] = refusals
  if (first !== undefined && candidates.length === 1) return first
  const full = candidates.flatMap(({ name, room }) => (room ? [`${name}: not enough memory for another replica`] : []))
  const lines = [...full, ...new Set(refusals.map(({ message }) => message))]
  const more = lines.length > REFUSALS_MAX ? [`and ${lines.length - REFUSALS_MAX} more`] : []
  const advice = [...new Set(refusals.flatMap(({ next }) => next ?? []))].slice(0, 2).join(' ')
  const code = refusals.every((one) => one.code === first?.code) ? (first?.code ?? 'limit') : 'failed'
  const message = [
    `no machine can run ${name}:`,
    ...[...lines.slice(0, REFUSALS_MAX), ...more].map((one) => `  ${one}`),
  ]
  return new AgentError(code, message.join('\n'), { next: advice || 'Ask for fewer replicas or less memory.' })
}

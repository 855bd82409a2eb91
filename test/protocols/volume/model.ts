/**
 * Four nodes that follow the rules of History through 120 random steps: writes, snapshots, meetings, partitions, takeovers, clock jumps, and the
 * loss of one node for good. Records always pass when two nodes meet; snapshots, being larger, only every other time.
 *
 * In a schedule with a holder, the last node may only keep copies. It passes on no record but its own, and adds lies to that.
 */
import { History, type Told } from '../../../protocols/volume/history.ts'
import { type Claim, Evidence, type Signers } from '../../../protocols/volume/proof.ts'
import { type Snapshot, type Writer, writerOf } from '../../../protocols/volume/volume.ts'
import { randomFrom } from '../../support/random.ts'

const NODES = 4
const STEPS = 120
const INVENTED: Writer = { id: 'f'.repeat(16), epoch: 2 ** 40 + 1, node: '0', from: undefined }

type Node = {
  id: number
  isAlive: boolean
  side: number
  clock: number
  /** By node, its own included. */
  records: { seq: number; told: Told }[]
  /** The records as far as it believes them. */
  view: { entries: Told[]; history: History } | undefined
  writer: Writer | undefined
  /** All that its tree contains, a bit for each write. */
  tree: bigint
  isChanged: boolean
}

export type Result = { lostWrites: boolean; isAgreed: boolean; writers: number; branches: number }

const proofOf = (node: string, claim: Claim) =>
  `${node} ${'id' in claim ? `${claim.id} ${claim.epoch} ${claim.from}` : claim.name}`
export const SIGNERS: Signers = {
  isUser: () => true,
  hasSigned: (node, claim) => claim.proof === proofOf(node, claim),
}

/** With `signers`, there is a holder. They and `Rules` can be faulty variants, to show that the model notices. */
export function runSchedule(
  seed: number,
  { Rules = History, signers }: { Rules?: typeof History; signers?: Signers } = {},
): Result {
  const holder = signers && NODES - 1
  const random = randomFrom(seed)
  const below = (count: number) => Math.floor(random() * count)
  const empty = { seq: 0, told: { writers: [], holds: [], dropped: [], unlabeled: [] } }
  const nodes = Array.from({ length: NODES }, (_, id): Node => {
    const records = Array.from({ length: NODES }, () => empty)
    return {
      id,
      isAlive: true,
      side: 0,
      clock: 1_000,
      records,
      view: undefined,
      writer: undefined,
      tree: 0n,
      isChanged: false,
    }
  })
  const contents = new Map<string, bigint>()
  let [writes, safe] = [0n, 0n]

  const own = (node: Node) => (node.records[node.id] ?? empty).told
  const viewOf = (node: Node) => {
    if (node.view !== undefined) return node.view
    const entries = node.records.map(({ told }) => told)
    const said = node.id === holder ? undefined : signers && entries.pop()
    if (said && signers) {
      const lies = withLies(said)
      entries.push({ ...said, ...new Evidence(entries, [lies], signers).claims(lies) })
    }
    node.view = { entries, history: new Rules(entries) }
    return node.view
  }
  const historyOf = (node: Node) => viewOf(node).history
  const reaches = (node: Node, other: Node | undefined) => other?.isAlive === true && other.side === node.side
  const online = (node: Node) => viewOf(node).entries.filter((_, id) => reaches(node, nodes[id]))
  const writesIn = (all: readonly Snapshot[]) => all.reduce((sum, { name }) => sum | (contents.get(name) ?? 0n), 0n)
  const publish = (node: Node, told: Told) => {
    node.records[node.id] = { seq: (node.records[node.id]?.seq ?? 0) + 1, told }
    node.view = undefined
  }
  const keep = (node: Node, snapshot: Snapshot) => {
    const holds = historyOf(node).needed({ holds: [snapshot, ...own(node).holds] })
    publish(node, { ...own(node), holds, writers: historyOf(node).lineageOf(holds.map(({ name }) => writerOf(name))) })
  }
  const snapshot = (node: Node) => {
    if (node.writer === undefined || !node.isChanged) return
    const name = historyOf(node).nextSnapshot(node.writer.id)
    contents.set(name, node.tree)
    node.isChanged = false
    const taken = { name, takenMs: node.clock }
    keep(node, { ...taken, proof: proofOf(String(node.id), taken) })
  }
  const attach = (node: Node, from: string | undefined) => {
    const id = below(2 ** 32)
      .toString(16)
      .padStart(16, '0')
    const writer = historyOf(node).nextWriter(id, String(node.id), from)
    writer.proof = proofOf(writer.node, writer)
    Object.assign(node, { writer, tree: contents.get(from ?? '') ?? 0n, isChanged: true })
    publish(node, { ...own(node), writers: [...own(node).writers, writer] })
    snapshot(node)
  }
  const takeOver = (node: Node) => {
    const head = historyOf(node)
      .heads(online(node))
      .find(({ name }) => own(node).holds.some((one) => one.name === name))
    if (head && node.id !== holder && !nodes.some((other) => other.writer && reaches(node, other)))
      attach(node, head.name)
  }
  const hear = (node: Node, other: Node, hasTime: boolean) => {
    for (const [id, record] of other.records.entries()) {
      if (record.seq <= (node.records[id]?.seq ?? 0) || (other.id === holder && id !== holder)) continue
      node.records[id] = record
      node.view = undefined
    }
    for (const wanted of hasTime ? historyOf(node).missing(own(node), online(node)) : [])
      if (own(other).holds.some(({ name }) => name === wanted.name)) keep(node, wanted)
    if (node.writer === undefined || historyOf(node).latestWriter()?.id === node.writer.id) return
    snapshot(node)
    node.writer = undefined
  }
  const meet = (a: Node, b: Node, hasTime: boolean) => {
    if (a === b || !a.isAlive || !reaches(a, b)) return
    hear(b, a, hasTime)
    hear(a, b, hasTime)
    safe |= writesIn(own(a).holds) & writesIn(own(b).holds)
  }

  for (const node of nodes.slice(0, 1)) attach(node, undefined)
  for (let step = 0; step < STEPS; step++) {
    const [node, other, what] = [nodes[below(NODES)], nodes[below(NODES)], below(100)]
    for (const one of nodes) one.clock++
    if (!node?.isAlive || other === undefined) continue
    if (what < 30) Object.assign(node, { tree: node.tree | (1n << writes++), isChanged: true })
    else if (what < 50) snapshot(node)
    else if (what < 80) meet(node, other, below(2) === 0)
    else if (what < 88) node.side = other.id % 2
    else if (what < 92) for (const one of nodes) one.side = 0
    else if (what < 96) takeOver(node)
    else if (what < 99) node.clock += below(2_000) - 1_000
    else if (step > 40 && nodes.every(({ isAlive }) => isAlive)) node.isAlive = false
  }
  const alive = nodes.filter(({ isAlive }) => isAlive)
  for (const node of nodes) node.side = 0
  for (const node of alive) snapshot(node)
  const published = () => nodes.reduce((sum, node) => sum + node.records.reduce((all, { seq }) => all + seq, 0), 0)
  for (let before = -1; before !== published();) {
    before = published()
    for (const a of alive) for (const b of alive) meet(a, b, true)
  }
  const views = alive.map((node) => historyOf(node).heads(online(node)))
  const [heads = []] = views
  return {
    lostWrites: (safe & ~writesIn(heads)) !== 0n,
    isAgreed: new Set(views.map((all) => all.map(({ name }) => name).join())).size === 1,
    writers: alive.filter(({ writer }) => writer !== undefined).length,
    branches: heads.length - 1,
  }
}

/** An invented writer, and counts that no writer has reached, with the proofs of other snapshots. */
function withLies({ writers, holds, ...rest }: Told): Told {
  const inflated = holds.map((one) => ({ ...one, name: `${writerOf(one.name)}-999999` }))
  return {
    ...rest,
    writers: [INVENTED, ...writers],
    holds: [{ name: `${INVENTED.id}-1`, takenMs: 0 }, ...inflated, ...holds],
  }
}

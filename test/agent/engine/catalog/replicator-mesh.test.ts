/** Replication over real hosts on loopback: gossip and comparisons as they run in the agent. */
import { describe, expect, it, onTestFinished, vi } from 'vitest'
import { cpuMs } from '../../../../agent/base/slices.ts'
import { Replicator } from '../../../../agent/engine/catalog/replicator.ts'
import { Topic } from '../../../../agent/engine/mesh/gossip.ts'
import type { Host } from '../../../../agent/engine/mesh/host.ts'
import { Frames } from '../../../../protocols/frame.ts'
import { RECORDS_PROTOCOL, RecordsAsker } from '../../../../protocols/records/exchange.ts'
import { openGate } from '../../../support/open-gate.ts'
import { SOON_MS_MAX, soon } from '../../../support/waiting.ts'
import { join, pubsubOf, quiet, startHost } from '../mesh/nodes.ts'
import { clockAt, DAY_MS, makeStore, recordBy, type Store, stateOf, until } from './catalog.ts'

type Node = Store & { host: Host; replicator: Replicator }

async function startNode({ isAmongMembers = false } = {}): Promise<Node> {
  const store = makeStore({ clock: clockAt(Date.now()) })
  const gate = openGate(store.key)
  if (isAmongMembers) vi.spyOn(gate, 'isMember').mockReturnValue(true)
  const host = await startHost({ key: store.key, gate })
  const replicator = await Replicator.start({
    records: store.records,
    gossip: Topic.join(pubsubOf(host), '/test/records', quiet),
    peers: host,
    log: quiet,
  })
  onTestFinished(async () => {
    await replicator[Symbol.asyncDispose]()
    store[Symbol.dispose]()
  })
  return { ...store, host, replicator }
}

const say = ({ records }: Node, name: string, body: unknown = null) =>
  records.put({ kind: 'note', name, body, leaseMs: DAY_MS })

describe('replication over libp2p', () => {
  it('takes the time only from strangers that it dialled, once per address range', async () => {
    const node = await startNode()
    const claim = async (stranger: Host, offsetMs: number) => {
      const frames = new Frames(await stranger.openStream(node.host.peerId, RECORDS_PROTOCOL, soon()))
      await new RecordsAsker(frames).summary(node.records.network, node.records.now() + offsetMs, soon())
      return node.replicator.clockOffsetMs()
    }
    const caller = await startHost()
    await join(caller, node.host)
    expect(await claim(caller, DAY_MS)).toBeUndefined()
    // With a vote for each key, the last one would be outvoted.
    for (const offsetMs of [DAY_MS, DAY_MS, 0]) {
      const dialled = await startHost()
      await join(node.host, dialled)
      await until(() => dialled.isConnected(node.host.peerId))
      expect(await claim(dialled, offsetMs)).toBe(offsetMs)
    }
  })

  it.each(['asks', 'answers'])('keeps a sync with a member within the strangers’ share when it %s', async (role) => {
    const [node, member] = [await startNode({ isAmongMembers: true }), await startNode()]
    member.records.accept(recordBy(makeStore().key, { issued: Date.now() }).bytes)
    const read = node.records.bucketDigests.bind(node.records)
    let workedMs = 0
    // The first step of a sync uses up the burst allowance, and a third of a second more.
    vi.spyOn(node.records, 'bucketDigests').mockImplementationOnce(() => {
      for (const endMs = cpuMs() + 1_300; cpuMs() < endMs;);
      workedMs = performance.now()
      return read()
    })
    await (role === 'asks' ? join(node.host, member.host) : join(member.host, node.host))
    await until(() => node.records.counts().records === 1)
    expect(performance.now() - workedMs).toBeGreaterThan(290)
  })

  it('carries a record over two hops, and everything to who comes late', async () => {
    const nodes = [await startNode(), await startNode(), await startNode()]
    const [a, b, c] = nodes as [Node, Node, Node]
    await join(a.host, b.host)
    await join(c.host, b.host)
    say(a, 'first')
    await until(() => c.records.list('note').toArray().length === 1)
    for (let nth = 0; nth < 300; nth++) say(c, `n${nth}`, nth % 30 === 0 ? new Uint8Array(60_000) : nth)
    const late = await startNode()
    await join(late.host, a.host)
    // On a busy machine, the syncs after connecting can come too early. The next is due after 30 s.
    await until(() => new Set([...nodes, late].map(stateOf)).size === 1, SOON_MS_MAX)
    expect(late.records.list('note').toArray()).toHaveLength(301)
  })

  it('ends with a peer that sends a gigabyte for a record, or garbage, and stays up for others', async () => {
    const [node, stranger] = [await startNode(), await startHost()]
    await join(stranger, node.host)
    const signal = soon()
    const open = async () => new Frames(await stranger.openStream(node.host.peerId, RECORDS_PROTOCOL, signal))
    const large = await open()
    await large.writeBytes(Uint8Array.of(0xff, 0xff, 0xff, 0x7f), signal)
    const flooding = (async () => {
      for (let sent = 0; sent < 2 ** 30; sent += 2 ** 20) await large.writeBytes(new Uint8Array(2 ** 20), signal)
    })()
    await expect(flooding).rejects.toMatchObject({ code: 'closed' })
    await expect(open().then((frames) => frames.read(signal))).rejects.toThrow()
    const honest = await startHost()
    await join(honest, node.host)
    const requester = new RecordsAsker(new Frames(await honest.openStream(node.host.peerId, RECORDS_PROTOCOL, signal)))
    const { buckets } = await requester.summary(node.records.network, Date.now(), signal)
    expect(Buffer.compare(buckets, node.records.bucketDigests())).toBe(0)
    const record = recordBy(makeStore().key, { issued: Date.now() })
    expect(await requester.offer([record.bytes, record.bytes], signal)).toEqual({ accepted: 1, refused: 0 })
  })
})

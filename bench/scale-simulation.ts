/**
 * `node bench/scale-simulation.ts N` runs N nodes of the open network in one process and prints their costs as JSON.
 *
 * Records, signatures, SQLite, presence and sync are the agent's own code. The clock is virtual, so the results do not depend on how long this machine
 * needs for all nodes together. Gossipsub is modelled: a node forwards each new message to its mesh peers, duplicates included. Syncs have no latency,
 * and libp2p's own costs (encryption, pings, the DHT) are missing; scale.ts shows them by running real agents.
 */
import { randomInt } from 'node:crypto'
import { mock } from 'node:test'
import { setImmediate as nextTurn } from 'node:timers/promises'
import type { Stream } from '@libp2p/interface'
import { Nodes } from '../agent/engine/catalog/nodes.ts'
import { Presence, renewalIntervalMs } from '../agent/engine/catalog/presence.ts'
import { type Gossip, type Peers, Replicator } from '../agent/engine/catalog/replicator.ts'
import type { StreamHandler } from '../agent/engine/mesh/streams.ts'
import { DAY_MS, makeStore } from '../test/agent/engine/catalog/catalog.ts'
import { streamPair } from '../test/support/stream-pair.ts'

/** One way, per hop. */
const LATENCY_MS = 25
/** Each node dials three others, which gives gossipsub's mean degree of six. */
const DIALLED = 3
/** Gossipsub's envelope: topic, author, sequence number and signature. */
const ENVELOPE_BYTES = 205
/** Two syncs per node, and a whole number of renewals in small networks. */
const WATCH_MS = 60_000
const AGREE_MS_MAX = 120_000

export type Simulated = { cpuPercent: number; kbPerHour: number; memoryMb: number; agreedMs: number }

const nodes: SimulatedNode[] = []
let inFlight: (() => void)[] = []
let sentBytes = 0

class SimulatedNode implements Gossip, Peers {
  readonly id = String(nodes.length)
  readonly store = makeStore({ clock: { at: 0, now: () => Date.now() } })
  readonly online = new Nodes(this.store.records)
  readonly peers = new Set<SimulatedNode>()
  #validate: Parameters<Gossip['subscribe']>[0] | undefined
  #handler: StreamHandler | undefined

  subscribe(validate: Parameters<Gossip['subscribe']>[0]): void {
    this.#validate = validate
  }

  async publish(bytes: Uint8Array): Promise<number> {
    this.#forward(bytes, this, new Set([this]))
    return this.peers.size
  }

  #forward(bytes: Uint8Array, from: SimulatedNode, seen: Set<SimulatedNode>): void {
    for (const peer of this.peers) {
      if (peer === from) continue
      sentBytes += ENVELOPE_BYTES + bytes.byteLength
      if (seen.has(peer)) continue
      seen.add(peer)
      inFlight.push(() => peer.#validate?.(bytes, this.id) === 'accept' && peer.#forward(bytes, this, seen))
    }
  }

  connected(): string[] {
    return [...this.peers].map(({ id }) => id)
  }

  async openStream(id: string): Promise<Stream> {
    const [ours, theirs] = streamPair()
    void (nodes[Number(id)] as SimulatedNode).#handler?.(counted(theirs), this.id)
    return counted(ours)
  }

  async handle(_protocol: string, handler: StreamHandler): Promise<void> {
    this.#handler = handler
  }

  async unhandle(): Promise<void> {}

  /** Connections never change. */
  onPeer(): () => void {
    return () => {}
  }
}

async function simulate(count: number): Promise<Simulated> {
  mock.timers.enable({ apis: ['setTimeout', 'setInterval', 'Date'], now: Date.now() })
  const emptyBytes = process.memoryUsage.rss()
  while (nodes.length < count) nodes.push(new SimulatedNode())
  for (const [nth, node] of nodes.entries()) {
    // The first forms a ring, so that no node is cut off.
    for (const step of [1, ...Array.from({ length: DIALLED - 1 }, () => randomInt(1, count))]) {
      const peer = nodes[(nth + step) % count] as SimulatedNode
      node.peers.add(peer)
      peer.peers.add(node)
    }
    await Replicator.start({ ...node.store, gossip: node, peers: node })
  }
  // Renewals are spread evenly, as in a network that has been running for a while.
  for (const { store, id } of nodes) {
    Presence.start({ ...store, body: { name: `node${id}`, version: '1.0.0' }, nodeCount: () => count })
    await pass(renewalIntervalMs(count) / count)
  }
  await passUntil(() => nodes.every(({ online }) => online.count === count))

  const before = { cpu: process.cpuUsage(), sentBytes }
  await pass(WATCH_MS)
  const { user, system } = process.cpuUsage(before.cpu)
  return {
    cpuPercent: (100 * (user + system)) / 1_000 / WATCH_MS / count,
    // Both directions, as an interface counts them.
    kbPerHour: ((2 * (sentBytes - before.sentBytes)) / 1_000 / count) * (3_600_000 / WATCH_MS),
    memoryMb: (process.memoryUsage.rss() - emptyBytes) / 1e6 / count,
    agreedMs: await timeToAgree(),
  }
}

function timeToAgree(): Promise<number> {
  nodes[0]?.store.records.put({ kind: 'note', name: 'new', body: null, leaseMs: DAY_MS })
  return passUntil(() => nodes.every(({ store }) => [...store.records.list('note')].length === 1))
}

async function pass(ms: number): Promise<void> {
  for (let passedMs = 0; passedMs < ms; passedMs += LATENCY_MS) {
    const arriving = inFlight
    inFlight = []
    mock.timers.tick(LATENCY_MS)
    for (const deliver of arriving) deliver()
    await nextTurn()
  }
}

/** Resolves with the virtual milliseconds that it took. */
async function passUntil(holds: () => boolean): Promise<number> {
  const startMs = Date.now()
  while (!holds()) {
    if (Date.now() - startMs > AGREE_MS_MAX) throw new Error('the nodes do not agree')
    await pass(LATENCY_MS)
  }
  return Date.now() - startMs
}

function counted(stream: Stream): Stream {
  const send = stream.send.bind(stream)
  stream.send = (bytes) => {
    sentBytes += bytes.byteLength
    return send(bytes)
  }
  return stream
}

console.log(JSON.stringify(await simulate(Number(process.argv[2]))))

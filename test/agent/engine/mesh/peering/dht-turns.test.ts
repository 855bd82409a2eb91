/** A request to the DHT is answered in its sender's turns. */
import { setImmediate as nextTurn } from 'node:timers/promises'
import type { Connection, PeerId, Stream } from '@libp2p/interface'
import { MessageType } from '@libp2p/kad-dht'
import { expect, it } from 'vitest'
import { DhtTurns, type Rpc } from '../../../../../agent/engine/mesh/peering/dht-turns.ts'

type Request = { type: MessageType; steps: number }

/** Stands in for the library. Each step of a request takes longer than a turn. */
function pacedDht() {
  const charged: string[] = []
  const building: string[] = []
  const turns = new DhtTurns(async (peer, signal) => {
    charged.push(peer.toString())
    await nextTurn()
    signal?.throwIfAborted()
  })
  const work = async (steps: number, peer = 'self') => {
    for (let nth = 0; nth < steps; nth++) {
      building.push(peer)
      for (const endMs = performance.now() + 5; performance.now() < endMs;);
      await turns.step()
    }
  }
  const rpc: Rpc = {
    handleMessage: (peer, request) => work((request as Request).steps, peer.toString()),
    async onIncomingStream(stream, { remotePeer }) {
      await this.handleMessage(remotePeer, stream as unknown as Request)
    },
  }
  turns.pace(rpc)
  const ask = (peer: string, steps: number, type = MessageType.GET_PROVIDERS) => {
    const stream = Object.assign(new EventTarget(), { status: 'open', type, steps })
    const connection = { remotePeer: peer as unknown as PeerId } as Connection
    const outcome = rpc.onIncomingStream(stream as unknown as Stream, connection).then(
      () => 'answered',
      () => 'dropped',
    )
    return { outcome, close: () => stream.dispatchEvent(new Event('close')) }
  }
  return { charged, building, work, ask }
}

it('charges each slow step to the peer that asked, and none to this node’s own lookups', async () => {
  const { charged, work, ask } = pacedDht()
  await Promise.all([ask('heavy', 3).outcome, ask('light', 0).outcome, work(3)])
  expect(charged.sort()).toEqual(['heavy', 'heavy', 'heavy', 'heavy', 'light'])
})

it('builds one response at a time for each peer, and holds up no other peer', async () => {
  const { building, ask } = pacedDht()
  await Promise.all(['many', 'many', 'many', 'one'].map((peer) => ask(peer, 2).outcome))
  expect(building).toEqual(['many', 'one', 'many', 'one', 'many', 'many', 'many', 'many'])
})

it('drops a response when its stream closes, but still stores an announcement', async () => {
  const { building, ask } = pacedDht()
  const closing = [ask('peer', 100), ask('peer', 100), ask('announcer', 2, MessageType.ADD_PROVIDER)]
  const staying = ask('peer', 0)
  while (!building.includes('peer')) await nextTurn()
  for (const { close } of closing) close()
  const outcomes = await Promise.all([...closing, staying].map(({ outcome }) => outcome))
  expect(outcomes).toEqual(['dropped', 'dropped', 'answered', 'answered'])
  expect(building.filter((peer) => peer === 'peer')).toHaveLength(1)
})

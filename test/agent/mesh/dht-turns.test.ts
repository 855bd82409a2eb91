/** A request to the DHT is answered in its sender's turns. */
import type { PeerId } from '@libp2p/interface'
import { expect, it } from 'vitest'
import { DhtTurns, type Rpc } from '../../../agent/mesh/peering/dht-turns.ts'

it('charges each slow step to the peer that asked, and none to this node’s own lookups', async () => {
  const charged: string[] = []
  const turns = new DhtTurns(async (peer) => void charged.push(peer.toString()))
  const work = async (steps: number) => {
    for (let nth = 0; nth < steps; nth++) {
      for (const endMs = performance.now() + 5; performance.now() < endMs; );
      await turns.step()
    }
    return steps
  }
  const rpc: Rpc = { handleMessage: (_, steps) => work(steps as number) }
  turns.pace(rpc)
  const ask = (peer: string, steps: number) => rpc.handleMessage(peer as unknown as PeerId, steps)
  expect(await Promise.all([ask('heavy', 3), ask('light', 0), work(3)])).toEqual([3, 0, 3])
  expect(charged.sort()).toEqual(['heavy', 'heavy', 'heavy', 'heavy', 'light'])
})

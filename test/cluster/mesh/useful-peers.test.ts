/** A real agent that is full of strangers. The user has fetched one peer's file by name; another peer has only delivered a file that was wanted by CID. */
import { randomBytes } from 'node:crypto'
import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { expect, it } from 'vitest'
import { ephemeralNodeKey } from '../../../agent/engine/credentials/keys/node-key.ts'
import { parseAddress } from '../../../agent/engine/mesh/addresses.ts'
import type { Host } from '../../../agent/engine/mesh/host.ts'
import type { SearchResult } from '../../../agent/features/artifacts/schemas.ts'
import { fileCid } from '../../../protocols/artifact/artifact.ts'
import { Frames } from '../../../protocols/frame.ts'
import { fromHex } from '../../../protocols/hex.ts'
import { askLanes, LANE_PROTOCOL } from '../../../protocols/lane/lane.ts'
import { encodeRequest, PIECES_PROTOCOL } from '../../../protocols/pieces/exchange.ts'
import { startHost } from '../../agent/engine/mesh/nodes.ts'
import { Bundle, RealAgent, until } from '../../support/agents.ts'
import { EvilPeer } from '../../support/evil-peer.ts'
import { soon } from '../../support/waiting.ts'

it('gives streams, bulk connections and a connection to a peer that was of use before strangers', async () => {
  using bundle = await Bundle.build()
  await using agent = await RealAgent.start({ name: 'user', entry: bundle.entry, env: bundle.env })
  const [bootstrap, { peerId }] = [await agent.address(), await agent.status()]
  await using useful = await EvilPeer.start({ bootstrap })
  await using eager = await EvilPeer.start({ bootstrap })
  await offer(agent, useful, 'notes')
  await agent.json('get', `${useful.peerId}/notes`, '--to', agent.state)
  await agent.json('get', await offer(agent, eager, 'bait'), '--to', agent.state)
  writeFileSync(join(agent.state, 'own'), 'own')
  await agent.json('publish', join(agent.state, 'own'))
  const digest = fromHex(eager.hold(Buffer.from('own')))

  const arrive = async (key = ephemeralNodeKey()) => {
    const host = await startHost({ key, listen: [], open: false })
    await host.dial([parseAddress(bootstrap)], soon())
    return host
  }
  const open = async (host: Host, protocol: string) => new Frames(await host.openStream(peerId, protocol, soon()))
  const lanesFor = async (host: Host) =>
    await askLanes(await open(host, LANE_PROTOCOL), { digest, count: 4 }, soon()).then(
      ({ lanes }) => lanes.length,
      () => 0,
    )
  const streamsFor = async (host: Host) => {
    const asked = Array.from({ length: 16 }, async () => {
      const frames = await open(host, PIECES_PROTOCOL)
      await frames.write(encodeRequest({ op: 'get', digest, from: 0, count: 1 }), soon())
      if ((await frames.read(soon())) === undefined) throw new Error('refused')
    })
    return (await Promise.allSettled(asked)).filter(({ status }) => status === 'fulfilled').length
  }
  const crowd = await Promise.all(Array.from({ length: 8 }, () => arrive()))
  await Promise.all(crowd.map(streamsFor))
  expect.soft([await streamsFor(eager.host), await streamsFor(useful.host)]).toEqual([0, 8])
  await Promise.all(crowd.map(lanesFor))
  expect.soft([await lanesFor(eager.host), await lanesFor(useful.host)]).toEqual([0, 4])

  // These two come back idle, and with no port that the agent could dial. Then more busy strangers arrive than there is room for.
  for (const peer of [useful, eager]) await peer[Symbol.asyncDispose]()
  const [kept, evicted] = [await arrive(useful.key), await arrive(eager.key)]
  for (let nth = 0; nth < 100; nth++) await open(await arrive(), LANE_PROTOCOL)
  await until(() => !evicted.isConnected(peerId), { what: 'the idle stranger goes' })
  expect(kept.isConnected(peerId)).toBe(true)
})

/** Resolves with the CID of a new file, once the agent has heard of it. */
async function offer(agent: RealAgent, peer: EvilPeer, name: string): Promise<string> {
  const cid = fileCid(peer.hold(randomBytes(1_000)))
  peer.announce(name, { type: 'file', cid, sizeBytes: 1_000, description: '' })
  await until(async () => (await agent.json<SearchResult>('search', name)).artifacts.length > 0, { what: name })
  return cid.toString()
}

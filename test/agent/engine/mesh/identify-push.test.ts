/** Who hears of this node's new addresses and protocols, and in which order. */

import { noise } from '@chainsafe/libp2p-noise'
import { yamux } from '@chainsafe/libp2p-yamux'
import { type IdentifyPushComponents, identify } from '@libp2p/identify'
import { tcp } from '@libp2p/tcp'
import { createLibp2p } from 'libp2p'
import { expect, it, onTestFinished, vi } from 'vitest'
import { makeIdentifyPush } from '../../../../agent/engine/mesh/identify-push.ts'
import { LOOPBACK, until } from './nodes.ts'

async function start({ isMute = false, member = '' } = {}) {
  const push = (parts: IdentifyPushComponents) => makeIdentifyPush(parts, { isMember: (one) => one === member })
  const node = await createLibp2p({
    addresses: { listen: [LOOPBACK] },
    transports: [tcp()],
    connectionEncrypters: [noise()],
    streamMuxers: [yamux()],
    connectionMonitor: { enabled: false },
    ...(!isMute && { services: { identify: identify(), push } }),
  })
  onTestFinished(() => node.stop())
  return node
}

it('a change reaches members first, and peers behind one that never identified itself', async () => {
  const [mute, stranger, member] = await Promise.all([start({ isMute: true }), start(), start()])
  const node = await start({ member: member.peerId.toString() })
  for (const peer of [mute, stranger, member]) await peer.dial(node.getMultiaddrs())
  const identified = async () => (await node.peerStore.all()).filter(({ protocols }) => protocols.length > 1)
  await until('two are identified', async () => (await identified()).length === 2)
  const opened = [member, stranger]
    .flatMap(({ peerId }) => node.getConnections(peerId))
    .map((one) => vi.spyOn(one, 'newStream'))
  await node.handle('/test/new/1', () => undefined)
  for (const { peerStore } of [member, stranger])
    await expect.poll(async () => (await peerStore.get(node.peerId)).protocols).toContain('/test/new/1')
  const [first = 0, second = 0] = opened.map(({ mock }) => mock.invocationCallOrder.at(-1))
  expect(first).toBeLessThan(second)
})

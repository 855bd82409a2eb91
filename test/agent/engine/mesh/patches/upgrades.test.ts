/** A host refuses to start if an upgrade has taken away a private member that a patch needs. */
import { expect, it, onTestFinished } from 'vitest'
import { startHost } from '../nodes.ts'

const MODULES = `${import.meta.dirname}/../../../../../node_modules`

it.each([
  ['@chainsafe/libp2p-noise', 'noise.js', 'Noise', 'performHandshakeResponder'],
  ['@chainsafe/libp2p-yamux', 'muxer.js', 'YamuxMuxer', 'handleFrame'],
  ['@chainsafe/libp2p-yamux', 'stream.js', 'YamuxStream', 'sendWindowUpdate'],
  ['@libp2p/gossipsub', 'gossipsub.js', 'GossipSub', 'pipePeerReadStream'],
  ['@libp2p/gossipsub', 'gossipsub.js', 'GossipSub', 'sendIDontWants'],
  ['@libp2p/kad-dht', 'network.js', 'Network', '_writeReadMessage'],
  ['@libp2p/kad-dht', 'routing-table/index.js', 'RoutingTable', 'closestPeers'],
  ['@libp2p/kad-dht', 'rpc/index.js', 'RPC', 'handleMessage'],
  ['@libp2p/peer-store', 'store.js', 'PersistentStore', 'patch'],
  ['@libp2p/utils', 'abstract-message-stream.js', 'AbstractMessageStream', 'onData'],
  ['libp2p', 'registrar.js', 'Registrar', 'getMiddleware'],
  ['libp2p', 'upgrader.js', 'Upgrader', '_performUpgrade'],
])('names %s if %s has lost %s.%s', async (library, file, name, method) => {
  const { prototype } = (await import(`${MODULES}/${library}/dist/src/${file}`))[name]
  const descriptor = Object.getOwnPropertyDescriptor(prototype, method) ?? expect.unreachable()
  onTestFinished(() => void Object.defineProperty(prototype, method, descriptor))
  Reflect.deleteProperty(prototype, method)
  await expect(startHost()).rejects.toThrow(new RegExp(`version of ${library} does not fit .*${method} is missing`))
})

/** Tells connected peers when this node's protocols or addresses change, as when it joins a network or a laptop moves. No stranger can hold that up for a member. */
import { type IdentifyPush, type IdentifyPushComponents, identifyPush } from '@libp2p/identify'
import type { Connection, PeerId } from '@libp2p/interface'

export function makeIdentifyPush(
  components: IdentifyPushComponents,
  gate: { isMember(peerId: string): boolean },
): IdentifyPush {
  const { connectionManager, peerStore } = components
  const rank = ({ remotePeer }: Connection) => Number(!gate.isMember(remotePeer.toString()))
  const getConnections = () => connectionManager.getConnections().toSorted((a, b) => rank(a) - rank(b))
  // The library gives up at the first peer without an entry, such as one that has not answered identify.
  const get = (peer: PeerId) => peerStore.get(peer).catch(() => ({ protocols: [], metadata: new Map() }))
  const store = { get, patch: peerStore.patch.bind(peerStore), merge: peerStore.merge.bind(peerStore) }
  const replaced = { connectionManager: { value: { getConnections } }, peerStore: { value: store } }
  return identifyPush()(Object.create(components, replaced) as IdentifyPushComponents)
}

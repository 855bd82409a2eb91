/**
 * Restricts the addresses in libp2p's peer store, which any stranger can write to through identify, the DHT and gossip.
 * The public filter sees one address at a time, so it can prefer none of them and cannot tell who gave them.
 */

import type { Address, Libp2p, PeerData, PeerId, PeerUpdate } from '@libp2p/interface'
import type { Multiaddr } from '@multiformats/multiaddr'
import { privateMembers } from '../../../base/private-members.ts'
import { fromStranger, PEER_ADDRESSES_MAX } from '../addresses.ts'

/** The peer store's inner store (12.x), whose methods run under the peer's lock. */
type Store = Record<'patch' | 'merge', (peer: PeerId, data: PeerData) => Promise<PeerUpdate>>

export function patchPeerStore(node: Pick<Libp2p, 'peerId' | 'peerStore' | 'getMultiaddrs'>): void {
  const { store } = privateMembers<{ store: Store }>('@libp2p/peer-store', node.peerStore, {
    store: { patch: 'function', merge: 'function' },
  })
  const [patch, merge] = [store.patch.bind(store), store.merge.bind(store)]
  const allowed = (peer: PeerId, data: PeerData): PeerData => {
    const { multiaddrs, addresses } = data
    const keep = (all: Multiaddr[]) => fromStranger(all, peer.toString(), () => node.getMultiaddrs())
    // Only identify gives `addresses`, so they are the peer's own word.
    const keepEntry = (entry: Address) => keep([entry.multiaddr]).map((multiaddr) => ({ multiaddr, isCertified: true }))
    return {
      ...data,
      ...(multiaddrs && { multiaddrs: keep(multiaddrs) }),
      ...(addresses && { addresses: addresses.slice(0, PEER_ADDRESSES_MAX).flatMap(keepEntry) }),
    }
  }
  store.patch = (peer, data) => patch(peer, peer.equals(node.peerId) ? data : allowed(peer, data))
  store.merge = async (peer, data) => {
    const added = allowed(peer, data)
    const update = await merge(peer, added)
    if (update.peer.addresses.length <= PEER_ADDRESSES_MAX || peer.equals(node.peerId)) return update
    // Addresses from the peer itself outrank those from others, of which new ones outrank old ones.
    const fresh = new Set(added.multiaddrs?.map(String))
    const rank = ({ isCertified, multiaddr }: Address) => (isCertified ? 2 : Number(fresh.has(String(multiaddr))))
    const addresses = update.peer.addresses.toSorted((a, b) => rank(b) - rank(a)).slice(0, PEER_ADDRESSES_MAX)
    return { ...update, peer: (await patch(peer, { addresses })).peer }
  }
}

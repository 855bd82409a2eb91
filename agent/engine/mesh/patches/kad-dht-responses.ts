/**
 * Patches how @libp2p/kad-dht reads responses. A lookup resolves and dials the addresses in a response directly, so the
 * peer store's filter does not see them. The library also decodes them all at once, which takes over half a second for
 * the largest response. Here the addresses are filtered, in the sender's turns.
 */
import type { Connection, PeerId, Stream } from '@libp2p/interface'
import { type KadDHT, MessageType, type QueryEvent } from '@libp2p/kad-dht'
import { peerIdFromString } from '@libp2p/peer-id'
import { lpStream } from '@libp2p/utils'
import type { Multiaddr } from '@multiformats/multiaddr'
import { base58btc } from 'multiformats/bases/base58'
import { privateMembers } from '../../../base/private-members.ts'
import { decodable, fromStranger, PEER_ADDRESSES_MAX } from '../addresses.ts'
import { peersIn, type Strangers } from '../limits/stream-input.ts'
import { sample } from '../peering/sample.ts'
import { PROVIDERS_LISTED_MAX } from './kad-dht-requests.ts'

/** Shared equally among a response's peers: all that twenty peers can have. */
const RESPONSE_ADDRESSES_MAX = 20 * PEER_ADDRESSES_MAX
/** Addresses that are processed in one turn, at about 0.1 ms each. A peer counts as PEER_COST more. */
const TURN_ADDRESSES = 64
const PEER_COST = 4

type Named = { id: PeerId; multiaddrs: Multiaddr[] }
type Request = { type: MessageType; key?: Uint8Array }
type Options = { signal?: AbortSignal }
type Internals = {
  /** Offers a peer to the routing table. */
  onPeerConnect(peer: Named): Promise<void>
  network: {
    safeDispatchEvent(type: 'peer', event: { detail: Named }): void
    sendRequest(to: PeerId, request: Request, options: Options & { path: object }): AsyncIterable<QueryEvent>
    _writeMessage(stream: Stream, request: Request, options: Options): Promise<void>
    _writeReadMessage(stream: Stream, request: Request, options: Options): Promise<ReturnType<typeof peersIn>>
  }
}

export type ResponseOptions = {
  strangers: Strangers
  /** The connections with one peer, or with all. */
  connections: (peer?: PeerId) => Connection[]
  ownAddresses: () => Multiaddr[]
  /** Gets the allowed addresses of each peer that a response names. */
  onNamed: (by: Connection | undefined, peerId: string, addresses: Multiaddr[]) => void
}

export function patchResponses(dht: KadDHT, { strangers, connections, ownAddresses, onNamed }: ResponseOptions): void {
  const internals = internalsOf(dht)
  const { network } = internals
  network._writeReadMessage = async (stream, request, options) => {
    const connection = connections().find(({ streams }) => streams.includes(stream))
    const reader = lpStream(stream)
    await network._writeMessage(stream, request, options)
    const response = { type: request.type, ...peersIn((await reader.read(options)).subarray()) }
    if (response.providers.length > PROVIDERS_LISTED_MAX)
      response.providers = sample(response.providers, PROVIDERS_LISTED_MAX)
    let cost = TURN_ADDRESSES
    const peers = [...response.closer, ...response.providers]
    for (const peer of peers) {
      if (cost >= TURN_ADDRESSES) {
        await strangers.turn(connection)
        cost = 0
      }
      const listed = decodable(peer.multiaddrs).slice(0, RESPONSE_ADDRESSES_MAX / peers.length)
      cost += PEER_COST + listed.length
      const peerId = base58btc.baseEncode(peer.id)
      const multiaddrs = fromStranger(listed, peerId, ownAddresses)
      peer.multiaddrs = multiaddrs.map(({ bytes }) => bytes)
      const detail = { id: peerIdFromString(peerId), multiaddrs }
      onNamed(connection, peerId, multiaddrs)
      // The event stores the addresses, and a connected peer's stored addresses count as its own.
      if (connections(detail.id).length > 0) await internals.onPeerConnect(detail)
      else network.safeDispatchEvent('peer', { detail })
    }
    return response
  }
}

/** Asks one peer for the peers closest to a key. The library's public lookups would go on to dial those. */
export async function askForClosest(dht: KadDHT, peer: PeerId, key: Uint8Array, signal: AbortSignal): Promise<void> {
  const options = { signal, path: { index: 0, queued: 0, running: 0, total: 0 } }
  // An error is an event too, so this does not reject when the peer fails.
  await Array.fromAsync(internalsOf(dht).network.sendRequest(peer, { type: MessageType.FIND_NODE, key }, options))
}

function internalsOf(dht: KadDHT): Internals {
  return privateMembers<Internals>('@libp2p/kad-dht', dht, {
    onPeerConnect: 'function',
    network: {
      safeDispatchEvent: 'function',
      sendRequest: 'function',
      _writeMessage: 'function',
      _writeReadMessage: 'function',
    },
  })
}

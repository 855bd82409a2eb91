/**
 * Patches how @libp2p/kad-dht answers requests. Unpatched, the library
 *
 * - starts on every request at once, although a response can take 50 ms and 1 MB of the heap to build;
 * - never cancels a stream's last deadline, which keeps the closed stream and its input for ten seconds;
 * - stores values for anybody, decodes all addresses of an announcement, and lists all providers of a key.
 */
import type { Connection, Peer, PeerId, Stream } from '@libp2p/interface'
import { type KadDHT, MessageType } from '@libp2p/kad-dht'
import { privateMembers } from '../../../base/private-members.ts'
import { decodable } from '../addresses.ts'
import { closedSignal } from '../limits/closed-streams.ts'
import type { KadPeer, Strangers } from '../limits/stream-input.ts'

/** Per response: twice what a lookup wants. The datastore puts them in a fair order. */
export const PROVIDERS_LISTED_MAX = 40
/** From this node's own store, per lookup. With twenty, which any stranger can arrange, nobody else would be asked. */
const PROVIDERS_STORED_MAX = 10

type Handler = (stream: Stream, connection: Connection) => Promise<void>
type Providers = { getProviders(...query: unknown[]): Promise<PeerId[]> }
type Internals = {
  providers: Providers
  contentRouting: { providers: Providers }
  rpc: {
    /** Calls `this.handleMessage` for each request. */
    onIncomingStream: Handler
    handleMessage(peer: PeerId, message: { type: MessageType }): Promise<unknown>
    handlers: {
      PUT_VALUE?: unknown
      ADD_PROVIDER: { handle(peer: PeerId, message: { providers: KadPeer[] }): Promise<unknown> }
      GET_PROVIDERS: { peerStore: { get(id: PeerId): Promise<Pick<Peer, 'id' | 'addresses'>> } }
    }
  }
}

export function patchRequests(dht: KadDHT, strangers: Strangers): void {
  const internals = privateMembers<Internals>('@libp2p/kad-dht', dht, {
    providers: { getProviders: 'function' },
    contentRouting: { providers: 'object' },
    rpc: {
      onIncomingStream: 'function',
      handleMessage: 'function',
      handlers: { PUT_VALUE: 'declared', ADD_PROVIDER: { handle: 'function' }, GET_PROVIDERS: { peerStore: 'object' } },
    },
  })
  answerInTurns(internals, strangers)
  filterAnnouncements(internals)
  limitProviders(internals)
  // Agents store no values. Without a handler, the library resets the stream.
  delete internals.rpc.handlers.PUT_VALUE
}

/** Building a response waits for no I/O, so each is mostly finished before the next one starts. */
function answerInTurns({ rpc }: Internals, strangers: Strangers): void {
  const { onIncomingStream } = rpc
  rpc.onIncomingStream = releasingStreams((stream, connection) => {
    const closed = closedSignal(stream)
    const handleMessage: typeof rpc.handleMessage = async (peer, message) => {
      // An announcement has no response, and its sender may leave at once.
      await strangers.turn(connection, 0, message.type === MessageType.ADD_PROVIDER ? undefined : closed)
      return await rpc.handleMessage(peer, message)
    }
    return onIncomingStream.call(Object.create(rpc, { handleMessage: { value: handleMessage } }), stream, connection)
  })
}

function filterAnnouncements({ rpc }: Internals): void {
  const handler = rpc.handlers.ADD_PROVIDER
  const handle = handler.handle.bind(handler)
  handler.handle = (peer, message) => {
    for (const provider of message.providers) provider.multiaddrs = decodable(provider.multiaddrs)
    return handle(peer, message)
  }
}

function limitProviders({ providers, contentRouting, rpc }: Internals): void {
  const all = providers.getProviders.bind(providers)
  providers.getProviders = async (...query) => (await all(...query)).slice(0, PROVIDERS_LISTED_MAX)
  const getProviders = async (...query: unknown[]) => (await all(...query)).slice(0, PROVIDERS_STORED_MAX)
  contentRouting.providers = Object.create(providers, { getProviders: { value: getProviders } }) as Providers
  // The library fails the whole request if it cannot look up one provider. It omits providers without addresses.
  const handler = rpc.handlers.GET_PROVIDERS
  const { peerStore } = handler
  handler.peerStore = { get: (id) => peerStore.get(id).catch(() => ({ id, addresses: [] })) }
}

/**
 * Gives the handler a proxy of the stream. Once the handler has returned, its deadline can still abort a stream that is
 * open, but keeps no closed stream in memory.
 */
export function releasingStreams(handler: Handler): Handler {
  return async (stream, connection) => {
    const reference: Reference = { strong: stream, weak: new WeakRef(stream) }
    try {
      await handler(proxyOf(reference), connection)
    } finally {
      reference.strong = undefined
    }
  }
}

type Reference = { strong: Stream | undefined; readonly weak: WeakRef<Stream> }

const COLLECTED = { abort: () => undefined }

function proxyOf(reference: Reference): Stream {
  return new Proxy({} as Stream, {
    get: (_target, name) => {
      const stream = reference.strong ?? reference.weak.deref() ?? COLLECTED
      const value: unknown = Reflect.get(stream, name)
      // The logger is a function with methods of its own.
      return typeof value === 'function' && name !== 'log' ? value.bind(stream) : value
    },
  })
}

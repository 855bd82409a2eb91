/**
 * The thread that owns QUIC's native objects. Their synchronous methods and their finalizers wait for a lock, which a
 * peer can keep busy by sending frames that are slow to process. That must not stop the event loop, so it knows the
 * objects only by number (quic-thread.ts).
 */
import { setTimeout as delay } from 'node:timers/promises'
import { parentPort, workerData } from 'node:worker_threads'
import { giveBack, processHeap } from '../../../linux/memory.ts'
import { native } from '../patches/quic.ts'

/** A closed connection keeps 200 KB and its unread input until it is collected, and V8 does not know that size. */
const COLLECT_AFTER_MS = 250
/** A flood starts about 200 handshakes in this time. */
const HANDSHAKES_LOOK_MS = 100

export type QuicStats = {
  udpRxDatagrams: number
  udpRxBytes: number
  frameRxStream: number
  frameRxConnectionClose: number
  /** Whole milliseconds. */
  rttMs: number
}

type Server = {
  port(): number
  stats(): { acceptedHandshakes: number | bigint }
  inboundConnection(): Promise<Connection>
  abort(): Promise<void>
}
type Client = { outboundConnection(host: string, port: number): Promise<Connection>; abort(): void }
type Connection = {
  inboundStream(): Promise<Stream>
  outboundStream(): Promise<Stream>
  remoteMultiaddr(): string
  rtt(): number
  stats(): Record<Exclude<keyof QuicStats, 'rttMs'>, number | bigint>
  closed(): Promise<void>
  abort(): void
}
type Stream = {
  read(bytesMax: number): Promise<Uint8Array | null | undefined>
  write(data: Uint8Array): Promise<void>
  finishWrite(): Promise<void>
  resetWrite(): Promise<void>
  stopRead(): Promise<void>
}

export type QuicOperations = typeof operations
export type QuicRequest = [call: number, operation: keyof QuicOperations, ...args: unknown[]]
export type QuicResponse = { call: number; value?: unknown; error?: string }

const config: unknown = new native.QuinnConfig(workerData)
const heap = processHeap()
const servers = new Map<number, { native: Server; handshakes: number }>()
/** By `native.SocketFamily`. */
const clients = new Map<number, Client>()
const connections = new Map<number, { native: Connection; streams: Map<number, Stream> }>()
let count = 0
let isCollectionDue = false

const operations = {
  listen(host: string, port: number): { server: number; port: number } {
    const server: Server = new native.Server(config, host, port)
    servers.set(++count, { native: server, handshakes: 0 })
    return { server: count, port: server.port() }
  },

  /** The next connection whose handshake has succeeded. Fails once the server has closed. */
  async accept(server: number): Promise<number> {
    const found = servers.get(server)
    if (found === undefined) throw new Error('the port was closed')
    return add(await found.native.inboundConnection())
  },

  /**
   * Waits for handshakes on any port, and returns their number. The native code starts them by itself, and reports no
   * failed ones.
   */
  async newHandshakes(): Promise<number> {
    let handshakes = 0
    while (handshakes === 0) {
      await delay(HANDSHAKES_LOOK_MS)
      for (const server of servers.values()) {
        const before = server.handshakes
        server.handshakes = Number(server.native.stats().acceptedHandshakes)
        handshakes += server.handshakes - before
      }
    }
    return handshakes
  },

  async unlisten(server: number): Promise<void> {
    const native = servers.get(server)?.native
    servers.delete(server)
    await native?.abort()
  },

  /** Returns whether this has opened a socket. */
  prepareDial(host: string): boolean {
    const before = clients.size
    clientFor(host)
    return clients.size > before
  },

  dial: async (host: string, port: number): Promise<number> =>
    add(await clientFor(host).outboundConnection(host, port)),

  stopDialling(): void {
    for (const client of clients.values()) client.abort()
  },

  /** The address includes the peer id. */
  describe(connection: number): { address: string; stats: QuicStats } {
    const { native } = connectionOf(connection)
    return { address: native.remoteMultiaddr(), stats: statsOf(native) }
  },

  stats: (connection: number): QuicStats => statsOf(connectionOf(connection).native),

  abort: (connection: number): void => connectionOf(connection).native.abort(),

  /** Must be called for every connection: it then forgets the connection and its streams. */
  async closed(connection: number): Promise<QuicStats> {
    const { native } = connectionOf(connection)
    await native.closed()
    connections.delete(connection)
    collectSoon()
    return statsOf(native)
  },

  async openStream(connection: number, direction: 'inbound' | 'outbound'): Promise<number> {
    const { native, streams } = connectionOf(connection)
    const stream = await (direction === 'inbound' ? native.inboundStream() : native.outboundStream())
    streams.set(++count, stream)
    return count
  },

  /** Undefined at the end of the stream. */
  async read(connection: number, stream: number, bytesMax: number): Promise<Uint8Array | undefined> {
    return (await streamOf(connection, stream).read(bytesMax)) ?? undefined
  },

  write: (connection: number, stream: number, data: Uint8Array) => streamOf(connection, stream).write(data),

  finishWrite: (connection: number, stream: number) => streamOf(connection, stream).finishWrite(),

  async reset(connection: number, stream: number): Promise<void> {
    const native = streamOf(connection, stream)
    await Promise.all([native.resetWrite(), native.stopRead()])
  },

  release(connection: number, stream: number): void {
    connectionOf(connection).streams.delete(stream)
  },
}

parentPort?.on('message', (request: QuicRequest) => void respond(request))

async function respond([call, operation, ...args]: QuicRequest): Promise<void> {
  let response: QuicResponse
  try {
    response = { call, value: await (operations[operation] as (...all: unknown[]) => unknown)(...args) }
  } catch (error) {
    response = { call, error: (error as Error).message }
  }
  parentPort?.postMessage(response)
  // The native code has finished with what was written, and what was read has been copied.
  for (const bytes of [...args, response.value]) if (bytes instanceof Uint8Array) giveBack(bytes)
}

function clientFor(host: string): Client {
  const family = host.includes(':') ? 1 : 0
  const client: Client = clients.get(family) ?? new native.Client(config, family)
  clients.set(family, client)
  return client
}

function add(native: Connection): number {
  connections.set(++count, { native, streams: new Map() })
  return count
}

function connectionOf(connection: number): { native: Connection; streams: Map<number, Stream> } {
  const found = connections.get(connection)
  if (found === undefined) throw new Error('the connection was closed')
  return found
}

function streamOf(connection: number, stream: number): Stream {
  const found = connectionOf(connection).streams.get(stream)
  if (found === undefined) throw new Error('the stream was closed')
  return found
}

function statsOf(native: Connection): QuicStats {
  const stats = native.stats()
  return {
    udpRxDatagrams: Number(stats.udpRxDatagrams),
    udpRxBytes: Number(stats.udpRxBytes),
    frameRxStream: Number(stats.frameRxStream),
    frameRxConnectionClose: Number(stats.frameRxConnectionClose),
    rttMs: native.rtt(),
  }
}

function collectSoon(): void {
  if (isCollectionDue) return
  isCollectionDue = true
  setTimeout(() => {
    isCollectionDue = false
    heap.collect()
  }, COLLECT_AFTER_MS)
}

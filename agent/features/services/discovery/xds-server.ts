/**
 * Serves xDS v3 over gRPC to local programs: the aggregated stream (ADS) and one stream per resource kind. Only the state-of-the-world variant is
 * implemented. Delta requests are refused, and neither Envoy nor gRPC needs them.
 *
 * It has no listener of its own: the loopback HTTP server hands it the HTTP/2 connections.
 */

import { once } from 'node:events'
import {
  type IncomingHttpHeaders,
  performServerHandshake,
  type ServerHttp2Session,
  type ServerHttp2Stream,
} from 'node:http2'
import type { Socket } from 'node:net'
import { mergeIn } from '../../../base/chunks.ts'
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { every, Loop } from '../../../base/loop.ts'
import { ConnectionLimit } from '../../../tools/http/connection-limit.ts'
import type { Directory } from './directory.ts'
import { begin, end, frame, GrpcFault, isGrpc, isOpen, messages, refuse, STATUS } from './grpc.ts'
import { decodeMessage, encodeMessage, ProtobufFault } from './protobuf.ts'
import { ANY_TYPES, discoveryRequest, discoveryResponse, type ResourceKind } from './xds-schema.ts'
import { type XdsRequest, XdsSession } from './xds-session.ts'

/** Each stream is a client with a copy of everything that it subscribed to. */
const STREAMS_MAX = 128
/** A client opens one or a few. */
const STREAMS_PER_CONNECTION_MAX = 16
/** Changes are batched, since a departing node removes all its services at once. Clients should still learn of them within a second. */
const GATHER_MS = 50
const QUOTED_PATH_LENGTH_MAX = 200
/** Detects clients that died silently. */
const PING_EVERY_MS = 30_000

const PATHS: Record<string, ResourceKind | 'all'> = {
  '/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources': 'all',
  '/envoy.service.cluster.v3.ClusterDiscoveryService/StreamClusters': 'clusters',
  '/envoy.service.endpoint.v3.EndpointDiscoveryService/StreamEndpoints': 'endpoints',
  '/envoy.service.listener.v3.ListenerDiscoveryService/StreamListeners': 'listeners',
  '/envoy.service.route.v3.RouteDiscoveryService/StreamRoutes': 'routes',
}

type Client = { session: XdsSession; stream: ServerHttp2Stream; isBehind: boolean }

export class XdsServer implements AsyncDisposable {
  readonly #directory: Directory
  readonly #log: Log
  readonly #clients = new Set<Client>()
  readonly #streams = new ConnectionLimit<ServerHttp2Stream>(STREAMS_MAX)
  readonly #connections = new Set<ServerHttp2Session>()
  readonly #unsubscribe: () => void
  readonly #updating = new Loop(() => this.#updateAll())

  constructor(directory: Directory, log: Log) {
    this.#directory = directory
    this.#log = log
    this.#unsubscribe = directory.onChange(() => this.#updating.wake(GATHER_MS))
  }

  /** Takes over a connection. Any bytes already read must have been put back. */
  accept(socket: Socket): void {
    // The HTTP/1 server accepted it. An HTTP/2 client that has closed its side is gone.
    socket.allowHalfOpen = false
    const connection = performServerHandshake(socket, {
      settings: { maxConcurrentStreams: STREAMS_PER_CONNECTION_MAX },
      maxSessionMemory: 16,
    })
    this.#keep(connection)
    connection.on('stream', (stream, headers) => {
      // A queued chunk keeps alive all the input that was read with it.
      mergeIn(stream)
      this.#route(stream, headers, socket)
    })
  }

  /** Ends all streams with UNAVAILABLE, so that clients retry. */
  async [Symbol.asyncDispose](): Promise<void> {
    this.#unsubscribe()
    this.#updating[Symbol.dispose]()
    for (const { stream } of this.#clients) end(stream, STATUS.unavailable, 'the agent is stopping')
    for (const connection of this.#connections) connection.close()
    await new Promise<void>((resolve) => {
      const late = setTimeout(() => {
        for (const connection of this.#connections) connection.destroy()
      }, 200)
      const look = () => {
        if (this.#connections.size > 0) return
        clearTimeout(late)
        resolve()
      }
      for (const connection of this.#connections) connection.once('close', look)
      look()
    })
  }

  #keep(connection: ServerHttp2Session): void {
    this.#connections.add(connection)
    connection.on('error', (error) => this.#log.debug({ reason: reasonOf(error) }, 'xds.connection_failed'))
    let isAnswered = true
    const pings = every(PING_EVERY_MS, () => {
      if (!isAnswered || connection.destroyed) return connection.destroy()
      isAnswered = false
      connection.ping((error) => {
        isAnswered = error === null
      })
    })
    connection.once('close', () => {
      pings[Symbol.dispose]()
      this.#connections.delete(connection)
    })
  }

  #route(stream: ServerHttp2Stream, headers: IncomingHttpHeaders, socket: Socket): void {
    stream.on('error', (error) => this.#log.debug({ reason: error.message }, 'xds.connection_failed'))
    const path = headers[':path'] ?? ''
    const kind = Object.hasOwn(PATHS, path) ? PATHS[path] : undefined
    if (!isOpen(stream)) stream.destroy()
    else if (!isGrpc(headers)) stream.respond({ ':status': 415 }, { endStream: true })
    else if (kind === undefined)
      refuse(stream, STATUS.unimplemented, `unknown method ${path.slice(0, QUOTED_PATH_LENGTH_MAX)}`)
    else {
      this.#streams.add(stream, socket)
      void this.#serve(stream, kind === 'all' ? undefined : kind)
    }
  }

  async #serve(stream: ServerHttp2Stream, only: ResourceKind | undefined): Promise<void> {
    begin(stream)
    const session = new XdsSession(
      this.#directory.for(() => isOpen(stream)),
      (response) => {
        if (isOpen(stream) && stream.writable)
          stream.write(frame(encodeMessage(discoveryResponse, response, ANY_TYPES)))
      },
      this.#log,
    )
    const client = { session, stream, isBehind: false }
    this.#clients.add(client)
    const closed = new AbortController()
    for (const event of ['aborted', 'close']) stream.once(event, () => closed.abort())
    stream.on('drain', () => {
      if (client.isBehind) this.#sendUpdates(client)
    })
    try {
      // Keep the stream alive on errors, so that the status can still be sent.
      for await (const bytes of messages(stream.iterator({ destroyOnReturn: false }))) {
        if (stream.destroyed) return
        await session.request(decodeMessage(discoveryRequest, bytes) as XdsRequest, only)
        // Take no more requests until the client reads the response.
        if (stream.writableNeedDrain) await once(stream, 'drain', { signal: closed.signal })
      }
      end(stream, STATUS.ok)
    } catch (error) {
      if (error instanceof GrpcFault) end(stream, error.status, error.message)
      else if (error instanceof ProtobufFault) end(stream, STATUS.invalidArgument, error.message)
      else if (!stream.destroyed) stream.destroy()
    } finally {
      this.#clients.delete(client)
    }
  }

  #updateAll(): void {
    for (const client of this.#clients) this.#sendUpdates(client)
  }

  /** A slow client gets the latest state once it reads again, not every intermediate one. */
  #sendUpdates(client: Client): void {
    client.isBehind = client.stream.writableNeedDrain
    if (!client.isBehind) void client.session.changed()
  }
}

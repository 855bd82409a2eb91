/** Sends WebSocket handshakes through the router like any other request, so that they are checked and refused in the same way. */
import type { IncomingMessage } from 'node:http'
import type { Socket } from 'node:net'
import type { FastifyInstance, FastifyReply } from 'fastify'
import type { WebSocket } from 'ws'
import { AgentError } from '../../base/error.ts'
import { hasBody } from '../http/has-body.ts'
import { CHANNEL_OPTIONS } from './channel.ts'

const { ServerResponse } = process.getBuiltinModule('node:http')

/** Time for a refused client to read the reason. */
const REFUSED_MS_MAX = 5_000

/** The bytes that followed each handshake. */
const heads = new WeakMap<IncomingMessage, Buffer>()

/** For Node's `shouldUpgradeCallback`. Other upgrades, such as curl's to HTTP/2, are ignored. */
export function asksForWebSocket({ method, headers }: IncomingMessage): boolean {
  return method === 'GET' && headers.upgrade?.toLowerCase() === 'websocket' && !hasBody({ headers })
}

export function routeUpgrades(app: FastifyInstance): void {
  app.server.on('upgrade', (request: IncomingMessage, socket: Socket, head: Buffer) => {
    socket.on('error', () => socket.destroy())
    const response = new ServerResponse(request)
    try {
      response.assignSocket(socket)
    } catch {
      // The handshake was pipelined behind a request that is still being answered.
      socket.destroy()
      return
    }
    heads.set(request, head)
    response.shouldKeepAlive = false
    response.once('finish', () => {
      socket.end().resume()
      setTimeout(() => socket.destroy(), REFUSED_MS_MAX).unref()
    })
    app.routing(request, response)
  })
}

export function isUpgrade(request: IncomingMessage): boolean {
  return heads.has(request)
}

/** Completes the handshake. Resolves to undefined if it was invalid, which `ws` answers itself, or if the client has gone. */
export async function acceptUpgrade(reply: FastifyReply): Promise<WebSocket | undefined> {
  const { raw } = reply.request
  const head = heads.get(raw)
  if (head === undefined) throw new AgentError('usage', 'this endpoint is a WebSocket')
  const { WebSocketServer } = await import('ws')
  reply.hijack()
  reply.raw.detachSocket(raw.socket)
  if (raw.socket.destroyed) return undefined
  return await new Promise((resolve) => {
    raw.socket.once('close', () => resolve(undefined))
    const server = new WebSocketServer({ ...CHANNEL_OPTIONS, noServer: true, clientTracking: false })
    server.handleUpgrade(raw, raw.socket, head, resolve)
  })
}

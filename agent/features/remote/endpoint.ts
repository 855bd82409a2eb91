/** The HTTPS endpoint: serves the API to programs that sign their requests with an access token. See protocols/api/spec.md. */

import { createPrivateKey, generateKeyPairSync, X509Certificate } from 'node:crypto'
import { once } from 'node:events'
import { existsSync, readFileSync } from 'node:fs'
import { type AddressInfo, createServer, type Server, type Socket } from 'node:net'
import { createSecureContext, createServer as createTlsServer, type Server as TlsServer } from 'node:tls'
import { AgentError, reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import { pinnedHost } from '../../base/loopback-names.ts'
import { decodeText } from '../../base/user-text.ts'
import type { Audit } from '../../engine/credentials/audit/audit.ts'
import { writeKeyFile } from '../../engine/credentials/keys/key-file.ts'
import { rangeOf } from '../../engine/mesh/addresses.ts'
import type { Host } from '../../engine/mesh/host.ts'
import { listenError } from '../../linux/sockets/bound-sockets.ts'
import type { Guard, Presented, RemoteServer } from '../../tools/api/remote-server.ts'
import { pinOf, selfSigned } from './certificate.ts'
import { ClientSocket } from './client-socket.ts'
import type { Address } from './keys.ts'
import { verify } from './signature.ts'
import { Strangers } from './strangers.ts'
import type { Token, Tokens } from './tokens.ts'

const CONNECTIONS_PER_TOKEN_MAX = 64
/** The silence before TCP checks that a client is still there. */
const KEEP_ALIVE_MS = 60_000

/** `pin` is null for the owner's certificate, whose key may change when it is renewed. */
export type Certificate = { tls: { cert: string; key: string; minVersion: 'TLSv1.3' }; pin: string | null }
type Deps = {
  server: Pick<RemoteServer, 'serve'>
  tokens: Tokens
  audit: Pick<Audit, 'append'>
  host: Pick<Host, 'rangeTurn'>
  log: Log
}

export class Endpoint implements Disposable {
  readonly #deps: Deps
  readonly #listener: Server
  /** Never listens: it is given only the connections that pass the limits. */
  readonly #tls: TlsServer
  readonly #strangers = new Strangers()
  readonly #sockets = new Set<Socket>()
  /** The access token of each connection's latest request. */
  readonly #users = new Map<Socket, string>()

  private constructor(certificate: Certificate, deps: Deps) {
    this.#deps = deps
    // Sockets do not read ahead: see GatedSocket.
    const options = { noDelay: true, keepAlive: true, keepAliveInitialDelay: KEEP_ALIVE_MS, highWaterMark: 1 }
    this.#listener = createServer(options, (socket) => this.#accept(socket))
    this.#tls = createTlsServer(certificate.tls, (secure) => {
      const client = ClientSocket.below(secure)
      if (client === undefined) secure.destroy()
      else deps.server.serve(secure, this.#guard(client))
    })
    this.#tls.on('tlsClientError', (_error, secure) => secure.destroy())
  }

  /** @throws {AgentError} `taken` when the port is in use */
  static async start(address: Address, certificate: Certificate, deps: Deps): Promise<Endpoint> {
    const endpoint = new Endpoint(certificate, deps)
    try {
      await once(endpoint.#listener.listen({ ...address, host: pinnedHost(address.host) }), 'listening')
    } catch (cause) {
      throw listenError({ what: 'the HTTPS endpoint', flag: '--endpoint', ...address }, cause)
    }
    endpoint.#listener.on('error', (error) => deps.log.warn({ reason: reasonOf(error) }, 'endpoint.accept_failed'))
    return endpoint
  }

  get port(): number {
    return (this.#listener.address() as AddressInfo).port
  }

  /** For new connections. */
  present({ tls }: Certificate): void {
    this.#tls.setSecureContext(tls)
  }

  /** Ends the requests of a token that was removed. */
  cut(accessToken: string): void {
    this.#strangers.forget(accessToken)
    for (const [socket, user] of this.#users) if (user === accessToken) socket.destroy()
  }

  [Symbol.dispose](): void {
    this.#listener.close()
    for (const socket of this.#sockets) socket.destroy()
  }

  #accept(socket: Socket): void {
    const { remoteAddress } = socket
    socket.on('error', () => socket.destroy())
    if (remoteAddress === undefined || !this.#strangers.admits(socket, remoteAddress)) {
      socket.destroy()
      return
    }
    this.#sockets.add(socket)
    socket.once('close', () => {
      this.#sockets.delete(socket)
      this.#users.delete(socket)
    })
    const range = rangeOf(remoteAddress)
    this.#tls.emit(
      'connection',
      new ClientSocket(socket, (signal) => this.#deps.host.rangeTurn(range, signal, this.#strangers.isKnown(range))),
    )
  }

  #guard(client: ClientSocket): Guard {
    const { socket } = client
    const { audit } = this.#deps
    const address = socket.remoteAddress
    return async (presented) => {
      const token = await this.#authenticate(presented, client).catch((error: unknown) => {
        audit.append({ event: 'access.refused', address, why: `endpoint: ${reasonOf(error)}` })
        throw error
      })
      client.release()
      const who = { name: `access token ${token.name}`, rule: token.accessToken, address }
      const noteRefusal = (why: string, route: string) =>
        audit.append({ event: 'access.refused', ...who, why, action: route })
      return {
        noteRefusal,
        authorize({ right, action, route }) {
          if (right === 'admin' && token.may !== 'admin') {
            noteRefusal(`${action} needs an admin token`, route)
            throw new AgentError('not-allowed', `the access token ${token.name} may only read`, {
              next: `Create another on the agent’s machine: \`agent access-token create ${token.name}-admin --admin\`.`,
            })
          }
          audit.append({ event: `api.${right}`, ...who, why: action, action: route })
          return { kind: 'token' }
        },
      }
    }
  }

  async #authenticate(presented: Presented, client: ClientSocket): Promise<Token> {
    const { tokens } = this.#deps
    const { socket } = client
    const { token, signature, expiresMs } = await verify(presented, (accessToken) => tokens.get(accessToken))
    const { accessToken } = token
    await client.requestTurn()
    // Either may have happened meanwhile.
    if (socket.destroyed) throw new AgentError('cancelled', 'the client disconnected')
    if (tokens.get(accessToken) === undefined) throw new AgentError('not-allowed', 'the access token was removed')
    const others = this.#users.entries().filter(([one, user]) => user === accessToken && one !== socket)
    if (others.toArray().length >= CONNECTIONS_PER_TOKEN_MAX)
      throw new AgentError('limit', `this access token already has ${CONNECTIONS_PER_TOKEN_MAX} connections`)
    tokens.spend(token, signature, expiresMs, Date.now())
    this.#users.set(socket, accessToken)
    this.#strangers.release(socket, accessToken)
    return token
  }
}

/** The owner's certificate from `file`, or else one for the key in `keyFile`, which is created if needed. @throws {AgentError} `usage` */
export function loadCertificate(file: string | undefined, keyFile: string): Certificate {
  if (file === undefined && !existsSync(keyFile))
    writeKeyFile(keyFile, generateKeyPairSync('ec', { namedCurve: 'P-256' }).privateKey)
  try {
    const key = decodeText(readFileSync(file ?? keyFile))
    const cert = file === undefined ? selfSigned(createPrivateKey(key)).toString() : key
    const tls = { cert, key, minVersion: 'TLSv1.3' } as const
    createSecureContext(tls)
    return { tls, pin: file === undefined ? pinOf(new X509Certificate(cert)) : null }
  } catch (cause) {
    throw new AgentError('usage', `the HTTPS endpoint cannot use ${file ?? keyFile}: ${reasonOf(cause)}`, {
      cause,
      next:
        file === undefined
          ? 'Delete the file to generate a new key. Clients then need the new pin.'
          : 'endpoint_cert must be a PEM file that the agent can read, with the certificate chain and its private key.',
    })
  }
}

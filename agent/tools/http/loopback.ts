/** The loopback HTTP server as features see it: they know of it from the start, and it listens once all of them have registered. */

import type { Socket } from 'node:net'
import type { FastifyInstance } from 'fastify'
import type { Log } from '../../base/log.ts'
import type { HttpAddress } from '../../base/loopback-names.ts'
import type { TakenPorts } from '../../linux/sockets/taken-ports.ts'
import { callerFault, ownRules } from './caller.ts'
import { type Http2Handler, HttpServer } from './server.ts'

export type LoopbackHooks = {
  /** Adds routes to the loopback HTTP server. */
  http?(app: FastifyInstance): void
  /** Takes over connections that begin as HTTP/2, and must close them before the server stops. One part at most. */
  http2?: Http2Handler
}

type LoopbackOptions = {
  /** Undefined when the server is off. */
  address: HttpAddress | undefined
  /** Whether the agent belongs to its group, and not only to its owner. */
  isShared: boolean
  parts: readonly LoopbackHooks[]
  taken: TakenPorts
  log: Log
}

export class Loopback {
  /** Why the user behind a connection may not write or read private content; undefined if the user may. */
  readonly refusal: (socket: Socket) => ReturnType<typeof callerFault>
  readonly #options: LoopbackOptions
  #server: HttpServer | undefined

  constructor(options: LoopbackOptions) {
    const rules = ownRules(options.isShared)
    this.refusal = (socket) => callerFault(socket, rules)
    this.#options = options
  }

  /** For example `http://127.0.0.1:7478`; undefined when the server is off. */
  get url(): string | undefined {
    return this.#server?.url
  }

  ports(): (number | undefined)[] {
    return [this.#options.address?.port, Number(this.url?.split(':').at(-1))]
  }

  async open(stack: AsyncDisposableStack): Promise<void> {
    const { address, parts, taken, log } = this.#options
    if (address === undefined) return
    const register = (app: FastifyInstance) => {
      for (const part of parts) part.http?.(app)
    }
    const starting = HttpServer.start(address, register, log, parts.find(({ http2 }) => http2)?.http2)
    this.#server = stack.use(await taken.unlessTaken('http', address.port, starting))
  }
}

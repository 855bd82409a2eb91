/**
 * HTTPS connections whose TLS runs in another thread (tls-worker.ts). Node's HTTP client takes them for sockets. Each configured server has its
 * own thread, also for the hosts that it names, so it can stall no other.
 */
import type { Agent, AgentOptions } from 'node:https'
import { isIP } from 'node:net'
import { Duplex } from 'node:stream'
import { MessageChannel, Worker } from 'node:worker_threads'
import type { DialOptions } from '../../base/lookups.ts'
import type { HttpProxy } from './proxies.ts'
import { trustSystemAuthorities } from './system-authorities.ts'
import type { FromConnection, Opening, ToConnection, ToTlsWorker } from './tls-worker.ts'

/** The source file or, in a bundle, the entry point next to this chunk. */
const WORKER_URL = new URL(import.meta.url.endsWith('.ts') ? './tls-worker.ts' : './tls-worker.js', import.meta.url)
/** In MiB. Data lives outside the heap. */
const LIMITS = { maxYoungGenerationSizeMb: 2, maxOldGenerationSizeMb: 64 }
/** Without connections for this long, the thread ends and returns its memory. */
const IDLE_MS = 5 * 60_000

type Target = { host: string; port: number | string; servername?: string; proxy?: HttpProxy } & DialOptions
type Thread = {
  worker: Worker
  ready: Promise<unknown>
  authorities?: readonly string[]
  connections: number
  idle: NodeJS.Timeout
}

const threads = new Map<string, Thread>()

/** `server` is the origin of the configured server. Requests must have the options from `dialBy`, and may have a `proxy`. */
export function threadAgent(server: string, options?: AgentOptions): Agent {
  const agent = new (process.getBuiltinModule('node:https').Agent)(options)
  return Object.assign(agent, { createConnection: (target: Target) => new ThreadSocket(server, target) })
}

/** Resolves once the server's thread has started, or failed to. That takes 0.1 s of CPU time, which a short timeout must not blame on the server. */
export async function threadReady({ protocol, origin }: URL): Promise<void> {
  if (protocol === 'https:') await threadOf(origin).ready
}

class ThreadSocket extends Duplex {
  connecting = true
  remoteAddress: string | undefined
  /** After decryption. */
  bytesRead = 0
  timeout = 0
  readonly #channel = new MessageChannel()
  #timer: NodeJS.Timeout | undefined
  #hasEnded = false
  #isOwed = false

  constructor(
    server: string,
    { host, port, servername = '', proxy, lookup, autoSelectFamilyAttemptTimeout: attemptMs }: Target,
  ) {
    super({ allowHalfOpen: false })
    const { port1, port2 } = this.#channel
    port1.on('message', (message: FromConnection) => this.#hear(message))
    port1.once('close', () => this.#hasEnded || this.destroy(new Error('its TLS thread has crashed')))
    const open = (error: Error | null, addresses: unknown) => {
      if (error) this.destroy(error)
      if (this.destroyed) return
      try {
        port1.once(
          'close',
          openInThread(server, {
            port: port2,
            host,
            portNumber: Number(port),
            servername,
            proxy,
            addresses,
            attemptMs,
          } as Opening),
        )
      } catch (cause) {
        this.destroy(cause as Error)
      }
    }
    const dialled = proxy?.host ?? host
    if (isIP(dialled) === 0) lookup(dialled, { all: true }, open)
    else open(null, [])
  }

  ref(): void {
    this.#channel.port1.ref()
  }

  /** The pool calls this when it takes the connection back. */
  unref(): void {
    this.#channel.port1.unref()
    this.#timer?.refresh()
  }

  /** For a response that ends its connection. The server might never close its side. */
  destroySoon(): void {
    this.destroy()
  }

  setKeepAlive(): void {
    // The pool closes an idle connection long before TCP would probe it.
  }

  setTimeout(ms: number): void {
    clearTimeout(this.#timer)
    this.timeout = ms
    this.#timer = ms > 0 ? setTimeout(() => this.emit('timeout'), ms).unref() : undefined
  }

  override _read(): void {
    if (this.#isOwed) this.#tell('more')
    this.#isOwed = false
  }

  override _write(bytes: Buffer, _encoding: string, done: () => void): void {
    // A view would be sent with all of its buffer.
    this.#tell({ bytes: Uint8Array.from(bytes) })
    done()
  }

  override _final(done: () => void): void {
    this.#tell('end')
    done()
  }

  override _destroy(error: Error | null, done: (error: Error | null) => void): void {
    clearTimeout(this.#timer)
    this.#channel.port1.close()
    done(error)
  }

  #tell(message: ToConnection): void {
    this.#channel.port1.postMessage(message)
  }

  #hear(message: FromConnection): void {
    if (message === 'end') {
      this.#hasEnded = true
      this.push(null)
      // Nobody reads a connection in the pool.
      this.read(0)
    } else if ('bytes' in message) {
      const { buffer, byteOffset, byteLength } = message.bytes
      this.bytesRead += byteLength
      this.#isOwed = true
      this.push(Buffer.from(buffer, byteOffset, byteLength))
    } else if ('address' in message) {
      ;[this.connecting, this.remoteAddress] = [false, message.address]
      this.emit('connect')
    } else this.destroy(Object.assign(new Error(message.message), { code: message.code }))
  }
}

/** Returns the function to call when the connection has closed. */
function openInThread(server: string, opening: Opening): () => void {
  const used = threadOf(server)
  used.worker.postMessage(opening satisfies ToTlsWorker, [opening.port])
  used.connections++
  return () => {
    used.connections--
    used.idle.refresh()
  }
}

function threadOf(server: string): Thread {
  const thread = threads.get(server) ?? start(server)
  trustSystemAuthorities()
  // Each thread has its own list.
  const authorities = process.getBuiltinModule('node:tls').getCACertificates()
  if (authorities !== thread.authorities) thread.worker.postMessage({ authorities } satisfies ToTlsWorker)
  thread.authorities = authorities
  return thread
}

function start(server: string): Thread {
  const worker = new Worker(WORKER_URL, { name: 'tls', resourceLimits: LIMITS, execArgv: [] })
  const end = () => {
    if (threads.get(server) === started) threads.delete(server)
    void worker.terminate()
  }
  // Its connections close with it, and their requests report that.
  worker.once('error', end).unref()
  const started: Thread = {
    worker,
    ready: new Promise((resolve) => worker.once('message', resolve).once('exit', resolve)),
    connections: 0,
    idle: setTimeout(() => started.connections === 0 && end(), IDLE_MS).unref(),
  }
  threads.set(server, started)
  return started
}

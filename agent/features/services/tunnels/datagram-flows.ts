/**
 * Groups datagrams from local clients into flows, one per client and service. The first datagram opens the flow's tunnel, which closes after a period
 * without traffic in either direction.
 *
 * As on any network, datagrams can be dropped: when the tunnel cannot be opened, or when too many are queued while it opens.
 */
import type { RemoteInfo, Socket } from 'node:dgram'
import { withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { OVERHEAD_BYTES } from '../../../engine/tunnels/datagrams.ts'
import { isStun, stunFault } from '../browser/web-pages.ts'
import { type Place, reaches } from '../offers/own-ports.ts'
import type { DatagramTunnel } from './dialer.ts'
import { type Datagrams, holdQuicTokens, isQuicHandshake } from './quic-tokens.ts'

/** NATs keep a UDP flow for 30 to 180 s. */
const IDLE_MS = 60_000
/** Datagrams queued while the tunnel opens: about what a socket's buffer holds, since statsd and syslog send in bursts. */
const WAITING_MAX = { count: 256, bytes: 320 * 1024 }
/** For all flows together. Each can queue `ownBytes` regardless, so that a flood costs others only the rest of a burst. */
const ALL_WAITING = { bytesMax: 32 * 1024 * 1024, ownBytes: 8 * 1024 }
/** Per listener. Above this, the least recently used flow that awaits no reply is evicted, or else the new one is dropped. */
const FLOWS_MAX = 256
/** A web page can start any number of flows. Once those that could be a page's have this share, they make room. */
const PAGES_SHARE = 1 / 4
/** How long an open flow awaits its first reply. Without this, a burst of DNS queries would evict each one before its answer. */
const REPLY_MS = 1_000
const OPEN_MS_MAX = 15_000

type Opens = (signal: AbortSignal) => Promise<DatagramTunnel>
type Flow = {
  tunnel: Datagrams | undefined
  waiting: Uint8Array[]
  waitingBytes: number
  /** The flow cannot be evicted before this performance.now() time. */
  keptUntilMs: number
  /** Whether a web page could have sent all of its datagrams. */
  mayBePage: boolean
  timer: NodeJS.Timeout
  end: AbortController
}

let allWaitingBytes = 0
/** Where this process takes datagrams for flows. */
const listeners = new Set<Place>()

/** Call once a socket that feeds flows is bound. */
export function noteListener(socket: Socket): void {
  const { address: host, port } = socket.address()
  const place = { host, port }
  listeners.add(place)
  socket.once('close', () => listeners.delete(place))
}

/**
 * Call before opening a flow. A local user can forge a listener as the sender, and the service's replies would then go round for ever.
 *
 * @throws {AgentError} `not-allowed`
 */
export function expectClient({ address: host, port }: RemoteInfo): void {
  if (listeners.values().some((bound) => bound.port === port && reaches({ host, port }, bound)))
    throw new AgentError('not-allowed', `a datagram claims to come from the agent's own port ${port}`)
}

export class DatagramFlows implements Disposable {
  readonly #flows = new Map<string, Flow>()
  readonly #flowsMax: number
  readonly #onRefused: (error: AgentError | Error, key: string) => void

  /** `onRefused` receives the error when a flow's tunnel cannot be opened, or a datagram is refused. */
  constructor(onRefused: (error: Error, key: string) => void, flowsMax = FLOWS_MAX) {
    this.#flowsMax = flowsMax
    this.#onRefused = onRefused
  }

  get size(): number {
    return this.#flows.size
  }

  /** Sends a datagram on the flow with this key. `open` and `reply` are used only if the flow is new. */
  send(key: string, bytes: Uint8Array, open: Opens, reply: (bytes: Uint8Array) => void): void {
    const mayBePage = isStun(bytes, 'datagram') || isQuicHandshake(bytes)
    if (!this.#flows.has(key) && !this.#makeRoom(mayBePage)) return
    const flow = this.#flows.get(key) ?? this.#begin(key, open, reply)
    flow.mayBePage &&= mayBePage
    this.#touch(key, flow)
    if (flow.tunnel !== undefined) this.#pass(key, flow.tunnel, bytes)
    else if (!flow.end.signal.aborted) enqueue(flow, bytes)
  }

  [Symbol.dispose](): void {
    for (const key of this.#flows.keys()) this.#close(key)
  }

  #makeRoom(mayBePage: boolean): boolean {
    if (this.#flows.size < this.#flowsMax) return true
    const now = performance.now()
    const pages = [...this.#flows].filter(([, flow]) => flow.mayBePage)
    const isCrowded = pages.length >= this.#flowsMax * PAGES_SHARE
    const mayGo = ({ keptUntilMs }: Flow) => keptUntilMs <= now || (isCrowded && !mayBePage)
    const [key] = (isCrowded ? pages : [...this.#flows]).find(([, flow]) => mayGo(flow)) ?? []
    if (key !== undefined) this.#close(key)
    return key !== undefined
  }

  #begin(key: string, open: Opens, reply: (bytes: Uint8Array) => void): Flow {
    const end = new AbortController()
    const timer = setTimeout(() => this.#close(key), IDLE_MS).unref()
    const flow: Flow = {
      tunnel: undefined,
      waiting: [],
      waitingBytes: 0,
      keptUntilMs: Number.POSITIVE_INFINITY,
      mayBePage: true,
      timer,
      end,
    }
    this.#flows.set(key, flow)
    void this.#open(key, flow, open, reply)
    return flow
  }

  async #open(key: string, flow: Flow, open: Opens, reply: (bytes: Uint8Array) => void): Promise<void> {
    const { signal } = flow.end
    try {
      const tunnel = await open(withTimeout(OPEN_MS_MAX, signal))
      if (signal.aborted) return tunnel.close()
      flow.keptUntilMs = performance.now() + REPLY_MS
      flow.tunnel = holdQuicTokens(tunnel, (bytes) => {
        flow.keptUntilMs = 0
        this.#touch(key, flow)
        reply(bytes)
      })
      tunnel.onClose(() => this.#close(key, flow))
      for (const bytes of takeWaiting(flow)) this.#pass(key, flow.tunnel, bytes)
    } catch (error) {
      if (signal.aborted) return
      this.#onRefused(error instanceof Error ? error : new Error(reasonOf(error)), key)
      this.#close(key, flow)
    }
  }

  #pass(key: string, tunnel: Datagrams, bytes: Uint8Array): void {
    const fault = stunFault(bytes, tunnel.instance.service, 'datagram')
    if (fault === undefined) tunnel.send(bytes)
    else this.#onRefused(new Error(fault), key)
  }

  /** Marks the flow as most recently used. */
  #touch(key: string, flow: Flow): void {
    if (this.#flows.get(key) !== flow) return
    flow.timer.refresh()
    this.#flows.delete(key)
    this.#flows.set(key, flow)
  }

  #close(key: string, only?: Flow): void {
    const flow = this.#flows.get(key)
    if (flow === undefined || (only !== undefined && only !== flow)) return
    this.#flows.delete(key)
    takeWaiting(flow)
    clearTimeout(flow.timer)
    flow.end.abort()
    flow.tunnel?.close()
  }
}

function enqueue(flow: Flow, bytes: Uint8Array): void {
  const costBytes = bytes.byteLength + OVERHEAD_BYTES
  if (flow.waiting.length >= WAITING_MAX.count || flow.waitingBytes >= WAITING_MAX.bytes) return
  if (allWaitingBytes >= ALL_WAITING.bytesMax && flow.waitingBytes + costBytes > ALL_WAITING.ownBytes) return
  flow.waiting.push(bytes)
  flow.waitingBytes += costBytes
  allWaitingBytes += costBytes
}

function takeWaiting(flow: Flow): Uint8Array[] {
  allWaitingBytes -= flow.waitingBytes
  flow.waitingBytes = 0
  return flow.waiting.splice(0)
}

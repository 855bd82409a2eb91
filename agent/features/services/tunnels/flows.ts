/**
 * Tracks this node's open tunnels, inbound and outbound, with their peer, service, path and byte counts. Enforces limits on them and writes them to
 * the audit log when they close.
 */

import { overflowOf } from '../../../base/largest-group.ts'
import type { Log } from '../../../base/log.ts'
import { every } from '../../../base/loop.ts'
import type { AuditFields } from '../../../engine/credentials/audit/audit-events.ts'

/** In each direction, so that local users cannot keep members out. An idle flow uses about 20 KB. */
export const FLOWS_MAX = 4_096
/** The minimum NAT timeout for UDP mappings (RFC 4787). TCP tunnels need no limit: splice.ts detects dead ends. */
export const DATAGRAM_IDLE_MS_MAX = 2 * 60_000
/**
 * Divided among the receive windows of busy tunnels: an application that stops reading leaves up to two windows in memory before its sender stops. A
 * granted window cannot be taken back, so tunnels that stall one after another get 1/2, 1/3, 1/4 ... of this, under 100 MiB for a hundred of them.
 */
const WINDOWS_BYTES = 16 * 1024 * 1024
/** The last resort, an eighth of the unit's MemoryHigh. It takes several hundred stalled tunnels to buffer this much. */
const HELD_BYTES_MAX = 256 * 1024 * 1024
const CHECK_MS = 2_000

export type Flow = {
  readonly direction: 'in' | 'out'
  readonly network: string
  readonly service: string
  /** Set if the flow leads to a port of the app called `service`, and not to an offer. */
  readonly port?: number
  /** The remote member's id and name. */
  readonly peerId: string
  readonly node: string
  readonly carrier: 'tcp' | 'udp'
  readonly path: string
  /** The grant that allowed the flow, if this node made the decision. */
  readonly rule?: string
  /** For an outgoing flow: whether the peer may still serve it. A peer that has lost that right would not reset the flow itself. */
  readonly mayServe?: () => boolean
  readonly stream: {
    readonly sentBytes: number
    readonly receivedBytes: number
    readonly heldBytes: number
    /** Time of the last activity, from performance.now(). */
    readonly activeMs: number
    readonly destroyed: boolean
    shareWindow?(share: () => number): void
    destroy(error: Error): unknown
    once(event: 'close', listener: () => void): unknown
  }
}
export type OpenFlow = Flow & { readonly openedMs: number }

/** Totals since the agent started. */
export type FlowTotal = { opened: number; sentBytes: number; receivedBytes: number }

export class Flows implements Disposable {
  readonly #audit: { append(fields: AuditFields): void }
  readonly #log: Pick<Log, 'warn'>
  readonly #flows = new Set<OpenFlow>()
  /** Incoming flows, and reservations for those that are still connecting to their applications. */
  readonly #incoming = new Set<object>()
  /** Flows that receive in bulk or have stalled while doing so, with the time at which each last asked for its share. */
  readonly #busy = new Map<OpenFlow, number>()
  /** Totals of closed flows. */
  readonly #ended = {
    in: { opened: 0, sentBytes: 0, receivedBytes: 0 },
    out: { opened: 0, sentBytes: 0, receivedBytes: 0 },
  }
  readonly #checking = every(CHECK_MS, () => this.#check())

  constructor(audit: { append(fields: AuditFields): void }, log: Pick<Log, 'warn'>) {
    this.#audit = audit
    this.#log = log
  }

  /** Holds room for an incoming tunnel while it connects to its application. Undefined if there is no room. */
  reserve(): Disposable | undefined {
    if (this.#incoming.size >= FLOWS_MAX) return undefined
    const reservation: Disposable = { [Symbol.dispose]: () => void this.#incoming.delete(reservation) }
    this.#incoming.add(reservation)
    return reservation
  }

  /** Oldest first. */
  list(): OpenFlow[] {
    return [...this.#flows]
  }

  /** Covers both closed and open flows. */
  totals(): Record<Flow['direction'], FlowTotal> {
    const totals = { in: { ...this.#ended.in }, out: { ...this.#ended.out } }
    for (const { direction, stream } of this.#flows) addTo(totals[direction], stream)
    return totals
  }

  /** Tracks a flow until its stream closes. */
  add(flow: Flow): void {
    const open = { ...flow, openedMs: performance.now() }
    this.#flows.add(open)
    if (flow.direction === 'in') this.#incoming.add(open)
    flow.stream.shareWindow?.(() => this.#shareOf(open))
    flow.stream.once('close', () => this.#closed(open))
    if (flow.stream.destroyed) this.#closed(open)
  }

  /** Resets the matching flows and returns their number. */
  cut(matches: (flow: Flow) => boolean, why: string): number {
    const out = this.list().filter(matches)
    for (const { stream } of out) stream.destroy(new Error(why))
    return out.length
  }

  /** Audits open flows too, since they end with the agent. */
  [Symbol.dispose](): void {
    this.#checking[Symbol.dispose]()
    for (const flow of this.list()) this.#closed(flow)
  }

  #shareOf(flow: OpenFlow): number {
    if (!this.#flows.has(flow)) return 0
    this.#busy.set(flow, performance.now())
    return WINDOWS_BYTES / this.#busy.size
  }

  #check(): void {
    const now = performance.now()
    this.cut(
      ({ carrier, stream }) => carrier === 'udp' && now - stream.activeMs > DATAGRAM_IDLE_MS_MAX,
      'the tunnel was idle for too long',
    )
    // A verdict takes a query and a decision, and any local user can open thousands of flows to one service.
    const verdicts = new Map<string, boolean>()
    this.cut(({ mayServe, network, peerId, service, port }) => {
      if (mayServe === undefined) return false
      const key = `${network} ${peerId} ${service} ${port === undefined}`
      if (!verdicts.has(key)) verdicts.set(key, mayServe())
      return verdicts.get(key) === false
    }, 'the member may no longer serve this connection')
    for (const [flow, askedMs] of this.#busy)
      if (now - askedMs > CHECK_MS && flow.stream.heldBytes === 0) this.#busy.delete(flow)
    this.#freeBuffers()
  }

  /** Resets the fullest tunnels while all together hold too much. */
  #freeBuffers(): void {
    const evicted = overflowOf(this.#flows, (flow) => flow.stream.heldBytes, HELD_BYTES_MAX)
    for (const { stream, service, node } of evicted) {
      this.#log.warn({ service, node, heldBytes: stream.heldBytes }, 'tunnel.buffers_full')
      stream.destroy(new Error('the application is not reading its data, and the tunnel buffers are full'))
    }
  }

  #closed(flow: OpenFlow): void {
    if (!this.#flows.delete(flow)) return
    this.#incoming.delete(flow)
    this.#busy.delete(flow)
    addTo(this.#ended[flow.direction], flow.stream)
    const { direction, network, service, peerId, node: name, path, rule, stream } = flow
    const event = direction === 'in' ? ('flow.served' as const) : ('flow.used' as const)
    const { sentBytes, receivedBytes } = stream
    this.#audit.append({ event, network, service, peerId, name, path, rule, flows: 1, sentBytes, receivedBytes })
  }
}

function addTo(total: FlowTotal, { sentBytes, receivedBytes }: Flow['stream']): void {
  total.opened++
  total.sentBytes += sentBytes
  total.receivedBytes += receivedBytes
}

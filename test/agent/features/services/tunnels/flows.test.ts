/** Tunnels that are open: within bounds, and noted when they are over. */
import { EventEmitter } from 'node:events'
import { afterEach, beforeEach, describe, expect, it, vi } from 'vitest'
import type { AuditFields } from '../../../../../agent/engine/credentials/audit/audit-events.ts'
import { DATAGRAM_IDLE_MS_MAX, type Flow, Flows } from '../../../../../agent/features/services/tunnels/flows.ts'

const MINUTE_MS = 60_000

class FakeStream extends EventEmitter {
  sentBytes = 10
  receivedBytes = 1
  heldBytes = 0
  activeMs = performance.now()
  destroyed = false
  share = () => 0

  shareWindow(share: () => number): void {
    this.share = share
  }

  destroy(): void {
    this.destroyed = true
    this.emit('close')
  }
}

const flow = (stream: FakeStream, more: Partial<Flow> = {}): Flow => ({
  direction: 'in',
  network: 'home',
  service: 'web',
  peerId: 'id',
  node: 'pear',
  carrier: 'tcp',
  path: 'direct',
  ...more,
  stream,
})

describe('open tunnels', () => {
  let audit: AuditFields[]
  let flows: Flows
  const warn = vi.fn()
  beforeEach(() => {
    vi.useFakeTimers()
    audit = []
    flows = new Flows({ append: (fields) => void audit.push(fields) }, { warn })
  })
  afterEach(() => {
    flows[Symbol.dispose]()
    vi.useRealTimers()
  })

  it('are rechecked once for each service and member, however many there are', () => {
    const open = (more: Partial<Flow>, mayServe: () => boolean) => {
      const stream = new FakeStream()
      flows.add(flow(stream, { direction: 'out', mayServe, ...more }))
      return stream
    }
    const allowed = vi.fn(() => true)
    const kept = Array.from({ length: 100 }, () => open({}, allowed))
    const others = [{ peerId: 'other' }, { service: 'db' }, { network: 'work' }, { port: 80 }]
    const cut = [...others, ...others].map((more) => open(more, () => false))
    vi.advanceTimersToNextTimer()
    expect(allowed).toHaveBeenCalledOnce()
    expect([kept, cut].map((all) => all.filter(({ destroyed }) => destroyed).length)).toEqual([0, 8])
  })

  it('are noted when they end', () => {
    const stream = new FakeStream()
    flows.add(flow(stream))
    stream.destroy()
    expect(audit).toMatchObject([
      { event: 'flow.served', name: 'pear', service: 'web', path: 'direct', flows: 1, sentBytes: 10 },
    ])
  })

  it('are noted at the end of the agent, too, and one that was closed before counts', () => {
    flows.add(flow(new FakeStream(), { direction: 'out' }))
    const closed = new FakeStream()
    closed.destroyed = true
    flows.add(flow(closed))
    expect(flows.list()).toHaveLength(1)
    flows[Symbol.dispose]()
    expect(audit.map(({ event }) => event)).toEqual(['flow.served', 'flow.used'])
  })

  it('end when they are idle only if they carry datagrams', () => {
    const [stream, datagrams] = [new FakeStream(), new FakeStream()]
    flows.add(flow(stream))
    flows.add(flow(datagrams, { carrier: 'udp' }))
    vi.advanceTimersByTime(DATAGRAM_IDLE_MS_MAX - MINUTE_MS)
    expect(datagrams.destroyed).toBe(false)
    vi.advanceTimersByTime(2 * MINUTE_MS)
    expect([stream.destroyed, datagrams.destroyed]).toEqual([false, true])
    vi.advanceTimersByTime(130 * MINUTE_MS)
    expect(stream.destroyed).toBe(false)
  })

  it('lose those that hold the most when memory is short, and no more', () => {
    const streams = [30, 300, 180].map((mib) => Object.assign(new FakeStream(), { heldBytes: mib * 2 ** 20 }))
    for (const stream of streams) flows.add(flow(stream))
    vi.advanceTimersByTime(5_000)
    expect(streams.map(({ destroyed }) => destroyed)).toEqual([false, true, false])
    expect(warn).toHaveBeenCalledExactlyOnceWith(expect.objectContaining({ service: 'web' }), 'tunnel.buffers_full')
  })

  it('share their windows with stalled ones, but not with idle or closed ones', () => {
    const [active, stalled, idle] = [new FakeStream(), new FakeStream(), new FakeStream()]
    for (const stream of [active, stalled, idle]) flows.add(flow(stream))
    const all = active.share()
    expect([stalled.share(), idle.share()]).toEqual([all / 2, all / 3])
    stalled.heldBytes = 1
    vi.advanceTimersByTime(5_000)
    expect(active.share()).toBe(all / 2)
    stalled.destroy()
    expect(active.share()).toBe(all)
  })

  it('are so many at most', () => {
    for (let nth = 0; nth < 4_096; nth++) flows.add(flow(new FakeStream()))
    expect(flows.reserve()).toBeUndefined()
    expect(flows.cut(({ service }) => service === 'web', 'enough')).toBe(4_096)
    expect(flows.reserve()).toBeDefined()
  })
})

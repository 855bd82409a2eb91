/** Links that die without a word: how soon that is noticed depends on who waits, and a live one is asked as little as may be. */
import type { Connection } from '@libp2p/interface'
import { afterEach, beforeEach, describe, expect, it, vi } from 'vitest'
import { Liveness } from '../../../../agent/engine/mesh/liveness.ts'
import { quiet } from './nodes.ts'

/** A sealed ping, and more than one. */
const PING_BYTES = 30
const DATA_BYTES = 1_000

// The clock of node:timers/promises is not vitest's to turn.
vi.mock('node:timers/promises', async (original) => ({
  ...(await original<object>()),
  setTimeout: (ms: number, _value: unknown, { signal }: { signal?: AbortSignal } = {}) =>
    new Promise<void>((resolve, reject) => {
      if (signal?.aborted) reject(signal.reason as Error)
      const timer = setTimeout(resolve, ms)
      signal?.addEventListener('abort', () => {
        clearTimeout(timer)
        reject(signal.reason as Error)
      })
    }),
}))

/** A connection whose other end answers pings as long as it lives. */
class Link {
  isAlive = true
  pings = 0
  abortedMs: number | undefined
  readonly #heard = new Set<(event: { data: Uint8Array }) => void>()
  readonly connection = {
    id: String(Math.random()),
    status: 'open',
    remotePeer: 'pear',
    addEventListener: () => undefined,
    abort: () => {
      this.abortedMs ??= performance.now()
    },
    maConn: {
      readStatus: 'readable',
      addEventListener: (_: string, listener: (event: { data: Uint8Array }) => void) => this.#heard.add(listener),
      send: (data: Uint8Array) => data.byteLength > 0,
    },
    muxer: {
      ping: async () => {
        this.pings++
        this.send(PING_BYTES)
        if (!this.isAlive) return await new Promise<number>(() => undefined)
        await Promise.resolve()
        this.hear(PING_BYTES)
        return 1
      },
    },
  }

  hear(bytes: number): void {
    for (const listener of this.#heard) listener({ data: new Uint8Array(bytes) })
  }

  send(bytes: number): void {
    this.connection.maConn.send(new Uint8Array(bytes))
  }
}

describe('a link', () => {
  const used = new Set<unknown>()
  let liveness: Liveness
  beforeEach(() => {
    vi.useFakeTimers({ toFake: ['setTimeout', 'clearTimeout', 'setInterval', 'clearInterval', 'performance'] })
    liveness = new Liveness(quiet, (connection) => used.has(connection))
  })
  afterEach(() => {
    liveness[Symbol.dispose]()
    vi.useRealTimers()
  })

  /** Watched for a while, after the first round trip. */
  async function watched(link: Link): Promise<Link> {
    const connection = link.connection as unknown as Connection
    liveness.watch(connection)
    await vi.advanceTimersByTimeAsync(3_000)
    link.pings = 0
    return link
  }
  /** From now on it is dead; how long until that is noticed. */
  async function noticed(link: Link): Promise<number> {
    const startMs = performance.now()
    link.isAlive = false
    await vi.advanceTimersByTimeAsync(20_000)
    return (link.abortedMs ?? Number.POSITIVE_INFINITY) - startMs
  }

  it('does not keep a new one out with stray bytes while a ping stays unanswered', async () => {
    const link = await watched(new Link())
    link.isAlive = false
    const verdicts: Promise<boolean>[] = []
    for (let nth = 0; nth < 24; nth++) {
      verdicts.push(liveness.isAlive(link.connection as unknown as Connection, 1_000))
      link.hear(1)
      await vi.advanceTimersByTimeAsync(500)
    }
    expect([await verdicts[0], await verdicts.at(-1)]).toEqual([true, false])
  })

  it('is not pinged again while its peer sends data but no answer', async () => {
    const link = Object.assign(new Link(), { isAlive: false })
    liveness.watch(link.connection as unknown as Connection)
    for (let nth = 0; nth < 100; nth++) {
      await vi.advanceTimersByTimeAsync(1_500)
      link.hear(DATA_BYTES)
    }
    expect(link).toMatchObject({ pings: 1, abortedMs: undefined })
  })

  it('may be congested for two minutes after a transfer, but not after one message of stray bytes', async () => {
    const link = await watched(new Link())
    const mayBeCongested = () => liveness.mayBeCongested(link.connection as unknown as Connection)
    link.hear(65_537)
    expect(mayBeCongested()).toBe(false)
    link.send(10_000_000)
    await vi.advanceTimersByTimeAsync(100_000)
    expect(mayBeCongested()).toBe(true)
    await vi.advanceTimersByTimeAsync(20_000)
    expect(mayBeCongested()).toBe(false)
  })

  it('that was idle is given up after some twelve seconds', async () => {
    expect(await noticed(await watched(new Link()))).toBeLessThan(12_000)
  })

  it('on which something was sent is given up within 4.2 s', async () => {
    const link = await watched(new Link())
    link.send(DATA_BYTES)
    expect(await noticed(link)).toBeLessThan(4_200)
  })

  it('from which something came last is given up within 4.2 s', async () => {
    const link = await watched(new Link())
    link.hear(DATA_BYTES)
    expect(await noticed(link)).toBeLessThan(4_200)
  })

  it('that somebody uses is given up within 5.2 s', async () => {
    const link = await watched(new Link())
    used.add(link.connection)
    expect(await noticed(link)).toBeLessThan(5_200)
  })

  it('is asked once after something passed, and not while something comes', async () => {
    const link = await watched(new Link())
    for (let nth = 0; nth < 20; nth++) {
      link.send(DATA_BYTES)
      link.hear(DATA_BYTES)
      await vi.advanceTimersByTimeAsync(500)
    }
    expect(link.pings).toBe(0)
    await vi.advanceTimersByTimeAsync(5_000)
    expect(link.pings).toBe(1)
    expect(link.abortedMs).toBeUndefined()
  })

  it('that is idle is asked every seven seconds, and signs of life do not count as use', async () => {
    const link = await watched(new Link())
    await vi.advanceTimersByTimeAsync(70_000)
    expect(link.pings).toBeGreaterThan(6)
    expect(link.pings).toBeLessThan(12)
  })

  it('is not given up while this node has stopped reading it', async () => {
    const link = await watched(new Link())
    link.connection.maConn.readStatus = 'paused'
    expect(await noticed(link)).toBe(Number.POSITIVE_INFINITY)
    link.connection.maConn.readStatus = 'readable'
    expect(await noticed(link)).toBeLessThan(12_000)
  })

  it('whose round trip is long is waited for', async () => {
    const link = await watched(new Link())
    const { muxer } = link.connection
    const { ping } = muxer
    muxer.ping = async () => {
      await new Promise((resolve) => setTimeout(resolve, 1_200))
      return await ping()
    }
    await vi.advanceTimersByTimeAsync(20_000)
    link.send(DATA_BYTES)
    muxer.ping = async () => {
      await new Promise((resolve) => setTimeout(resolve, 3_500))
      return await ping()
    }
    await vi.advanceTimersByTimeAsync(10_000)
    expect(link.abortedMs).toBeUndefined()
  })
})

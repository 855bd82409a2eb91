/** Who gets a tunnel when there is no room for one more. */
import { once } from 'node:events'
import { createServer, type Socket } from 'node:net'
import { PassThrough } from 'node:stream'
import { setImmediate as nextTurn } from 'node:timers/promises'
import { describe, expect, it, onTestFinished, vi } from 'vitest'
import { OPENING_MAX, TunnelShares } from '../../../../../agent/features/services/tunnels/tunnel-shares.ts'
import { needs } from '../../../../support/needs.ts'
import { connectAs, NOBODY } from '../../../../support/users.ts'

const ROOT = 0
const never = new AbortController().signal

/** The accepted end of a user's connection, each at another front-end. */
async function clientOf(uid: number): Promise<Socket> {
  const server = createServer().listen(0, '127.0.0.1')
  await once(server, 'listening')
  const accepted = once(server, 'connection')
  const client = await connectAs(uid, { hostname: '127.0.0.1', port: (server.address() as { port: number }).port })
  onTestFinished(() => void client.destroy())
  const [socket] = (await accepted) as [Socket]
  server.close()
  return socket
}

async function open(shares: TunnelShares, uid: number | undefined, peerId: string | undefined, activeMs = 0) {
  const client = uid === undefined ? undefined : await clientOf(uid)
  const stream = Object.assign(new PassThrough(), { activeMs }).on('error', () => undefined)
  await shares.open({ peerId, client }, never, async () => ({ stream }))
  return stream
}

describe('tunnels', needs('root'), () => {
  it('to a member are shared equally, and the longest idle one goes first', async () => {
    const shares = new TunnelShares({ perMember: 4, total: 100 })
    const held = await Promise.all([3, 1, 4, 2].map((activeMs) => open(shares, NOBODY, 'nas', activeMs)))
    await expect(open(shares, NOBODY, 'nas')).rejects.toMatchObject({ code: 'limit' })
    await open(shares, NOBODY, 'laptop')
    const own = [await open(shares, ROOT, 'nas'), await open(shares, ROOT, 'nas')]
    expect(held.map(({ destroyed }) => destroyed)).toEqual([false, true, false, true])
    for (const uid of [ROOT, NOBODY]) await expect(open(shares, uid, 'nas')).rejects.toThrow('to that member')
    await Promise.all(own.map((stream) => once(stream.destroy(), 'close')))
    await open(shares, NOBODY, 'nas')
  })

  it('are shared in total too, including local ones and those of unknown clients', async () => {
    const shares = new TunnelShares({ perMember: 2, total: 3 })
    const held = await Promise.all([1, 2, 3].map((activeMs) => open(shares, undefined, undefined, activeMs)))
    await open(shares, ROOT, 'nas')
    expect(held.map(({ destroyed }) => destroyed)).toEqual([true, false, false])
  })

  it('of one user are shared by service, and the newest goes first', async () => {
    const shares = new TunnelShares({ perMember: 4, total: 100 })
    const openTo = async (service: string) => {
      const stream = Object.assign(new PassThrough(), { activeMs: 0 }).on('error', () => undefined)
      return (await shares.open({ peerId: 'nas', service, client: undefined }, never, async () => ({ stream }))).stream
    }
    const held = await Array.fromAsync(['db', 'db', 'db', 'db', 'ssh', 'ssh'], openTo)
    expect(held.map(({ destroyed }) => destroyed)).toEqual([false, false, true, true, false, false])
    for (const service of ['db', 'ssh']) await expect(openTo(service)).rejects.toMatchObject({ code: 'limit' })
  })

  it('open a few at a time for each user, and those that hang hold up only their own service', async () => {
    const [shares, client] = [new TunnelShares(), await clientOf(NOBODY)]
    vi.useFakeTimers({ toFake: ['setTimeout'] })
    onTestFinished(() => void vi.useRealTimers())
    const hangs = vi.fn(() => new Promise<never>(() => undefined))
    for (let nth = 0; nth < 3 * OPENING_MAX; nth++)
      void shares.open({ peerId: 'nas', service: 'slow', client }, never, hangs)
    while (hangs.mock.calls.length < OPENING_MAX) await nextTurn()
    await open(shares, ROOT, 'nas')
    expect(hangs).toHaveBeenCalledTimes(OPENING_MAX)
    vi.runOnlyPendingTimers()
    await expect.poll(() => hangs.mock.calls.length).toBe(2 * OPENING_MAX)
    vi.runOnlyPendingTimers()
    await open(shares, NOBODY, 'nas')
    expect(hangs).toHaveBeenCalledTimes(2 * OPENING_MAX)
  })

  it('are closed if they open after they were cancelled', async () => {
    const shares = new TunnelShares({ perMember: 2, total: 2 })
    const { promise, resolve } = Promise.withResolvers<void>()
    const streams = [1, 2].map(() => Object.assign(new PassThrough(), { activeMs: 0 }).on('error', () => undefined))
    const local = { peerId: undefined, client: undefined }
    const late = streams.map((stream) => shares.open(local, never, () => promise.then(() => ({ stream }))))
    await open(shares, ROOT, 'nas')
    resolve()
    expect((await Promise.allSettled(late)).map(({ status }) => status)).toEqual(['rejected', 'fulfilled'])
    expect(streams.map(({ destroyed }) => destroyed)).toEqual([true, false])
  })

  it('count while they open, and are cancelled for another user', async () => {
    const shares = new TunnelShares({ perMember: 2, total: 100 })
    const client = await clientOf(NOBODY)
    const stalls = async (signal: AbortSignal) => await once(signal, 'abort').then(() => Promise.reject(signal.reason))
    const stalled = Promise.race([1, 2].map(() => shares.open({ peerId: 'nas', client }, never, stalls)))
    await Promise.all([expect(stalled).rejects.toMatchObject({ code: 'limit' }), open(shares, ROOT, 'nas')])
  })
})

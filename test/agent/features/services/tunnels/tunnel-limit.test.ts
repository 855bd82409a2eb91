/** The limits on a node's outgoing tunnels. */
import { once } from 'node:events'
import { PassThrough } from 'node:stream'
import { expect, it, vi } from 'vitest'
import { OPENING_MAX, TunnelLimit } from '../../../../../agent/features/services/tunnels/tunnel-limit.ts'

const never = new AbortController().signal

async function open(limit: TunnelLimit, peerId: string | undefined, stream = new PassThrough()): Promise<PassThrough> {
  return (await limit.open({ peerId }, never, async () => ({ stream }))).stream
}

it('refuses a tunnel to a member that has its limit, until one closes', async () => {
  const limit = new TunnelLimit({ perMember: 1, total: 100 })
  const first = await open(limit, 'nas')
  await expect(open(limit, 'nas')).rejects.toThrow('too many tunnels open to that member')
  await open(limit, 'laptop')
  await once(first.destroy(), 'close')
  await open(limit, 'nas')
})

it('counts tunnels to this node’s own services only towards the total', async () => {
  const limit = new TunnelLimit({ perMember: 1, total: 2 })
  for (const _ of [1, 2]) await open(limit, undefined)
  await expect(open(limit, 'nas')).rejects.toMatchObject({ code: 'limit' })
})

it('does not count a tunnel that fails to open, or has closed at once', async () => {
  const limit = new TunnelLimit({ perMember: 1, total: 1 })
  await expect(limit.open({ peerId: 'nas' }, never, () => Promise.reject(new Error('down')))).rejects.toThrow('down')
  await open(limit, 'nas', new PassThrough().destroy())
  await expect(open(limit, 'nas')).resolves.toBeDefined()
})

it('opens a few tunnels at a time, and those that hang hold up only their own service', async () => {
  const limit = new TunnelLimit()
  const hangs = vi.fn(() => new Promise<never>(() => undefined))
  for (let nth = 0; nth < 2 * OPENING_MAX; nth++) void limit.open({ peerId: 'nas', service: 'slow' }, never, hangs)
  await open(limit, 'nas')
  expect(hangs).toHaveBeenCalledTimes(OPENING_MAX)
})

/** How many TCP connections an address range may open. */
import { once } from 'node:events'
import { connect } from 'node:net'
import { expect, it, onTestFinished } from 'vitest'
import { ephemeralNodeKey } from '../../../../../agent/engine/credentials/keys/node-key.ts'
import { siteBudget } from '../../../../../agent/engine/mesh/limits/site-budget.ts'
import {
  ACCEPTS,
  MEMBER_RANGE_ACCEPTS,
  SATURATED,
  SILENT,
} from '../../../../../agent/engine/mesh/transports/accept-limit.ts'
import { startHost } from '../nodes.ts'

async function isAnswered(port: number, localAddress: string): Promise<boolean> {
  const socket = connect({ host: '127.0.0.1', port, localAddress })
  onTestFinished(() => void socket.destroy())
  socket.write('\x13/multistream/1.0.0\n')
  return await Promise.race([once(socket, 'data').then(() => true), once(socket, 'end').then(() => false)]).catch(
    () => false,
  )
}

it.each([1, 4, 100, 5_000].flatMap((ranges) => [1, 16].map((weight) => [ranges, weight])))(
  'passes on a bounded part of a flood from %i ranges at weight %i, and every newcomer',
  (ranges, weight) => {
    let nowMs = 1_000
    const mayAccept = siteBudget(ACCEPTS, () => nowMs)
    const second = () =>
      Array.from({ length: 1_000 }, () => {
        const nth = nowMs++ % ranges
        return mayAccept(`10.${nth >> 8}.${nth & 255}.1`, weight)
      }).filter(Boolean).length
    for (let seconds = 0; seconds < 20; seconds++) second()
    for (let newcomer = 0; newcomer < 10; newcomer++) {
      expect(second()).toBeLessThanOrEqual(1_000 / ACCEPTS.everyMs / weight + 1)
      expect(mayAccept(`192.0.${newcomer}.1`, weight)).toBe(true)
    }
  },
)

it.each(['strangers', 'members'])(
  'limits a range of %s at a TCP port, where silence is free and others get answers',
  async (whose) => {
    const rate = whose === 'members' ? MEMBER_RANGE_ACCEPTS : ACCEPTS
    const usual = { ...rate }
    onTestFinished(() => void Object.assign(rate, usual))
    Object.assign(rate, { burst: 2.5, everyMs: 60_000 })
    const seen = [{ peerId: ephemeralNodeKey().peerId, addresses: ['/ip4/127.0.9.7/tcp/1'] }]
    const host = await startHost(whose === 'members' ? { seen } : {})
    const port = Number(/\/tcp\/(\d+)/.exec(host.addresses().join())?.[1])
    const silent = connect({ host: '127.0.0.1', port, localAddress: '127.0.9.3' }).on('error', () => undefined)
    onTestFinished(() => void silent.destroy())
    await once(silent, 'connect')
    expect([
      await isAnswered(port, '127.0.9.1'),
      await isAnswered(port, '127.0.9.2'),
      await isAnswered(port, '127.0.8.1'),
    ]).toEqual([true, false, true])
    expect(await isAnswered(port, '127.0.9.7'), 'the member’s own address').toBe(whose === 'members')
  },
)

it.each([false, true])('accepts fewer strangers if the event loop is saturated: %s', async (isSaturated) => {
  const usual = { rate: { ...ACCEPTS }, saturated: { ...SATURATED } }
  onTestFinished(() => void Object.assign(ACCEPTS, usual.rate))
  onTestFinished(() => void Object.assign(SATURATED, usual.saturated))
  Object.assign(ACCEPTS, { burst: 4.5, everyMs: 60_000 })
  Object.assign(SATURATED, { lookMs: 0, share: isSaturated ? 0 : 2 })
  const port = Number(/\/tcp\/(\d+)/.exec((await startHost({})).addresses().join())?.[1])
  const answers: boolean[] = []
  for (const range of [7, 8, 9]) answers.push(await isAnswered(port, `127.0.${range}.1`))
  expect(answers).toEqual([true, true, !isSaturated])
})

it.each([1, 3])(
  'keeps a socket that is slow to speak while silent ones from %i ranges flood the port',
  async (ranges) => {
    const usual = { ...SILENT }
    onTestFinished(() => void Object.assign(SILENT, usual))
    Object.assign(SILENT, { max: 16, ms: 600_000 })
    const host = await startHost({})
    const port = Number(/\/tcp\/(\d+)/.exec(host.addresses().join())?.[1])
    let evicted = 0
    const open = async (localAddress: string) => {
      const socket = connect({ host: '127.0.0.1', port, localAddress }).on('error', () => undefined)
      onTestFinished(() => void socket.destroy())
      await once(socket, 'connect')
      return socket.once('close', () => evicted++).resume()
    }
    const slow = await open('127.0.8.1')
    for (let nth = 0; nth < 99; nth++) await open(`127.0.${10 + (nth % ranges)}.1`)
    await expect.poll(() => evicted).toBe(100 - SILENT.max)
    expect(slow.closed).toBe(false)
    slow.write('\x13/multistream/1.0.0\n')
    await once(slow, 'data')
  },
)

it.each([1, 16])('serves the neighbours of an address that floods, at weight %i', (weight) => {
  let nowMs = 0
  const isServed = siteBudget(ACCEPTS, () => nowMs)
  for (let neighbour = 2; neighbour < 10; neighbour++) {
    // Other ranges keep the budget low.
    for (let nth = 0; nth < 15_000; nth++, nowMs++) isServed(nth % 2 ? '192.0.2.1' : `10.0.${nth % 24}.1`, weight)
    expect([isServed(`192.0.2.${neighbour}`, weight), isServed(`192.0.2.${neighbour}`, weight)]).toEqual([true, true])
  }
})

it('leaves the budget to other machines while a local user floods from all of loopback', () => {
  const isServed = siteBudget(ACCEPTS, () => 0)
  const served = Array.from({ length: 10_000 }, (_, nth) => isServed(`127.${nth >> 8}.${nth & 255}.1`))
  expect([served.at(-1), isServed('192.0.2.1')]).toEqual([false, true])
})

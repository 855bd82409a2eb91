/** How many TCP connections an address range may open. */
import { once } from 'node:events'
import { connect } from 'node:net'
import { expect, it, onTestFinished, vi } from 'vitest'
import { ACCEPTS, acceptLimit } from '../../../agent/mesh/transports/accept-limit.ts'
import { startHost } from './nodes.ts'

it('refuses a site beyond its burst until it has waited, but no other and no range that a member has used', () => {
  using clock = vi.spyOn(performance, 'now').mockReturnValue(1_000)
  const mayAccept = acceptLimit((range) => range === '2001:db8:1:ff00')
  const flood = Array.from({ length: 2 * ACCEPTS.burst }, (_, nth) => mayAccept(`2001:db8:1:${nth % 9}00`))
  expect(flood.filter(Boolean)).toHaveLength(ACCEPTS.burst)
  expect(['192.0.2', '2001:db8:1:ff00', '2001:db8:1:100'].map(mayAccept)).toEqual([true, true, false])
  clock.mockReturnValue(1_000 + ACCEPTS.everyMs)
  expect(['2001:db8:1:100', '2001:db8:1:100'].map(mayAccept)).toEqual([true, false])
})

it('applies to a host’s TCP port, where another range still gets an answer', async () => {
  const usual = { ...ACCEPTS }
  onTestFinished(() => void Object.assign(ACCEPTS, usual))
  Object.assign(ACCEPTS, { burst: 1.5, everyMs: 60_000 })
  const host = await startHost()
  const port = Number(/\/tcp\/(\d+)/.exec(host.addresses().join())?.[1])
  const isAnswered = async (localAddress: string) => {
    const socket = connect({ host: '127.0.0.1', port, localAddress })
    onTestFinished(() => void socket.destroy())
    socket.write('\x13/multistream/1.0.0\n')
    return await Promise.race([once(socket, 'data').then(() => true), once(socket, 'end').then(() => false)]).catch(
      () => false,
    )
  }
  expect([await isAnswered('127.0.9.1'), await isAnswered('127.0.9.2'), await isAnswered('127.0.8.1')]).toEqual([
    true,
    false,
    true,
  ])
})

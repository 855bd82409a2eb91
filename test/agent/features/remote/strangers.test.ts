/** The endpoint's limits on connections that have not authenticated. */
import { EventEmitter } from 'node:events'
import { expect, it, onTestFinished, vi } from 'vitest'
import { Strangers } from '../../../../agent/features/remote/strangers.ts'

class Connection extends EventEmitter {
  isClosed = false
  destroy(): void {
    this.isClosed = true
    this.emit('close')
  }
}

function door() {
  vi.useFakeTimers()
  onTestFinished(() => void vi.useRealTimers())
  const strangers = new Strangers(Date.now)
  const knock = (count: number, host: (nth: number) => string) =>
    Array.from({ length: count }, () => new Connection()).filter((one, nth) => strangers.admits(one, host(nth)))
  return { strangers, knock }
}

it('limits the connections and the handshakes of one range, and no other', () => {
  const { knock } = door()
  const admitted = knock(100, (nth) => `192.0.2.${nth}`)
  expect(admitted).toHaveLength(64)
  expect(admitted.filter(({ isClosed }) => !isClosed)).toEqual(admitted.slice(32))
  expect(knock(1, () => '198.51.100.1')).toHaveLength(1)
})

it('lets a client in, and keeps it, while a neighbour holds silent connections and renews them', () => {
  const { knock } = door()
  expect(knock(100, () => '192.0.2.7')).toHaveLength(32)
  const [client] = knock(1, () => '192.0.2.1')
  for (let second = 0; second < 5; second++) {
    vi.advanceTimersByTime(1_000)
    knock(100, () => '192.0.2.7')
  }
  expect(client?.isClosed).toBe(false)
})

it('admits an address that has authenticated, even if its whole range floods', () => {
  const { strangers, knock } = door()
  for (const one of knock(1, () => '192.0.2.1')) strangers.release(one, 'token')
  knock(250, (nth) => `192.0.2.${nth + 2}`)
  expect(knock(100, () => '192.0.2.1')).toHaveLength(32)
})

it('bounds a flood from many ranges, and still admits a range that has authenticated', () => {
  const { strangers, knock } = door()
  for (const one of knock(1, () => '192.0.2.1')) strangers.release(one, 'token')
  const flood = [1, 2, 3].flatMap((second) => {
    vi.advanceTimersByTime(1_000)
    return knock(250, (nth) => `10.${second}.${nth}.1`)
  })
  expect(flood).toHaveLength(256 + 2 * 125)
  expect(flood.filter(({ isClosed }) => !isClosed)).toHaveLength(256)
  expect(knock(1, () => '192.0.2.1')).toHaveLength(1)
})

it.each(['2001:db8:0:%00::1', '10.0.%.1'])('admits a new client during a flood from twenty ranges like %s', (form) => {
  const { knock } = door()
  for (let second = 0; second < 10; second++) {
    vi.advanceTimersByTime(1_000)
    knock(1_000, (nth) => form.replace('%', String(nth % 20)))
    expect(knock(1, () => `192.0.${second}.1`)).toHaveLength(1)
  }
})

it('closes a connection that does not authenticate in time', () => {
  const { strangers, knock } = door()
  const [slow, good] = knock(2, () => '192.0.2.1') as [Connection, Connection]
  strangers.release(good, 'token')
  vi.advanceTimersByTime(10_000)
  expect([slow.isClosed, good.isClosed]).toEqual([true, false])
})

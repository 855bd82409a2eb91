/** The deadline of a ping's stream. Real pings are in host.test.ts and quic.test.ts. */
import type { Stream } from '@libp2p/interface'
import { afterEach, beforeEach, expect, test, vi } from 'vitest'
import { answerPings } from '../../../../../agent/engine/mesh/patches/ping.ts'

beforeEach(() => void vi.useFakeTimers())
afterEach(() => void vi.useRealTimers())

/** The peer has sent one ping, and has not closed its side. */
async function answered() {
  const stream = Object.assign(new EventTarget(), {
    status: 'open',
    send: vi.fn(() => true),
    close: async () => {},
    abort: vi.fn(),
    async *[Symbol.asyncIterator]() {
      yield Uint8Array.of(7)
    },
  })
  await answerPings(stream as unknown as Stream)
  expect(stream.send).toHaveBeenCalledExactlyOnceWith(Uint8Array.of(7))
  return stream
}

test('a stream that stays open is aborted', async () => {
  const { abort } = await answered()
  vi.runAllTimers()
  expect(abort).toHaveBeenCalledOnce()
})

test('no timer keeps a stream that has closed', async () => {
  const stream = await answered()
  stream.dispatchEvent(new Event('close'))
  expect(vi.getTimerCount()).toBe(0)
})

test('no input queues up behind an echo that the peer does not read', async () => {
  const stream = Object.assign(new EventTarget(), {
    status: 'open',
    writableNeedsDrain: true,
    send: vi.fn(() => false),
    close: async () => {},
    async *[Symbol.asyncIterator]() {
      yield* [Uint8Array.of(1), Uint8Array.of(2)]
    },
  })
  void answerPings(stream as unknown as Stream)
  await vi.advanceTimersByTimeAsync(0)
  expect(stream.send).toHaveBeenCalledTimes(2)
})

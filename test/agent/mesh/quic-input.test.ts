/**
 * QUIC input that never becomes readable. No honest QUIC library leaves a gap open, so the native connection is simulated; wire-limits.test.ts uses its
 * real counters.
 */
import type { Connection, MultiaddrConnection } from '@libp2p/interface'
import { multiaddr } from '@multiformats/multiaddr'
import { expect, it, onTestFinished, vi } from 'vitest'
import { BufferTotals, STRANGERS_BYTES_MAX } from '../../../agent/mesh/limits/buffer-totals.ts'
import { PACKED_FRAMES_MAX } from '../../../agent/mesh/transports/quic-input.ts'
import { QuicMuxer } from '../../../agent/mesh/transports/quic-muxer.ts'
import { type NativeStream, STREAM_WINDOW_BYTES } from '../../../agent/mesh/transports/quic-stream.ts'
import { quiet } from './nodes.ts'

const MIB = 2 ** 20
const never = () => new Promise<never>(() => undefined)
const done = async () => undefined
const log = Object.assign(() => undefined, { trace: done, error: done, newScope: (): unknown => log })

/** A connection with `roomBytes` left of the strangers' total. */
function connection(roomBytes: number, isMember = false) {
  vi.useFakeTimers()
  onTestFinished(() => void vi.useRealTimers())
  const totals = new BufferTotals({ isMember: (peerId) => isMember && peerId === 'peer' }, quiet)
  const aborted: string[] = []
  const watch = (remotePeer: string, readBufferLength: number) => {
    const abort = ({ message }: Error) => aborted.push(message)
    const maConn = Object.assign(new EventTarget(), { readBufferLength, writeBufferLength: 0, abort, log })
    const remoteAddr = multiaddr('/ip4/192.0.2.1/udp/1/quic-v1')
    totals.watch({ status: 'open', streams: [], remotePeer, remoteAddr, maConn, abort } as unknown as Connection)
    return maConn as unknown as MultiaddrConnection
  }
  watch('others', STRANGERS_BYTES_MAX - roomBytes)
  const raw = watch('peer', 0)
  const stats = { udpRxDatagrams: 0, udpRxBytes: 0, frameRxStream: 0, frameRxConnectionClose: 0 }
  const stream = (read: NativeStream['read']) => ({
    id: () => '0',
    read,
    write: done,
    finishWrite: done,
    resetWrite: done,
    stopRead: done,
  })
  const outboundStream = vi.fn(async () => stream(never))
  const abandon = vi.fn()
  const native = { inboundStream: never, outboundStream, rtt: () => 1, stats: () => stats }
  const muxer = new QuicMuxer(native, raw, () => isMember, { abandon })
  return {
    aborted,
    abandon,
    admit: () => muxer.addEventListener('stream', done),
    close: () => raw.dispatchEvent(new Event('close')),
    open(read: NativeStream['read'] = never) {
      outboundStream.mockResolvedValueOnce(stream(read))
      return muxer.createStream()
    },
    arrive(sizeBytes: number, framesEach = 1) {
      const datagrams = Math.ceil(sizeBytes / 1_200)
      stats.udpRxBytes += sizeBytes
      stats.udpRxDatagrams += datagrams
      stats.frameRxStream += datagrams * framesEach
    },
    second: () => vi.advanceTimersByTimeAsync(1_000),
  }
}

it.each([
  ['is open', false],
  ['was reset, but still waits for the gap', true],
])("counts a stranger's data behind a gap in a stream that %s", async (_, isReset) => {
  const one = connection(2 * MIB)
  one.admit()
  const stream = await one.open()
  if (isReset) stream.abort(new Error('no'))
  one.arrive(MIB)
  await one.second()
  expect(one.aborted).toEqual([])
  one.arrive(MIB)
  await one.second()
  expect(one.aborted).toEqual(['too much is buffered for strangers'])
})

it('counts streams that carry nothing', async () => {
  const one = connection(MIB)
  one.admit()
  for (let nth = 0; nth < 100; nth++) await one.open()
  one.arrive(1)
  await one.second()
  expect(one.aborted).toEqual(['too much is buffered for strangers'])
})

it('does not count keep-alives', async () => {
  const one = connection(MIB)
  one.admit()
  await one.open()
  one.arrive(2 * MIB, 0)
  await one.second()
  one.arrive(1)
  await one.second()
  expect(one.aborted).toEqual([])
})

it("counts no more of a long transfer's overhead than the open streams can hold", async () => {
  const one = connection(STREAM_WINDOW_BYTES + MIB)
  one.admit()
  await one.open()
  await one.open(done)
  one.arrive(1_000 * MIB)
  await one.second()
  expect(one.aborted).toEqual([])
})

it.each([
  ['disconnects a stranger', false, ['too many tiny frames']],
  ['keeps a member', true, []],
])('%s that sends masses of tiny frames', async (_, isMember, reasons) => {
  const one = connection(STRANGERS_BYTES_MAX, isMember)
  one.admit()
  one.arrive(1_200, PACKED_FRAMES_MAX)
  await one.second()
  expect(one.aborted).toEqual([])
  one.arrive(2_400, PACKED_FRAMES_MAX)
  await one.second()
  expect(one.aborted).toEqual(reasons)
})

it('reports what a connection leaves in streams that were never taken', () => {
  const [unproven, admitted] = [connection(MIB), connection(MIB)]
  admitted.admit()
  for (const one of [unproven, admitted]) {
    one.arrive(MIB)
    one.close()
  }
  expect(unproven.abandon.mock.calls).toEqual([[MIB]])
  expect(admitted.abandon).not.toHaveBeenCalled()
})

/**
 * QUIC input that never becomes readable. No honest QUIC library leaves a gap open, so the native connection is simulated; wire-limits.test.ts uses its
 * real counters.
 */
import type { Connection } from '@libp2p/interface'
import { multiaddr } from '@multiformats/multiaddr'
import { expect, it, onTestFinished, vi } from 'vitest'
import { BufferTotals, STRANGERS_BYTES_MAX } from '../../../../../agent/engine/mesh/limits/buffer-totals.ts'
import type { QuicConnection } from '../../../../../agent/engine/mesh/transports/quic-connection.ts'
import { QuicMuxer } from '../../../../../agent/engine/mesh/transports/quic-muxer.ts'
import { type NativeStream, STREAM_WINDOW_BYTES } from '../../../../../agent/engine/mesh/transports/quic-stream.ts'
import { quiet } from '../nodes.ts'

const MIB = 2 ** 20
const PACKED_FRAMES_MAX = 10_000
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
    totals.watch({
      status: 'open',
      streams: [],
      remotePeer,
      remoteAddr,
      maConn,
      muxer: {},
      abort,
    } as unknown as Connection)
    return maConn
  }
  watch('others', STRANGERS_BYTES_MAX - roomBytes)
  const raw = watch('peer', 0)
  const stats = { udpRxDatagrams: 0, udpRxBytes: 0, frameRxStream: 0, frameRxConnectionClose: 0, rttMs: 1 }
  const ended = Promise.withResolvers<void>()
  const openStream = vi.fn<() => Promise<NativeStream>>(never)
  const refreshStats = async () => void Object.assign(raw, { stats: { ...stats } })
  Object.assign(raw, { stats: { ...stats }, ended: ended.promise, openStream, refreshStats })
  let packedFrames = 0
  const charge = (frames: number) => {
    packedFrames += frames
    return packedFrames <= PACKED_FRAMES_MAX
  }
  const limits = { charge, leave: vi.fn<(bytes: number) => void>(), isFull: vi.fn(() => false) }
  const muxer = new QuicMuxer(raw as unknown as QuicConnection, () => isMember, limits)
  return {
    aborted,
    limits,
    charged: () => packedFrames,
    admit: () => muxer.addEventListener('stream', done),
    async close() {
      await refreshStats()
      raw.dispatchEvent(new Event('close'))
      ended.resolve()
      await ended.promise
    },
    open(read: NativeStream['read'] = never, write: NativeStream['write'] = done) {
      openStream.mockResolvedValueOnce({
        id: '0',
        read,
        write,
        finishWrite: done,
        reset: vi.fn(),
        release: vi.fn(),
      })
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

it('counts writes that a reset stream still waits for', async () => {
  const one = connection(MIB)
  one.admit()
  const stream = await one.open(never, never)
  stream.send(new Uint8Array(MIB))
  stream.abort(new Error('no'))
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
  expect([...new Set(one.aborted)]).toEqual(reasons)
})

it('disconnects a peer that sends masses of tiny frames before its hello', async () => {
  const one = connection(STRANGERS_BYTES_MAX, true)
  one.arrive(2_400, PACKED_FRAMES_MAX)
  await one.second()
  expect(one.aborted[0]).toBe('too many tiny frames')
})

it('charges for the frames of a connection that ends before it is checked', async () => {
  const one = connection(MIB)
  one.arrive(1_200, 100)
  await one.close()
  expect(one.charged()).toBe(99)
})

it.each([
  [false, [5 * MIB]],
  [true, []],
])('counts what a closed connection leaves unread (member: %s)', async (isMember, left) => {
  const one = connection(64 * MIB, isMember)
  one.admit()
  await one.open()
  one.arrive(3 * MIB)
  await one.second()
  one.arrive(2 * MIB)
  await one.close()
  expect(one.limits.leave.mock.calls.flat()).toEqual(left)
})

it.each([false, true])(
  'ends only strangers’ connections once closed ones hold too much (member: %s)',
  async (isMember) => {
    const one = connection(64 * MIB, isMember)
    one.admit()
    one.limits.isFull.mockReturnValue(true)
    await one.second()
    expect(one.aborted.length === 0).toBe(isMember)
  },
)

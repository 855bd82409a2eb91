/** What a stranger is charged for below the streams, and how streams share a connection, against the real yamux. */
import { setImmediate as nextTurn } from 'node:timers/promises'
import { yamux } from '@chainsafe/libp2p-yamux'
import type { MultiaddrConnection } from '@libp2p/interface'
import { type AbstractMessageStream, multiaddrConnectionPair } from '@libp2p/utils'
import { expect, it, onTestFinished, vi } from 'vitest'
import { TimeSlice } from '../../../../../agent/base/slices.ts'
import { patchMuxer, WINDOW_BYTES_MAX, WINDOW_BYTES_MIN } from '../../../../../agent/engine/mesh/patches/yamux.ts'
import { throttleYamux } from '../../../../../agent/engine/mesh/patches/yamux-throttle.ts'
import { PIECES_PROTOCOL } from '../../../../../protocols/pieces/exchange.ts'

const [DATA, WINDOW_UPDATE] = [0, 1]

/** A stream to a stranger. CPU time passes only by `work`, which each write to the socket calls. */
async function opened() {
  const raw = multiaddrConnectionPair()[0] as MultiaddrConnection & Pick<AbstractMessageStream, 'onData' | 'sendData'>
  const muxer = yamux({ enableKeepAlive: false })().createStreamMuxer(raw)
  patchMuxer(muxer, WINDOW_BYTES_MAX)
  const ms = { worked: 0, charged: 0 }
  const work = () => void ms.worked++
  const clock = vi.spyOn(process, 'threadCpuUsage').mockImplementation(() => ({ user: 1_000 * ms.worked, system: 0 }))
  onTestFinished(() => clock.mockRestore())
  raw.sendData = ({ byteLength }) => {
    work()
    return { sentBytes: byteLength, canSendMore: true }
  }
  const spend = (costMs: number) => {
    ms.charged += costMs
  }
  throttleYamux(muxer, raw, {
    isMember: () => false,
    isSpent: () => false,
    own: new TimeSlice(),
    spend,
    inTurn: setImmediate,
  })
  const stream = await muxer.createStream()
  const receive = async (type: number, length: number) => {
    const frame = Buffer.alloc(12 + (type === DATA ? length : 0))
    frame.writeUInt8(type, 1)
    frame.writeUInt32BE(Number(stream.id), 4)
    frame.writeUInt32BE(length, 8)
    const before = { ...ms }
    muxer.onData(frame)
    await nextTurn()
    return { workedMs: ms.worked - before.worked, chargedMs: ms.charged - before.charged }
  }
  return { raw, muxer, stream, work, receive, ms }
}

it('a read is charged even if its measured time is nothing', async () => {
  const { raw, ms } = await opened()
  const before = ms.charged
  raw.onData(Uint8Array.of(0))
  expect(ms.charged).toBeGreaterThan(before)
})

it('a tiny window update releases one frame', async () => {
  const { stream, receive } = await opened()
  stream.send(new Uint8Array(2 * WINDOW_BYTES_MIN))
  expect((await receive(WINDOW_UPDATE, 13)).workedMs).toBe(1)
})

it.each([
  [PIECES_PROTOCOL, 1],
  ['/meshsub/1.2.0', 0],
])('64 KiB on this node’s stream of %s make %i ms free', async (protocol, freeMs) => {
  const { stream, work, receive } = await opened()
  Object.assign(stream, { protocol }).addEventListener('message', work)
  const { workedMs, chargedMs } = await receive(DATA, 64 * 1024)
  expect(workedMs - chargedMs).toBe(freeMs)
})

it('on a congested connection, a new stream waits behind one frame of a download, not its whole window', async () => {
  const { raw, muxer, stream, receive } = await opened()
  const written: Uint8Array[] = []
  raw.sendData = (data) => {
    written.push(data.subarray())
    return { sentBytes: data.byteLength, canSendMore: false }
  }
  const other = await muxer.createStream()
  stream.send(new Uint8Array(WINDOW_BYTES_MAX))
  for (let nth = 0; nth < 8; nth++) await receive(WINDOW_UPDATE, WINDOW_BYTES_MAX / 8)
  other.send(Buffer.from('answer'))
  while (stream.writeBufferLength + raw.writeBufferLength > 0) {
    raw.dispatchEvent(new Event('drain'))
    await nextTurn()
  }
  expect(Buffer.concat(written).subarray(0, WINDOW_BYTES_MIN).includes('answer')).toBe(true)
})

/**
 * Joins two streams, forwarding data, half-closes and resets with back-pressure. Yamux's window bounds the data in
 * flight after a pause.
 */

import type { Stream } from '@libp2p/interface'
import { onDrained } from '../../../../protocols/drained.ts'
import { PAUSED_BYTES_MAX } from '../../../../protocols/frame.ts'
import { countBuffer } from '../limits/buffer-totals.ts'
import { limitWindow } from '../patches/yamux.ts'

type Side = Pick<
  Stream,
  | 'send'
  | 'pause'
  | 'resume'
  | 'close'
  | 'abort'
  | 'status'
  | 'addEventListener'
  | 'removeEventListener'
  | 'readableEnded'
  | 'readStatus'
  | 'maxReadBufferLength'
  | 'readBufferLength'
  | 'writeBufferLength'
>

/**
 * Resolves with the bytes that went through, when both streams are closed. Never rejects. `windowBytes` limits each
 * side's window.
 */
export async function splice(one: Side, other: Side, windowBytes: () => number): Promise<number> {
  const counted = { bytes: 0 }
  pour(one, other, counted, windowBytes)
  pour(other, one, counted, windowBytes)
  await Promise.all([closed(one), closed(other)])
  return counted.bytes
}

function pour(from: Side, to: Side, counted: { bytes: number }, windowBytes: () => number): void {
  from.maxReadBufferLength = PAUSED_BYTES_MAX
  // A stream that has closed is no longer counted, but keeps what its receiver has not taken.
  countBuffer(to, () => (from.status === 'closed' ? from.readBufferLength : 0))
  // Either peer can make a call throw, for example by sending data after its end.
  const guarded = (work: () => void) => {
    try {
      work()
    } catch (error) {
      for (const side of [from, to]) side.abort(error as Error)
    }
  }
  let isFull = false
  let isResuming = false
  const pauseIfFull = () => {
    if (isFull && !isResuming && from.readStatus === 'readable') from.pause()
  }
  onDrained(to, () => {
    if (from.readStatus !== 'paused') return
    guarded(() => {
      // A pause from inside resume() would be undone by its second half, which opens the window.
      isFull = false
      isResuming = true
      from.resume()
      isResuming = false
      pauseIfFull()
    })
  })
  from.addEventListener('message', ({ data }) => {
    if (to.status !== 'open') return
    counted.bytes += data.byteLength
    guarded(() => {
      limitWindow(from, windowBytes(), data.byteLength)
      isFull = !to.send(data)
      pauseIfFull()
    })
  })
  const end = () => void to.close().catch((error: unknown) => to.abort(error as Error))
  if (from.readableEnded) end()
  else from.addEventListener('end', end, { once: true })
  // A clean close was already forwarded as an end. Only a reset discards unread data.
  from.addEventListener('close', ({ error }) => error && to.abort(error), { once: true })
}

function closed(stream: Side): Promise<void> {
  if (stream.status !== 'open' && stream.status !== 'closing') return Promise.resolve()
  return new Promise((resolve) => stream.addEventListener('close', () => resolve(), { once: true }))
}

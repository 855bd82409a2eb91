/**
 * Hooks into AbstractMessageStream (@libp2p/utils), the base class of every connection and stream.
 *
 * Its public interface delivers input only to listeners, and a listener consumes what it hears. The agent's limits and
 * counters must see input and output without consuming either, and sometimes delay them.
 */
import { type MessageStream, type Stream, StreamMessageEvent } from '@libp2p/interface'
import { privateMembers } from '../../../base/private-members.ts'

export type Input = StreamMessageEvent['data']
/** A Uint8ArrayList. */
export type Output = Iterable<Uint8Array> & { byteLength: number; sublist(from: number, to: number): Output }
export type Written = { sentBytes: number; canSendMore: boolean }

type Internals = {
  readStatus: Stream['readStatus']
  readBuffer: { sublist(from: number, to: number): Input; consume(bytes: number): void }
  writeBuffer: { consume(bytes: number): void }
  /** The transport or muxer passes all input to this. */
  onData(data: Uint8Array): void
  /** Passes queued output to the transport or muxer. */
  sendData(data: Output): Written
  onTransportClosed(error?: Error): void
}

export function checkMessageStream(sample: MessageStream): void {
  privateMembers<Internals>('@libp2p/utils', sample, {
    readStatus: 'string',
    readBuffer: { sublist: 'function', consume: 'function' },
    writeBuffer: { consume: 'function' },
    onData: 'function',
    sendData: 'function',
    onTransportClosed: 'function',
  })
}

/** `intercept` gets each read before the stream buffers it. */
export function interceptReads(
  stream: MessageStream,
  intercept: (data: Uint8Array, read: (data: Uint8Array) => void) => void,
): void {
  const internals = internalsOf(stream)
  const read = internals.onData.bind(stream)
  internals.onData = (data) => intercept(data, read)
}

/** `intercept` gets output as it leaves the stream's queue. What it does not send stays queued until a `drain`. */
export function interceptWrites(
  stream: MessageStream,
  intercept: (data: Output, write: (data: Output) => Written) => Written,
): void {
  const internals = internalsOf(stream)
  const write = internals.sendData.bind(stream)
  internals.sendData = (data) => intercept(data, write)
}

/** `intercept` is called when the transport ends, before the stream closes. */
export function interceptEnd(
  stream: MessageStream,
  intercept: (error: Error | undefined, end: (error?: Error) => void) => void,
): void {
  const internals = internalsOf(stream)
  const end = internals.onTransportClosed.bind(stream)
  internals.onTransportClosed = (error) => intercept(error, end)
}

/** `intercept` gets each event before the listeners do. */
export function interceptEvents(
  stream: MessageStream,
  intercept: (event: Event, dispatch: (event: Event) => boolean) => boolean,
): void {
  const dispatch = stream.dispatchEvent.bind(stream)
  stream.dispatchEvent = (event) => intercept(event, dispatch)
}

/**
 * Gives the stream's reader what `filter` returns, and resets the stream if `filter` throws. Data is filtered on
 * delivery and not on arrival, because some may be buffered already.
 */
export function filterInput(stream: MessageStream, filter: (data: Input) => Input): void {
  let hasFailed = false
  interceptEvents(stream, (event, dispatch) => {
    if (event.type !== 'message') return dispatch(event)
    if (hasFailed) return false
    const { data } = event as StreamMessageEvent
    let passed: Input
    try {
      passed = filter(data)
    } catch (error) {
      hasFailed = true
      stream.abort(error as Error)
      return false
    }
    if (passed === data) return dispatch(event)
    return passed.byteLength === 0 || dispatch(new StreamMessageEvent(passed))
  })
}

/** Like `filterInput`, but leaves the data as it is. */
export function checkInput(stream: MessageStream, check: (data: Input) => void): void {
  filterInput(stream, (data) => {
    check(data)
    return data
  })
}

/** Delivers this much of the buffered input, even if the stream is paused. */
export function deliverBuffered(stream: MessageStream, bytes: number): void {
  const { readBuffer } = internalsOf(stream)
  const data = readBuffer.sublist(0, bytes)
  readBuffer.consume(bytes)
  stream.dispatchEvent(new StreamMessageEvent(data))
}

/** Public for streams, but not for connections. */
export function readStatusOf(stream: MessageStream): Stream['readStatus'] {
  return internalsOf(stream).readStatus
}

export function discardOutput(stream: MessageStream): void {
  internalsOf(stream).writeBuffer.consume(stream.writeBufferLength)
}

function internalsOf(stream: MessageStream): Internals {
  return stream as unknown as Internals
}

/** Runs a hello on a connection that is not open yet: on its secure channel, or on its first stream. */
import { setTimeout as delay } from 'node:timers/promises'
import type { Connection, MessageStream, MultiaddrConnection, Stream } from '@libp2p/interface'
import { WireError } from '../../../../protocols/error.ts'
import type { Admission, Greeting } from '../../../../protocols/hello/hello.ts'
import { onAbort } from '../../../base/abort.ts'
import { Prelude } from '../transports/prelude.ts'
import { toError } from './refusals.ts'

/** Two round trips and a few milliseconds of work. A slower peer holds a slot that others are waiting for. */
export const HELLO_MS_MAX = 3_000
/** Time for a refused peer that knows one of our networks to read the reason before it is disconnected. */
const PARTING_MS_MAX = 250

type HelloExchange = {
  channel: MessageStream
  direction: Connection['direction']
  /** Aborts the connection attempt. */
  outer: AbortSignal | undefined
  greet(frames: Prelude, signal: AbortSignal): Promise<Greeting>
  answer(frames: Prelude, signal: AbortSignal): Promise<Admission>
}

/** Runs the hello under a deadline, with exclusive use of the channel. Never rejects: a failure is returned as `cause`. */
export async function exchangeHello(
  exchange: HelloExchange,
): Promise<{ greeting: Greeting | Admission } | { cause: unknown }> {
  const { channel, direction, outer } = exchange
  const within = new AbortController()
  const timer = setTimeout(() => within.abort(new WireError('timeout', 'the hello timed out')), HELLO_MS_MAX)
  const listening = onAbort(outer, () => within.abort(outer?.reason))
  const onClose = () => within.abort(new WireError('closed', 'the connection ended during the hello'))
  channel.addEventListener('close', onClose, { once: true })
  const prelude = new Prelude(channel)
  const over = () => {
    clearTimeout(timer)
    listening[Symbol.dispose]()
    channel.removeEventListener('close', onClose)
    prelude.release()
  }
  try {
    if (direction === 'inbound') {
      const greeting = await exchange.answer(prelude, within.signal)
      over()
      return { greeting }
    }
    const greeting = await exchange.greet(prelude, within.signal)
    // Incoming data is held until the verdict arrives; outgoing data is not.
    greeting.afterwards.then(over, (error: unknown) => {
      over()
      channel.abort(toError(error))
    })
    return { greeting }
  } catch (cause) {
    // Wait only if the peer was sent a reason to read.
    const isTold = prelude.written > (direction === 'inbound' ? 0 : 1)
    if (isTold && cause instanceof WireError && cause.code === 'refused' && channel.status === 'open')
      await delay(PARTING_MS_MAX, undefined, { signal: within.signal }).catch(() => undefined)
    over()
    return { cause }
  }
}

/** Runs the hello on the first stream of a natively multiplexed connection, then closes that stream. A late failure aborts the connection. */
export async function onFirstStream<Result extends { greeting: Greeting | Admission } | { error: Error }>(
  raw: Pick<MultiaddrConnection, 'abort'>,
  open: (signal: AbortSignal) => Promise<Stream>,
  say: (stream: Stream) => Promise<Result>,
): Promise<Result> {
  const stream = await open(AbortSignal.timeout(HELLO_MS_MAX))
  const result = await say(stream)
  const end = () => stream.close({ signal: AbortSignal.timeout(HELLO_MS_MAX) })
  const cut = (error: Error) => raw.abort(error)
  if ('greeting' in result) {
    const { greeting } = result as { greeting: Greeting | Admission }
    const over = 'afterwards' in greeting ? greeting.afterwards : Promise.resolve()
    // A refusal ends the whole connection.
    over.then(end).catch(cut)
  }
  return result
}

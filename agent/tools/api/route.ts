/**
 * One endpoint of the local API. Each feature declares its routes in its own api.ts, with zod schemas from which its types are
 * inferred. The command line imports only those types, so it never loads zod.
 *
 * Scripts depend on this API: fields may be added but never renamed. Request schemas are strict, so that an unknown field is
 * rejected rather than ignored. Text written by peers is passed on unchanged: strip control characters before printing it.
 */
import { z } from 'zod'
import type { BlobReader } from './blob-reader.ts'
import type { Access, Caller } from './caller.ts'
import { API_PREFIX, type Method } from './client.ts'

export type Awaitable<T> = T | Promise<T>
/** `stranger` is as in a ProgressLine. Give it with 0 of 0 bytes, which is never throttled. */
export type OnProgress = (doneBytes: number, totalBytes: number, stranger?: string) => void

/** A parsed request. */
export type Call<Input> = {
  input: Input
  caller: Caller
  /** The raw body, for routes that take bytes. */
  upload: AsyncIterable<Uint8Array>
  /** Fires when the client disconnects or the agent stops. */
  signal: AbortSignal
}

/** `emit` sends a line immediately. `progress` may be called at any rate: the server throttles it. */
type EventCall<Input, Event> = Call<Input> & { emit: (event: Event) => void; progress: OnProgress }

/** `messages` ends when the client closes, and `signal` then fires. Bytes travel as binary messages. See channel.ts. */
export type SocketCall<Input, Message, Reply> = Call<Input> & {
  messages: AsyncIterable<Message | Uint8Array>
  send: (message: Reply | Uint8Array) => Promise<void>
}

type Definition<Input, Reply, Message> = Access & {
  method: Method
  path: string
  summary: string
  /** Validates the path parameters together with the query or JSON body. */
  input?: z.ZodType<Input>
  /** Defaults to `query` for GET and DELETE, and to `json` otherwise. */
  takes?: 'query' | 'json' | 'query and bytes'
  /** These override the server's limits on JSON bodies. */
  bodyBytesMax?: number
  bodyValuesMax?: number
} & (
    | { answers?: 'json'; reply: z.ZodType<Reply>; handle(call: Call<Input>): Awaitable<NoInfer<Reply>> }
    // Both stream JSON lines, and `reply` describes one line. Only `lines` waits for a slow client, and can also be read as a WebSocket.
    | { answers: 'events'; reply: z.ZodType<Reply>; handle(call: EventCall<Input, Reply>): Promise<void> }
    | { answers: 'lines'; reply: z.ZodType<Reply>; handle(call: Call<Input>): AsyncIterable<NoInfer<Reply>> }
    | { answers: 'bytes'; handle(call: Call<Input>): Promise<BlobReader> }
    // `receives` and `reply` describe one text message each. The socket closes when the handler returns.
    | {
        method: 'GET'
        answers: 'websocket'
        receives: z.ZodType<Message>
        reply: z.ZodType<Reply>
        handle(call: SocketCall<Input, Message, Reply>): Promise<void>
      }
  )

export type Route = Definition<unknown, unknown, unknown> & { input: z.ZodType; takes: string; answers: string }

/** Type-checks a handler against its schemas and fills in the defaults. An AgentError that it throws becomes the reply. */
export function route<Input, Reply, Message>(definition: Definition<Input, Reply, Message>): Route {
  const { method, path } = definition
  const takes = method === 'GET' || method === 'DELETE' ? 'query' : 'json'
  return { takes, input: z.object({}), answers: 'json', ...definition, path: `${API_PREFIX}/${path}` } as Route
}

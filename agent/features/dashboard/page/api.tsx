/**
 * The page's client for the agent's API. Every string in a reply is made printable and cut to a sane length as it is parsed, so no block can
 * forget that members choose their own text. The few replies that must stay exact say so.
 */

import { AgentError, type AgentErrorCode } from '../../../base/error.ts'
import { printable } from '../../../base/printable.ts'
import type { ErrorBody, ErrorLine } from '../../../tools/api/schemas.ts'
import { Store } from './store.tsx'

/** Relative, so that a reverse proxy can serve the page below a path. */
const API = 'dashboard/v1/'
/** Longer than the agent's own sentences. */
const TEXT_LENGTH_MAX = 400
const SESSION_KEY = 'undernet.session'

type Query = Record<string, string | number | boolean | undefined>
type Options = { query?: Query; body?: object; signal?: AbortSignal; isExact?: boolean }

/** A `view` key stays in the address, so that it can be bookmarked. A `code` is exchanged for a session. */
const link = new URLSearchParams(location.hash.slice(1))
export const isReadOnly = link.has('view')
/** Why the agent refuses this browser. */
export const refusal = new Store<AgentError | undefined>(undefined)

export async function signIn(): Promise<void> {
  const code = link.get('code')
  if (code === null) return
  history.replaceState(null, '', location.pathname)
  try {
    const response = await send('dashboard/session', { method: 'POST' }, code)
    localStorage.setItem(SESSION_KEY, ((await response.json()) as { token: string }).token)
  } catch {
    // A used link does no harm to a browser that is already signed in.
    if (localStorage.getItem(SESSION_KEY) !== null) refusal.set(undefined)
  }
}

/** A `body` that is a Blob is sent as it is. @throws {AgentError} */
export async function call<Reply>(method: string, path: string, options: Options = {}): Promise<Reply> {
  return parse(await (await request(method, path, options)).text(), options)
}

/** Yields the events of a streamed reply. @throws {AgentError} */
export async function* stream<Event>(method: string, path: string, options: Options = {}): AsyncGenerator<Event> {
  const reader = (await request(method, path, options, 'text/event-stream')).body?.getReader()
  const decoder = new TextDecoder()
  let rest = ''
  for (let chunk = await reader?.read(); chunk?.done === false; chunk = await reader?.read()) {
    const events = (rest + decoder.decode(chunk.value, { stream: true })).split('\n\n')
    rest = events.pop() ?? ''
    // The others are heartbeats.
    for (const text of events.filter((one) => one.startsWith('data: '))) {
      const event = parse<Partial<ErrorLine>>(text.slice('data: '.length), options)
      if (event.type === 'error') throw errorOf(event as ErrorLine)
      yield event as Event
    }
  }
}

/** Waits for work that reports its progress. @throws {AgentError} */
export async function finish(path: string, body: object, signal?: AbortSignal): Promise<void> {
  const options = { body, ...(signal && { signal }) }
  for await (const { type } of stream<{ type: string }>('POST', path, options)) if (type === 'done') return
  throw new AgentError('failed', 'the connection to the agent was interrupted')
}

/** A path with its arguments encoded: at`pins/${name}`. */
export function at(parts: TemplateStringsArray, ...values: string[]): string {
  return String.raw(parts, ...values.map(encodeURIComponent))
}

function request(method: string, path: string, { query = {}, body, signal }: Options, accept = 'application/json') {
  const given = Object.entries(query).flatMap(([key, value]) => (value === undefined ? [] : [[key, String(value)]]))
  const search = given.length > 0 ? `?${new URLSearchParams(given).toString()}` : ''
  const isBytes = body instanceof Blob
  const init: RequestInit = {
    method,
    signal: signal ?? null,
    headers: { accept, ...(body && { 'content-type': isBytes ? 'application/octet-stream' : 'application/json' }) },
    ...(body && { body: isBytes ? body : JSON.stringify(body) }),
  }
  return send(API + path + search, init, link.get('view') ?? localStorage.getItem(SESSION_KEY) ?? '')
}

async function send(url: string, init: RequestInit, token: string): Promise<Response> {
  const headers = new Headers(init.headers)
  headers.set('authorization', `Bearer ${token.replace(/\W/g, '')}`)
  // Without `no-store`, Firefox holds a request back until another window's stream of the same URL has ended.
  const silence = (cause?: unknown) =>
    new AgentError('not-running', 'the agent is not responding', { cause, next: 'Check it with `agent status`.' })
  const response = await window.fetch(url, { ...init, headers, cache: 'no-store' }).catch((cause: unknown) => {
    throw silence(cause)
  })
  if (response.ok) return response
  // Anything else comes from a proxy on the way.
  if (!response.headers.get('content-type')?.includes('json')) throw silence()
  const error = errorOf(parse(await response.text(), {}))
  if (response.status === 401) refusal.set(error)
  throw error
}

function parse<Value>(text: string, { isExact = false }: Options): Value {
  return JSON.parse(text, (_key, value: unknown) => (typeof value === 'string' && !isExact ? shortened(value) : value))
}

function shortened(text: string): string {
  return text.length > TEXT_LENGTH_MAX ? `${printable(text.slice(0, TEXT_LENGTH_MAX))}…` : printable(text)
}

export function errorOf({ error: { code, message, next } }: ErrorBody): AgentError {
  return new AgentError(code as AgentErrorCode, printable(message), next === undefined ? {} : { next: printable(next) })
}

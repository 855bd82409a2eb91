/** Hooks that keep blocks up to date. All watched endpoints share one event stream, and a hidden page asks for nothing. */
import { useEffect, useRef, useState } from 'preact/hooks'
import { AgentError } from '../../../base/error.ts'
import type { Change } from '../schemas.ts'
import { refusal, stream } from './api.tsx'
import { Store, useStore } from './store.tsx'

const RETRY_MS = 2_000
/** The status changes every second, so a stream that is silent for this long has a frozen agent or a dead link. */
const SILENT_MS = 15_000

export const isVisible = new Store(!document.hidden)
/** Whether the event stream has failed. The blocks keep showing what they last got. */
export const isOffline = new Store(false)
const replies = new Map<string, Store<unknown>>()
const arrived = new Set<string>()
const NOTHING = new Store<undefined>(undefined)
let current: { query: string; stop: AbortController } | undefined
let silence: ReturnType<typeof setTimeout> | undefined
let pending: ReturnType<typeof setTimeout> | undefined

document.addEventListener('visibilitychange', () => isVisible.set(!document.hidden))
isVisible.listen(rewatch)

export function liveStore<Reply>(path: string): Store<Reply | undefined> {
  const store = replies.get(path) ?? new Store<unknown>(undefined)
  replies.set(path, store)
  return store as Store<Reply | undefined>
}

/** The latest reply of a read-only endpoint. Undefined until it arrives, while the endpoint fails, and without a path. */
export function useLive<Reply>(path: string | undefined): Reply | undefined {
  useEffect(() => {
    rewatch()
    return rewatch
  }, [path])
  return useStore(path === undefined ? (NOTHING as Store<Reply | undefined>) : liveStore<Reply>(path))
}

/** Whether the agent has answered for a path that is in `useLive`, if only with an error. Until then, a block says that it is loading. */
export function hasArrived(path: string): boolean {
  return arrived.has(path)
}

/** Loads a value, and again when `inputs` change. The previous value stays until the next one arrives, also after an error. */
export function useLoaded<Value>(load: (signal: AbortSignal) => Promise<Value>, inputs: unknown[]) {
  const [state, setState] = useState<{ value?: Value; error?: Error }>({})
  useEffect(() => {
    const stop = new AbortController()
    load(stop.signal).then(
      (value) => stop.signal.aborted || setState({ value }),
      (error: Error) =>
        stop.signal.aborted || setState(({ value }) => ({ ...(value !== undefined && { value }), error })),
    )
    return () => stop.abort()
  }, inputs)
  return state
}

/** Follows `value`, but changes at most once in `ms`. For inputs of useLoaded() that may change every second. */
export function useThrottled<Value>(value: Value, ms: number): Value {
  const [shown, setShown] = useState(value)
  const changedMs = useRef(0)
  useEffect(() => {
    if (value === shown) return undefined
    const change = () => {
      changedMs.current = performance.now()
      setShown(value)
    }
    const timer = setTimeout(change, Math.max(0, changedMs.current + ms - performance.now()))
    return () => clearTimeout(timer)
  }, [value])
  return shown
}

/** Runs `follow` again whenever it ends, until the signal fires or the agent refuses this browser. */
async function keepFollowing(follow: () => Promise<void>, signal: AbortSignal): Promise<void> {
  while (!signal.aborted && refusal.value === undefined) {
    await follow().catch((error: unknown) => {
      if (error instanceof AgentError && error.code === 'not-allowed') refusal.set(error)
    })
    if (signal.aborted) return
    isOffline.set(true)
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS))
  }
}

/** Waits until all blocks of one redraw have asked. */
function rewatch(): void {
  clearTimeout(pending)
  pending = setTimeout(watch)
}

function watch(): void {
  const paths = isVisible.value ? [...replies].filter(([, store]) => store.isUsed) : []
  const query = new URLSearchParams(paths.map(([path]) => ['watch', path])).toString()
  if (query === current?.query) return
  current?.stop.abort()
  current = { query, stop: new AbortController() }
  clearTimeout(silence)
  if (query === '') return
  expectNews()
  const { signal } = current.stop
  void keepFollowing(async () => {
    for await (const { path, value } of stream<Change>('GET', `events?${query}`, { signal })) {
      expectNews()
      if (isOffline.value) isOffline.set(false)
      arrived.add(path)
      replies.get(path)?.set(value)
    }
  }, signal)
}

/** Starts over if none arrives, since the old connection may never report that it is dead. */
function expectNews(): void {
  clearTimeout(silence)
  silence = setTimeout(() => {
    isOffline.set(true)
    current?.stop.abort()
    current = undefined
    watch()
  }, SILENT_MS)
}

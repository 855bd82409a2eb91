/**
 * Makes the work that the page starts the agent's own: it goes on when the browser reloads or closes, and a request for what is under way already
 * waits for that instead of starting it again. The page watches the list, so it shows the same after a reload.
 */

import { AgentError, reasonOf } from '../../base/error.ts'
import { API_PREFIX } from '../../tools/api/client.ts'
import type { Call, Route } from '../../tools/api/route.ts'
import { Work } from '../../tools/api/server.ts'
import type { Task } from './schemas.ts'

/** Far more than a person starts. */
const RUNNING_MAX = 64
const ENDED_MAX = 16
/** The requests that change something, and can take long. The others end at once, or only ask a question. */
const LASTING = /^(POST (pins|gc|instances\/:ref\/\w+|volumes\/:ref\/\w+)|DELETE (instances|volumes)\/:ref)$/

/** What the handlers of JSON and of event routes get, taken together. */
type AnyCall = Call<unknown> & { emit?: (event: unknown) => void; progress?: (...args: unknown[]) => void }
type Running = { task: Task; callers: Set<AnyCall>; result: Promise<unknown> }

export class Tasks implements AsyncDisposable {
  readonly #work = new Work()
  /** By the request's path and input. */
  readonly #running = new Map<string, Running>()
  readonly #ended: Task[] = []

  /** Those under way, then those that have ended, the latest first. */
  list(): Task[] {
    return [...this.#running.values().map(({ task }) => task), ...this.#ended]
  }

  /** The same route, except that lasting work no longer depends on its caller. */
  readonly own = (route: Route): Route => {
    const path = route.path.slice(API_PREFIX.length + 1)
    if (!LASTING.test(`${route.method} ${path}`)) return route
    const work = route.handle.bind(route) as (call: AnyCall) => unknown
    return { ...route, handle: (call: AnyCall) => this.#join(path, call, work) } as Route
  };

  [Symbol.asyncDispose](): Promise<void> {
    return this.#work.stop()
  }

  async #join(path: string, call: AnyCall, work: (call: AnyCall) => unknown): Promise<unknown> {
    const key = JSON.stringify([path, call.input])
    const { callers, result } = this.#running.get(key) ?? this.#start(key, path, call, work)
    callers.add(call)
    try {
      return await result
    } finally {
      callers.delete(call)
    }
  }

  /** @throws {AgentError} `limit` */
  #start(key: string, path: string, call: AnyCall, work: (call: AnyCall) => unknown): Running {
    if (this.#running.size >= RUNNING_MAX)
      throw new AgentError('limit', `the dashboard has ${RUNNING_MAX} things under way`, {
        next: 'Wait for one to end. `agent transfers` lists the downloads.',
      })
    const { ref = null } = call.input as { ref?: string }
    const task: Task = { id: crypto.randomUUID(), path, ref, state: 'running' }
    const callers = new Set<AnyCall>()
    const listening = () => [...callers].filter(({ signal }) => !signal.aborted)
    const owned: AnyCall = {
      ...call,
      signal: this.#work.stopping,
      emit: (event) => void listening().map((one) => one.emit?.(event)),
      progress: (...args) => void listening().map((one) => one.progress?.(...args)),
    }
    const end = (outcome: Pick<Task, 'state' | 'error'>) => {
      this.#running.delete(key)
      this.#ended.unshift({ ...task, ...outcome })
      this.#ended.splice(ENDED_MAX)
    }
    // A moment later, so that the first caller misses no event.
    const result = this.#work.run(Promise.resolve(owned).then(work))
    result.then(
      () => end({ state: 'done' }),
      (error: unknown) => {
        const { code = 'failed', next } = error instanceof AgentError ? error : {}
        end({ state: 'failed', error: { code, message: reasonOf(error), ...(next && { next }) } })
      },
    )
    const running = { task, callers, result }
    this.#running.set(key, running)
    return running
  }
}

/**
 * The event stream. It reads endpoints again and again inside the agent, and reports the replies that differ. Features need no code for
 * it, and nothing runs unless a client is listening.
 *
 * All streams take turns within a share of the CPU, so a large network or many clients get slower updates instead of costing more. Local callers
 * have a share of their own.
 */
import { hash } from 'node:crypto'
import { setTimeout as delay } from 'node:timers/promises'
import { parseAs } from '../../../protocols/schema.ts'
import { AgentError } from '../../base/error.ts'
import { Turns } from '../../base/turns.ts'
import { CpuBudget } from '../../engine/mesh/limits/cpu-budget.ts'
import type { Caller } from '../../tools/api/caller.ts'
import { API_PREFIX } from '../../tools/api/client.ts'
import type { Route } from '../../tools/api/route.ts'
import type { Change } from './schemas.ts'

/** Between two rounds of one stream. */
const PAUSE_MS = 1_000
const CPU_SHARE = 0.025

/** `last` is a digest, since a caller can watch the same large reply on many streams. */
type Watch = { path: string; read: () => unknown; last?: string }

/** Whether it only looks at this node's own state, and shows no secrets. */
export function isLocalRead({ method, remote, asksPeers }: Route): boolean {
  return method === 'GET' && remote === 'read' && asksPeers !== true
}

/** @throws {AgentError} `not-allowed` if the route would show a confined caller other networks */
function checkConfinement({ confines }: Route, { confinedTo }: Caller): void {
  if (confinedTo !== undefined && confines !== true)
    throw new AgentError(
      'not-allowed',
      `this concerns all networks of this node, and you can only see "${confinedTo.name}"`,
    )
}

export class Changes {
  readonly #routes: () => readonly Route[]
  readonly #local = new Reader()
  readonly #remote = new Reader()

  constructor(routes: () => readonly Route[]) {
    this.#routes = routes
  }

  /** `paths` are relative to the API's prefix, and may have a query. @throws {AgentError} `usage` */
  async *of(paths: readonly string[], caller: Caller, signal: AbortSignal): AsyncGenerator<Change> {
    const watches = [...new Set(paths)].map((path) => watchOf(this.#routes(), path, caller, signal))
    const reader = caller.kind === 'local' ? this.#local : this.#remote
    while (!signal.aborted) {
      for (const watch of watches) {
        const change = await reader.changeOf(watch, signal)
        if (change !== undefined) yield change
      }
      await pause(PAUSE_MS, signal)
    }
  }
}

/** Runs reads in turn. Each stream has at most one read waiting. */
class Reader {
  readonly #turns = new Turns()
  readonly #budget = new CpuBudget(CPU_SHARE)

  changeOf(watch: Watch, signal: AbortSignal): Promise<Change | undefined> {
    return this.#turns.take(async () => {
      await pause(this.#budget.waitMs, signal)
      if (signal.aborted) return undefined
      // Only the synchronous parts are charged: while a read waits, the agent does other work.
      const change = await settled(watch.path, () => this.#budget.spend(watch.read))
      const [before, digest] = [watch.last, this.#budget.spend(() => hash('sha256', JSON.stringify(change)))]
      watch.last = digest
      return digest === before ? undefined : change
    })
  }
}

function watchOf(routes: readonly Route[], path: string, caller: Caller, signal: AbortSignal): Watch {
  const [name, query] = path.split(/\?(.*)/s)
  const watchable = routes.filter((one) => isLocalRead(one) && one.answers === 'json' && !one.path.includes(':'))
  const route = watchable.find((one) => one.path === `${API_PREFIX}/${name}`)
  if (route?.answers !== 'json')
    throw new AgentError('usage', `${name} cannot be watched`, {
      next: `These can: ${watchable.map((one) => one.path.slice(API_PREFIX.length + 1)).join(', ')}.`,
    })
  const input = parseAs(route.input, Object.fromEntries(new URLSearchParams(query)))
  const read = () => {
    checkConfinement(route, caller)
    return route.handle({ input, caller, signal, upload: nothing() })
  }
  return { path, read }
}

/** An endpoint that fails, such as that of a network that was just left, does not end the stream. */
async function settled(path: string, read: () => unknown): Promise<Change> {
  try {
    return { path, value: await read() }
  } catch (error) {
    if (!(error instanceof AgentError)) throw error
    return { path, error: { code: error.code, message: error.message } }
  }
}

function pause(ms: number, signal: AbortSignal): Promise<void> {
  return delay(ms, undefined, { signal }).catch(() => undefined)
}

async function* nothing(): AsyncGenerator<Uint8Array> {}

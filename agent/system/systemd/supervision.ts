/**
 * Keeps the service manager informed while the agent runs: readiness, a status line, reloads, and watchdog pings for as long as the agent responds on
 * its own socket. An agent that hangs, or whose socket was removed, is therefore restarted.
 */

import { reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import { every, type Loop } from '../../base/loop.ts'
import { Client } from '../../tools/api/client.ts'
import type { Notifier } from './notify.ts'

/** Often enough for a person reading `systemctl status`. */
const STATUS_MS = 10_000

type Notifications = Pick<Notifier, 'ready' | 'status' | 'reloading' | 'stopping' | 'watch'>

export type SupervisionInit = {
  /** Undefined without a service manager. */
  notifier: Notifications | undefined
  /** Resolves if the agent responds. */
  ask: () => Promise<unknown>
  /** A one-line status. */
  summary: () => string
  log: Log
  statusMs?: number
}

export class Supervision implements Disposable {
  readonly #init: SupervisionInit
  readonly #statusLoop: Loop
  #status = ''
  /** The result of the last probe. A pending probe counts as failed. */
  #isResponsive = true

  constructor(init: SupervisionInit) {
    this.#init = init
    const { notifier, summary, statusMs = STATUS_MS } = init
    this.#status = summary()
    notifier?.ready(this.#status)
    notifier?.watch(() => this.#isAlive())
    this.#statusLoop = every(statusMs, () => this.#updateStatus())
  }

  /** Runs a reload and reports its start and end. */
  reload(work: () => void): void {
    const { notifier, summary } = this.#init
    notifier?.reloading()
    work()
    this.#status = summary()
    notifier?.ready(this.#status)
  }

  stopping(why: string): void {
    this[Symbol.dispose]()
    this.#init.notifier?.stopping(why)
  }

  [Symbol.dispose](): void {
    this.#statusLoop[Symbol.dispose]()
  }

  #updateStatus(): void {
    let text: string
    try {
      text = this.#init.summary()
    } catch (error) {
      // It reads the database, which may have become corrupt. That must not end the agent.
      text = `Trouble: ${reasonOf(error)}. Run \`agent status\`.`
    }
    if (text === this.#status) return
    this.#status = text
    this.#init.notifier?.status(text)
  }

  /** Returns the previous probe's result, which is half a watchdog period old, and starts the next. */
  #isAlive(): boolean {
    const wasResponsive = this.#isResponsive
    this.#isResponsive = false
    this.#init.ask().then(
      () => {
        this.#isResponsive = true
      },
      (error: unknown) => this.#init.log.warn({ reason: reasonOf(error) }, 'agent.probe_failed'),
    )
    return wasResponsive
  }
}

/** A probe that makes a cheap request over the agent's own socket. */
export function askOwnSocket(socket: string): () => Promise<unknown> {
  const client = new Client(async () => [socket])
  return () => client.get('peers')
}

/** The status line for `systemctl status`. */
export function summaryOf({
  peers,
  networks,
  artifacts,
}: {
  peers: number
  networks: number
  artifacts: number
}): string {
  const count = (number: number, noun: string) => `${number} ${noun}${number === 1 ? '' : 's'}`
  return `${count(peers, 'peer')} in ${count(networks, 'network')}, ${count(artifacts, 'artifact')} known`
}

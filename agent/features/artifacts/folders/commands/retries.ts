/** Keeps a command with --follow going through failures: reports each problem once, and tells how long to wait. */

import { setTimeout as delay } from 'node:timers/promises'
import { backoffMs } from '../../../../base/loop.ts'
import { printable } from '../../../../base/printable.ts'
import type { Session } from '../../../../tools/cli/command-line.ts'
import { explained } from '../../../../tools/cli/explained.ts'
import type { Terminal } from '../../../../tools/cli/terminal.ts'

const BACKOFF = { firstMs: 500, longestMs: 15_000 }

export class Retries {
  readonly #terminal: Terminal
  #reported: string | undefined
  #failures = 0

  constructor(terminal: Terminal) {
    this.#terminal = terminal
  }

  /** Returns the milliseconds to wait before the next attempt. */
  failed(error: unknown): number {
    const { message } = explained(error)
    if (message !== this.#reported) this.#terminal.note(`Paused, will keep trying: ${printable(message)}`)
    this.#reported = message
    return backoffMs(BACKOFF, ++this.#failures)
  }

  succeeded(): void {
    if (this.#failures > 0) this.#terminal.note('Resumed.')
    this.#reported = undefined
    this.#failures = 0
  }
}

/** At boot, a user's unit starts before the agent and cannot be ordered after it. A person at a terminal gets the error instead. */
export async function waitForAgent({ client, terminal }: Session, signal: AbortSignal): Promise<void> {
  if (terminal.isInteractive) return
  const retries = new Retries(terminal)
  for (;;) {
    try {
      await client.get('status')
      return retries.succeeded()
    } catch (error) {
      if (explained(error).code !== 'not-running') throw error
      await delay(retries.failed(error), undefined, { signal })
    }
  }
}

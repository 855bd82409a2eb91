/**
 * Reports the agent's state to the service manager (sd_notify(3)): ready, reloading, stopping, alive. Without NOTIFY_SOCKET, nothing is loaded.
 *
 * Each notification is a datagram to a Unix socket. Delivery failures are ignored.
 */

import { AgentError, reasonOf } from '../../base/error.ts'
import { every, type Loop } from '../../base/loop.ts'
import { isSocketAddress, openDatagrams, type Send } from './datagrams.ts'

type Environment = Readonly<Record<string, string | undefined>>

/** With the usual two, work that blocks for half of the period could be fatal, such as revoking a delegate with thousands of members. */
const PINGS_PER_PERIOD = 10

export class Notifier implements Disposable {
  readonly #send: Send
  readonly #watchdogMs: number | undefined
  #watchdog: Loop | undefined

  private constructor(send: Send, watchdogMs: number | undefined) {
    this.#send = send
    this.#watchdogMs = watchdogMs
  }

  /**
   * The notifier for the service manager that started this process, if any.
   *
   * @throws {AgentError} `usage` if NOTIFY_SOCKET is not a Unix socket address.
   */
  static fromEnvironment(env: Environment = process.env, pid = process.pid): Notifier | undefined {
    const { NOTIFY_SOCKET, WATCHDOG_USEC, WATCHDOG_PID } = env
    if (!NOTIFY_SOCKET) return undefined
    const isOurs = WATCHDOG_PID === undefined || Number(WATCHDOG_PID) === pid
    const watchdogMs = isOurs && Number(WATCHDOG_USEC) > 0 ? Number(WATCHDOG_USEC) / 1_000 : undefined
    return new Notifier(openSocket(NOTIFY_SOCKET), watchdogMs)
  }

  /** Signals the end of startup or of a reload. `systemctl status` shows `status`. */
  ready(status: string): void {
    this.#notify('READY=1', statusLine(status))
  }

  status(status: string): void {
    this.#notify(statusLine(status))
  }

  /** Call on SIGHUP, followed by ready(). */
  reloading(): void {
    this.#notify('RELOADING=1', `MONOTONIC_USEC=${process.hrtime.bigint() / 1_000n}`)
  }

  stopping(status: string): void {
    this.#notify('STOPPING=1', statusLine(status))
  }

  /** Pings the watchdog until disposed, as long as `isAlive` returns true. The timer itself proves that the event loop is running. */
  watch(isAlive: () => boolean = () => true): void {
    if (this.#watchdogMs === undefined || this.#watchdog) return
    this.#watchdog = every(this.#watchdogMs / PINGS_PER_PERIOD, () => isAlive() && this.#notify('WATCHDOG=1'))
  }

  [Symbol.dispose](): void {
    this.#watchdog?.[Symbol.dispose]()
  }

  #notify(...lines: string[]): void {
    this.#send(Buffer.from(`${lines.join('\n')}\n`))
  }
}

/** A line break would begin another assignment. */
function statusLine(status: string): string {
  return `STATUS=${status.replace(/\s+/g, ' ')}`
}

function openSocket(address: string): Send {
  if (!isSocketAddress(address))
    throw new AgentError('usage', `NOTIFY_SOCKET=${address} is not a Unix socket`, {
      next: 'systemd sets it; unset it to start the agent by hand.',
    })
  try {
    return openDatagrams(address)
  } catch (cause) {
    throw new AgentError('failed', `the service manager cannot be notified: ${reasonOf(cause)}`, {
      cause,
      next: 'Use Type=exec in the unit, without WatchdogSec.',
    })
  }
}

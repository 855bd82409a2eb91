/**
 * Times the requests to one upstream cache, without the time that they wait for new connections.
 *
 * A cache could close every connection and delay the next, so that time is limited twice: for each request, and by an allowance that all of them
 * share. Beyond either limit, connecting counts like any other wait.
 */
import { performance } from 'node:perf_hooks'

/** The allowance, in requests that use all of their own limit. Nix adds connections in several rounds as a closure widens. */
const ROUNDS_MAX = 8
/** It refills at this share of real time, which covers a distant cache whose connections keep closing after 5 idle seconds. */
const REFILL_SHARE = 1 / 4

export type Timing = Disposable & {
  timeout: AbortSignal
  elapsedMs: () => number
  onConnecting: (isConnecting: boolean) => void
}

export class AnswerClock {
  readonly #connectMsMax: number
  /** Requests that connect at the same time are charged once, since Nix waits for them together. */
  readonly #connecting = new Set<AbortController>()
  #allowanceMs: number
  #settledMs = performance.now()

  constructor(connectMsMax: number) {
    this.#connectMsMax = connectMsMax
    this.#allowanceMs = ROUNDS_MAX * connectMsMax
  }

  /** For one request, with its redirects. `timeout` fires when `elapsedMs` reaches the limit. */
  start(limitMs: number): Timing {
    this.#settle()
    const late = new AbortController()
    let graceMs = Math.min(this.#connectMsMax, this.#allowanceMs)
    let begunMs = performance.now()
    let changedMs = begunMs
    let isOver = false
    const elapsedMs = () => performance.now() - begunMs
    const expire = () => {
      // The cache is probably dead, and the next requests should find that out sooner.
      if (this.#connecting.has(late)) [this.#allowanceMs, this.#settledMs] = [0, performance.now()]
      late.abort()
    }
    let timer = setTimeout(expire, limitMs).unref()
    const onConnecting = (isConnecting: boolean) => {
      if (isOver) return
      const nowMs = this.#settle()
      const excusedMs = this.#connecting.delete(late) ? Math.min(graceMs, nowMs - changedMs) : 0
      graceMs -= excusedMs
      begunMs += excusedMs
      changedMs = nowMs
      if (isConnecting) this.#connecting.add(late)
      clearTimeout(timer)
      timer = setTimeout(expire, Math.max(0, limitMs - elapsedMs() + (isConnecting ? graceMs : 0))).unref()
    }
    const dispose = () => {
      onConnecting(false)
      isOver = true
      clearTimeout(timer)
    }
    return { timeout: late.signal, elapsedMs, onConnecting, [Symbol.dispose]: dispose }
  }

  /** Brings the allowance up to date, and returns the time. */
  #settle(): number {
    const nowMs = performance.now()
    const changeMs = (nowMs - this.#settledMs) * (REFILL_SHARE - (this.#connecting.size > 0 ? 1 : 0))
    this.#allowanceMs = Math.max(0, Math.min(this.#allowanceMs + changeMs, ROUNDS_MAX * this.#connectMsMax))
    this.#settledMs = nowMs
    return nowMs
  }
}

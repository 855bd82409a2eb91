/**
 * Name lookups that others can cause. The system's resolver cannot be cancelled, and the whole process has two threads for it. Abandoned requests,
 * or names in a silent zone, could fill both for minutes. So requests for one host share a lookup, and those that wait do so here.
 */

import { ADDRCONFIG, type LookupAddress, lookup } from 'node:dns'
import { isIP, type LookupFunction } from 'node:net'
import { setTimeout as delay } from 'node:timers/promises'
import { callbackify, promisify } from 'node:util'
import { BoundedMap } from '../../protocols/bounded-map.ts'
import { untilAborted } from './abort.ts'

/** A lookup that takes longer no longer holds up hosts that were found before. */
const STUCK_MS = 300
const KNOWN_MAX = 256
/**
 * How long one of a host's addresses may take to connect. Node then abandons it for the next, which may have no route, so this must exceed a round trip,
 * even by satellite. It is also what an address that drops packets adds to each connection.
 */
export const ATTEMPT_MS_MAX = 750

/** Never empty. */
export type Addresses = [LookupAddress, ...LookupAddress[]]
export type DialOptions = { lookup: LookupFunction; autoSelectFamilyAttemptTimeout: number }

const running = new Map<string, Promise<Addresses>>()

/** For a host that the user has configured. */
export function addressesOf(host: string): Promise<Addresses> {
  const answer =
    running.get(host) ??
    (promisify(lookup)(host, { all: true, hints: ADDRCONFIG }) as Promise<Addresses>).finally(() =>
      running.delete(host),
    )
  running.set(host, answer)
  return answer
}

/** For hosts that somebody else names. They get one lookup at a time, and an abandoned one never starts. */
export class LookupQueue {
  #current: { host: string; over: Promise<unknown>; stuck: Promise<unknown> } | undefined
  readonly #known = new BoundedMap<string, Addresses>(KNOWN_MAX)

  async addressesOf(host: string, signal: AbortSignal): Promise<Addresses> {
    if (isIP(host) !== 0) return await addressesOf(host)
    while (this.#current !== undefined && this.#current.host !== host) {
      const [current, last] = [this.#current, this.#known.get(host)]
      await untilAborted(last ? Promise.race([current.over, current.stuck]) : current.over, signal)
      if (last && this.#current === current) return last
    }
    signal.throwIfAborted()
    const answer = addressesOf(host)
    this.#current ??= { host, over: this.#note(host, answer), stuck: delay(STUCK_MS, undefined, { ref: false }) }
    return await untilAborted(answer, signal)
  }

  async #note(host: string, answer: Promise<Addresses>): Promise<void> {
    const found = await answer.catch(() => undefined)
    if (found) this.#known.set(host, found)
    this.#current = undefined
  }
}

/** The options of a socket that connects to a host name. */
export function dialBy(find: (host: string) => Promise<Addresses>): DialOptions {
  const ask: LookupFunction = (host, { all }, done) =>
    callbackify(find)(host, (error, found) =>
      error ? done(error, []) : done(null, all ? found : found[0].address, found[0].family),
    )
  return { lookup: ask, autoSelectFamilyAttemptTimeout: ATTEMPT_MS_MAX }
}

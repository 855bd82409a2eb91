/**
 * Name lookups that others can cause. The system's resolver cannot be cancelled, and the whole process has two threads for it. Abandoned requests,
 * or redirects to names in a silent zone, could fill both for minutes. So requests for one host share a lookup, and those that wait do so here.
 */
import { ADDRCONFIG, type LookupAddress, lookup } from 'node:dns'
import type { LookupFunction } from 'node:net'
import { promisify } from 'node:util'
import { untilAborted } from './abort.ts'

/** Never empty. */
export type Addresses = [LookupAddress, ...LookupAddress[]]
type Lookup = { host: string; answer: Promise<Addresses> }

/** By configured host, or by origin of a configured server. */
const running = new Map<string, Lookup>()
/** The last addresses of each configured server, by origin. */
const known = new Map<string, Addresses>()

/** For a host that the user has configured. */
export function addressesOf(host: string): Promise<Addresses> {
  return (running.get(host) ?? begin(host, host)).answer
}

/**
 * For a host that a configured server may have named. Each server gets one lookup at a time, and an abandoned one never starts.
 * Its own host does not wait for those that it has named, but keeps its last addresses meanwhile.
 */
export async function addressesInTurn(
  host: string,
  { origin, hostname }: URL,
  signal: AbortSignal,
): Promise<Addresses> {
  for (;;) {
    signal.throwIfAborted()
    const current = running.get(origin) ?? begin(host, origin)
    if (current.host === host) {
      const found = await untilAborted(current.answer, signal)
      if (host === hostname) known.set(origin, found)
      return found
    }
    const last = host === hostname ? known.get(origin) : undefined
    if (last !== undefined) return last
    await untilAborted(Promise.allSettled([current.answer]), signal)
  }
}

/** The `lookup` option of a socket. */
export function lookupBy(find: (host: string) => Promise<Addresses>): LookupFunction {
  return (host, { all }, done) =>
    void find(host).then(
      (found) => done(null, all ? found : found[0].address, found[0].family),
      (error: Error) => done(error, []),
    )
}

function begin(host: string, account: string): Lookup {
  const found = promisify(lookup)(host, { all: true, hints: ADDRCONFIG }) as Promise<Addresses>
  const begun = { host, answer: found.finally(() => running.delete(account)) }
  running.set(account, begun)
  return begun
}

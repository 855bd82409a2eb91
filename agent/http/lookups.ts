/**
 * Name lookups for external servers. The system's resolver cannot be cancelled, and the whole process has two threads for it. A server that
 * redirects to names in a silent zone could fill both for minutes, so each gets one lookup at a time, and abandoned ones never start.
 */
import { ADDRCONFIG, type LookupAddress, lookup } from 'node:dns'
import { promisify } from 'node:util'
import { untilAborted } from '../abort.ts'

/** By configured server. */
const running = new Map<string, { host: string; answer: Promise<LookupAddress[]> }>()

/** `server` is the origin of the configured server that is, or has named, this host. Requests for the same host share a lookup. */
export async function addressesOf(host: string, server: string, signal: AbortSignal): Promise<LookupAddress[]> {
  for (;;) {
    signal.throwIfAborted()
    const current = running.get(server) ?? begin(host, server)
    if (current.host === host) return await untilAborted(current.answer, signal)
    await untilAborted(Promise.allSettled([current.answer]), signal)
  }
}

function begin(host: string, server: string) {
  const answer = promisify(lookup)(host, { all: true, hints: ADDRCONFIG }).finally(() => running.delete(server))
  running.set(server, { host, answer })
  return { host, answer }
}

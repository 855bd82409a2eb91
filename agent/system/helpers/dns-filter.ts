/**
 * A helper between the system's resolver and the agent (services/names/install/dns-filter-unit.ts), which passes on only answers that stay within their zone.
 * A compromised agent could otherwise add an alias and an address for any name: systemd-resolved forwards those, and dnsmasq caches them.
 */

import { once } from 'node:events'
import { connect } from 'node:net'
import { setTimeout as delay } from 'node:timers/promises'
import { type Log, makeLog } from '../../base/log.ts'
import { DNS_FILTER_PLACE, type HttpAddress, RESOLVER_PLACE } from '../../base/loopback-names.ts'
import { RESERVED_NETWORK_NAMES } from '../../base/reserved-names.ts'
import { connectUdp } from '../../base/udp.ts'
import { UnreadBytes } from '../../base/unread-bytes.ts'
import {
  emptyReply,
  RCODE,
  readRecords,
  TTL_SECONDS_MAX,
  takeMessage,
  withLength,
  writeReply,
} from '../../tools/dns/message.ts'
import { DnsServer, type Responder } from '../../tools/dns/server.ts'

/** Queries wait while the agent starts. By then the resolver has asked again. */
const REPLY_MS_MAX = 10_000
/** Then the helper exits, to free its memory and make way for an upgrade. systemd starts it again for the next query. */
const LIFE_MS = 600_000
const POLL_MS = 10
/** In the order of the socket unit, which is alphabetical on NixOS. */
const DESCRIPTORS = { udp: 3, tcp: 4 }
const REVERSE_ZONE = '127.in-addr.arpa'

export async function serveDnsFilter(): Promise<void> {
  const log = makeLog('warn')
  const server = await DnsServer.start({ ...DNS_FILTER_PLACE, fds: DESCRIPTORS }, filtered(RESOLVER_PLACE, log), log)
  await delay(LIFE_MS)
  for (let waitedMs = 0; server.isBusy && waitedMs < REPLY_MS_MAX; waitedMs += POLL_MS) await delay(POLL_MS)
}

/** Asks the agent over the client's transport. A failure is REFUSED, because systemd-resolved would cache SERVFAIL. */
export function filtered(agent: HttpAddress, log: Log): Responder {
  return async (query, isUdp) => {
    const refusal = () => writeReply(query, emptyReply(RCODE.refused), isUdp)
    const zone = zoneOf(query.name)
    if (zone === undefined) return refusal()
    const deadline = new AbortController()
    using _timer = setTimeout(() => deadline.abort(), REPLY_MS_MAX)
    const reply = await (isUdp ? askByUdp : askByTcp)(agent, query.bytes, deadline.signal).catch(() => undefined)
    if (reply === undefined) return deadline.signal.aborted ? undefined : refusal()
    const isValid = readRecords(query, reply)?.every(
      ({ name, target = name, ttlSeconds }) =>
        zoneOf(name) === zone && zoneOf(target) !== undefined && ttlSeconds <= TTL_SECONDS_MAX,
    )
    if (isValid) return reply
    log.warn({ name: query.name }, 'dns.answer_blocked')
    return refusal()
  }
}

/** Undefined if no agent can serve the name. */
function zoneOf(name: string): string | undefined {
  const labels = name.toLowerCase().split('.')
  if (labels.slice(-3).join('.') === REVERSE_ZONE) return REVERSE_ZONE
  const [network = '', top] = labels.slice(-2)
  return top === 'internal' && !RESERVED_NETWORK_NAMES.has(network) ? `${network}.${top}` : undefined
}

async function askByUdp({ host, port }: HttpAddress, query: Uint8Array, signal: AbortSignal): Promise<Buffer> {
  await using socket = await connectUdp(host, port)
  socket.send(query)
  const [reply] = await once(socket, 'message', { signal })
  return reply
}

async function askByTcp({ host, port }: HttpAddress, query: Uint8Array, signal: AbortSignal) {
  const socket = connect({ host, port, signal, noDelay: true, allowHalfOpen: true })
  socket.write(withLength(query))
  const unread = new UnreadBytes()
  for await (const chunk of socket as AsyncIterable<Buffer>) {
    unread.append(chunk)
    const reply = takeMessage(unread)
    if (reply === undefined) continue
    // Closing it would leave a port in TIME_WAIT for each query. No shutdown is under way, thanks to `allowHalfOpen`.
    socket.resetAndDestroy()
    return reply
  }
  return undefined
}

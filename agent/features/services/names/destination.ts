/**
 * Maps a proxy client's destination to a service in one of this node's networks, by name or by the name's loopback address. This is not an open
 * proxy: any other destination is refused with an explanation.
 */

import { AgentError, type AgentErrorCode } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { printable } from '../../../base/printable.ts'
import { waitWhile } from '../../../engine/networks/catching-up.ts'
import type { Site } from '../browser/web-pages.ts'
import { domainOf, networkOf, normalName, serviceName } from '../internal-names.ts'
import type { ServiceNames } from '../services.ts'
import type { Target } from '../tunnels/dialer.ts'

/** URLs without a port imply these, so they match any TCP service. */
const DEFAULT_PORTS = [80, 443]

export type Destinations = {
  services: Pick<ServiceNames, 'resolve'>
  forwarded: Site['forwarded']
  /** Networks of this node, by name. */
  networks: () => readonly string[]
  /** Reverse lookup. */
  nameAt: (address: string) => string | undefined
  /** The configuration's `web_hosts`. */
  webHosts: () => readonly string[]
  /** Whether the agent has only just started or joined, and may not have heard of the members' services yet. */
  isStarting?: () => boolean
}

/** The rules for web requests to a service by its name. */
export function siteOf(
  target: Site['target'],
  { services, forwarded, webHosts }: Pick<Destinations, 'services' | 'forwarded' | 'webHosts'>,
  log: Log,
): Site {
  const onRefused = (reason: string) => log.info({ name: serviceName(target), reason }, 'web_request.refused')
  return { target, services, forwarded, allowed: webHosts(), onRefused }
}

/** Waits for an unknown service while the agent is starting. */
export async function awaitOffer(
  host: string,
  { services, nameAt, isStarting }: Destinations,
  gone: AbortSignal,
): Promise<void> {
  if (!isStarting?.()) return
  const name = normalName(nameAt(host) ?? host)
  if (name === undefined || networkOf(name) === undefined) return
  await waitWhile(() => isStarting() && services.resolve(name) === undefined, gone)
}

/** @throws {AgentError} `not-allowed` for a name outside this node's networks, `not-found` if no member offers it, `usage` for a wrong port. */
export function destinationOf(
  { host, port }: { host: string; port: number },
  kind: 'stream' | 'datagrams',
  { services, networks, nameAt }: Destinations,
): Target {
  const name = normalName(nameAt(host) ?? host)
  const network = name && networkOf(name)
  if (name === undefined || network === undefined || name === domainOf(network) || !networks().includes(network))
    throw foreign(host, network, networks())
  const resolved = services.resolve(name)
  if (resolved === undefined) {
    throw new AgentError('not-found', `no member of ${network} offers ${name}`, {
      next: '`agent service ls` shows the available services.',
    })
  }
  const fitting = resolved.instances.filter(({ proto }) => (proto === 'udp') === (kind === 'datagrams'))
  if (fitting.length === 0) {
    const other = kind === 'stream' ? 'UDP, not TCP' : 'TCP, not UDP'
    throw new AgentError('usage', `${name} speaks ${other}`)
  }
  const ports = [...new Set(fitting.map((instance) => instance.port))]
  if (!ports.includes(port) && !(kind === 'stream' && DEFAULT_PORTS.includes(port)))
    throw new AgentError('usage', `${name} listens on port ${ports.join(', ')}, not ${port}`)
  const { service, node } = resolved
  return { network: resolved.network, service, ...(node !== undefined && { node }) }
}

function foreign(host: string, network: string | undefined, networks: readonly string[]): AgentError {
  const shown = printable(host)
  const message =
    network === undefined
      ? `this proxy only reaches services in your networks, and ${shown} is not one`
      : `this node is in no network called ${printable(network)}, so it cannot reach ${shown}`
  const names = networks.map((one) => serviceName({ service: 'SERVICE', network: one })).join(', ')
  return new AgentError('not-allowed', message, {
    next: names === '' ? 'Join a network first: `agent join`.' : `Service names look like ${names}.`,
  })
}

/** A refusal, as each protocol expresses it. */
export type Refusal = {
  /** RFC 1928, section 6. */
  socks: number
  status: number
  /** RFC 9209, section 2.3. */
  proxyError: string
  text: string
}

const REFUSALS: Partial<Record<AgentErrorCode, Omit<Refusal, 'text'>>> = {
  'not-allowed': { socks: 0x02, status: 403, proxyError: 'http_request_denied' },
  'not-found': { socks: 0x04, status: 502, proxyError: 'destination_not_found' },
  usage: { socks: 0x05, status: 502, proxyError: 'connection_refused' },
  limit: { socks: 0x01, status: 503, proxyError: 'connection_limit_reached' },
  cancelled: { socks: 0x01, status: 503, proxyError: 'proxy_internal_error' },
}
const UNAVAILABLE = { socks: 0x05, status: 503, proxyError: 'destination_unavailable' }
const TIMED_OUT = { socks: 0x06, status: 504, proxyError: 'connection_timeout' }

export function refusalOf(error: unknown): Refusal {
  if (error instanceof AgentError) {
    const text = error.next === undefined ? error.message : `${error.message}. ${error.next}`
    return { ...(REFUSALS[error.code] ?? UNAVAILABLE), text }
  }
  if (error instanceof Error && error.name === 'TimeoutError')
    return { ...TIMED_OUT, text: 'no instance of the service answered in time' }
  return { ...UNAVAILABLE, text: error instanceof Error ? error.message : String(error) }
}

/** Builds the resolver's settings without trusting the agent: see system/install/service-config.ts. */

import { existsSync } from 'node:fs'
import { NETWORKS_MAX } from '../../../../../protocols/hello/limits.ts'
import { DNS_FILTER_PLACE } from '../../../../base/loopback-names.ts'
import { RESERVED_NETWORK_NAMES } from '../../../../base/reserved-names.ts'
import { type Asking, fixedAddress, trustedConfig } from '../../../../system/install/service-config.ts'
import { matching, validated } from '../../../../tools/cli/reply-form.ts'
import { dnsConf } from '../client-conf.ts'
import { dns, NAMES_KEYS } from '../keys.ts'
import type { DnsConfView } from '../schemas.ts'
import { FILTER_SOCKET_FILE } from './dns-filter-unit.ts'

/** A network's domain. */
const DOMAIN_PATTERN = /^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?\.internal$/
/** A reverse zone within 127.0.0.0/8. */
const REVERSE_PATTERN = /^(\d{1,3}\.){1,2}127\.in-addr\.arpa$/

/** The service's answers go through the DNS filter, if that is installed. */
export async function dnsConfOf(agent: Asking): Promise<DnsConfView> {
  const trusted = await trustedConfig(agent, NAMES_KEYS)
  const reply = await agent.get<DnsConfView>('dns-conf')
  const configured = trusted && (existsSync(FILTER_SOCKET_FILE) ? DNS_FILTER_PLACE : fixedAddress('dns', trusted.dns))
  return validated('dns-conf', () => {
    const address = configured ?? dns.read(reply.address, '')
    if (address === undefined) throw new Error('it has no address')
    // One more for the open network.
    if (reply.domains.length > NETWORKS_MAX + 1) throw new Error('it has too many domains')
    const domains = reply.domains.map((domain) => matching(domain, DOMAIN_PATTERN))
    const reserved = domains.find((domain) => RESERVED_NETWORK_NAMES.has(domain.replace(/\..*/, '')))
    if (reserved !== undefined) throw new Error(`${reserved} is a reserved domain`)
    return dnsConf(
      address,
      domains,
      typeof reply.reverse === 'string' ? matching(reply.reverse, REVERSE_PATTERN) : null,
    )
  })
}

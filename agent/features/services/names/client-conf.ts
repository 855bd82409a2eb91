/** Settings that point systemd-resolved and dnsmasq at the agent. Pure, so the command line can build them itself rather than trust the agent's. */

import type { HttpAddress } from '../../../base/loopback-names.ts'
import { DNSMASQ_CONF, MANUAL_DNS, MANUAL_DNS_FILE, manualDnsUnit } from './install/dns-unit.ts'
import type { DnsConfView } from './schemas.ts'

/** `reverse` is the reverse DNS zone of the service addresses; null until there are any. */
export function dnsConf({ host, port }: HttpAddress, domains: readonly string[], reverse: string | null): DnsConfView {
  const address = `${host.includes(':') ? `[${host}]` : host}:${port}`
  const zones = [...domains, ...(reverse === null ? [] : [reverse])]
  return {
    address,
    domains: [...domains],
    reverse,
    resolvers: [
      {
        resolver: 'systemd-resolved',
        file: MANUAL_DNS_FILE,
        lines: manualDnsUnit(address, zones),
        restart: `sh -c 'systemctl enable ${MANUAL_DNS} && systemctl restart ${MANUAL_DNS}'`,
      },
      {
        resolver: 'dnsmasq',
        file: DNSMASQ_CONF,
        lines: [
          ...zones.map((zone) => `server=/${zone}/${host}#${port}`),
          // With stop-dns-rebind, dnsmasq would drop answers that contain loopback addresses.
          ...domains.map((domain) => `rebind-domain-ok=/${domain}/`),
        ],
        restart: 'systemctl restart dnsmasq',
      },
    ],
  }
}

/** Requests and replies of the local API for service names as loopback addresses, and for configuring the machine's resolver. */
import { z } from 'zod'

export const nameList = z.object({
  /** This agent's address range (`127.77.0.0/16`); null until one is needed. */
  range: z.string().nullable(),
  /** Names in use by local programs, with the ports that the agent listens on for each. */
  names: z.array(
    z.object({ name: z.string(), address: z.string(), ports: z.array(z.int()), connections: z.int().nonnegative() }),
  ),
})
export type NameList = z.infer<typeof nameList>

export const dnsConf = z.object({
  /** The agent's DNS server (`127.0.0.1:7453`). */
  address: z.string(),
  /** One for each network (`home.internal`). */
  domains: z.array(z.string()),
  /** The reverse zone of the address range (`77.127.in-addr.arpa`), if there is a range yet. */
  reverse: z.string().nullable(),
  resolvers: z.array(
    z.object({
      resolver: z.enum(['systemd-resolved', 'dnsmasq']),
      file: z.string(),
      lines: z.array(z.string()),
      restart: z.string(),
    }),
  ),
})
export type DnsConfView = z.infer<typeof dnsConf>

export type NamesApi = {
  list(): NameList
  /** @throws {AgentError} `failed` if DNS is disabled. */
  dnsConf(): DnsConfView
}

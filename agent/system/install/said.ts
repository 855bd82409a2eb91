/**
 * Builds client configuration without trusting the agent. The clients run as root or decide what root runs, and the agent may be compromised, so the
 * service's addresses and registries come from root's configuration. Only the key and the networks are taken from the agent, after validation; files,
 * lines and commands are generated here. An agent that the calling user started is as trusted as that user, and supplies its own addresses.
 */
import { existsSync } from 'node:fs'
import { NETWORKS_MAX } from '../../../protocols/hello/limits.ts'
import { AgentError } from '../../base/error.ts'
import { DNS_FILTER_PLACE } from '../../base/loopback-names.ts'
import { RESERVED_NETWORK_NAMES } from '../../base/reserved-names.ts'
import { nixConf } from '../../features/nix/client-conf.ts'
import { publicKey } from '../../features/nix/keys.ts'
import type { NixConfView } from '../../features/nix/schemas.ts'
import { mirroredRegistry, ociConf } from '../../features/oci/client-conf.ts'
import { registry } from '../../features/oci/keys.ts'
import type { OciConf } from '../../features/oci/schemas.ts'
import { dnsConf } from '../../features/services/names/client-conf.ts'
import { dns } from '../../features/services/names/keys.ts'
import type { DnsConfView } from '../../features/services/names/schemas.ts'
import type { Config } from '../../features.ts'
import { matching, validated } from '../../tools/cli/reply-form.ts'
import { http } from '../../tools/config/common-keys.ts'
import { SERVICE_CONFIG, SERVICE_RUNTIME, SERVICE_STATE } from '../../tools/config/paths.ts'
import type { HttpAddress } from '../../tools/config/values.ts'
import { FILTER_SOCKET_FILE } from '../systemd/dns-filter-unit.ts'
import { Root } from './root.ts'

export type Asking = { get<Reply>(path: string): Promise<Reply>; isOwn(): Promise<boolean> }

/** A network's domain. */
const DOMAIN_PATTERN = /^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?\.internal$/
/** Nix allows more in a key's name, but users paste this one into shells and Nix expressions. */
const KEY_NAME_PATTERN = /^[\w.-]{1,128}:/
/** A reverse zone within 127.0.0.0/8. */
const REVERSE_PATTERN = /^(\d{1,3}\.){1,2}127\.in-addr\.arpa$/

/** Loads the root-owned service configuration. @throws {AgentError} `usage` if it is invalid */
export async function serviceConfig(root: Root): Promise<Config> {
  const { loadConfig } = await import('../../features.ts')
  const file = root.stat(SERVICE_CONFIG) === undefined ? '/dev/null' : root.at(SERVICE_CONFIG)
  return loadConfig({ file, env: { STATE_DIRECTORY: SERVICE_STATE, RUNTIME_DIRECTORY: SERVICE_RUNTIME } }).values
}

/**
 * Pass the service's `config` if the agent is known to be the system service.
 *
 * @throws {AgentError} the agent's own errors; `failed` if its response is invalid or the configuration has no fixed address
 */
export async function nixConfOf(agent: Asking, config?: Config): Promise<NixConfView> {
  const trusted = config ?? (await configOf(agent))
  const reply = await agent.get<NixConfView>('nix-conf')
  const configured = trusted && urlOf(trusted)
  return validated('nix-conf', () => {
    const url = configured ?? loopbackUrl(reply.url.replace(/\/nix$/, ''))
    return nixConf(`${url}/nix`, publicKey.read(matching(reply.publicKey, KEY_NAME_PATTERN), ''))
  })
}

/** Like nixConfOf. The system service is not queried, since everything comes from its configuration. */
export async function ociConfOf(agent: Asking, program: OciConf['program'], config?: Config): Promise<OciConf> {
  const trusted = config ?? (await configOf(agent))
  if (trusted) return ociConf(program, urlOf(trusted), trusted.registries.map(mirroredRegistry))
  const reply = await agent.get<OciConf>(`oci-conf/${program}`)
  return validated('oci-conf', () => {
    const configured = reply.registries.map(({ url, prefix }) => `${url}?prefix=${encodeURIComponent(prefix)}`)
    const registries = configured.map((one) => mirroredRegistry(registry.read(one, '')))
    return ociConf(program, loopbackUrl(reply.url), registries)
  })
}

/** Like nixConfOf. The service's answers go through the DNS filter, if that is installed. */
export async function dnsConfOf(agent: Asking): Promise<DnsConfView> {
  const trusted = await configOf(agent)
  const reply = await agent.get<DnsConfView>('dns-conf')
  const configured = trusted && (existsSync(FILTER_SOCKET_FILE) ? DNS_FILTER_PLACE : fixed('dns', trusted.dns))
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

/** The trusted source of addresses and registries. Undefined if the agent itself is trusted. Call it first: it fixes which agent answers. */
async function configOf(agent: Asking): Promise<Config | undefined> {
  return (await agent.isOwn()) ? undefined : await serviceConfig(new Root())
}

/** @throws {AgentError} `failed` if the configuration has no fixed address */
export function checkDnsIsOn(config: Config): void {
  fixed('dns', config.dns)
}

/** @throws {AgentError} `failed` if the configuration has no fixed address */
export function urlOf(config: Config): string {
  return `http://${String(http.show(fixed('http', config.http)))}`
}

/** Requires an address that survives a restart. */
function fixed(key: 'http' | 'dns', address: HttpAddress | undefined): HttpAddress {
  if (address !== undefined && address.port !== 0) return address
  throw new AgentError(
    'failed',
    `${SERVICE_CONFIG} gives \`${key}\` no fixed port, so other programs cannot be configured to reach the agent`,
    {
      next: `Set ${key} there to an address such as 127.0.0.1:${key === 'http' ? 7478 : 7453}, and restart the agent.`,
    },
  )
}

function loopbackUrl(url: string): string {
  const address = http.read(matching(url, /^http:\/\/\S+$/).slice('http://'.length), '')
  if (address === undefined) throw new Error('it has no address')
  return `http://${String(http.show(address))}`
}

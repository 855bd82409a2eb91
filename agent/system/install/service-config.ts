/**
 * Reads the service's configuration for the settings of other programs. Those programs run as root or decide what root
 * runs, and the agent may be compromised. So addresses and registries come from root's file, and only the key and the
 * networks come from the agent, after validation. An agent that the calling user started is as trusted as that user,
 * and supplies its own addresses.
 */

import { AgentError } from '../../base/error.ts'
import { DEFAULT_ADDRESSES, type HttpAddress } from '../../base/loopback-names.ts'
import { matching } from '../../tools/cli/reply-form.ts'
import { DAEMON_KEYS, type DaemonConfig, http } from '../../tools/config/common-keys.ts'
import { type ConfigSources, readConfig } from '../../tools/config/config.ts'
import { SERVICE_CONFIG, SERVICE_RUNTIME, SERVICE_STATE } from '../../tools/config/paths.ts'
import type { KeyTable, ValuesOf } from '../../tools/config/values.ts'
import { markedAddresses } from '../systemd/client-marks.ts'
import { Root } from './root.ts'

export type Asking = { get<Reply>(path: string): Promise<Reply>; isOwn(): Promise<boolean> }

/** Where the root-owned configuration of the service comes from. */
export function serviceSources(root: Root): ConfigSources {
  const file = root.stat(SERVICE_CONFIG) === undefined ? '/dev/null' : root.at(SERVICE_CONFIG)
  return { file, env: { STATE_DIRECTORY: SERVICE_STATE, RUNTIME_DIRECTORY: SERVICE_RUNTIME } }
}

/** The service's values of these keys and of the common ones. @throws {AgentError} `usage` if one is invalid */
export function serviceConfig<Table extends KeyTable>(root: Root, keys: Table): DaemonConfig & ValuesOf<Table> {
  const { values } = readConfig({ ...DAEMON_KEYS, ...keys }, { ...serviceSources(root), isPartial: true })
  return values as DaemonConfig & ValuesOf<Table>
}

/** The service's configuration, or undefined if the agent itself is trusted. Call it first: it fixes which agent answers. */
export async function trustedConfig<Table extends KeyTable>(agent: Asking, keys: Table) {
  return (await agent.isOwn()) ? undefined : serviceConfig(new Root(), keys)
}

/** @throws {AgentError} `failed` if the configuration has no fixed address */
export function urlOf(config: DaemonConfig): string {
  return `http://${String(http.show(fixedAddress('http', config.http)))}`
}

/** Requires an address that survives a restart. */
export function fixedAddress(key: 'http' | 'dns', address: HttpAddress | undefined): HttpAddress {
  if (address !== undefined && address.port !== 0) return address
  throw new AgentError(
    'failed',
    `${SERVICE_CONFIG} gives \`${key}\` no fixed port, so other programs cannot be configured to reach the agent`,
    {
      next: `Set ${key} there to an address such as ${DEFAULT_ADDRESSES[key]}, and restart the agent.`,
    },
  )
}

export function loopbackUrl(url: string): string {
  const address = http.read(matching(url, /^http:\/\/\S+$/).slice('http://'.length), '')
  if (address === undefined) throw new Error('it has no address')
  return `http://${String(http.show(address))}`
}

/** The addresses that an earlier `agent install` marked in another program's file. */
export function markedUrls(root: Root, path: string): string[] {
  return markedAddresses(root.readSettings(path)?.toString('utf8') ?? '').map((address) => `http://${address}`)
}

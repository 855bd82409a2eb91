/** All configuration keys, in the order of the documentation. The command line loads these tables too, so they import nothing heavy. */
import { type ConfigSources, type LoadedConfig, readConfig } from './config/config.ts'
import type { Key, ValuesOf } from './config/values.ts'
import { DAEMON_KEYS } from './daemon/keys.ts'
import { MEMBERS_KEYS } from './members/keys.ts'
import { MESH_KEYS } from './mesh/keys.ts'
import { NAMES_KEYS } from './names/keys.ts'
import { NIX_KEYS } from './nix/keys.ts'
import { OCI_KEYS } from './oci/keys.ts'
import { REMOTE_KEYS } from './remote/keys.ts'
import { RESTIC_KEYS } from './restic/keys.ts'
import { ROUTING_KEYS } from './routing/keys.ts'
import { RUN_KEYS } from './run/keys.ts'
import { STORAGE_KEYS } from './storage/keys.ts'
import { VOLUME_KEYS } from './volumes/keys.ts'
import { VPN_KEYS } from './vpn/keys.ts'

const TABLE = {
  ...DAEMON_KEYS,
  ...MESH_KEYS,
  ...STORAGE_KEYS,
  ...RESTIC_KEYS,
  ...NIX_KEYS,
  ...OCI_KEYS,
  ...ROUTING_KEYS,
  ...NAMES_KEYS,
  ...RUN_KEYS,
  ...VOLUME_KEYS,
  ...VPN_KEYS,
  ...MEMBERS_KEYS,
  ...REMOTE_KEYS,
}

export type Config = ValuesOf<typeof TABLE>
export const KEYS: ReadonlyMap<string, Key> = new Map(Object.entries(TABLE))

export function loadConfig(sources?: ConfigSources): LoadedConfig<Config> {
  return readConfig(TABLE, sources)
}

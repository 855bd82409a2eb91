/**
 * What features contribute outside a running agent: their configuration keys, in the order of the documentation, and
 * their parts of an installation. The command line loads the keys too, so they import nothing heavy.
 */

import { MESH_KEYS } from './engine/mesh/keys.ts'
import { RUN_KEYS } from './features/apps/keys.ts'
import { MEMBERS_KEYS } from './features/network-admin/keys.ts'
import { NIX_KEYS } from './features/nix/keys.ts'
import { OCI_KEYS } from './features/oci/keys.ts'
import { REMOTE_KEYS } from './features/remote/keys.ts'
import { RESTIC_KEYS } from './features/restic/keys.ts'
import { ROUTING_KEYS } from './features/services/keys.ts'
import { NAMES_KEYS } from './features/services/names/keys.ts'
import { STORAGE_KEYS } from './features/storage/keys.ts'
import { VOLUME_KEYS } from './features/volumes/keys.ts'
import { VPN_KEYS } from './features/vpn/keys.ts'
import type { Setup } from './system/install/parts.ts'
import { DAEMON_KEYS } from './tools/config/common-keys.ts'
import { type ConfigSources, type LoadedConfig, readConfig } from './tools/config/config.ts'
import type { Keys, ValuesOf } from './tools/config/values.ts'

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
export const KEYS: Keys = new Map(Object.entries(TABLE))

export function loadConfig(sources?: ConfigSources): LoadedConfig<Config> {
  return readConfig(TABLE, sources)
}

/** Loaded on demand, so that the daemon does not carry the installer. */
export async function loadSetup(): Promise<Setup<Config>> {
  const [nix, oci, names, vpn, apps, volumes, { takenPorts }, { completionScript }, { statusReport }] =
    await Promise.all([
      import('./features/nix/install/part.ts'),
      import('./features/oci/install/part.ts'),
      import('./features/services/names/install/part.ts'),
      import('./features/vpn/install/part.ts'),
      import('./features/apps/install/part.ts'),
      import('./features/volumes/install/part.ts'),
      import('./features/services/taken-ports.ts'),
      import('./features/completion/command.ts'),
      import('./features/status/command.ts'),
    ])
  return {
    keys: KEYS,
    loadConfig,
    clients: [nix.nixPart, oci.containersPart, names.dnsPart],
    helpers: [vpn.vpnPart, apps.runPart, volumes.volumesPart],
    completion: completionScript,
    status: statusReport,
    takenPorts,
    drain: apps.drain,
    resume: apps.resume,
  }
}

/** Configuration keys for running containers. */

import { type KeyTable, optionalPath, path, type ValuesOf } from '../../tools/config/values.ts'
import { GATEWAY_SOCKETS, PODMAN_SOCKET } from './install/podman-units.ts'

export const RUN_KEYS = {
  podman: {
    field: 'podman',
    kind: optionalPath,
    byDefault: () => PODMAN_SOCKET,
    help: 'socket of the rootless Podman that runs containers, or off',
    details: '`sudo agent install --run` creates the default one. Until then, this machine runs nothing.',
  },
  run_sockets: {
    field: 'runSockets',
    kind: path,
    byDefault: () => GATEWAY_SOCKETS,
    help: 'directory for the sockets and hosts files that the agent shares with containers',
    details:
      'Only the agent and Podman’s user may be able to enter it. `sudo agent install --run` creates the default one.',
  },
} as const satisfies KeyTable

export type RunConfig = ValuesOf<typeof RUN_KEYS>

/** Configuration keys for running containers. */
import { type KeyTable, optionalPath, path, type ValuesOf } from '../config/values.ts'

export const RUN_KEYS = {
  podman: {
    field: 'podman',
    kind: optionalPath,
    byDefault: () => '/run/undernet-containers/podman.sock',
    help: 'socket of the rootless Podman that runs containers, or off',
    details: '`sudo agent install --run` creates the default one. Until then, this machine runs nothing.',
  },
  run_sockets: {
    field: 'runSockets',
    kind: path,
    byDefault: () => '/run/undernet-gateways',
    help: 'directory for the sockets and hosts files that the agent shares with containers',
    details:
      'Only the agent and Podman’s user may be able to enter it. `sudo agent install --run` creates the default one.',
  },
} as const satisfies KeyTable

export type RunConfig = ValuesOf<typeof RUN_KEYS>

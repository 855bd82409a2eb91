/** Configuration keys for running containers. */
import { type KeyTable, optionalPath, type ValuesOf } from '../config/values.ts'

export const RUN_KEYS = {
  podman: {
    field: 'podman',
    kind: optionalPath,
    byDefault: () => '/run/undernet-containers/podman.sock',
    help: 'socket of the rootless Podman that runs containers, or off',
    details: '`sudo agent install --run` creates the default one. Until then, this machine runs nothing.',
  },
} as const satisfies KeyTable

export type RunConfig = ValuesOf<typeof RUN_KEYS>

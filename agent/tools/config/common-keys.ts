/** Configuration keys for the daemon itself: its name, its files, its local endpoints and its log. */

import { hostname } from 'node:os'
import type { LogLevel } from '../../base/log.ts'
import { DEFAULT_ADDRESSES } from '../../base/loopback-names.ts'
import { socketPath, stateDirectory } from './paths.ts'
import { type KeyTable, loopback, oneOf, path, text, type ValuesOf } from './values.ts'

/** The limit for a name in a presence record; names also have to fit in a table column. */
const NAME_LENGTH_MAX = 63
const NAME_PATTERN = /^[0-9A-Za-z][0-9A-Za-z._-]{0,62}$/
const LOG_LEVELS: readonly LogLevel[] = ['debug', 'info', 'warn', 'error', 'silent']

export const http = loopback(7478)

export const DAEMON_KEYS = {
  name: {
    field: 'name',
    kind: text(NAME_PATTERN, `a name of letters, digits and ._- (at most ${NAME_LENGTH_MAX})`),
    byDefault: defaultName,
    inWords: 'the host name',
    help: 'display name of this node; if you set it, everyone in the open network can see it',
  },
  state: {
    field: 'state',
    kind: path,
    byDefault: stateDirectory,
    inWords: '`/var/lib/undernet` for the service, otherwise `~/.local/state/undernet`',
    help: 'directory for the node key, the database and stored content. The service accepts only its default: mount another disk there',
  },
  socket: {
    field: 'socket',
    kind: path,
    byDefault: socketPath,
    inWords: '`/run/undernet/agent.sock` for the service, otherwise in `$XDG_RUNTIME_DIR` or `state`',
    help: 'Unix socket of the local API',
  },
  http: {
    field: 'http',
    kind: http,
    byDefault: () => DEFAULT_ADDRESSES.http,
    help: 'loopback address of the HTTP server (Nix cache, image registry, service discovery, metrics), or off',
  },
  log_level: {
    field: 'logLevel',
    kind: oneOf(LOG_LEVELS),
    byDefault: () => 'info',
    reloads: true,
    help: 'lowest level to log: debug, info, warn, error or silent',
  },
} as const satisfies KeyTable

export type DaemonConfig = ValuesOf<typeof DAEMON_KEYS>

/** The host name without its domain, reduced to the characters that a node name allows. */
function defaultName(): string {
  const name = (hostname().split('.')[0] ?? '').replace(/[^0-9A-Za-z._-]/g, '-').slice(0, NAME_LENGTH_MAX)
  return NAME_PATTERN.test(name) ? name : 'node'
}

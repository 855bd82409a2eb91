/** Configuration keys for using this node's API from other machines. */
import { isIP } from 'node:net'
import {
  isOff,
  type KeyTable,
  type Kind,
  OFF,
  oneOf,
  PORT_MAX,
  quoted,
  secretPath,
  type ValuesOf,
} from '../../tools/config/values.ts'

export type Address = { host: string; port: number }

const WHAT = 'an IP address and port like 0.0.0.0:7443, or off'
const ADDRESS_PATTERN = new RegExp(String.raw`^(${OFF}|(\[[0-9a-fA-F:.]+\]|[0-9.]+):(\d+))$`)

const address: Kind<Address | undefined> = {
  form: { is: 'text', what: WHAT, pattern: ADDRESS_PATTERN },
  read(raw) {
    if (isOff(raw)) return undefined
    const [, , written = '', port] = ADDRESS_PATTERN.exec(String(raw)) ?? []
    const host = written.replace(/^\[|\]$/g, '')
    if (isIP(host) === 0 || Number(port) > PORT_MAX) throw new Error(`must be ${WHAT}, not ${quoted(raw)}`)
    return { host, port: Number(port) }
  },
  show: (value) => (value === undefined ? 'off' : showAddress(value)),
}

export const REMOTE_KEYS = {
  member_api: {
    field: 'memberApi',
    kind: oneOf(['admin', 'read', 'off']),
    byDefault: () => 'admin',
    reloads: true,
    help: 'the most that a network’s policy can let members do here with --on: admin, read or off',
    details: 'This grants nothing. Lower it on a machine that joins a network which somebody else manages.',
  },
  endpoint: {
    field: 'endpoint',
    kind: address,
    byDefault: () => 'off',
    help: 'address of the HTTPS endpoint for programs with an access token, such as 0.0.0.0:7443, or off',
  },
  endpoint_cert: {
    field: 'endpointCert',
    kind: secretPath,
    byDefault: () => 'off',
    credential: 'undernet.endpoint-cert',
    reloads: true,
    help: 'PEM file with the endpoint’s certificate chain and private key, or off for a generated certificate',
  },
} as const satisfies KeyTable

export type RemoteConfig = ValuesOf<typeof REMOTE_KEYS>

export function showAddress({ host, port }: Address): string {
  return `${isIP(host) === 6 ? `[${host}]` : host}:${port}`
}

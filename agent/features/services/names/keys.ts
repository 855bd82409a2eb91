/** Configuration keys for reaching services by name: the proxy and the DNS server. */
import { DEFAULT_ADDRESSES } from '../../../base/loopback-names.ts'
import {
  isWord,
  type KeyTable,
  type Kind,
  list,
  loopback,
  quoted,
  type ValuesOf,
} from '../../../tools/config/values.ts'
import { WEB_HOST_PATTERN } from '../service-values.ts'

const RANGE_PATTERN = /^([aA][uU][tT][oO]|127\.\d{1,3}\.\d{1,3}\.0\/(16|24))$/

/** A subnet of 127.0.0.0/8: its first address as a number, and its prefix length. */
export type AddressRange = { base: number; bits: 16 | 24 }

export const dns = loopback(7453)

/** `127.77.0.0/16`, or a /24; or `auto`. */
export const addressRange: Kind<AddressRange | undefined> = {
  form: { is: 'text', what: 'auto, or a range like 127.77.0.0/16', pattern: RANGE_PATTERN },
  read(raw) {
    if (isWord(raw, 'auto')) return undefined
    const [, second, third, bits] = /^127\.(\d{1,3})\.(\d{1,3})\.0\/(16|24)$/.exec(String(raw)) ?? []
    const [b, c] = [Number(second), Number(third)]
    // 127.0.x.x is where everything else listens.
    if (bits === undefined || b < 1 || b > 255 || c > 255 || (bits === '16' && c !== 0))
      throw new Error(`must be auto, or a range like 127.77.0.0/16 or 127.77.5.0/24, not ${quoted(raw)}`)
    return { base: 127 * 2 ** 24 + b * 2 ** 16 + c * 2 ** 8, bits: bits === '16' ? 16 : 24 }
  },
  show: (value) => {
    if (value === undefined) return 'auto'
    const [b, c] = [16, 8].map((shift) => Math.floor(value.base / 2 ** shift) % 256)
    return `127.${b}.${c}.0/${value.bits}`
  },
}

const webHost: Kind<string> = {
  form: { is: 'text', what: 'a host name like wiki.example.org', pattern: /^[0-9A-Za-z_.-]+$/ },
  read(raw) {
    if (typeof raw === 'string' && WEB_HOST_PATTERN.test(raw)) return raw
    throw new Error(`must be a host name like wiki.example.org, not ${quoted(raw)}`)
  },
  show: (value) => value,
}

export const NAMES_KEYS = {
  proxy: {
    field: 'proxy',
    kind: loopback(7479),
    byDefault: () => DEFAULT_ADDRESSES.proxy,
    help: 'loopback address of the SOCKS5 and HTTP proxy for services, or off',
  },
  dns: {
    field: 'dns',
    kind: dns,
    byDefault: () => DEFAULT_ADDRESSES.dns,
    help: 'loopback address of the DNS server for service names, or off',
  },
  addresses: {
    field: 'addresses',
    kind: addressRange,
    byDefault: () => 'auto',
    help: 'loopback range that service names resolve to, like 127.77.0.0/16, or auto',
    details:
      'Each agent on a machine needs its own range; `auto` picks a free one. Names answer on TCP ports below 1024 only at 127.64.0.0 and up.',
  },
  web_hosts: {
    field: 'webHosts',
    kind: list(webHost),
    byDefault: () => [],
    reloads: true,
    help: 'host name whose web pages may use services by their names, such as a sign-in site or a reverse proxy',
    details:
      'Services also answer to it. The name of a service allows all pages to use that service. Forwards have `--host` instead.',
  },
} as const satisfies KeyTable

export type NamesConfig = ValuesOf<typeof NAMES_KEYS>

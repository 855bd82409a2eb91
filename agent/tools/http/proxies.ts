/**
 * Chooses the HTTP proxy for a request to an external server, from the variables that Podman and Nix read: https_proxy,
 * http_proxy and no_proxy, each also in upper case. Node's own support knows no address ranges in no_proxy.
 */
import { BlockList, isIP } from 'node:net'
import { unescape as percentDecoded } from 'node:querystring'
import { parseEnv } from 'node:util'
import { isLoopbackName, pinnedHost } from '../../base/loopback-names.ts'
import { parseUrl } from '../../base/parse-url.ts'
import { readSettings } from '../../linux/files/read-settings.ts'
import { isService } from '../config/paths.ts'

/** Login sessions and Podman's service get these variables, but systemd does not give them to a system service. */
const MACHINE_VARIABLES = '/etc/environment'
const LOOPBACK = ['127.0.0.0/8', '::1']

export type HttpProxy = {
  /** Without credentials. */
  origin: string
  host: string
  /** For TLS with the proxy. Node would take the name from the Host header, which names the server. */
  servername: string
  /** For the proxy alone. */
  headers: Record<string, string>
}
type Variables = Readonly<Record<string, string | undefined>>

let ofMachine: Variables | undefined

/** Undefined for a direct connection. @throws {Error} for an unusable setting, since a direct connection may be what the user wants to avoid */
export function proxyFor(target: URL, sources: readonly Variables[] = ownVariables()): HttpProxy | undefined {
  const settingOf = (name: string) =>
    sources.map((one) => one[name] ?? one[name.toUpperCase()]).find((value) => value !== undefined)
  const name = `${target.protocol.slice(0, -1)}_proxy`
  const text = settingOf(name)
  const exceptions = [...LOOPBACK, ...(settingOf('no_proxy') ?? '').toLowerCase().split(/[\s,]+/)]
  const isLocal = isLoopbackName(target.hostname) || pinnedHost(target.hostname) !== target.hostname
  if (!text || isLocal || exceptions.some((one) => covers(one, target))) return undefined
  const url = parseUrl(text.includes('://') ? text : `http://${text}`)
  // The text may contain a password.
  if (url === null || !/^https?:$/.test(url.protocol))
    throw new Error(`${name.toUpperCase()} must name an HTTP or HTTPS proxy, like http://proxy.example.org:3128`)
  const login = Buffer.from(percentDecoded(`${url.username}:${url.password}`)).toString('base64')
  const headers = url.username === '' ? {} : { 'proxy-authorization': `Basic ${login}` }
  const host = unbracketed(url.hostname)
  return { origin: url.origin, host, servername: isIP(host) === 0 ? host : '', headers }
}

/** The first that has a variable decides. */
function ownVariables(): Variables[] {
  if (!isService(process.env)) return [process.env]
  ofMachine ??= parseEnv(readSettings(MACHINE_VARIABLES) ?? '')
  return [process.env, ofMachine]
}

/** An entry of no_proxy is `*`, an address range, or an address or a domain with an optional port. */
function covers(entry: string, { hostname, port, protocol }: URL): boolean {
  const withPort = /^([^:]+|\[.+\]):(\d+)$/.exec(entry)
  if (withPort && withPort[2] !== (port || (protocol === 'https:' ? '443' : '80'))) return false
  const [host, pattern] = [unbracketed(hostname), unbracketed(withPort?.[1] ?? entry)]
  if (pattern === '*') return true
  if (isIP(host) === 0) return pattern !== '' && `.${host}`.endsWith(`.${pattern.replace(/^\*?\./, '')}`)
  const [family, bitsMax] = isIP(host) === 4 ? (['ipv4', 32] as const) : (['ipv6', 128] as const)
  const [, first = '', bits = bitsMax] = /^([^/]+)(?:\/(\d+))?$/.exec(pattern) ?? []
  if (isIP(first) !== isIP(host) || Number(bits) > bitsMax) return false
  const range = new BlockList()
  range.addSubnet(first, Number(bits), family)
  return range.check(host, family)
}

function unbracketed(host: string): string {
  return host.replace(/^\[(.*)\]$/, '$1')
}

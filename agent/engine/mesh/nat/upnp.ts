/**
 * A UPnP Internet Gateway Device client (http://upnp.org/specs/gw/UPnP-gw-WANIPConnection-v1-Service.pdf): a multicast search, an XML description, and
 * SOAP calls.
 *
 * Any host on the LAN can answer the search. To prevent request forgery, only the default gateway's answer counts, only URLs that point to it are
 * fetched, and redirects are not followed. Responses are limited in size and time. The few elements needed are looked up by name, so there is no XML
 * parser to attack.
 */
import { createSocket, type Socket } from 'node:dgram'
import { isIPv4 } from 'node:net'
import { WireError } from '../../../../protocols/error.ts'
import { onAbort, withTimeout } from '../../../base/abort.ts'
import { type OutboundRequest, send } from '../../../tools/http/outbound.ts'
import { limitDatagrams } from '../limits/datagram-limit.ts'
import type { Gateway } from './gateway.ts'
import type { Transport } from './nat-pmp.ts'

const GROUP = '239.255.255.250'
const PORT = 1900
/** Devices of version 2 answer for version 1, too. */
const DEVICE = 'urn:schemas-upnp-org:device:InternetGatewayDevice:1'
const SERVICES = ['WANIPConnection:1', 'WANIPConnection:2', 'WANPPPConnection:1'].map(
  (name) => `urn:schemas-upnp-org:service:${name}`,
)
/** Asked three times: datagrams get lost, most of all on Wi-Fi. */
const SEARCHES_MS = [0, 300, 900]
const SEARCH_MS_MAX = 2_500
const ANSWER_BYTES_MAX = 4_096
/** Descriptions of routers are some 5 KB. */
const BODY_BYTES_MAX = 64 * 1024
const REQUEST_MS_MAX = 3_000
/** In a description; a router has two or three. */
const SERVICES_MAX = 64
const URL_LENGTH_MAX = 1_024

/** Shown in the router's list of mappings. */
const DESCRIPTION = 'undernet'
/** Error codes of the service. */
const CONFLICT = 718
const PERMANENT_ONLY = 725

type Wish = { transport: Transport; port: number; externalPort: number; leaseSeconds: number }
export type Service = { readonly url: URL; readonly type: string }

/** The external port is already mapped. */
export class PortTaken extends Error {}

/** The gateway's service, if it has one. @throws {WireError} `timeout` when it does not answer, `malformed`, `too-large` */
export async function findUpnp(gateway: Gateway, signal: AbortSignal): Promise<Upnp> {
  const location = await search(gateway, signal)
  const service = readDescription(await get(location, {}, signal), location)
  return new Upnp(service, gateway.localAddress)
}

export class Upnp {
  readonly #service: Service
  readonly #localAddress: string

  constructor(service: Service, localAddress: string) {
    this.#service = service
    this.#localAddress = localAddress
  }

  /** The router's external address. @throws {WireError} */
  async externalAddress(signal: AbortSignal): Promise<string> {
    const address = element(await this.#call('GetExternalIPAddress', {}, signal), 'NewExternalIPAddress') ?? ''
    if (!isIPv4(address)) throw new WireError('malformed', 'the router did not report its external address')
    return address
  }

  /** @throws {PortTaken}, {WireError} `refused` with the router's reason */
  async map(wish: Wish, signal: AbortSignal): Promise<{ externalPort: number }> {
    try {
      await this.#add(wish, signal)
    } catch (error) {
      if (!(error instanceof Refusal) || error.fault !== PERMANENT_ONLY) throw error
      // Such a router keeps a mapping until it is released or the router restarts.
      await this.#add({ ...wish, leaseSeconds: 0 }, signal)
    }
    return { externalPort: wish.externalPort }
  }

  /** @throws {WireError} */
  async unmap({ transport, externalPort }: Pick<Wish, 'transport' | 'externalPort'>, signal: AbortSignal) {
    const mapping = { NewRemoteHost: '', NewExternalPort: externalPort, NewProtocol: transport.toUpperCase() }
    await this.#call('DeletePortMapping', mapping, signal)
  }

  async #add({ transport, port, externalPort, leaseSeconds }: Wish, signal: AbortSignal): Promise<void> {
    const mapping = {
      NewRemoteHost: '',
      NewExternalPort: externalPort,
      NewProtocol: transport.toUpperCase(),
      NewInternalPort: port,
      NewInternalClient: this.#localAddress,
      NewEnabled: 1,
      NewPortMappingDescription: DESCRIPTION,
      NewLeaseDuration: leaseSeconds,
    }
    try {
      await this.#call('AddPortMapping', mapping, signal)
    } catch (cause) {
      if (cause instanceof Refusal && cause.fault === CONFLICT)
        throw new PortTaken(`port ${externalPort} of the router is taken`, { cause })
      throw cause
    }
  }

  /** Values are numbers and addresses of ours: nothing in them has to be escaped. */
  async #call(action: string, values: Record<string, string | number>, signal: AbortSignal): Promise<string> {
    const { url, type } = this.#service
    const inner = Object.entries(values).map(([name, value]) => `<${name}>${value}</${name}>`)
    const envelope = 'http://schemas.xmlsoap.org/soap/envelope/'
    const body = `<?xml version="1.0"?><s:Envelope xmlns:s="${envelope}" s:encodingStyle="http://schemas.xmlsoap.org/soap/encoding/"><s:Body><u:${action} xmlns:u="${type}">${inner.join('')}</u:${action}></s:Body></s:Envelope>`
    const headers = { 'content-type': 'text/xml; charset="utf-8"', soapaction: `"${type}#${action}"` }
    return await get(url, { method: 'POST', headers, body }, signal)
  }
}

/** The service that maps ports, and its URL, which has to lead to where the description came from. @throws {WireError} `malformed` */
export function readDescription(xml: string, location: URL): Service {
  const blocks = xml.split('<service>', SERVICES_MAX + 1).slice(1)
  for (const block of blocks) {
    const [inside = ''] = block.split('</service>', 1)
    const type = SERVICES.find((one) => one === element(inside, 'serviceType'))
    if (type === undefined) continue
    return { type, url: sameHost(element(inside, 'controlURL') ?? '', location) }
  }
  throw new WireError('malformed', 'the router offers no service that maps ports')
}

/** The URL in an answer to the search. @throws {WireError} `malformed` */
export function readAnswer(bytes: Uint8Array, gateway: string): URL {
  const lines = Buffer.from(bytes).subarray(0, ANSWER_BYTES_MAX).toString('latin1').split('\r\n')
  const location = lines.find((line) => /^location:/i.test(line))
  if (!/^HTTP\/1\.[01] 200 /.test(lines[0] ?? '') || location === undefined)
    throw new WireError('malformed', 'not a UPnP search response')
  return sameHost(location.slice('location:'.length).trim(), new URL(`http://${gateway}/`))
}

/** Resolves a URL, which must point to the same host. @throws {WireError} `malformed` */
function sameHost(text: string, base: URL): URL {
  const url = text.length <= URL_LENGTH_MAX && URL.canParse(text, base.href) ? new URL(text, base) : undefined
  if (url === undefined || url.protocol !== 'http:' || url.hostname !== base.hostname || url.username !== '')
    throw new WireError('malformed', 'the router returned a URL that points to another host')
  return url
}

/** The text of the first element of that name. */
function element(xml: string, name: string): string | undefined {
  const from = xml.indexOf(`<${name}>`)
  const to = xml.indexOf(`</${name}>`, from)
  if (from < 0 || to < 0) return undefined
  return xml
    .slice(from + name.length + 2, to)
    .trim()
    .replaceAll('&amp;', '&')
}

/** An error of the service itself. */
class Refusal extends WireError {
  readonly fault: number

  constructor(fault: number, text: string) {
    super('refused', `the router refused: ${text} (${fault})`)
    this.fault = fault
  }
}

/** Resolves with the gateway's first valid answer. */
async function search({ address, localAddress }: Gateway, signal: AbortSignal): Promise<URL> {
  const socket = createSocket('udp4')
  limitDatagrams(socket)
  const found = Promise.withResolvers<URL>()
  const give = () => found.reject(new WireError('timeout', 'the router does not respond to UPnP'))
  const timers: NodeJS.Timeout[] = []
  using _listening = onAbort(withTimeout(SEARCH_MS_MAX, signal), give)
  socket.on('error', give)
  socket.on('message', (bytes, from) => {
    if (from.address !== address) return
    try {
      found.resolve(readAnswer(bytes, address))
    } catch {
      // Another service, or malformed: keep listening.
    }
  })
  socket.bind(0, localAddress, () => {
    socket.setMulticastInterface(localAddress)
    timers.push(...SEARCHES_MS.map((ms) => setTimeout(() => ask(socket, address), ms)))
  })
  try {
    return await found.promise
  } finally {
    for (const timer of timers) clearTimeout(timer)
    socket.close()
  }
}

/** Searches by both multicast and unicast, since some routers answer only one. */
function ask(socket: Socket, gateway: string): void {
  const text = `M-SEARCH * HTTP/1.1\r\nHOST: ${GROUP}:${PORT}\r\nMAN: "ssdp:discover"\r\nMX: 1\r\nST: ${DEVICE}\r\n\r\n`
  for (const to of [GROUP, gateway]) socket.send(text, PORT, to, () => undefined)
}

/** @throws {WireError} `timeout`, `too-large`, `refused` with what the service says */
async function get(url: URL, request: Omit<OutboundRequest, 'signal'>, signal: AbortSignal): Promise<string> {
  const limited = withTimeout(REQUEST_MS_MAX, signal)
  try {
    const response = await send(url, { ...request, redirect: 'error', isDirect: true, signal: limited })
    const text = (await response.whole(BODY_BYTES_MAX))?.toString('utf8')
    if (text === undefined) throw new WireError('too-large', 'the response from the router is too large')
    if (response.ok) return text
    const fault = Number(element(text, 'errorCode') ?? response.status)
    // The router's text is untrusted.
    throw new Refusal(fault, (element(text, 'errorDescription') ?? 'HTTP').replaceAll(/[^ -~]/g, '').slice(0, 80))
  } catch (cause) {
    signal.throwIfAborted()
    if (cause instanceof WireError) throw cause
    if (limited.aborted) throw new WireError('timeout', 'the router did not answer in time', { cause })
    throw new WireError('closed', `the router does not answer at ${url.host}`, { cause })
  }
}

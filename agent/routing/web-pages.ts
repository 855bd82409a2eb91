/**
 * Protects services on local addresses from the pages that a browser on this machine has open. Many apps trust whoever can connect.
 *
 * - A page can point its own name at such an address (DNS rebinding), so the Host must name the service or be impossible to rebind.
 * - A page can send requests to the service's real name, so it must be local: on this machine, or a service of the same network. Links from
 *   anywhere work.
 *
 * The user can allow other names. That is for reverse proxies, which pass on their visitors' headers and so look like browsers, and for sign-in pages.
 *
 * The check adds no delay. Bytes are forwarded as they arrive, except for the chunk that completes a forbidden head, so the application never sees
 * all of it. Other protocols pass unchanged, including those in which the server speaks first.
 */
import { isIP, type Socket } from 'node:net'
import { hostname } from 'node:os'
import type { Duplex } from 'node:stream'
import { isLoopbackName } from '../loopback-names.ts'
import type { Target } from './dialer.ts'
import { inNetwork, isBare, isInternal, networkOf, normalName, serviceName } from './internal-names.ts'
import { type Head, RequestHeads } from './request-heads.ts'
import type { ServiceNames } from './services.ts'

type Site = {
  readonly target: Pick<Target, 'network' | 'service' | 'node'>
  readonly services: Pick<ServiceNames, 'resolve'>
  /** Additional host names, as the user wrote them. */
  readonly allowed?: readonly string[]
  /** The one that the client asked for. */
  readonly port?: number | undefined
}

/** A reader for `splice` that checks HTTP/1 requests while piping a socket to a service. */
export function readChecked(socket: Socket, { port = socket.localPort, ...rest }: Site) {
  const site = { ...rest, port }
  return (tunnel: Duplex): void => {
    const heads = new RequestHeads()
    const end = () => tunnel.end()
    const look = (chunk: Buffer) => {
      let isProgram = false
      for (const head of heads.read(chunk)) {
        const response = responseTo(head, site)
        if (response !== undefined) {
          socket.off('data', look)
          tunnel.unpipe(socket)
          socket.end(response)
          return socket.destroySoon()
        }
        // A page can follow a link with a form, on the same connection. A reverse proxy's visitors are the app's own concern.
        isProgram = !isFromBrowser(head) || isAllowed(withoutPort(head.headers.host ?? ''), site)
        if (isProgram) break
      }
      const isFull = !tunnel.write(chunk)
      if (isProgram || heads.isOver) {
        socket.off('data', look).off('end', end)
        socket.pipe(tunnel)
      } else if (isFull) {
        socket.pause()
        tunnel.once('drain', () => socket.resume())
      }
    }
    socket.on('data', look).once('end', end).resume()
  }
}

/**
 * Why a request that a page has sent is refused; undefined for any other request.
 *
 * Browsers send Sec-Fetch-Site only to HTTPS and `localhost` addresses. At a service's name, a GET from a page therefore looks like a link, and a
 * page that sends no referrer has the origin `null` in its forms. Such a form passes only with a cookie: the app has sessions then, as Nextcloud does.
 */
export function pageFault({ method, headers }: Head, site: Site): string | undefined {
  const { origin, referer, host = '', 'sec-fetch-site': relation } = headers
  const isWanted = headers['sec-purpose'] === undefined
  const isLink = isWanted && method === 'GET' && headers['sec-fetch-dest'] === 'document'
  const isTyped = isWanted && relation === 'none'
  if (relation === 'same-origin' || isLink || isTyped || (relation ?? origin) === undefined) return undefined
  const page = URL.parse((origin === 'null' ? undefined : origin) ?? referer ?? '')
  const isVouchedFor = relation === undefined ? headers.cookie !== undefined : relation === 'same-site'
  // Browser extensions and desktop apps have other schemes.
  const isLocal = (url: URL) =>
    !/^https?:$/.test(url.protocol) || isLocalPage(withoutPort(url.host), withoutPort(host), site)
  if (page === null ? isVouchedFor : isLocal(page)) return undefined
  const service = serviceName(site.target)
  const name = page === null ? undefined : normalName(page.hostname)
  const from = name === undefined ? 'a web page that hides its address' : `a web page on ${name}`
  const forward = `agent forward ${service}${name === undefined ? '' : ` --host ${name}`}`
  return `${service} refused a request from ${from}. If you trust that page, use the address that this prints: ${forward}`
}

function responseTo(head: Head, site: Site): string | undefined {
  const host = withoutPort(head.headers.host ?? '')
  if (isAllowed(host, site)) return undefined
  if (!leadsTo(host, site)) return responseOf('421 Misdirected Request', hostFault(host, site))
  const fault = pageFault(head, site)
  return fault && responseOf('403 Forbidden', `${fault}\n`)
}

/** A page can change its User-Agent, but only after a preflight, which has an Origin. */
function isFromBrowser({ headers }: Head): boolean {
  return (
    (headers.origin ?? headers['sec-fetch-site']) !== undefined ||
    headers['user-agent']?.startsWith('Mozilla/') === true
  )
}

function leadsTo(host: string, { target, services }: Site): boolean {
  const name = normalName(host)
  if (host === '' || isIP(host) !== 0) return true
  if (name === undefined) return false
  // With a search domain, users type the bare service name. No public name has a single label.
  if (name === target.service || isOwnName(name)) return true
  if (!isInternal(name)) return false
  const found = services.resolve(isBare(name) ? inNetwork(name, target.network) : name)
  return found?.network === target.network && found.service === target.service
}

function isLocalPage(page: string, host: string, site: Site): boolean {
  if (page === host.toLowerCase() || page === '127.0.0.1' || page === '::1' || isAllowed(page, site)) return true
  const name = normalName(page) ?? ''
  return isOwnName(name) || networkOf(name) === site.target.network
}

function isAllowed(host: string, { allowed = [] }: Site): boolean {
  const name = normalName(host)
  return name !== undefined && allowed.some((one) => normalName(one) === name)
}

function withoutPort(host: string): string {
  return host.replace(/:\d*$/, '').replace(/^\[(.*)\]$/, '$1')
}

/** Whether the name refers to this machine, locally or on the LAN. */
function isOwnName(name: string): boolean {
  const full = hostname().toLowerCase()
  const [first] = full.split('.')
  return isLoopbackName(name) || [full, first, `${first}.local`].includes(name)
}

function hostFault(host: string, { target, port }: Site): string {
  const [service, name] = [serviceName(target), normalName(host) ?? 'NAME']
  return `This is ${service}, which does not answer to ${name}: a web page could have sent this request.
If ${name} is a name of this machine, or a site of your own reverse proxy, allow it:
  agent forward ${service} ${port} --host ${name}
For a forward in the configuration, add ?host=${name} to it there.
`
}

function responseOf(status: string, text: string): string {
  const fields = ['Content-Type: text/plain', `Content-Length: ${text.length}`, 'Connection: close']
  return `HTTP/1.1 ${status}\r\n${fields.join('\r\n')}\r\n\r\n${text}`
}

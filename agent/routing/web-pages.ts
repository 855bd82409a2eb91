/**
 * Protects services on local addresses from the pages that a browser on this machine has open. Many apps trust whoever can connect.
 *
 * - A page can point its own name at such an address (DNS rebinding), so the Host must name the service or be impossible to rebind.
 * - A page can send requests to the service's real name, so it must be local: on this machine, or a service of the same network. Links from
 *   anywhere work.
 *
 * The user can allow other names. That is for reverse proxies, which pass on their visitors' headers and so look like browsers, and for sign-in pages.
 *
 * A request's head is held back until it is complete, since some servers act on part of one. Other protocols pass without delay, including those
 * in which the server speaks first.
 */
import { isIP, type Socket } from 'node:net'
import { hostname } from 'node:os'
import type { Duplex } from 'node:stream'
import { isLoopbackName } from '../loopback-names.ts'
import type { Target } from './dialer.ts'
import { inNetwork, isBare, isInternal, networkOf, normalName, serviceName } from './internal-names.ts'
import { type Head, RequestHeads } from './request-heads.ts'
import type { ServiceNames } from './services.ts'

/** Held back for one request. Servers take less. */
const HEAD_BYTES_MAX = 64 * 1024
/** Time for a refused client to finish sending, or it might not read the response. */
const PARTING_MS_MAX = 5_000
/** Browsers send this cookie only with requests that the same site has made. */
const SAME_SITE_COOKIE = 'undernet-same-site=1'
const SAME_SITE_SECONDS = 400 * 24 * 3_600

export type Answer = { status: number; phrase: string; headers: Record<string, string>; body: string }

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
    let held: Buffer[] = []
    let heldBytes = 0
    const end = () => {
      for (const chunk of held) tunnel.write(chunk)
      tunnel.end()
    }
    const refuse = ({ status, phrase, headers, body }: Answer) => {
      socket.off('data', look).off('end', end)
      tunnel.unpipe(socket)
      const fields = Object.entries(headers).map(([name, value]) => `${name}: ${value}\r\n`)
      socket.end(`HTTP/1.1 ${status} ${phrase}\r\n${fields.join('')}\r\n${body}`)
      const late = setTimeout(() => socket.destroy(), PARTING_MS_MAX).unref()
      socket.once('close', () => {
        clearTimeout(late)
        tunnel.destroy()
      })
    }
    const look = (chunk: Buffer) => {
      let isProgram = false
      for (const head of heads.read(chunk)) {
        const refusal = hostRefusal(head, site) ?? pageRefusal(head, site)
        if (refusal !== undefined) return refuse(refusal)
        // A page can follow a link with a form, on the same connection. A reverse proxy's visitors are the app's own concern.
        isProgram = !isFromBrowser(head) || isAllowed(withoutPort(head.headers.host ?? ''), site)
        if (isProgram) break
      }
      held.push(chunk)
      heldBytes += chunk.byteLength
      if (!isProgram && heads.isInHead) {
        if (heldBytes - chunk.byteLength > HEAD_BYTES_MAX)
          refuse(answerOf(431, 'Request Header Fields Too Large', 'The request is too long.'))
        return
      }
      const isFull = held.map((one) => tunnel.write(one)).includes(false)
      held = []
      heldBytes = 0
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
 * The response that refuses a request from a foreign page; undefined for any other request.
 *
 * Browsers send Sec-Fetch-Site only to HTTPS and `localhost` addresses. At a service's name, a GET from a page therefore looks like a link, and a
 * page that sends no referrer has the origin `null`, even in the app's own forms. A redirect with a SameSite cookie tells those apart.
 */
export function pageRefusal({ method, url, headers }: Head, site: Site): Answer | undefined {
  const { origin, referer, host = '', cookie = '', 'sec-fetch-site': relation } = headers
  const isWanted = headers['sec-purpose'] === undefined
  const isLink = isWanted && method === 'GET' && headers['sec-fetch-dest'] === 'document'
  // Chromium retries a page's background fetch as if it had been typed, but with its Origin.
  const isTyped = isWanted && relation === 'none' && origin === undefined
  if (relation === 'same-origin' || isLink || isTyped || (relation ?? origin) === undefined) return undefined
  if (isAllowed(withoutPort(host), site)) return undefined
  const service = serviceName(site.target)
  const page = URL.parse((origin === 'null' ? undefined : origin) ?? referer ?? '')
  if (page !== null) {
    // Browser extensions and desktop apps have other schemes.
    if (!/^https?:$/.test(page.protocol) || isLocalPage(withoutPort(page.host), withoutPort(host), site))
      return undefined
    const name = normalName(page.hostname) ?? 'NAME'
    const advice = `If you trust that page, use the address that this prints: agent forward ${service} --host ${name}`
    return answerOf(403, 'Forbidden', `${service} refused a request from a web page on ${name}. ${advice}`)
  }
  if (relation === undefined ? cookie.split('; ').includes(SAME_SITE_COOKIE) : relation === 'same-site')
    return undefined
  const location = `http://${host}${url}`
  const advice = `To allow all pages, run \`agent forward ${service} --host localhost\` and use its port on localhost.`
  const text = `${service} refused a request from a web page that hides its address. ${advice}`
  if (relation !== undefined || !/^http:\/\/[\w.:[\]-]+\/[!-~]*$/.test(location))
    return answerOf(403, 'Forbidden', text)
  const mark = `${SAME_SITE_COOKIE}; SameSite=Strict; HttpOnly; Path=/; Max-Age=${SAME_SITE_SECONDS}`
  return answerOf(307, 'Temporary Redirect', text, { location, 'set-cookie': mark })
}

function hostRefusal({ headers }: Head, site: Site): Answer | undefined {
  const host = withoutPort(headers.host ?? '')
  if (isAllowed(host, site) || leadsTo(host, site)) return undefined
  const [service, name] = [serviceName(site.target), normalName(host) ?? 'NAME']
  const text = `This is ${service}, which does not answer to ${name}: a web page could have sent this request.
If ${name} is a name of this machine, or a site of your own reverse proxy, allow it:
  agent forward ${service} ${site.port} --host ${name}
For a forward in the configuration, add ?host=${name} to it there.`
  return answerOf(421, 'Misdirected Request', text)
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

function answerOf(status: number, phrase: string, text: string, more: Answer['headers'] = {}): Answer {
  const body = `${text}\n`
  const headers = { 'content-type': 'text/plain', 'content-length': String(body.length), connection: 'close', ...more }
  return { status, phrase, headers, body }
}

/**
 * Protects services on local addresses from the pages that a browser on this machine has open. Many apps trust whoever can connect.
 *
 * - A page can point its own name at such an address (DNS rebinding), so the Host must name the service or be impossible to rebind.
 * - A page can send requests to the service's real name, so it must be local: on this machine, or a service of the same network. A link from
 *   anywhere else leads to a page that asks first (link-page.ts).
 * - Through WebRTC, a page can send text of its choice to any port, as the user name in a TURN request or a connectivity check.
 * - Its server can put such text into a TLS session, which the browser offers to whatever has that name next. So the name in a browser's hello counts as a Host.
 *
 * The user can allow other names. That is for reverse proxies, which pass on their visitors' headers and so look like browsers, and for sign-in pages.
 *
 * Known gap: a browser that sends no Accept-Language passes for a program in plain GETs. A site that a local page links
 * to or loads from can redirect that request to any service, where browsers send no Sec-Fetch-Site. An app's service
 * worker can repeat a foreign request as its own.
 */

import { isIP } from 'node:net'
import { hostname, networkInterfaces } from 'node:os'
import { isLoopbackName } from '../../../base/loopback-names.ts'
import { parseUrl } from '../../../base/parse-url.ts'
import {
  forwardedName,
  inNetwork,
  isBare,
  isInternal,
  networkOf,
  normalName,
  parseForwardedName,
  serviceName,
} from '../internal-names.ts'
import type { ServiceNames } from '../services.ts'
import type { Target } from '../tunnels/dialer.ts'
import type { ForwardedPorts } from '../tunnels/forwarded-ports.ts'
import type { ClientHello } from './client-hello.ts'
import { LINK_PAGE_HEADERS, linkPage } from './link-page.ts'
import type { Head } from './request-heads.ts'

/** Browsers send this cookie only with requests that the user or the same site has made. The value 1 was sent with links too. */
const SAME_SITE_COOKIE = 'undernet-same-site=2'
const SAME_SITE_SECONDS = 400 * 24 * 3_600
/** Ends the query of a request that was given that cookie, or that a user has confirmed. Another cookie would not show this: some requests carry none. */
const REDIRECTED = 'undernet-redirected'
const MARK = new RegExp(`[?&]${REDIRECTED}$`)
/** Values of Sec-Fetch-Dest. */
const SHEETS_LOAD = ['style', 'image', 'xslt']
const LOOPBACK_HOSTS = ['127.0.0.1', '::1', '0.0.0.0']
/** Addresses that reach loopback, as browsers spell them, but get no Sec-Fetch-Site. */
const UNMARKED_ALIAS = /^(0\.0\.0\.0$|::$|::ffff:)/
/** How long this machine's addresses are remembered. Listing them costs far more than a request costs its sender. */
const ADDRESSES_MS_MAX = 1_000

/** RFC 8489. On a stream, a connectivity check comes after two bytes of length (RFC 6544). */
const STUN = { cookie: 0x2112_a442, cookieAt: { datagram: [4], stream: [4, 6] }, headerBytes: 20 }

/** `text` is what to log if the body is a page. */
export type Answer = { status: number; phrase: string; headers: Record<string, string>; body: string; text?: string }

export type Site = {
  readonly target: Pick<Target, 'network' | 'service' | 'node'>
  readonly services: Pick<ServiceNames, 'resolve'>
  readonly forwarded: Pick<ForwardedPorts, 'hasLedBeyond'>
  /** Additional host names, as the user wrote them. */
  readonly allowed: readonly string[]
  /** `isIsolated`: browsers must use its own name, so that the service shares no cookies, caches or service workers with other apps on this machine. */
  readonly forward?: { port: number; isIsolated: boolean }
  /** Browsers rarely show why a request failed. */
  readonly onRefused: (advice: string) => void
}

let own = { addresses: [] as string[], sinceMs: Number.NEGATIVE_INFINITY }

/** The response that refuses a request from a foreign page; undefined for any other request. */
export function pageRefusal(head: Head, site: Site): Answer | undefined {
  const { url, headers } = head
  const refusal = foreignRefusal(head, site)
  if (refusal === undefined)
    return MARK.test(url) ? repeat(url.replace(MARK, ''), forbidden(null, headers.host ?? '', site)) : undefined
  return refusal.status === 403 && mayBeLink(head) && isPlainPath(url) ? confirmation(head, site) : refusal
}

function foreignRefusal(head: Head, site: Site): Answer | undefined {
  const { origin, referer, host = '', 'sec-fetch-site': relation } = head.headers
  if (isAllowed(host, site)) return undefined
  if (isTyped(head)) return mayBeScriptReload(head) ? cookieRefusal(head, site) : undefined
  if (mayBeFromForgedSheet(head)) return forbidden(null, host, site)
  if (relation === 'same-origin') return workerRefusal(head, site)
  const isUnmarked = (relation ?? origin) === undefined
  if (isUnmarked && !couldBeFromPage(head)) return undefined
  const page = parseUrl((origin === 'null' ? undefined : origin) ?? referer ?? '')
  // A browser may accept a host that this parser does not.
  if (page === null && /^https?:/.test(origin ?? '')) return forbidden(null, host, site)
  // Browser extensions and desktop apps have other schemes.
  const seemsLocal = page !== null && (!/^https?:$/.test(page.protocol) || isLocalPage(page, host, site))
  // A page can forge the Referer of what it loads, though not that of a frame. It counts elsewhere only if the browser says no more.
  const isBelieved =
    origin === undefined ? isUnmarked || head.headers['sec-fetch-mode'] === 'navigate' : origin !== 'null'
  // An allowed page may show the app in a frame, which gets no cookie.
  if (seemsLocal && isUnmarked && mayHaveForgedReferer(head) && site.allowed.length === 0)
    return cookieRefusal(head, site)
  if (seemsLocal && isBelieved) return wasRedirected(head, page) ? forbidden(null, host, site) : undefined
  const foreign = seemsLocal ? null : page
  if (origin !== undefined && hasSiblings(withoutPort(host))) return forbidden(isBelieved ? page : null, host, site)
  // The ports of one host are one site, whichever networks they lead to.
  const isOneNetwork =
    parseForwardedName(withoutPort(host)) !== undefined ||
    !site.forwarded.hasLedBeyond(site.target.network, isLanAddress(withoutPort(host)) ? 'lan' : undefined)
  const cookieDecides =
    isOneNetwork ||
    mayBeLink(head) ||
    site.forward === undefined ||
    networkOf(withoutPort(host)) === site.target.network
  if (relation === undefined && foreign === null && cookieDecides) return cookieRefusal(head, site)
  if (foreign === null && relation === 'same-site' && isOneNetwork) return undefined
  return forbidden(isBelieved ? page : null, host, site)
}

/**
 * A page's service worker can supply a stylesheet (CSS or XSLT) under any address, and Firefox derives Sec-Fetch-Site and Referer from that for what the sheet loads.
 * Two headers stay true: Sec-Fetch-Storage-Access, which is sent only within another site's page, and the Origin, which an app's own GETs lack.
 */
function mayBeFromForgedSheet({ method, headers }: Head): boolean {
  const { origin, host, 'sec-fetch-dest': dest = '', 'user-agent': browser = '' } = headers
  if (!browser.includes(' Gecko/')) return false
  if (origin === undefined) return SHEETS_LOAD.includes(dest) && headers['sec-fetch-storage-access'] !== undefined
  // Behind a reverse proxy that rewrites the Host, an app's own forms and WebSockets name another origin too.
  const isLoad = ['GET', 'HEAD'].includes(method) && headers['sec-fetch-mode'] !== 'websocket'
  return isLoad && headers['sec-fetch-site'] === 'same-origin' && parseUrl(origin)?.host !== host
}

/** The worker can also copy such a request, Referer included, in any browser. Without revealing its Origin, it cannot add the headers of a link, or a token. Browsers add the standard logins themselves. */
function mayHaveForgedReferer(head: Head): boolean {
  return !mayBeLink(head) && /^(Basic|Digest|Negotiate|NTLM|$)/i.test(head.headers.authorization ?? '')
}

/**
 * When the app's service worker passes on a form or a link, Firefox gives it the app's origin, wherever it came from. Only the Referer stays true.
 * A link without one looks like a typed address.
 */
function workerRefusal(head: Head, site: Site): Answer | undefined {
  const { host = '', referer = '', 'sec-fetch-mode': mode, 'upgrade-insecure-requests': navigates } = head.headers
  const isForm = head.method === 'POST' && mode === 'same-origin' && navigates !== undefined
  if (!isForm && !(mayBeLink(head) && referer !== '')) return undefined
  const page = parseUrl(referer)
  return page !== null && isLocalPage(page, host, site) ? undefined : forbidden(page, host, site)
}

/** Whether a page of the service's own site made the request, although the browser says that another site took part. That one has redirected it. */
function wasRedirected({ headers: { host = '', 'sec-fetch-site': relation } }: Head, page: URL): boolean {
  const siteOf = (one: string) => parseForwardedName(withoutPort(one))?.network ?? withoutPort(one).toLowerCase()
  return relation === 'cross-site' && page.protocol === 'http:' && siteOf(page.host) === siteOf(host)
}

/**
 * Browsers send Sec-Fetch-Site only to HTTPS and `localhost` addresses. Elsewhere, a request without a referrer looks the same whether it was typed, is the
 * app's own, or comes from another site. A redirect with a SameSite cookie tells those apart.
 */
function cookieRefusal(head: Head, site: Site): Answer | undefined {
  const { url, headers } = head
  const refusal = forbidden(null, headers.host ?? '', site)
  if (headers['sec-purpose'] !== undefined || mayBeBounced(head)) return refusal
  if (headers.cookie?.split('; ').includes(SAME_SITE_COOKIE)) return undefined
  if (MARK.test(url)) return refusal
  return repeat(marked(url), refusal, {
    'set-cookie': `${SAME_SITE_COOKIE}; SameSite=Strict; HttpOnly; Path=/; Max-Age=${SAME_SITE_SECONDS}`,
  })
}

/** Asks the user whether to follow a link from another site. */
function confirmation({ url, headers: { referer = '', host = '' } }: Head, site: Site): Answer {
  const page = parseUrl(referer)
  // After a redirect, the Referer is not the site that has sent the user here.
  const name = page === null || isLocalPage(page, host, site) ? undefined : normalName(page.hostname)
  const own = normalName(withoutPort(host)) ?? 'localhost'
  const advice = `To allow ${name === undefined ? 'all sites' : `pages on ${name}`} from now on, ${howToAllow(name ?? own, site)}`
  const service = serviceName(site.target)
  const path = url.replace(MARK, '')
  // A link that differs only in its fragment would load nothing.
  const href = `.${lastSegment(path === url ? marked(url) : path)}`
  const answer = answerOf(403, 'Forbidden', linkPage({ service, path, href, advice }), LINK_PAGE_HEADERS)
  return { ...answer, text: `${service} held back a link or frame from another site. ${advice}` }
}

/**
 * Whether another site could have redirected the app's own request back to it. That hides the origin, and only Firefox drops SameSite cookies for it.
 * An app that sends no referrer hides the origin of its own forms too, so those pass.
 */
function mayBeBounced({ headers }: Head): boolean {
  const { origin, referer, 'upgrade-insecure-requests': navigates, 'user-agent': browser = '' } = headers
  return origin === 'null' && !browser.includes(' Gecko/') && (navigates === undefined || referer !== undefined)
}

export function hostRefusal(head: Head, site: Site): Answer | undefined {
  const { target, forward } = site
  const host = withoutPort(head.headers.host ?? '')
  if (isAllowed(host, site)) return undefined
  const service = serviceName(target)
  const isBrowser = head.headers['sec-fetch-site'] !== undefined || couldBeFromPage(head)
  const isLocal = leadsTo(host, site) || host.endsWith('.localhost')
  if (forward?.isIsolated && isBrowser && isLocal && parseForwardedName(host) === undefined) {
    // With `ssh -L`, the browser uses another port.
    const [port = ''] = /:\d+$/.exec(head.headers.host ?? '') ?? []
    const address = `http://${forwardedName(target)}${port}`
    return redirect(address, head.url, answerOf(421, 'Misdirected Request', `${service} is at ${address}.`))
  }
  if (isBrowser && UNMARKED_ALIAS.test(host))
    return answerOf(
      421,
      'Misdirected Request',
      'Use localhost or another address of this machine: at this one, browsers do not say which page sent a request.',
    )
  if (leadsTo(host, site)) return undefined
  const name = normalName(host) ?? 'NAME'
  if (parseForwardedName(name) !== undefined && forward !== undefined)
    return answerOf(421, 'Misdirected Request', `This is ${service}, not ${name}: use ${forwardedName(target)}.`)
  // A page that has rebound its name can read this, so it names neither the service nor its network.
  const text = `This service does not answer to ${name}: a web page could have sent this request.
If ${name} is a name of this machine, or a site of your own reverse proxy, ${howToAllow(name, site)}`
  return answerOf(421, 'Misdirected Request', text)
}

/** Other programs may use any name in TLS, since they must use the one in the service's certificate. */
export function helloRefusal(hello: ClientHello | 'too-long', site: Site): Answer | undefined {
  if (hello === 'too-long')
    return answerOf(403, 'Forbidden', `${serviceName(site.target)} refused a TLS hello that is too long to check.`)
  // A page at an IP address has no name, and Firefox takes its session to any host and port that it gives in Alt-Svc.
  if (hello.browser === 'firefox' && hello.serverName === '') {
    const text = `${serviceName(site.target)} refused TLS from Firefox or Thunderbird at an IP address, which a web page could have started. Use a name instead, such as localhost or this machine's host name.`
    return answerOf(421, 'Misdirected Request', text)
  }
  return hello.browser ? hostRefusal({ method: '', url: '', headers: { host: hello.serverName } }, site) : undefined
}

export function isStun(bytes: Uint8Array, kind: 'stream' | 'datagram'): boolean {
  const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.byteLength)
  return STUN.cookieAt[kind].some((at) => bytes.byteLength >= at + 4 && view.getUint32(at) === STUN.cookie)
}

/** Why the start of a stream, or a datagram, must not reach the service. One that is named as a server for WebRTC gets everything. */
export function stunFault(bytes: Uint8Array, service: string, kind: 'stream' | 'datagram'): string | undefined {
  // A request for the sender's address, as SIP phones send it, has no room for text.
  if (kind === 'datagram' && bytes.byteLength <= STUN.headerBytes) return undefined
  if (!isStun(bytes, kind) || /(?:^|-)(?:turn|coturn|stun|webrtc)(?:$|-)/.test(service)) return undefined
  return `${service} refused a STUN or TURN request, which any web page can send. If it needs those, name the service ${service}-webrtc.`
}

/** Whether a page's request may follow on this connection. An app's own page can change its User-Agent, but neither Connection nor Accept-Encoding. */
export function mayBeBrowser({ headers }: Head): boolean {
  return (
    (headers.connection === 'keep-alive' && headers['accept-encoding'] !== undefined) ||
    (headers.origin ?? headers['sec-fetch-site']) !== undefined ||
    headers['user-agent']?.startsWith('Mozilla/') === true
  )
}

export function isAllowed(host: string, { allowed }: Site): boolean {
  const name = normalName(withoutPort(host))
  return name !== undefined && allowed.some((one) => normalName(one) === name)
}

export function answerOf(status: number, phrase: string, text: string, more: Answer['headers'] = {}): Answer {
  const body = `${text}\n`
  const headers = {
    'content-type': 'text/plain',
    'content-length': String(Buffer.byteLength(body)),
    connection: 'close',
    // A browser shows this under the service's origin, and would ask the service for an icon.
    'content-security-policy': "default-src 'none'",
    // Otherwise a foreign page could tell a refusal from a name that does not exist.
    ...(status >= 400 && { 'cross-origin-resource-policy': 'same-origin' }),
    ...more,
  }
  return { status, phrase, headers, body }
}

/** Whether the browser says that the user typed the address, or opened it from a bookmark or another program. */
function isTyped({ headers }: Head): boolean {
  const { origin, 'sec-fetch-site': relation, 'sec-fetch-mode': mode, 'sec-purpose': purpose } = headers
  // Chromium also says `none` when it retries a page's background fetch, and when it fetches an address that it found in a certificate.
  return relation === 'none' && origin === undefined && mode !== 'no-cors' && purpose === undefined
}

/** When a script reloads a typed page, Firefox reports that as typed too, and any site can redirect its own reloads here. */
function mayBeScriptReload({ headers }: Head): boolean {
  const { 'sec-fetch-mode': mode, 'sec-fetch-user': byUser, 'user-agent': browser = '' } = headers
  return browser.includes(' Gecko/') && mode === 'navigate' && byUser === undefined
}

/** Without Sec-Fetch headers, a frame looks the same. */
function mayBeLink({ method, headers }: Head): boolean {
  const { 'sec-fetch-mode': mode, 'upgrade-insecure-requests': navigates, 'sec-purpose': purpose } = headers
  return method === 'GET' && purpose === undefined && (mode === 'navigate' || navigates !== undefined)
}

/** Many programs call themselves Mozilla, and need not keep cookies. Few name an engine and a language as well. Node does, but sends a Sec-Fetch-Mode without a site. */
function couldBeFromPage({ headers }: Head): boolean {
  if (headers['sec-fetch-mode'] !== undefined) return false
  return headers['accept-language'] !== undefined && / (AppleWebKit|Gecko)\//.test(headers['user-agent'] ?? '')
}

function leadsTo(host: string, { target, services }: Site): boolean {
  const name = normalName(host)
  if (host === '' || isIP(host) !== 0) return true
  if (name === undefined) return false
  // Cookies ignore ports, so another name below `localhost` would bring another service's cookies, or put this one into its site.
  const forwarded = parseForwardedName(name)
  if (name.endsWith('.localhost')) return forwarded?.network === target.network && forwarded.service === target.service
  // With a search domain, users type the bare service name. No public name has a single label.
  if (name === target.service || isOwnName(name)) return true
  if (!isInternal(name)) return false
  const found = services.resolve(isBare(name) ? inNetwork(name, target.network) : name)
  return found?.network === target.network && found.service === target.service
}

/** The LAN's DNS server can answer for any name but `localhost`, so other names count only if the request itself relies on their kind. */
function isLocalPage(page: URL, hostHeader: string, site: Site): boolean {
  const { network } = site.target
  const [name, host] = [withoutPort(page.host), withoutPort(hostHeader).toLowerCase()]
  const forwarded = parseForwardedName(name)
  if (isAllowed(name, site) || page.host === hostHeader.toLowerCase()) return true
  const isOwnPort = !site.forwarded.hasLedBeyond(network, Number(page.port || (page.protocol === 'https:' ? 443 : 80)))
  if (forwarded !== undefined) return forwarded.network === network && isOwnPort
  // A resolver tries an unknown name again in the LAN's search domain.
  const isService = isInternal(name) && networkOf(name) === network && site.services.resolve(name)?.network === network
  if (isService && isInternal(host)) return true
  const isBareToo = host === site.target.service && !/[.:]/.test(name)
  if (isBareToo && site.services.resolve(inNetwork(name, network))) return true
  // Not the machine's other addresses: the LAN can hand it one from which a neighbour has just served a page.
  const isHere = name === host || /(^|\.)localhost$/.test(name) || LOOPBACK_HOSTS.includes(name)
  return isHere && isOwnPort
}

function forbidden(page: URL | null, host: string, site: Site): Answer {
  const refused = `${serviceName(site.target)} refused a request from a web page`
  const name = normalName(page?.hostname ?? '')
  if (name !== undefined)
    return answerOf(403, 'Forbidden', `${refused} on ${name}. If you trust that page, ${howToAllow(name, site)}`)
  const own = normalName(withoutPort(host)) ?? 'localhost'
  const text = `${refused} whose origin is unknown. If that is the app's own page, use \`agent open ${serviceName(site.target)}\`.
To allow all pages at ${own}, ${howToAllow(own, site)}`
  return answerOf(403, 'Forbidden', text)
}

function howToAllow(name: string, { forward }: Site): string {
  if (forward === undefined) return `add "${name}" to web_hosts in the configuration, and run \`agent config reload\`.`
  return `start this forward again with --host ${name} added. For a forward in the configuration, add ?host=${name} to it there.`
}

/** Repeats a request at `start`. A path that was truncated or cannot go into a header gets the refusal. */
function redirect(start: string, path: string, refusal: Answer, headers: Answer['headers'] = {}): Answer {
  if (!isPlainPath(path)) return refusal
  return answerOf(307, 'Temporary Redirect', refusal.body.trim(), { location: start + path, ...headers })
}

function repeat(url: string, refusal: Answer, headers?: Answer['headers']): Answer {
  return redirect('.', lastSegment(url), refusal, headers)
}

/** For a relative link, because a reverse proxy may have replaced the Host and the start of the path. */
function lastSegment(url: string): string {
  return url.replace(/^\/(?:[^?]*\/)?/, '/')
}

function marked(url: string): string {
  return `${url}${url.includes('?') ? '&' : '?'}${REDIRECTED}`
}

function isPlainPath(path: string): boolean {
  return /^\/[!-~]*$/.test(path)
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

/** To a browser, `laptop.corp.example` is the same site as every other host in its domain, so SameSite cookies prove nothing there. */
function hasSiblings(host: string): boolean {
  const name = normalName(host)
  return name === hostname().toLowerCase() && name.split('.').length > 2
}

function isLanAddress(host: string): boolean {
  if (isIP(host) === 0 || LOOPBACK_HOSTS.includes(host) || host.startsWith('127.')) return false
  if (performance.now() - own.sinceMs > ADDRESSES_MS_MAX) {
    const addresses = Object.values(networkInterfaces()).flatMap((all = []) => all.map(({ address }) => address))
    own = { addresses, sinceMs: performance.now() }
  }
  return own.addresses.includes(host)
}

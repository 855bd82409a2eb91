/**
 * Protects services on local addresses from DNS rebinding. A web page can point its own name at such an address, and the browser then treats the
 * service as part of the page's site. A connection that starts with an HTTP/1 request therefore passes only if its Host names the service, cannot be
 * rebound (an IP address or a name of this machine), or was allowed by the user. The last case is for reverse proxies, which pass on their visitors'
 * Host and so look like browsers. Browsers use a connection for one host only, so checking the first request is enough.
 *
 * The check adds no delay. Bytes are forwarded as they arrive, except for the chunk that completes a forbidden Host, so the application never sees
 * the complete head. Other protocols pass unchanged, including those in which the server speaks first.
 */
import { isIP, type Socket } from 'node:net'
import { hostname } from 'node:os'
import type { Duplex } from 'node:stream'
import { isLoopbackName } from '../loopback-names.ts'
import type { Target } from './dialer.ts'
import { isInternal, normalName, serviceName } from './internal-names.ts'
import type { ServiceNames } from './services.ts'

/** Lines are truncated to this length, which fits `Host: ` and the longest name with a port. */
const LINE_LENGTH_MAX = 300
/** The first line of a request. Other protocols have lines like `host:/` as well: STOMP after `CONNECT`. */
const REQUEST_LINE = /^[!#$%&'*+.^_`|~\w-]+ .+ HTTP\/1\.\d\r?$/
/** A request line that was truncated anywhere: in its method, its target or its version. */
const LONG_REQUEST_LINE = /^[!#$%&'*+.^_`|~\w-]+(?: |$)/
/** The start of a header line. A truncated one may consist of the name alone. */
const FIELD_LINE = /^[!#$%&'*+.^_`|~\w-]+(?::|$)/

/**
 * A reader for `splice` that checks the Host while piping a socket to `target`. `allowed` lists additional host names as the user wrote them, and
 * `port` is the one that the client asked for.
 */
export function readChecked(
  socket: Socket,
  target: Target,
  services: Pick<ServiceNames, 'resolve'>,
  allowed: readonly string[] = [],
  port = socket.localPort,
) {
  return (tunnel: Duplex): void => {
    const head = new Head()
    const end = () => tunnel.end()
    const look = (chunk: Buffer) => {
      const host = head.hostIn(chunk)
      if (host !== undefined && !leadsTo(host, target, services, allowed)) {
        socket.off('data', look)
        tunnel.unpipe(socket)
        socket.end(refusal(serviceName(target), host, port))
        return socket.destroySoon()
      }
      const isFull = !tunnel.write(chunk)
      if (host !== undefined) {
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

/** Incrementally parses what may be the head of an HTTP/1 request. */
class Head {
  #line = ''
  #isFirst = true

  /** The Host value. Empty if there will be none, undefined if more input is needed. */
  hostIn(chunk: Buffer): string | undefined {
    const [rest = '', ...more] = chunk.toString('latin1').split('\n')
    this.#line = (this.#line + rest).slice(0, LINE_LENGTH_MAX)
    for (const next of more) {
      const first = this.#line.length < LINE_LENGTH_MAX ? REQUEST_LINE : LONG_REQUEST_LINE
      if (!(this.#isFirst ? first : FIELD_LINE).test(this.#line)) return ''
      if (!this.#isFirst && /^host:/i.test(this.#line)) return this.#line.slice('host:'.length).trim()
      this.#isFirst = false
      this.#line = next.slice(0, LINE_LENGTH_MAX)
    }
    return undefined
  }
}

function leadsTo(
  host: string,
  { network, service }: Target,
  services: Pick<ServiceNames, 'resolve'>,
  allowed: readonly string[],
): boolean {
  const plain = withoutPort(host)
  const name = normalName(plain)
  if (plain === '' || isIP(plain) !== 0) return true
  if (name === undefined) return false
  // With a search domain, users type the bare service name. No public name has a single label.
  if (name === service || isOwnName(name) || allowed.some((one) => normalName(one) === name)) return true
  const found = isInternal(name) ? services.resolve(name) : undefined
  return found?.network === network && found.service === service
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

function refusal(service: string, host: string, port = 0): string {
  const name = normalName(withoutPort(host)) ?? 'NAME'
  const text = `This is ${service}, which does not answer to ${name}: a web page could have sent this request.
If ${name} is a name of this machine, or a site of your own reverse proxy, allow it:
  agent forward ${service} ${port} --host ${name}
For a forward in the configuration, add ?host=${name} to it there.
`
  const fields = ['Content-Type: text/plain', `Content-Length: ${text.length}`, 'Connection: close']
  return `HTTP/1.1 421 Misdirected Request\r\n${fields.join('\r\n')}\r\n\r\n${text}`
}

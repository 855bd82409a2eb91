/**
 * Applies web-pages.ts to a connection. A request's head or a TLS hello is held back until it is complete, since some
 * servers act on part of one. Other protocols pass at once, including those in which the server speaks first. A
 * response waits for its request, or a service could answer for a name that is about to be refused, and get that name's
 * cookies.
 *
 * Known gap: the service is connected before the request is read, so a page can hold connections to it, though it gets
 * no bytes through.
 */
import type { Socket } from 'node:net'
import type { Duplex } from 'node:stream'
import { mergeTail } from '../../../base/chunks.ts'
import { countParserBytes } from '../../../base/parser-bytes.ts'
import { UnreadBytes } from '../../../base/unread-bytes.ts'
import { endWith } from '../../../engine/tunnels/splice.ts'
import { containerFault } from '../../../tools/http/caller.ts'
import { serviceName } from '../internal-names.ts'
import { readClientHello } from './client-hello.ts'
import { RequestHeads } from './request-heads.ts'
import {
  type Answer,
  answerOf,
  helloRefusal,
  hostRefusal,
  isAllowed,
  mayBeBrowser,
  pageRefusal,
  type Site,
  stunFault,
} from './web-pages.ts'

/** Held back for one request. Servers take less. */
const HEAD_BYTES_MAX = 64 * 1024
/** An unfinished head up to this size is a script's, as from `printf | nc`: a browser sends at least a whole TCP segment before it can abort. */
const UNCHECKED_BYTES_MAX = 256
const REQUEST_START = /^(?:GET|HEAD|POST|PUT|PATCH|DELETE) \//
const REQUEST_START_BYTES = 8
/** SHOUTcast says ICY. */
const RESPONSE_START = /HTTP\/|^ICY/i
const RESPONSE_START_BYTES = 16
/** Browsers skip a few bytes of junk, so they also take a greeting such as `220 httpd01.example ESMTP` for a status line. */
const LOOSE_START = /^.{0,4}HTTP/is
/** That does no harm until a header or the body follows. The further lines of SMTP and FTP start with a digit, and no header that browsers know does. */
const AFTER_GREETING = /\r[^\n]|\n\D/
/** Eight lines of the longest that SMTP allows. */
const GREETING_BYTES_MAX = 4096
/** Here they take anything for one, as HTTP/0.9. Firefox does so on every port, so a page that rebinds its name can read what a service sends unasked. */
const HTTP_PORT = 80
/** Clients send their request at once. Otherwise the response is a timeout of an idle connection, or the client is waiting for a greeting. */
const EARLY_MS_MAX = 1_000

/** A reader for `splice` that checks HTTP/1 requests while piping a socket to a service. `port` is the one that the client has asked for. */
export function readChecked(socket: Socket, site: Site, port: number) {
  return (tunnel: Duplex): void => {
    const heads = new RequestHeads()
    let held: Buffer[] = []
    let heldBytes = 0
    /** The first bytes, until they have been checked. */
    let start: UnreadBytes | undefined = new UnreadBytes()
    let isCallerChecked = false
    let callerFault: string | undefined
    // An unfinished head is kept as bytes and as text.
    countParserBytes(tunnel, () => 2 * heldBytes + heads.lineBytes + (start?.allocatedBytes ?? 0))
    const early = holdEarlyResponse(tunnel, socket, site, port)
    const end = () => {
      // Some servers act on a head that ends early, and a page can abort a long request. It has not been checked.
      if (heldBytes > UNCHECKED_BYTES_MAX) return refuse(answerOf(400, 'Bad Request', 'The request is incomplete.'))
      early.release()
      for (const chunk of held) tunnel.write(chunk)
      tunnel.end()
    }
    const refuse = ({ status, phrase, headers, body, text = body.trim() }: Answer) => {
      if (status >= 400) site.onRefused(text)
      socket.off('data', look).off('end', end)
      early.drop()
      tunnel.unpipe(socket)
      const fields = Object.entries(headers).map(([name, value]) => `${name}: ${value}\r\n`)
      endWith(socket, `HTTP/1.1 ${status} ${phrase}\r\n${fields.join('')}\r\n${body}`)
      socket.once('close', () => tunnel.destroy())
    }
    const checkCaller = async (chunk: Buffer) => {
      socket.pause().unshift(chunk)
      callerFault = await containerFault(socket)
      isCallerChecked = true
      socket.resume()
    }
    const look = (chunk: Buffer) => {
      if (!isCallerChecked) return void checkCaller(chunk)
      if (start === undefined) return pass(chunk)
      start.append(chunk)
      const { bytes } = start
      const refusal = callerRefusal(bytes, callerFault) ?? startRefusal(bytes, site)
      if (refusal === 'incomplete') return
      start = undefined
      if (refusal === undefined) pass(bytes)
      else refuse(refusal)
    }
    const pass = (chunk: Buffer) => {
      let isProgram = false
      for (const head of heads.read(chunk)) {
        // The service is a proxy. Pages cannot make such requests, and the host is not the service's.
        isProgram = head.method === 'CONNECT' || /^[a-z]+:\/\//i.test(head.url)
        if (isProgram) break
        const refusal = hostRefusal(head, site) ?? pageRefusal(head, site)
        if (refusal !== undefined) return refuse(refusal)
        early.release()
        // A page can follow a link with a form, on the same connection. A reverse proxy's visitors are the app's own concern.
        isProgram = !mayBeBrowser(head) || isAllowed(head.headers.host ?? '', site)
        if (isProgram) break
      }
      held.push(chunk)
      mergeTail(held)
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
        early.release()
        socket.off('data', look).off('end', end)
        socket.pipe(tunnel)
      } else if (isFull) {
        socket.pause()
        tunnel.once('drain', () => socket.resume())
      }
    }
    if (socket.readableEnded) end()
    else socket.on('data', look).once('end', end).resume()
  }
}

/** A caller that has hung up may send other protocols, but not HTTP: it could be Podman, which a member can point at any URL. */
function callerRefusal(bytes: Buffer, fault: string | undefined): Answer | undefined {
  const isRefused = fault !== undefined && REQUEST_START.test(bytes.toString('latin1', 0, REQUEST_START_BYTES))
  return isRefused ? answerOf(403, 'Forbidden', fault) : undefined
}

/** Checks the protocols other than HTTP in which a page can send text. */
function startRefusal(bytes: Buffer, site: Site): Answer | 'incomplete' | undefined {
  const fault = stunFault(bytes, site.target.service, 'stream')
  if (fault !== undefined) return answerOf(403, 'Forbidden', fault)
  const hello = readClientHello(bytes)
  return hello === undefined || hello === 'incomplete' ? hello : helloRefusal(hello, site)
}

/** Takes over the pipe from the service until `release` or `drop`, and stops it at what looks like an HTTP response. */
function holdEarlyResponse(tunnel: Duplex, socket: Socket, site: Site, port: number) {
  let late: NodeJS.Timeout | undefined
  let sent = ''
  let isOver = false
  const look = (chunk: Buffer) => {
    sent += chunk.toString('latin1')
    const isLoose = LOOSE_START.test(sent)
    const isResponse =
      port === HTTP_PORT ||
      RESPONSE_START.test(sent.slice(0, RESPONSE_START_BYTES)) ||
      (isLoose && (sent.length > GREETING_BYTES_MAX || AFTER_GREETING.test(sent)))
    if (!isResponse && (isLoose || sent.length < RESPONSE_START_BYTES)) return void socket.write(chunk)
    sent = ''
    tunnel.off('data', look).pause().unshift(chunk)
    if (!isResponse) return release()
    // After a stall, timers run before the request is read.
    late = setTimeout(() => setImmediate(close), EARLY_MS_MAX).unref()
  }
  const close = () => {
    if (isOver || socket.destroyed) return
    site.onRefused(`${serviceName(site.target)} sent what looks like an HTTP response before any request.`)
    socket.destroy()
  }
  const drop = () => {
    clearTimeout(late)
    isOver = true
    tunnel.off('data', look).off('end', release)
  }
  const release = () => {
    if (isOver) return
    drop()
    tunnel.pipe(socket)
  }
  tunnel.unpipe(socket).on('data', look).once('end', release).resume()
  return { release, drop }
}

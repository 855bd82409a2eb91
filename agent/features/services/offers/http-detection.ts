/**
 * Finds out whether an application speaks plain HTTP, so that web apps get a URL at port 80 without `--proto http`.
 *
 * The request changes nothing in a web app, and has no Host header, which Redis would log as an attack.
 */
import { connect } from 'node:net'
import { withTimeout } from '../../../base/abort.ts'
import { addressesOf, dialBy } from '../../../base/lookups.ts'
import type { Place } from './own-ports.ts'

const REQUEST = 'OPTIONS / HTTP/1.0\r\nUser-Agent: undernet\r\n\r\n'
/** `agent service add` waits this long for an application that stays silent. */
const ANSWER_MS_MAX = 1_500
/** Enough for an error page. */
const ANSWER_LENGTH_MAX = 4_096
/** The passed health checks after which to ask, about a minute in all. A container's port accepts connections before its application does. */
const ASKED_AT_PASSES = [1, 3, 12]
/** A network printer prints whatever arrives here. */
const PRINTER_PORT = 9_100
/** How nginx, Apache and Go answer plain HTTP on a TLS port. */
const WANTS_TLS = /^HTTP\/1\.\d 400 .*(HTTPS (port|server)|SSL-enabled)/s

export class HttpDetection {
  readonly #onResult: (proto: 'http' | 'tcp') => void
  #passes = 0
  #isDone = false
  /** Resolves when the current request, if any, is over. */
  settled = Promise.resolve()

  /** `onResult` is called at most once, and not at all if the application never answers. It must not throw. */
  constructor(onResult: (proto: 'http' | 'tcp') => void) {
    this.#onResult = onResult
  }

  /** Call whenever the application has passed a health check, with the address that was checked. */
  passed(place: Place): void {
    if (ASKED_AT_PASSES.includes(++this.#passes)) this.settled = this.settled.then(() => this.#ask(place))
  }

  async #ask(place: Place): Promise<void> {
    if (this.#isDone || place.port === PRINTER_PORT) return
    const answer = await answerOf(place)
    if (answer === '') return
    this.#isDone = true
    this.#onResult(answer.startsWith('HTTP/1.') && !WANTS_TLS.test(answer) ? 'http' : 'tcp')
  }
}

/** Never rejects. */
function answerOf({ host, port }: Place): Promise<string> {
  return new Promise((resolve) => {
    let answer = ''
    const socket = connect({ host, port, ...dialBy(addressesOf), signal: withTimeout(ANSWER_MS_MAX) }).unref()
    socket.on('error', () => undefined).once('close', () => resolve(answer))
    socket.on('data', (chunk: Buffer) => {
      answer += chunk.toString('latin1')
      if (answer.length > ANSWER_LENGTH_MAX) socket.destroy()
      else socket.end()
    })
    socket.write(REQUEST)
  })
}

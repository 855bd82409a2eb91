/** Finds the heads of HTTP/1 requests in what a client sends, as the bytes pass by. It keeps only what web-pages.ts needs. */

/** Lines are truncated to this length. Few servers take longer cookies. */
const LINE_LENGTH_MAX = 16 * 1024
const NEWLINE = 0x0a
/** The first line of a request. Other protocols have lines like `host:/` as well: STOMP after `CONNECT`. */
const REQUEST_LINE = /^([!#$%&'*+.^_`|~\w-]+) (.+) HTTP\/1\.\d\r$/
/** A request line that is incomplete, or was truncated in its target or its version. */
const LONG_REQUEST_LINE = /^([!#$%&'*+.^_`|~\w-]+)(?: |$)/
/** The end of a request line, which tells a truncated one from another protocol's long line. */
const REQUEST_END = { pattern: /^ HTTP\/1\.\d\r$/, length: 10 }
/** Enough of a request line to expect the rest without a reply. Browsers escape spaces and control characters in the path. */
const REQUEST_START = /^[!#$%&'*+.^_`|~\w-]+ \/[!-\xff]*( [HTP/.\d]*\r?)?$/
/** A page can choose a method of any length. It is shortened, so that truncating the line does not hide the path. */
const LONG_METHOD = /^([!#$%&'*+.^_`|~\w-]{64})[!#$%&'*+.^_`|~\w-]+/
/** The start of a header line. A truncated one may consist of the name alone. */
const FIELD_LINE = /^([!#$%&'*+.^_`|~\w-]+)(?::|$)/
const FIELDS = [
  'host',
  'origin',
  'referer',
  'cookie',
  'user-agent',
  'sec-fetch-site',
  'sec-fetch-dest',
  'sec-fetch-mode',
  'sec-fetch-storage-access',
  'sec-fetch-user',
  'accept-language',
  'authorization',
  'accept-encoding',
  'connection',
  'upgrade-insecure-requests',
  'sec-purpose',
  'content-length',
  'transfer-encoding',
] as const

export type Head = {
  readonly method: string
  /** Empty if it was truncated. */
  readonly url: string
  readonly headers: { [Name in (typeof FIELDS)[number]]?: string | undefined }
}

export class RequestHeads {
  /** No more heads can follow: this is another protocol, or a request that browsers do not send on a connection that they reuse. */
  isOver = false
  /** The memory that an unfinished line takes: a truncated string keeps its whole source. */
  lineBytes = 0
  #line = ''
  /** The line's last characters, even if it was truncated. */
  #tail = ''
  #head: Head | undefined
  #bodyBytesLeft = 0

  /** Whether the bytes so far end within a head. */
  get isInHead(): boolean {
    return this.#head !== undefined || REQUEST_START.test(this.#line)
  }

  /** Yields the heads that end in this chunk. */
  *read(chunk: Buffer): Generator<Head> {
    for (let at = 0; at < chunk.byteLength && !this.isOver;) {
      const skipped = Math.min(this.#bodyBytesLeft, chunk.byteLength - at)
      this.#bodyBytesLeft -= skipped
      at += skipped
      const newline = chunk.indexOf(NEWLINE, at)
      const end = newline < 0 ? chunk.byteLength : newline
      const line = this.#line + chunk.toString('latin1', at, end)
      this.#line = (this.#head === undefined ? line.replace(LONG_METHOD, '$1') : line).slice(0, LINE_LENGTH_MAX)
      this.#tail = (this.#tail + chunk.toString('latin1', Math.max(at, end - REQUEST_END.length), end)).slice(
        -REQUEST_END.length,
      )
      if (newline < 0) {
        this.isOver = this.#head === undefined && this.#line !== '' && !LONG_REQUEST_LINE.test(this.#line)
        if (this.isOver) this.#line = ''
        this.lineBytes = this.isOver ? 0 : line.length
        return
      }
      this.lineBytes = 0
      at = newline + 1
      const head = this.#take(this.#line)
      this.#line = ''
      this.#tail = ''
      if (head !== undefined) yield head
    }
  }

  #take(line: string): Head | undefined {
    const head = this.#head
    if (head === undefined) {
      const [, method, url = ''] = (line.length < LINE_LENGTH_MAX ? REQUEST_LINE : LONG_REQUEST_LINE).exec(line) ?? []
      if (method === undefined || !REQUEST_END.pattern.test(this.#tail)) this.isOver = true
      else this.#head = { method, url, headers: {} }
      return undefined
    }
    const name = FIELD_LINE.exec(line)?.[1]?.toLowerCase()
    if (name !== undefined) {
      const known = FIELDS.find((one) => one === name)
      if (known !== undefined) head.headers[known] ??= line.slice(name.length + 1).trim()
      return undefined
    }
    const { 'transfer-encoding': coding, 'content-length': length = '0' } = head.headers
    this.#head = undefined
    this.#bodyBytesLeft = Number(length)
    // An upgrade may be refused. If it is not, the first WebSocket frame is no request line.
    this.isOver = line.trim() !== '' || !/^\d+$/.test(length) || coding !== undefined
    return head
  }
}

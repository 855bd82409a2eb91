/**
 * A command's input and output. Results go to standard output; everything else, including prompts, goes to standard error. Prompts and colours
 * need a terminal, and colours respect NO_COLOR and FORCE_COLOR. Output stops when the reader exits (`agent search | head -1`).
 */
import { constants, fstatSync } from 'node:fs'
import { type Readable, Writable } from 'node:stream'
import { styleText } from 'node:util'
import { AgentError } from '../../base/error.ts'
import { printable, printableJson } from '../../base/printable.ts'
import { Interrupted } from './interruption.ts'

/** A safety net for text that a command did not pass through printable(): of all control characters, only line breaks, tabs and our own styles reach the terminal. */
// biome-ignore lint/suspicious/noControlCharactersInRegex: they are what it is about
const CONTROLS = /([\n\t]|\x1b\[(?:[12]|22|3[1-69])m)|[\p{Cc}\p{Bidi_Control}]/gu // oxlint-disable-line no-control-regex
/** Output that may wait for a stalled pipe. The agent decides how much a command prints. */
const UNREAD_BYTES_MAX = 64 * 1024 * 1024

export type Style = Parameters<typeof styleText>[0]
export type Output = Writable & { isTTY?: boolean; columns?: number; rows?: number; fd?: number }
export type Input = Readable & { isTTY?: boolean; setRawMode?(isRaw: boolean): unknown }

export class Terminal {
  readonly #out: Output
  readonly #err: Output
  readonly #input: Input | undefined
  readonly #hasColours: boolean
  readonly #errHasColours: boolean

  constructor(out: Output = process.stdout, err: Output = process.stderr, input?: Input) {
    this.#out = out
    this.#err = err
    this.#input = input
    this.#hasColours = hasColours(out)
    this.#errHasColours = hasColours(err)
  }

  /** Width of standard output; undefined unless it is a terminal. A terminal without a size reports 0. */
  get columns(): number | undefined {
    return (this.#out.isTTY && this.#out.columns) || undefined
  }

  /** Its height. */
  get rows(): number | undefined {
    return (this.#out.isTTY && this.#out.rows) || undefined
  }

  /** The width of standard error. */
  get noteColumns(): number | undefined {
    return (this.#err.isTTY && this.#err.columns) || undefined
  }

  /** Whether standard output is a terminal. */
  get isInteractive(): boolean {
    return this.#out.isTTY === true
  }

  /** Whether standard output is a file whose mode lets all users read it. */
  get isPublicFile(): boolean {
    const stats = this.#out.fd === undefined ? undefined : fstatSync(this.#out.fd)
    return stats?.isFile() === true && (stats.mode & constants.S_IROTH) !== 0
  }

  /** Standard input; opened only when it is used. */
  get input(): Input {
    return this.#input ?? process.stdin
  }

  /** Whether a user can see prompts and answer them. */
  get canAsk(): boolean {
    return this.#err.isTTY === true && this.input.isTTY === true
  }

  /** Where to draw progress; undefined without a terminal. */
  get progressOutput(): Output | undefined {
    return this.#err.isTTY ? this.#err : undefined
  }

  style(style: Style, text: string): string {
    return this.#hasColours ? styleText(style, text, { validateStream: false }) : text
  }

  styleNote(style: Style, text: string): string {
    return this.#errHasColours ? styleText(style, text, { validateStream: false }) : text
  }

  /** Prints result lines. The caller must have sanitized any text from peers. */
  print(...lines: string[]): void {
    if (lines.length > 0) write(this.#out, `${lines.join('\n')}\n`)
  }

  json(value: unknown): void {
    this.print(printableJson(value, 2))
  }

  /**
   * Asks for a line; what is typed is not shown when it is a secret. With `mayWrap`, the answer includes the lines that were pasted with the first.
   *
   * @throws {Interrupted} on Ctrl-C
   * @throws {AgentError} `usage` when the input ends instead
   */
  async ask(question: string, { isSecret = false, mayWrap = false } = {}): Promise<string> {
    const { createInterface } = process.getBuiltinModule('node:readline')
    const output = isSecret ? new Writable({ write: (_chunk, _encoding, done) => done() }) : this.#err
    const lines = createInterface({ input: this.input, output, terminal: true, historySize: 0 })
    const prompt = `${printable(question).trimEnd()} `
    if (isSecret) write(this.#err, prompt)
    let isAnswered = false
    const further: string[] = []
    lines.on('line', (line) => further.push(line))
    try {
      const answer = await new Promise<string>((resolve, reject) => {
        lines.once('SIGINT', () => reject(new Interrupted()))
        lines.once('close', () => reject(new AgentError('usage', 'the input ended without an answer')))
        lines.question(isSecret ? '' : prompt, resolve)
      })
      isAnswered = true
      return mayWrap ? [answer, ...further, lines.line].join('\n') : answer
    } finally {
      lines.close()
      // Start the next output on a new line.
      if (isSecret || !isAnswered) write(this.#err, '\n')
    }
  }

  /** Asks for confirmation; only an explicit yes counts. */
  async confirm(question: string): Promise<boolean> {
    const lines = question.split('\n')
    this.note(...lines.slice(0, -1))
    return /^y(es)?$/i.test((await this.ask(`${lines.at(-1)} [y/N]`)).trim())
  }

  /** Whether a person sees this stream, rather than a pipe or file. */
  isShown(stream: 'stdout' | 'stderr'): boolean {
    return (stream === 'stdout' ? this.#out : this.#err).isTTY === true
  }

  /** Passes on another program's output as it is, and waits for a slow reader. @throws {Interrupted} once nobody reads it */
  relay(stream: 'stdout' | 'stderr', data: string | Uint8Array): Promise<void> {
    const output = stream === 'stdout' ? this.#out : this.#err
    return new Promise(
      (resolve, reject) => void output.write(data, (error) => (error ? reject(new Interrupted()) : resolve())),
    )
  }

  /** Replaces the whole screen. @throws {Interrupted} as `relay` */
  redraw(lines: readonly string[]): Promise<void> {
    // Each line is erased first: after a full line, erasing would take its last character.
    const erased = lines.map((text) => `\x1b[K${text.replace(CONTROLS, '$1')}`)
    return this.relay('stdout', `\x1b[H${erased.join('\r\n')}\x1b[J`)
  }

  /** Prints to standard error. */
  note(...lines: string[]): void {
    if (lines.length > 0) write(this.#err, `${lines.join('\n')}\n`)
  }
}

/** Ignores a closed pipe, but makes any other write error fail the command. */
export function watchOutput(...outputs: Output[]): void {
  for (const output of outputs)
    output.on('error', (error: NodeJS.ErrnoException) => {
      if (error.code === 'EPIPE') return
      process.exitCode = 1
      if (output !== process.stderr) process.stderr.write(`agent: cannot write the result: ${error.message}\n`)
    })
}

function hasColours(output: Output): boolean {
  return styleText('red', 'x', { stream: output }) !== 'x'
}

function write(output: Output, text: string): void {
  if (output.writableLength > UNREAD_BYTES_MAX)
    throw new AgentError('limit', 'nothing reads the output of this command')
  if (!output.destroyed && output.writable) output.write(text.replace(CONTROLS, '$1'))
}

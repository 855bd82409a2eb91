/** Ctrl-C handling for commands that need to clean up. */

const INTERRUPTS = ['SIGINT', 'SIGTERM'] as const

/** Thrown when the user pressed Ctrl-C and the command has tidied up; the message says what remains. */
export class Interrupted extends Error {
  override readonly name = 'Interrupted'
}

/** The first Ctrl-C lets the command clean up. The second kills it, because the default handlers are back by then. */
export class Interruption implements Disposable {
  readonly #controller = new AbortController()
  readonly #abort = () => {
    this[Symbol.dispose]()
    this.#controller.abort(new Interrupted())
  }

  begin(): AbortSignal {
    for (const name of INTERRUPTS) process.on(name, this.#abort)
    return this.#controller.signal
  }

  [Symbol.dispose](): void {
    for (const name of INTERRUPTS) process.off(name, this.#abort)
  }
}

/** Open connections that last only while they are allowed. Each is checked again whenever something that rights depend on changes. */
import type { Duplex } from 'node:stream'
import { Listeners } from '../../../base/listeners.ts'

export class Permits implements Disposable {
  readonly #checks = new Map<Duplex, () => boolean>()
  readonly #waiting = new Listeners();

  [Symbol.dispose](): void {
    for (const stream of this.#checks.keys()) stream.destroy(new Error('the agent is stopping'))
  }

  /** Also checks it at once, since the rights may have changed while it was opened. */
  add(stream: Duplex, isAllowed: () => boolean): void {
    if (stream.destroyed) return
    this.#checks.set(stream, isAllowed)
    stream.once('close', () => this.#checks.delete(stream))
    check(stream, isAllowed)
  }

  recheck(): void {
    for (const [stream, isAllowed] of this.#checks) check(stream, isAllowed)
    this.#waiting.emit()
  }

  /** Resolves once something is allowed, or after `msMax`. */
  async until(isAllowed: () => boolean, msMax: number): Promise<void> {
    if (isAllowed()) return
    const { promise, resolve } = Promise.withResolvers<void>()
    using _timer = setTimeout(resolve, msMax)
    const stopWaiting = this.#waiting.add(() => isAllowed() && resolve())
    await promise
    stopWaiting()
  }
}

function check(stream: Duplex, isAllowed: () => boolean): void {
  if (!isAllowed()) stream.destroy(new Error('no longer allowed'))
}

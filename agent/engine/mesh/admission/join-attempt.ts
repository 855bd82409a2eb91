/**
 * A token being presented to its issuer. The dial made for it may merge with one that was already under way without the token, so the outcome is
 * taken from the hellos that carried the token, not from the dial.
 */
import { type Greeting, greet, type HelloOptions, type Joined } from '../../../../protocols/hello/hello.ts'
import type { Token } from '../../../../protocols/membership/token.ts'

type JoinAttemptOptions = {
  readonly token: Token
  /** The requested member name. */
  readonly wished: string | undefined
  /** Stores the new membership. */
  readonly store: (joined: Joined) => Promise<void> | void
}

export class JoinAttempt {
  readonly #options: JoinAttemptOptions
  readonly #outcomes: Promise<Joined | undefined>[] = []

  constructor(options: JoinAttemptOptions) {
    this.#options = options
  }

  get isShown(): boolean {
    return this.#outcomes.length > 0
  }

  /** The dialler's hello, with the token. */
  greet(options: HelloOptions): Promise<Greeting> {
    const greeting = this.#greet(options)
    const outcome = greeting.then(({ joined }) => joined)
    outcome.catch(() => undefined)
    this.#outcomes.push(outcome)
    return greeting
  }

  /** The stored membership; undefined if the token was never presented. If all hellos failed, throws the error of the first. */
  async outcome(): Promise<Joined | undefined> {
    try {
      return await Promise.any(this.#outcomes)
    } catch {
      return await this.#outcomes[0]
    }
  }

  async #greet(options: HelloOptions): Promise<Greeting> {
    const { token, wished, store } = this.#options
    const greeting = await greet({ ...options, token, wished })
    if (greeting.joined !== undefined) await store(greeting.joined)
    return greeting
  }
}

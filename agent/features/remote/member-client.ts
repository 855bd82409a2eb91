/** The command line's side of `--on`: each HTTP connection is a WebSocket to the local agent, which carries it to the member. */
import { Duplex } from 'node:stream'
import { Client, type Conversation } from '../../tools/api/client.ts'
import type { Target } from './schemas.ts'

/** Resolves the name once, so that all requests of a command reach the same key. */
export async function memberClient(local: Client, member: string): Promise<Client> {
  const { peerId, network, own } = await local.get<Target>('on', { member })
  if (own) return local
  const never = new AbortController().signal
  return new Client({ connect: async () => new Carried(await local.webSocket(`on/${peerId}`, { network }, never)) })
}

/** As much of a socket as Node's HTTP client needs. */
class Carried extends Duplex {
  readonly #conversation: Conversation<never, never>
  readonly #received: AsyncIterator<Uint8Array>
  #idle: NodeJS.Timeout | undefined

  constructor(conversation: Conversation<never, never>) {
    super({ allowHalfOpen: false })
    this.#conversation = conversation
    this.#received = conversation[Symbol.asyncIterator]()
  }

  setTimeout(ms: number): this {
    clearTimeout(this.#idle)
    this.#idle = ms > 0 ? setTimeout(() => this.emit('timeout'), ms).unref() : undefined
    return this
  }

  override _read(): void {
    this.#received.next().then(
      ({ done, value }) => {
        this.#idle?.refresh()
        this.push(done ? null : value)
      },
      (error: Error) => this.destroy(error),
    )
  }

  /** A failure is left to the reading side, which learns the reason. */
  override _write(bytes: Uint8Array, _encoding: string, written: () => void): void {
    this.#conversation.send(bytes).then(written, () => written())
  }

  override _destroy(error: Error | null, done: (error: Error | null) => void): void {
    clearTimeout(this.#idle)
    this.#conversation[Symbol.dispose]()
    done(error)
  }
}

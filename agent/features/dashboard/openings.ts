/** Makes the page's "Open" links work: by the service's name if this machine resolves it, and otherwise through a forward, as `agent open` does. */
import { withTimeout } from '../../base/abort.ts'
import { AgentError } from '../../base/error.ts'
import { forwardedName, parseServiceName } from '../services/internal-names.ts'
import { answersByName } from '../services/names/by-name.ts'
import type { NameList } from '../services/names/schemas.ts'
import type { ServiceRequests } from '../services/requests.ts'
import type { Opened } from './schemas.ts'

/** A working day. The next click starts another. */
const FORWARD_MS = 12 * 3_600_000
const FORWARDS_MAX = 32

type Deps = { forward: ServiceRequests['forward']; names: () => NameList }

export class Openings implements Disposable {
  readonly #deps: Deps
  readonly #stopping = new AbortController()
  /** The port of each forward, by the service's address. */
  readonly #ports = new Map<string, Promise<number>>()

  constructor(deps: Deps) {
    this.#deps = deps
  }

  /** @throws {AgentError} `usage`, `not-found`, `limit` */
  async open(address: string): Promise<Opened> {
    const { network, ...parts } = parseServiceName(address) ?? { service: '' }
    if (network === undefined)
      throw new AgentError('usage', `${address} is not the full name of a service, such as web.home.internal`)
    if (await answersByName(address, this.#deps.names)) return { url: `http://${address}/`, isForward: false }
    const port = await (this.#ports.get(address) ?? this.#forward(address))
    return { url: `http://${forwardedName({ ...parts, network })}:${port}/`, isForward: true }
  }

  [Symbol.dispose](): void {
    this.#stopping.abort()
  }

  #forward(name: string): Promise<number> {
    if (this.#ports.size >= FORWARDS_MAX)
      throw new AgentError('limit', `the dashboard already forwards ${FORWARDS_MAX} services`, {
        next: 'Run `sudo agent install --dns`, so that services open by their names.',
      })
    const { promise, resolve, reject } = Promise.withResolvers<number>()
    this.#ports.set(name, promise)
    const signal = withTimeout(FORWARD_MS, this.#stopping.signal)
    this.#deps
      .forward({ name, port: 0, isolated: true }, (event) => event.type === 'listening' && resolve(event.port), signal)
      .catch(reject)
      .finally(() => this.#ports.delete(name))
    return promise
  }
}

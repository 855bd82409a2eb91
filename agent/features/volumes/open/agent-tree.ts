/** The files of an open snapshot, through the agent's local API. Calls wait out a restart of the agent or a short absence of the holders. */
import { setTimeout as delay } from 'node:timers/promises'
import { untilAborted, withTimeout } from '../../../base/abort.ts'
import { AgentError } from '../../../base/error.ts'
import type { Client } from '../../../tools/api/client.ts'
import type { Listing, Opened } from './schemas.ts'
import type { Tree } from './steady-tree.ts'

/** Once calls have been failing for this long, each gets a single attempt, until one succeeds. */
const OUTAGE_MS_MAX = 30_000
/** For one call, even if a holder is still sending. */
const CALL_MS_MAX = 60_000
const RETRY_MS = 250

export class AgentTree implements Tree {
  readonly #client: Pick<Client, 'post' | 'download'>
  readonly #opened: Opened
  readonly #outageMsMax: number
  #failingSinceMs: number | undefined

  constructor(client: Pick<Client, 'post' | 'download'>, opened: Opened, outageMsMax = OUTAGE_MS_MAX) {
    this.#client = client
    this.#opened = opened
    this.#outageMsMax = outageMsMax
  }

  async stat(path: string) {
    return (await this.#post('stat', { path })).entries[0] ?? null
  }

  list(path: string, after: string | undefined): Promise<Listing> {
    return this.#post('list', { path, after })
  }

  read(path: string, offset: number, length: number, cancelled?: AbortSignal): Promise<Uint8Array> {
    return this.#patiently(async (signal) => {
      const bytes = Buffer.allocUnsafeSlow(length)
      let filled = 0
      for await (const chunk of this.#client.download('volume-files/read', signal, {
        ...this.#opened,
        path,
        offset,
        length,
      })) {
        bytes.set(chunk, filled)
        filled += chunk.byteLength
      }
      return bytes.subarray(0, filled)
    }, cancelled)
  }

  /** Renews the lease on the snapshot. */
  async keep(): Promise<void> {
    await this.#post('keep', {})
  }

  #post(op: string, fields: object): Promise<Listing> {
    return this.#patiently((signal) => this.#client.post(`volume-files/${op}`, { ...this.#opened, ...fields }, signal))
  }

  async #patiently<T>(call: (signal: AbortSignal) => Promise<T>, cancelled?: AbortSignal): Promise<T> {
    const signal = withTimeout(CALL_MS_MAX, ...(cancelled ? [cancelled] : []))
    for (;;) {
      const startedMs = performance.now()
      try {
        const result = await untilAborted(call(signal), signal)
        this.#failingSinceMs = undefined
        return result
      } catch (error) {
        const isFinal = error instanceof AgentError && ['not-allowed', 'usage'].includes(error.code)
        if (isFinal || cancelled?.aborted) throw error
        this.#failingSinceMs ??= startedMs
        if (performance.now() - this.#failingSinceMs >= this.#outageMsMax) throw error
        await delay(RETRY_MS, undefined, { signal })
      }
    }
  }
}

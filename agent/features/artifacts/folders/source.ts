/** The agent's end of a running `agent publish`, from which it requests a folder's blobs by digest. Every answer is verified. */
import { hash } from 'node:crypto'
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { BLOCK_BYTES_MAX } from '../../../../protocols/artifact/tree.ts'
import { AgentError } from '../../../base/error.ts'
import { ByteReader } from './byte-reader.ts'

/** More than all peers' streams can request at once: only a suspended client falls this far behind. */
const REQUESTS_MAX = 1_024

export class Source {
  readonly #request: (digest: Digest) => void
  readonly #waiting: { digest: Digest; resolve: (bytes: Uint8Array | undefined) => void }[] = []
  readonly #closing = new AbortController()
  /** Its reason is reported to the client. */
  readonly closed = this.#closing.signal

  constructor(request: (digest: Digest) => void) {
    this.#request = request
  }

  /** Undefined if the file has changed or the client is gone. */
  async read(digest: Digest): Promise<Uint8Array | undefined> {
    if (this.closed.aborted || this.#waiting.length >= REQUESTS_MAX) return undefined
    return await new Promise((resolve) => {
      this.#waiting.push({ digest, resolve })
      this.#request(digest)
    })
  }

  /** Takes the client's answers until they end, which closes the source. */
  async receive(answers: AsyncIterable<Uint8Array>): Promise<void> {
    const reader = new ByteReader(answers)
    const read = (sizeBytes: number) => reader.read(sizeBytes).catch(() => undefined)
    for (;;) {
      const sizeBytes = (await read(4))?.readUInt32BE()
      const bytes = sizeBytes === undefined || sizeBytes > BLOCK_BYTES_MAX ? undefined : await read(sizeBytes)
      if (bytes === undefined) return this.close(new AgentError('cancelled', 'the client stopped answering'))
      const next = this.#waiting.shift()
      next?.resolve(hash('sha256', bytes) === next.digest ? bytes : undefined)
    }
  }

  close(reason: unknown): void {
    this.#closing.abort(reason)
    for (const { resolve } of this.#waiting.splice(0)) resolve(undefined)
  }
}

/** The agent's end of a running `agent publish`, from which it requests a folder's blobs by digest. Every answer is verified. */
import { hash } from 'node:crypto'
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { BLOCK_BYTES_MAX } from '../../../../protocols/artifact/blocks.ts'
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
  /** Protects the blobs that were sent unrequested from eviction, until the source closes. */
  readonly held = new DisposableStack()
  /** The size of those that were new. */
  copiedBytes = 0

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
    for await (const bytes of blobsIn(answers)) {
      const next = this.#waiting.shift()
      next?.resolve(hash('sha256', bytes) === next.digest ? bytes : undefined)
    }
    this.close(new AgentError('cancelled', 'the client stopped answering'))
  }

  close(reason: unknown): void {
    this.#closing.abort(reason)
    this.held.dispose()
    for (const { resolve } of this.#waiting.splice(0)) resolve(undefined)
  }
}

/** Each blob follows its length. Ends where the stream does, also by an error, and at a blob that is too large. */
export async function* blobsIn(stream: AsyncIterable<Uint8Array>): AsyncGenerator<Uint8Array> {
  const reader = new ByteReader(stream)
  const read = (sizeBytes: number) => reader.read(sizeBytes).catch(() => undefined)
  for (;;) {
    const sizeBytes = (await read(4))?.readUInt32BE()
    const bytes = sizeBytes === undefined || sizeBytes > BLOCK_BYTES_MAX ? undefined : await read(sizeBytes)
    if (bytes === undefined) return
    yield bytes
  }
}

/**
 * The command's end of a source (../source.ts): answers the agent's requests for a folder's blobs. The agent gets only bytes that match a
 * digest in the published list, whatever it requests and whatever has happened to the files since.
 */
import { hash } from 'node:crypto'
import { type Block, blocksOf, type Entry, encodeTree, filesOf } from '../../../protocols/artifact/tree.ts'
import type { Client } from '../../api/client.ts'
import { AgentError, reasonOf } from '../../error.ts'
import type { SourceLine } from '../api.ts'
import { Directory } from './directory.ts'

export class Supplier implements Disposable {
  readonly #folder: string
  readonly #closing = new AbortController()
  /** Fires when the connection to the agent ends, with the reason. */
  readonly closed: AbortSignal
  #blobs = new Map<string, Uint8Array | (Block & { path: string })>()

  constructor(folder: string, signal: AbortSignal) {
    this.#folder = folder
    this.closed = AbortSignal.any([signal, this.#closing.signal])
  }

  /** Starts answering, and returns the source's id. */
  async connect(client: Client): Promise<string> {
    const lines = client.lines<SourceLine>('folders/source', {}, this.closed)
    const { value: first } = await lines.next()
    const ended = new AgentError('failed', 'the agent closed the connection')
    if (!first || !('source' in first)) throw ended
    client.upload('folders/source', { source: first.source }, this.#answers(lines), this.closed).then(
      () => this.#closing.abort(ended),
      (error) => this.#closing.abort(error),
    )
    return first.source
  }

  /** Replaces what is on offer, and returns the digest of its manifest. */
  offer(entries: readonly Entry[]): string {
    const { manifest, pages } = this.#encode(entries)
    this.#blobs = new Map()
    for (const file of filesOf(entries))
      for (const block of blocksOf(file)) this.#blobs.set(block.digest, { ...block, path: file.path })
    for (const bytes of [manifest, ...pages]) this.#blobs.set(hash('sha256', bytes), bytes)
    return hash('sha256', manifest)
  }

  [Symbol.dispose](): void {
    this.#closing.abort()
  }

  #encode(entries: readonly Entry[]) {
    try {
      return encodeTree(entries)
    } catch (cause) {
      throw new AgentError('limit', `${this.#folder} cannot be published: ${reasonOf(cause)}`, { cause })
    }
  }

  async *#answers(requests: AsyncIterable<SourceLine>): AsyncGenerator<Uint8Array> {
    // Sends the headers now: the agent would time out during a long first scan.
    yield new Uint8Array(0)
    for await (const request of requests) {
      const bytes = 'digest' in request ? await this.#read(request.digest).catch(() => undefined) : undefined
      const length = Buffer.alloc(4)
      length.writeUInt32BE(bytes?.byteLength ?? 0)
      yield length
      if (bytes) yield bytes
    }
  }

  async #read(digest: string): Promise<Uint8Array | undefined> {
    const blob = this.#blobs.get(digest)
    if (blob === undefined || blob instanceof Uint8Array) return blob
    using root = new Directory(this.#folder)
    return await root.block(blob.path, blob)
  }
}

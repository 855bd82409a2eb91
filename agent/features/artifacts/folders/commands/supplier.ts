/**
 * The command's end of a source (../source.ts): answers the agent's requests for a folder's blobs. The agent gets only bytes that match a
 * digest in a published list, whatever it requests and whatever has happened to the files since.
 */

import { hash } from 'node:crypto'
import { encodeTreeManifest } from '../../../../../protocols/artifact/tree.ts'
import { AgentError } from '../../../../base/error.ts'
import type { Client } from '../../../../tools/api/client.ts'
import type { SourceLine } from '../schemas.ts'
import { Directory } from './directory.ts'
import type { Parts, Section } from './hashes.ts'
import { readBlob } from './open-file.ts'

/** Memory for the new blobs of files that were just written, per scan. */
export const RECENT_BYTES_MAX = 16 * 1024 * 1024
/** A mirror may still be fetching one version when the next is published. */
const HELD_BYTES_MAX = 2 * RECENT_BYTES_MAX
const HELD_BLOCKS_MAX = 4_096

export class Supplier implements Disposable {
  readonly #folder: string
  readonly #closing = new AbortController()
  /** Fires when the connection to the agent ends, with the reason. */
  readonly closed: AbortSignal
  #sections: readonly Section[] = []
  /** The manifest and the pages. */
  #list = new Map<string, Uint8Array>()
  /** Oldest first. */
  readonly #held = new Map<string, Uint8Array>()
  #heldBytes = 0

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

  /** Replaces what is on offer, and returns the digest of its manifest. `recent` blobs stay available after their files change. */
  offer(sections: readonly Section[], recent: ReadonlyMap<string, Uint8Array>): string {
    const pages = sections.flatMap((one) => one.pages)
    const manifest = encodeTreeManifest(pages)
    const digest = hash('sha256', manifest)
    this.#sections = sections
    this.#list = new Map([[digest, manifest], ...pages.map((page) => [page.digest, page.bytes] as const)])
    for (const [one, bytes] of recent) if (this.#partsOf(one)) this.#hold(one, bytes)
    return digest
  }

  [Symbol.dispose](): void {
    this.#closing.abort()
  }

  #hold(digest: string, bytes: Uint8Array): void {
    if (!this.#held.delete(digest)) this.#heldBytes += bytes.byteLength
    this.#held.set(digest, bytes)
    for (const [oldest, { byteLength }] of this.#held) {
      if (this.#heldBytes <= HELD_BYTES_MAX && this.#held.size <= HELD_BLOCKS_MAX) return
      this.#held.delete(oldest)
      this.#heldBytes -= byteLength
    }
  }

  #partsOf(digest: string): Parts | undefined {
    return this.#sections.find(({ blobs }) => blobs.has(digest))?.blobs.get(digest)
  }

  async *#answers(requests: AsyncIterable<SourceLine>): AsyncGenerator<Uint8Array> {
    // Sends the headers now: the agent would time out during a long first scan.
    yield new Uint8Array(0)
    for await (const request of requests) {
      const bytes = 'digest' in request ? this.#read(request.digest) : undefined
      yield* framed(bytes ?? new Uint8Array(0))
    }
  }

  #read(digest: string): Uint8Array | undefined {
    const blob = this.#held.get(digest) ?? this.#list.get(digest) ?? this.#partsOf(digest)
    if (blob === undefined || blob instanceof Uint8Array) return blob
    try {
      using root = new Directory(this.#folder)
      return readBlob(root, digest, blob)
    } catch {
      return undefined
    }
  }
}

/** A blob as the agent reads it from a source. */
export function framed(bytes: Uint8Array): Uint8Array[] {
  const length = Buffer.alloc(4)
  length.writeUInt32BE(bytes.byteLength)
  return [length, bytes]
}

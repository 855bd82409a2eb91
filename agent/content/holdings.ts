/** Everything this node can serve: a list of holders, of which the first with the blob wins. */
import type { Digest } from '../../protocols/artifact/artifact.ts'
import type { BlobHolder, BlobSource } from './content.ts'

export class Holdings implements BlobHolder {
  readonly #holders: readonly BlobHolder[]

  constructor(holders: readonly BlobHolder[]) {
    this.#holders = holders
  }

  except(holder: BlobHolder): Holdings {
    return new Holdings(this.#holders.filter((one) => one !== holder))
  }

  async open(digest: Digest, reader?: AbortSignal, network?: string): Promise<BlobSource | undefined> {
    for (const holder of this.#holders) {
      const source = await holder.open(digest, reader, network)
      if (source) return source
    }
    return undefined
  }

  sizeOf(digest: Digest): number | undefined {
    for (const holder of this.#holders) {
      const sizeBytes = holder.sizeOf?.(digest)
      if (sizeBytes !== undefined) return sizeBytes
    }
    return undefined
  }

  async peek(digest: Digest): Promise<number | undefined> {
    for (const holder of this.#holders) {
      const sizeBytes = await holder.peek?.(digest)
      if (sizeBytes !== undefined) return sizeBytes
    }
    return undefined
  }

  *networksOf(digest: Digest): Iterable<string> {
    for (const holder of this.#holders) yield* holder.networksOf(digest)
  }
}

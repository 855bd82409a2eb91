/**
 * Everything this node can serve: a list of holders, of which the first with the blob wins. For a network, only the holders that list it count:
 * a Nix store's database can claim any digest, and must not release another holder's copy that way.
 */
import type { Digest } from '../../../protocols/artifact/artifact.ts'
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
    for (const holder of this.#holdersIn(digest, network)) {
      const source = await holder.open(digest, reader, network)
      if (source) return source
    }
    return undefined
  }

  sizeOf(digest: Digest, network?: string): number | undefined {
    for (const holder of this.#holdersIn(digest, network)) {
      const sizeBytes = holder.sizeOf?.(digest)
      if (sizeBytes !== undefined) return sizeBytes
    }
    return undefined
  }

  async peek(digest: Digest, network?: string): Promise<number | undefined> {
    for (const holder of this.#holdersIn(digest, network)) {
      const sizeBytes = await holder.peek?.(digest)
      if (sizeBytes !== undefined) return sizeBytes
    }
    return undefined
  }

  *networksOf(digest: Digest): Iterable<string> {
    for (const holder of this.#holders) yield* holder.networksOf(digest)
  }

  #holdersIn(digest: Digest, network: string | undefined): Iterable<BlobHolder> {
    if (network === undefined) return this.#holders
    return this.#holders.values().filter((holder) => new Set(holder.networksOf(digest)).has(network))
  }
}

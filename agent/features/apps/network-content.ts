/**
 * What one network publishes, for apps. A blob that this node has only from elsewhere counts as missing: otherwise a member could read the
 * content of the node's other networks by naming its hash in an app.
 */
import { randomUUID } from 'node:crypto'
import type { CID } from 'multiformats/cid'
import type { Digest } from '../../../protocols/artifact/artifact.ts'
import { AgentError } from '../../base/error.ts'
import { type FetchOptions, TEMPORARY_PIN } from '../../engine/content/content.ts'
import type { Content } from '../../engine/content/start.ts'
import type { Network } from '../../engine/networks/network.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import type { Artifacts } from '../artifacts/artifacts.ts'
import type { Catalog } from '../artifacts/catalog.ts'
import { isHere } from '../artifacts/fetch.ts'

export type NetworkContentDeps = {
  content: Pick<Content, 'blobs' | 'holdings' | 'fetcher' | 'isFileIn'>
  catalog: Pick<Catalog, 'artifacts' | 'catalogs' | 'sources' | 'publications'>
  networks: RunningNetworks
}
type Wanted = { digest: Digest } & Pick<FetchOptions, 'sizeBytes' | 'sizeBytesMax' | 'onProgress' | 'purpose'>
/** The artifact that a blob belongs to, what to call the blob, and the publisher if the user named one. */
type Origin = { cid: CID; what: string; publisher?: string | undefined }

export class NetworkContent {
  readonly network: Network
  readonly artifacts: Artifacts
  readonly #deps: NetworkContentDeps

  constructor(network: Network, deps: NetworkContentDeps) {
    this.network = network
    this.artifacts = deps.catalog.artifacts.of(network)
    this.#deps = deps
  }

  /** Fetches blobs, and keeps them until it is disposed. */
  hold() {
    const { blobs, holdings } = this.#deps.content
    const pin = `${TEMPORARY_PIN}${randomUUID()}`
    const pinned = new Set<Digest>()
    return {
      fetch: async (wanted: Wanted, origin: Origin, signal: AbortSignal) => {
        pinned.add(wanted.digest)
        blobs.pin(wanted.digest, pin)
        await this.#fetch(wanted, origin, signal)
      },
      open: async (digest: Digest) => (pinned.has(digest) ? await holdings.open(digest) : undefined),
      [Symbol.dispose]() {
        for (const digest of pinned) blobs.unpin(digest, pin)
      },
    }
  }

  async #fetch({ digest, ...terms }: Wanted, { cid, what, publisher }: Origin, signal: AbortSignal): Promise<void> {
    const { content, catalog, networks } = this.#deps
    const { id: network } = this.network
    if (content.isFileIn(digest, network) && (await isHere(content.holdings, digest))) return
    try {
      const sources = catalog.sources(cid, network, signal, publisher)
      await content.fetcher.fetch(digest, { ...terms, network, sources, signal, evenIfHere: true })
      content.blobs.index.notes.name(digest, what)
    } catch (cause) {
      if (!(cause instanceof AgentError) || cause.code === 'cancelled') throw cause
      const show = `agent show ${cid.toString()} --network ${this.network.name}`
      const { code, message, next = `\`${show}\` shows who has it.` } = cause
      throw new AgentError(code, `cannot fetch ${what}: ${networks.withNames(message, network)}`, { cause, next })
    }
  }
}

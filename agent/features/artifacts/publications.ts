/**
 * This node's publications in one network. Each consists of a record, pinned blobs and shared store paths. Content is
 * added before the record and removed after it, so a crash never leaves missing content announced. Leftovers are
 * cleaned up at the next start. Networks are independent: content may be published in several and withdrawn from just
 * one.
 */
import type { ArtifactBody, ClosureManifest, Digest } from '../../../protocols/artifact/artifact.ts'
import { AgentError } from '../../base/error.ts'
import { PUBLICATION_PIN, publicationKey, publicationOf } from '../../engine/content/publication-key.ts'
import type { Artifact, Artifacts } from './artifacts.ts'
import { type EarlierBlobs, versionOf, withHistory, withWithdrawn } from './versions.ts'

type SharedClosure = Pick<ClosureManifest, 'root' | 'paths'>

export type PublicationsDeps = {
  /** The network id in hex. */
  network: string
  artifacts: Pick<Artifacts, 'announce' | 'withdraw' | 'own' | 'ownNames' | 'ownNamed' | 'latestNamed' | 'shares'>
  pins: {
    index: { pinMany(reason: string, digests: readonly Digest[]): void }
    /** Replaces the set of blobs pinned for a reason. Blobs left without a pin are deleted. */
    setPins(reason: string, digests: readonly Digest[]): void
    /** The pin reasons that start with this prefix. */
    pinReasons(prefix: string): string[]
  }
  /** Shares paths directly from the Nix store, by publication key. */
  paths: { publish(key: string, manifest: SharedClosure): void; withdraw(key: string): void }
  /** Without it, replaced content is deleted at once. */
  earlier?: Pick<EarlierBlobs, 'prepare'>
  /** Whether records may have been lost. Content without one is then no leftover. */
  mayLackRecords?: boolean
  /** The DHT, for public content only. Closed networks announce content solely through their records. */
  providers?: { provide(cid: string): void; withdraw(cid: string): void }
}

export type Publication = {
  name: string
  body: ArtifactBody
  /** On this node, and pinned by the caller until publish() returns. */
  blobs: readonly Digest[]
  manifest?: SharedClosure
  /** Supplies content that is not stored. It is closed when the name is withdrawn, or published from elsewhere. */
  source?: { close(reason: AgentError): void }
}

export class Publications {
  readonly #deps: PublicationsDeps
  readonly #sources = new Map<string, Publication['source']>()

  /** Cleans up after a crash and announces the existing publications. */
  constructor(deps: PublicationsDeps) {
    this.#deps = deps
    const names = new Set(deps.artifacts.ownNames())
    for (const reason of deps.pins.pinReasons(PUBLICATION_PIN)) {
      const { network, name } = publicationOf(reason.slice(PUBLICATION_PIN.length))
      if (network === deps.network && !names.has(name) && !deps.mayLackRecords) this.#release(name)
    }
    if (deps.providers) for (const { body } of deps.artifacts.own()) deps.providers.provide(body.cid.toString())
  }

  /** Publishes under a name, replacing this node's previous publication. Durable when it returns. @throws {AgentError} `taken` */
  publish({ name, body, blobs, manifest, source }: Publication): Artifact {
    const before = this.#deps.artifacts.latestNamed(name)
    // Versions are of one kind, so they would all be lost. A Nix closure has none.
    if (before && before.body.type !== 'nix' && before.body.type !== body.type)
      throw new AgentError('taken', `${name} is already published, and its kind is ${before.body.type}`, {
        next: `Choose another name with --name, or first remove it and its versions: agent unpublish ${name}`,
      })
    const key = publicationKey(this.#deps.network, name)
    const reason = `${PUBLICATION_PIN}${key}`
    // The previous content stays pinned until the new record is written.
    this.#deps.pins.index.pinMany(reason, blobs)
    if (manifest) this.#deps.paths.publish(key, manifest)
    else this.#deps.paths.withdraw(key)
    const entry = this.#deps.artifacts.announce(name, withHistory(body, before))
    if (this.#sources.get(name) !== source) this.#closeSource(name, 'replaced by another `agent publish`')
    if (source) this.#sources.set(name, source)
    this.#deps.earlier?.prepare(this.#deps.network, name, versionOf(entry.body), blobs)
    this.#deps.pins.setPins(reason, blobs)
    this.#deps.providers?.provide(body.cid.toString())
    if (before && !before.body.cid.equals(body.cid)) this.#unprovide(before.body)
    return entry
  }

  /** Withdraws the publication with this name, or all with this CID. @throws {AgentError} `not-found` */
  withdraw(ref: string): Artifact[] {
    const withdrawn = this.#deps.artifacts.withdraw(ref)
    for (const { name, body } of withdrawn) {
      this.#release(name)
      this.#unprovide(body)
    }
    return withdrawn
  }

  /** Withdraws one earlier version, or all, and returns them. withdrawals.ts deletes their content. @throws {AgentError} `not-found`, `usage` */
  withdrawEarlier(name: string, version: number | undefined): Artifact[] {
    const current = this.#deps.artifacts.latestNamed(name)
    if (current === undefined)
      throw new AgentError('not-found', `this node shares nothing called ${name}`, {
        next: 'Run the command on the machine that published it, with the name that `agent publish` printed.',
      })
    const { body, gone } = withWithdrawn(current, version)
    this.#deps.artifacts.announce(name, body)
    return gone
  }

  /** Whether this node shares something under this name, or of this CID. */
  has(ref: string): boolean {
    return this.#deps.artifacts.ownNamed(ref) !== undefined || this.#deps.artifacts.shares(ref)
  }

  #release(name: string): void {
    const key = publicationKey(this.#deps.network, name)
    this.#deps.paths.withdraw(key)
    this.#closeSource(name, 'unpublished')
    this.#deps.earlier?.prepare(this.#deps.network, name, 0, [])
    this.#deps.pins.setPins(`${PUBLICATION_PIN}${key}`, [])
  }

  #closeSource(name: string, why: string): void {
    this.#sources.get(name)?.close(new AgentError('taken', `stopped serving ${name}: it was ${why}`))
    this.#sources.delete(name)
  }

  /** The same content may be published under another name, too. */
  #unprovide({ cid }: ArtifactBody): void {
    const stays = this.#deps.artifacts.shares(cid.toString())
    if (!stays) this.#deps.providers?.withdraw(cid.toString())
  }
}

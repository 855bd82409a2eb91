/**
 * The Nix keys that the members of a closed network announce (`cache-key` in protocols/records/spec.md). Others pass a member's builds on long
 * after its artifacts and store filter have gone, so its key has a record of its own.
 *
 * This node announces its key only once it has offered store paths in the network: the key also signs all that it verifies for the local Nix.
 */

import { CACHE_KEY, type CacheKeyBody, cacheKeyIn } from '../../../../protocols/records/cache-key.ts'
import { FILTER_KIND } from '../../../../protocols/records/filter.ts'
import { LEASE_MS_MAX, type SignedRecord } from '../../../../protocols/records/record.ts'
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { RecordView } from '../../../engine/catalog/record-view.ts'
import type { Change, Records } from '../../../engine/catalog/records.ts'
import { Renewer } from '../../../engine/catalog/renewer.ts'
import { peerIdOf } from '../../../engine/credentials/keys/peer-id.ts'
import { ARTIFACT_KIND } from '../../artifacts/artifacts.ts'

type Options = {
  records: Records
  /** This node's key, as `name:base64`. */
  signer: string
  /** Whether this node has Nix artifacts in the network at the start. */
  hasArtifacts: boolean
  log: Log
}

type Announced = { publisher: Uint8Array; signers: string[] }

export class AnnouncedKeys implements Disposable {
  readonly #options: Options
  readonly #keys: RecordView<Announced>
  readonly #stack = new DisposableStack()
  #hasOffered: boolean

  constructor(options: Options) {
    const { records, hasArtifacts, log } = options
    this.#options = options
    this.#hasOffered = hasArtifacts || records.ownNames(FILTER_KIND).length > 0
    this.#keys = this.#stack.use(new RecordView(records, CACHE_KEY, announcedIn))
    this.#stack.defer(records.onChange((changes) => this.#apply(changes)))
    this.#announce()
    this.#stack.use(Renewer.start({ records, leases: { [CACHE_KEY.kind]: LEASE_MS_MAX }, log }))
  }

  /** The announced keys, and the `listed` ones of members that announce none. Old artifacts must not keep a replaced key trusted. */
  signers(listed: readonly Announced[]): Announced[] {
    const keys = this.#keys.named(CACHE_KEY.name)
    return [...keys.values(), ...listed.filter(({ publisher }) => !keys.has(peerIdOf(publisher)))]
  }

  [Symbol.dispose](): void {
    this.#stack.dispose()
  }

  #apply(changes: readonly Change[]): void {
    const own = changes.filter(({ cause, kind }) => cause === 'put' && kind !== CACHE_KEY.kind)
    this.#hasOffered ||= own.some(offersPaths)
    // Presence is renewed regularly, so this also retries after a failure, and replaces an old key that has come back after a restore.
    if (own.length > 0) this.#announce()
  }

  #announce(): void {
    const { records, signer, log } = this.#options
    try {
      const own = cacheKeyIn(records.ownAt(CACHE_KEY.kind, CACHE_KEY.name)?.body)
      const isListed = this.#keys.named(CACHE_KEY.name).has(peerIdOf(records.publisher))
      const isNeeded = this.#hasOffered || own !== undefined || isListed
      if (isNeeded && own !== signer)
        records.put({ ...CACHE_KEY, body: { v: 1, signer } satisfies CacheKeyBody, leaseMs: LEASE_MS_MAX })
    } catch (error) {
      log.warn({ reason: reasonOf(error) }, 'nix.key_announce_failed')
    }
  }
}

function announcedIn({ publisher, body }: SignedRecord): Announced | undefined {
  const signer = cacheKeyIn(body)
  return signer === undefined ? undefined : { publisher: Uint8Array.from(publisher), signers: [signer] }
}

function offersPaths({ kind, record }: Change): boolean {
  if (record === undefined || record.deleted) return false
  return kind === FILTER_KIND || (kind === ARTIFACT_KIND && (record.body as { type: string }).type === 'nix')
}

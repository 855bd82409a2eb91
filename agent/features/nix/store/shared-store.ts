/** The local Nix store as a source of blobs: which paths are shared in which networks, how peers learn of them, and how they are served. */

import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { FILTER_KIND } from '../../../../protocols/records/filter.ts'
import { OPEN_NETWORK_ID } from '../../../engine/content/publication-key.ts'
import type { Blobs } from '../../../engine/content/store/blobs.ts'
import type { Context } from '../../../engine/context.ts'
import type { AdmissionControl } from '../../../engine/networks/admission-control.ts'
import type { Network } from '../../../engine/networks/network.ts'
import type { Check, Warning } from '../../../tools/api/schemas.ts'
import type { DaemonConfig } from '../../../tools/config/common-keys.ts'
import type { CallerRules } from '../../../tools/http/caller.ts'
import { CacheKey } from '../formats/signing.ts'
import type { NixConfig } from '../keys.ts'
import { HeldPaths } from '../serve/held-paths.ts'
import { TrustedKeys } from '../trust/trust.ts'
import { shareWarnings, storeCheck } from '../warnings.ts'
import { NarSource } from './nar-source.ts'
import { NixStore } from './nix-store.ts'
import { FILTER_LEASE_MS, StoreFilter } from './store-filter.ts'
import { StoreIndex } from './store-index.ts'
import { type CachedPaths, StorePaths } from './store-paths.ts'
import { StoreRules } from './store-rules.ts'
import { StoreShares } from './store-shares.ts'
import { StoreSource } from './store-source.ts'

export class SharedStore {
  readonly store: NixStore
  readonly cacheKey: CacheKey
  readonly trust: TrustedKeys
  /** The paths of published closures. */
  readonly published: NarSource
  /** The store paths of the NARs in the blob store. */
  readonly held: HeldPaths
  readonly shares: StoreShares
  readonly index: StoreIndex
  readonly source: StoreSource
  readonly paths: StorePaths
  readonly #filter: StoreFilter
  #rules: StoreRules
  #following: Promise<void> = Promise.resolve()

  constructor(
    { config, state, db, log, stack }: Context<NixConfig & DaemonConfig>,
    access: Pick<AdmissionControl, 'mayFetch'>,
    { users, isNamePublic }: { users: CallerRules; isNamePublic: boolean },
  ) {
    // Strangers see the key's name in what is published in the open network.
    const cacheKey = CacheKey.loadOrMake(state.file('cache.key'), isNamePublic ? config.name : 'node')
    this.cacheKey = cacheKey
    this.trust = new TrustedKeys(db, cacheKey.publicKey, config.trustedKeys, config.requireSignatures)
    this.#rules = StoreRules.with(config.privatePaths)
    this.store = NixStore.ofMachine(process.env, users)
    this.published = new NarSource({ db, store: this.store, log })
    this.held = new HeldPaths(db, this.store.directory)
    this.shares = new StoreShares(db)
    const { store, shares } = this
    this.index = stack.use(new StoreIndex({ store, rules: this.#rules, log }))
    const { index } = this
    this.source = new StoreSource({ index, shares, log })
    this.paths = stack.use(
      new StorePaths({
        index,
        isShared: (network) => shares.modeOf(network) === 'store',
        rules: () => this.#rules,
        storeDirectory: store.directory,
        key: cacheKey,
        trusted: () => this.trust.list(),
        mayFetch: (peerId, network) => access.mayFetch(peerId, network),
        log,
      }),
    )
    this.#filter = stack.use(new StoreFilter({ index, shares, signer: cacheKey.publicKey.text, log }))
    stack.defer(shares.onChange(() => this.#follow()))
    stack.defer(() => this.#following)
    this.#follow()
  }

  /** Where a blob is looked for: in published paths, then in the blob store, then in the rest of the Nix store. */
  around(blobs: Blobs) {
    return [this.published, blobs, this.source]
  }

  /** Answers and sends path queries in a network, and announces what this node shares there. */
  async join(network: Network, stack: AsyncDisposableStack, blobs: Pick<Blobs, 'networksOf'>): Promise<void> {
    const cached: CachedPaths = (hashPart) => {
      const info = this.held.sharedIn(network.id, hashPart)
      return info && blobs.networksOf(info.narHash).has(network.id) ? info : undefined
    }
    stack.use(await this.paths.serve(network.id, network.streams, network.id === OPEN_NETWORK_ID ? undefined : cached))
    stack.use(this.#filter.join(network.id, network.records))
    stack.use(network.renew(FILTER_KIND, FILTER_LEASE_MS))
  }

  /** The store path of a NAR that is served straight from the Nix store. */
  pathOf(digest: Digest): string | undefined {
    return this.published.pathOf(digest) ?? this.source.pathOf(digest)
  }

  /** The number of shared paths: those of the whole store where it is shared, or else the published ones. */
  get sharedCount(): number {
    return this.pathCount ?? this.published.pathCount
  }

  /** Replaces the patterns of private paths. */
  configure(privatePaths: readonly string[]): void {
    this.#rules = StoreRules.with(privatePaths)
    this.index.setRules(this.#rules)
  }

  /** The number of shared store paths; undefined if the store is not shared or has not been read yet. */
  get pathCount(): number | undefined {
    return this.shares.networks().size > 0 && this.index.isReady ? this.index.pathCount : undefined
  }

  warnings(): Warning[] {
    const { shares, store } = this
    const { refusal } = store
    if (refusal && this.#isWanted) return [{ code: 'nix.store-ignored', ...refusal }]
    return shareWarnings({
      isOpen: shares.modeOf(OPEN_NETWORK_ID) === 'store',
      isSharing: shares.networks().size > 0,
      hasStore: store.isInstalled,
      failure: this.#filter.failure,
    })
  }

  checks(): Check[] {
    const { isInstalled, refusal } = this.store
    return refusal && this.#isWanted ? [] : [storeCheck(isInstalled, refusal)]
  }

  /** Otherwise an ignored store is no reason for a warning. */
  get #isWanted(): boolean {
    return this.shares.networks().size > 0 || this.published.pathCount > 0
  }

  /** Watches the store only while it is shared. Changes are applied one at a time. */
  #follow(): void {
    this.#following = this.#following.then(async () => {
      if (this.shares.networks().size > 0) this.index.start()
      else {
        await this.index.stop()
        this.source.clear()
      }
    })
  }
}

/**
 * Ends the trust in a key from `agent trust add` when the member that announced it is revoked, or a thief could go on supplying builds. The
 * owners are saved, because a revocation takes the announcement with it.
 */
import { CACHE_KEY, cacheKeyIn } from '../../../../protocols/records/cache-key.ts'
import { reasonOf } from '../../../base/error.ts'
import type { ClosedNetwork } from '../../../engine/networks/closed-network.ts'
import { migrate } from '../../../engine/state/database.ts'
import type { TrustedKeys } from './trust.ts'

/** In the network's database. `key` is without its name, which anyone can change. */
const SCHEMA = [
  'CREATE TABLE nix_key_owners (key TEXT NOT NULL, member BLOB NOT NULL, PRIMARY KEY (key, member)) STRICT, WITHOUT ROWID',
]

type Network = Pick<ClosedNetwork, 'db' | 'records' | 'membership' | 'log'>

export class KeyOwners implements Disposable {
  readonly #network: Network
  readonly #trust: Pick<TrustedKeys, 'list' | 'remove'>
  readonly #stack = new DisposableStack()

  constructor(network: Network, trust: Pick<TrustedKeys, 'list' | 'remove'>) {
    const { db, records, membership } = network
    migrate(db, 'nix-key-owners', SCHEMA)
    this.#network = network
    this.#trust = trust
    this.#stack.defer(
      records.onChange(
        (changes) => changes.some(({ kind, record }) => kind === CACHE_KEY.kind && record) && this.review(),
      ),
    )
    this.#stack.defer(membership.onChange((what) => what === 'revocations' && this.review()))
    this.review()
  }

  /** Call after adding a key. Never throws: after a failure, the next change or start tries again. */
  review(): void {
    const { db, records, membership, log } = this.#network
    const added = this.#trust.list().filter(({ origin }) => origin === 'added')
    if (added.length === 0) return
    try {
      const bare = new Set(added.map(({ key }) => bareOf(key)))
      const announced = records
        .list(CACHE_KEY.kind, CACHE_KEY.name)
        .map(({ publisher, body }) => ({ publisher, key: bareOf(cacheKeyIn(body) ?? '') }))
        .filter(({ key }) => bare.has(key))
      for (const { key, publisher } of announced.toArray())
        db.prepare('INSERT OR IGNORE INTO nix_key_owners VALUES (?, ?)').run(key, publisher)
      const owners = db.prepare('SELECT * FROM nix_key_owners').all() as { key: string; member: Uint8Array }[]
      for (const { key, member } of owners.filter((one) => membership.revocations.isRevoked(one.member))) {
        for (const one of this.#trust.list().filter((each) => each.origin === 'added' && bareOf(each.key) === key)) {
          this.#trust.remove(one.key)
          log.warn({ key: one.key }, 'nix.key_distrusted')
        }
        // The user may decide to add it again.
        db.prepare('DELETE FROM nix_key_owners WHERE key = ? AND member = ?').run(key, member)
      }
    } catch (error) {
      log.warn({ reason: reasonOf(error) }, 'nix.key_review_failed')
    }
  }

  [Symbol.dispose](): void {
    this.#stack.dispose()
  }
}

function bareOf(key: string): string {
  return key.slice(key.indexOf(':') + 1)
}

/**
 * The labels that members have had. A delegate can remove a label for a moment and replace the certificate that showed it, so checks that get
 * looser when a member lacks a grant count it until the root key ends it.
 *
 * Known gap: a label that a delegate has yet to assign is not foreseen, so a delegate with `run:exec` should not assign
 * the labels by which apps reach services.
 */
import { hexOf } from '../../../../protocols/hex.ts'
import type { LabelChanges, Labels } from '../../../../protocols/membership/labels.ts'
import { LABELS_MAX } from '../../../../protocols/membership/words.ts'
import { type Database, durably, migrate } from '../../state/database.ts'
import type { Membership } from '../membership.ts'
import type { Seen } from '../names/given-names.ts'
import { remaining } from './copied-claims.ts'

/** Per key. The earliest stay, so a delegate cannot push out those of the invitation. Later assignments are usually in statements too. */
const PAIRS_MAX = 2 * LABELS_MAX
/** Per network, at up to 3 KB each. An issuer that invents members evicts the oldest instead of filling the disk. */
const KEYS_MAX = 20_000

/** Runs after the Networks migrations. `pairs` holds each `KEY=VALUE`, separated by spaces. */
const SCHEMA = [
  `CREATE TABLE former_labels (
     network TEXT NOT NULL REFERENCES networks (id) ON DELETE CASCADE,
     key TEXT NOT NULL,
     pairs TEXT NOT NULL,
     UNIQUE (network, key)
   ) STRICT;
   CREATE INDEX former_labels_by_age ON former_labels (network);`,
]

export class FormerLabels {
  readonly #db: Database

  constructor(db: Database) {
    migrate(db, 'former-labels', SCHEMA)
    this.#db = db
  }

  /** Records the labels in these members' certificates, writing only changes. */
  note(network: string, members: readonly Seen[]): void {
    const rows = members.flatMap(({ key, chain }) => {
      const shown = pairsOf(chain?.statement.labels)
      if (shown.length === 0) return []
      const known = this.#certified(network, key)
      const pairs = [...new Set([...known, ...shown])].slice(0, PAIRS_MAX)
      return pairs.length > known.length ? { key, pairs } : []
    })
    if (rows.length === 0) return
    durably(this.#db, () => {
      const put = this.#db.prepare('INSERT OR REPLACE INTO former_labels VALUES (?, ?, ?)')
      for (const { key, pairs } of rows) put.run(network, hexOf(key), pairs.join(' '))
      this.#db
        .prepare(
          `DELETE FROM former_labels WHERE network = $network AND rowid <=
             (SELECT rowid FROM former_labels WHERE network = $network ORDER BY rowid DESC LIMIT 1 OFFSET ${KEYS_MAX})`,
        )
        .run({ network })
    })
  }

  /** Each `KEY=VALUE` that a certificate or a statement gave the member, and that the root key has not ended since. */
  of({ id, revocations }: Membership, { key, labels }: { key: Uint8Array; labels: Labels }): Set<string> {
    const pairs = new Set([...this.#certified(id, key), ...pairsOf(labels)])
    for (const { statement, delegation } of revocations.statedFor(key).toReversed()) {
      if (delegation === undefined) {
        const changes = statement.ends && { ...statement.ends, ...statement.labels }
        for (const pair of pairs) if (changes === undefined || isEnded(pair, changes)) pairs.delete(pair)
      }
      for (const pair of pairsOf(statement.labels)) pairs.add(pair)
    }
    return pairs
  }

  /**
   * A certificate's labels, with those that a delegate with `names` has stated and that an earlier certificate had, or may have had. They count again if the
   * member presents that one. None replaces a value that counts now.
   */
  withRestated(membership: Membership, key: Uint8Array, { name, labels }: { name: string; labels: Labels }): Labels {
    const limited = membership.revocations.statedFor(key).filter(({ delegation }) => delegation?.names !== undefined)
    if (limited.length === 0) return labels
    const certified = new Set(this.#certified(membership.id, key))
    const stated = limited.flatMap(({ statement }) => Object.entries(statement.labels ?? {}))
    const known = stated.filter(
      ([label, value], nth) => certified.has(`${label}=${value}`) || (certified.size >= PAIRS_MAX && nth < PAIRS_MAX),
    )
    return { ...labels, ...Object.fromEntries(known.toReversed()), ...remaining(membership, key, labels, name) }
  }

  #certified(network: string, key: Uint8Array): string[] {
    const row = this.#db
      .prepare('SELECT pairs FROM former_labels WHERE network = ? AND key = ?')
      .get(network, hexOf(key))
    return row === undefined ? [] : (row.pairs as string).split(' ')
  }
}

function pairsOf(labels: Labels = {}): string[] {
  return Object.entries(labels).map(([label, value]) => `${label}=${value}`)
}

function isEnded(pair: string, changes: LabelChanges): boolean {
  const [label = '', value] = pair.split('=')
  return Object.hasOwn(changes, label) && changes[label] !== value
}

/**
 * Keeps a delegate's removals of members and labels from ending unnoticed. When the root narrows or revokes a delegate, it can exempt only the
 * statements that it has received, and voids the rest. The delegate signs those again if it still may. Until then they are reported as lost,
 * there, on nodes with the root key, and on the one that ended the delegate.
 *
 * A delegate signs again only what was made on this node, since a thief may have signed with a copy of its key, and never gives a label that way.
 *
 * Known gap: assignments and policies are not repeated, so a label that the delegate gave without the root's knowledge
 * must be given again.
 */
import { hexOf } from '../../../../protocols/hex.ts'
import { isKept } from '../../../../protocols/membership/endings.ts'
import { DELEGATE_ENDS_MAX } from '../../../../protocols/membership/labels.ts'
import {
  delegatedAt,
  heedMark,
  isEnding,
  issueRevocation,
  type Revocation,
  type Revocations,
} from '../../../../protocols/membership/revocation.ts'
import type { RevocationFields } from '../../../../protocols/membership/revocation-fields.ts'
import { sameBytes } from '../../../../protocols/membership/statement.ts'
import { LABELS_MAX } from '../../../../protocols/membership/words.ts'
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { type Database, durably, migrate } from '../../state/database.ts'
import type { Membership } from '../membership.ts'
import { boundTo } from './exemptions.ts'

/** After this long, the user has decided against a lost removal: the warning ends, and a new delegation does not bring it back. */
export const LOST_DAYS_MAX = 30
const LOST_MS_MAX = LOST_DAYS_MAX * 24 * 3_600_000
/** Without new revocations, the lost ones change only by growing too old. */
const REMEMBERED_MS_MAX = 3_600_000

/** Runs after the Networks migrations. At most one row per revocation, so REVOCATIONS_PER_DELEGATE_MAX limits it. */
const SCHEMA = [
  `CREATE TABLE removals (
     network TEXT NOT NULL REFERENCES networks (id) ON DELETE CASCADE,
     id TEXT NOT NULL,
     is_own INTEGER NOT NULL,
     voided_ms INTEGER,
     PRIMARY KEY (network, id)
   ) STRICT;`,
]

/** What one delegate took from one key, and no statement in force does. */
export type LostRemoval = {
  readonly key: Uint8Array
  readonly issuer: Uint8Array
  /** Labels that should have ended, as many as one command can remove. Empty if the member itself should have. */
  readonly labels: readonly string[]
  /** The statements that would restore it, in order. */
  readonly again: readonly Unsigned[]
}

type Unsigned = Omit<RevocationFields, 'v' | 'network' | 'issuer'>
/** Ends a label's older values, except the spared one. */
type LabelEnd = { label: string; spared: string | null; issued: number }

export class Removals {
  readonly #db: Database
  readonly #now: () => number
  /** Every status asks, and a thief can leave thousands. `count` is that of the revocations at the time. */
  readonly #lost = new WeakMap<Membership, { count: number; atMs: number; lost: LostRemoval[] }>()

  constructor(db: Database, now: () => number) {
    migrate(db, 'removals', SCHEMA)
    this.#db = db
    this.#now = now
  }

  /** Call before applying a revocation that this node has signed as a delegate, or that ends a delegate. */
  noteOwn({ id }: Membership, { statement }: Revocation): void {
    durably(this.#db, () =>
      this.#db.prepare('INSERT OR REPLACE INTO removals VALUES (?, ?, 1, NULL)').run(id, hexOf(statement.id)),
    )
  }

  /** Notices voided removals, and signs this node's own again, until disposed. */
  follow(membership: Membership, log: Log, isFromBackup = () => false): Disposable {
    const { revocations } = membership
    let seen = revocations.count
    const look = (areRightsNew: boolean) => {
      const arrived = revocations.since(seen)
      seen = revocations.count
      try {
        const endings = arrived.filter(isEnding)
        const voided = arrived.filter((one) => revocations.isVoid(one))
        const isWatched = (key: Uint8Array) =>
          membership.rootKey !== 'absent' || revocations.endingsOf(key).some((one) => this.#isOwn(membership, one))
        this.#noteVoided(
          membership,
          voided.filter(({ statement }) => isWatched(statement.issuer)),
        )
        // What this node voided itself was undone on purpose. A restored delegate has forgotten which statements it made.
        for (const {
          statement: { key },
        } of endings.filter((one) => !this.#isOwn(membership, one)))
          if (isWatched(key) || (sameBytes(key, membership.self.key) && isFromBackup()))
            this.#noteVoided(membership, revocations.signedBy(key))
        if (areRightsNew || endings.length > 0) this.#signAgain(membership, log)
      } catch (error) {
        // Probably a full disk.
        log.warn({ reason: reasonOf(error) }, 'removal.repeat_failed')
      }
    }
    look(true)
    return { [Symbol.dispose]: membership.onChange((what) => look(what === 'rights')) }
  }

  lost(membership: Membership): readonly LostRemoval[] {
    const count = membership.revocations.count
    const known = this.#lost.get(membership)
    if (known?.count === count && Math.abs(this.#now() - known.atMs) < REMEMBERED_MS_MAX) return known.lost
    // A node cannot revoke itself.
    const lost = lostAmong(membership.revocations, this.#noted(membership, 'all')).filter(
      ({ key, labels }) => labels.length > 0 || !sameBytes(key, membership.self.key),
    )
    this.#lost.set(membership, { count, atMs: this.#now(), lost })
    return lost
  }

  #signAgain(membership: Membership, log: Log): void {
    const own = this.#noted(membership, 'own')
    this.#noteVoided(membership, own)
    // Members go first, since a delegate may sign only so many revocations.
    const lost = lostAmong(membership.revocations, own).sort((a, b) => a.labels.length - b.labels.length)
    for (const fields of lost.flatMap(({ again }) => again))
      try {
        if (this.#repeat(membership, fields)) log.info({ scope: fields.scope }, 'removal.repeated')
      } catch (error) {
        log.warn({ reason: reasonOf(error) }, 'removal.repeat_failed')
      }
  }

  /** Returns false if this node may no longer sign it. */
  #repeat(membership: Membership, fields: Unsigned): boolean {
    const { ends } = fields
    // The root key never signs for a delegate.
    const by = membership
      .ways('revoke')
      .find(({ delegation }) => delegation !== undefined && (ends === undefined || delegation.may.includes('issue')))
    if (by?.delegation === undefined) return false
    const { signer, delegation } = by
    const earliest = Math.max(delegation.notBefore, membership.revocations.narrowedAt(signer.publicKey))
    if (earliest >= delegation.notAfter) return false
    // As early as possible, so that later changes stay in force.
    const issued = Math.min(Math.max(fields.issued, earliest), delegation.notAfter - 1)
    const delegated = ends && boundTo(delegation, issued, this.#now())
    const revocation = issueRevocation(
      { ...fields, network: membership.network, issued, delegated },
      signer,
      delegation,
    )
    this.noteOwn(membership, revocation)
    membership.takeRevocation(revocation.bytes, { isOwn: true })
    return true
  }

  #noteVoided(membership: Membership, some: readonly Revocation[]): void {
    const { id, revocations } = membership
    this.#lost.delete(membership)
    for (const { statement } of some.filter((one) => revocations.isVoid(one)))
      this.#db
        .prepare(
          `INSERT INTO removals VALUES (?, ?, 0, ?)
           ON CONFLICT (network, id) DO UPDATE SET voided_ms = excluded.voided_ms WHERE voided_ms IS NULL`,
        )
        .run(id, hexOf(statement.id), this.#now())
  }

  #isOwn({ id }: Membership, { statement }: Revocation): boolean {
    const row = this.#db.prepare('SELECT 1 FROM removals WHERE network = ? AND id = ? AND is_own')
    return row.get(id, hexOf(statement.id)) !== undefined
  }

  #noted({ id, revocations }: Membership, which: 'own' | 'all'): Revocation[] {
    const rows = this.#db
      .prepare('SELECT id FROM removals WHERE network = ? AND is_own >= ? AND (voided_ms IS NULL OR voided_ms > ?)')
      .all(id, Number(which === 'own'), this.#now() - LOST_MS_MAX)
    const ids = new Set(rows.map((row) => row.id))
    return ids.size === 0 ? [] : revocations.list().filter(({ statement }) => ids.has(hexOf(statement.id)))
  }
}

function lostAmong(revocations: Revocations, noted: readonly Revocation[]): LostRemoval[] {
  const voided = noted.filter((one) => revocations.isVoid(one))
  if (voided.length === 0) return []
  const isUndone = (one: Revocation) =>
    revocations
      .endingsOf(one.statement.issuer)
      .some(
        (ending) =>
          (delegatedAt(one) < (ending.statement.delegatedBefore ?? Number.POSITIVE_INFINITY) ||
            one.statement.issued < ending.statement.issued) &&
          isKept(ending, one.statement.key),
      )
  voided.sort(({ statement: a }, { statement: b }) => a.issued - b.issued || Buffer.compare(a.id, b.id))
  const groups = Map.groupBy(voided, ({ statement }) => `${hexOf(statement.issuer)} ${hexOf(statement.key)}`)
  return [...groups.values()].flatMap((all): LostRemoval | [] => {
    const { key, issuer } = (all[0] as Revocation).statement
    // Another delegate's statement may do less, or end before this one would have.
    const settles = ({ statement, delegation }: Revocation) =>
      delegation === undefined || sameBytes(statement.issuer, issuer)
    const standing = revocations.asMember(key).filter(settles)
    if (standing.some(({ delegation }) => delegation === undefined)) return []
    const { member = [], certificates = [], labels = [] } = Object.groupBy(all, ({ statement }) => statement.scope)
    const revoked = standing.length > 0 ? [] : member.filter((one) => !isUndone(one)).slice(0, 1)
    if (standing.length + revoked.length > 0) {
      // A later one may have kept fewer members than the one that survived.
      const marks = new Set(
        revocations
          .ofCertificates(key)
          .filter(settles)
          .map((one) => hexOf(heedMark(one))),
      )
      const missing = [...certificates.filter((one) => !marks.has(hexOf(heedMark(one)))), ...revoked]
      if (missing.length === 0) return []
      const again = missing.map(({ statement: { scope, keeps, reason, issued } }) => {
        return { key, scope, keeps, reason, issued }
      })
      return { key, issuer, labels: [], again }
    }
    const lost = lostLabels(labels, revocations.statedFor(key).filter(settles))
    if (lost.length === 0) return []
    const named = [...new Set(lost.map(({ label }) => label))]
    return { key, issuer, labels: named.slice(0, LABELS_MAX), again: [...statementsFor(key, lost)] }
  })
}

/** What `voided` (oldest first) has ended, unless a statement in force has since repeated it, or the root key has assigned the label. */
function lostLabels(voided: readonly Revocation[], inForce: readonly Revocation[]): LabelEnd[] {
  const lost = new Map<string, LabelEnd[]>()
  for (const { ends, labels = {}, issued } of voided.map(({ statement }) => statement))
    for (const [label, spared] of Object.entries({ ...ends, ...labels })) {
      // A void assignment only spares its value, which does not bring it back. Two ends that differ leave none, so they cover all older ones.
      const earlier = spared === null ? undefined : lost.get(label)?.findLast((one) => one.spared !== spared)
      lost.set(label, [...(earlier ? [earlier] : []), { label, spared, issued }])
    }
  for (const { statement, delegation } of inForce) {
    const { ends, labels = {}, issued } = statement
    // Without `ends`, it is about all labels.
    for (const label of ends === undefined ? lost.keys() : Object.keys({ ...ends, ...labels })) {
      const isListed = Object.hasOwn(labels, label)
      // A statement of all labels may just repeat this one. A delegate's assignment can end, and the removal must then still hold.
      const isAssigned = isListed && ends !== undefined && delegation === undefined
      const left = isListed ? labels[label] : ends?.[label]
      const isCovered = (one: LabelEnd) => issued >= one.issued && (isAssigned || (left ?? one.spared) === one.spared)
      const uncovered = lost.get(label)?.filter((one) => !isCovered(one)) ?? []
      if (uncovered.length > 0) lost.set(label, uncovered)
      else lost.delete(label)
    }
  }
  return [...lost.values()].flat()
}

/** Each is small enough for a delegate to sign. */
function* statementsFor(key: Uint8Array, lost: readonly LabelEnd[]): Generator<Unsigned> {
  for (const [issued, some] of Map.groupBy(lost, (one) => one.issued)) {
    const ends = new Map<string, string | null>()
    for (const { label, spared } of some) ends.set(label, ends.has(label) ? null : spared)
    for (const left = [...ends]; left.length > 0;)
      yield { key, scope: 'labels', labels: {}, ends: Object.fromEntries(left.splice(0, DELEGATE_ENDS_MAX)), issued }
  }
}

/** What one of the root's revocations does to the statements that its key has signed: it voids, keeps or marks each. See spec.md. */
import { hash } from 'node:crypto'
import { hexOf } from '../hex.ts'
import type { Endorsed, Signed } from './certificate.ts'
import { type Exemptions, ID_BYTES, type RevocationFields } from './revocation-fields.ts'

type Revocation = Endorsed<RevocationFields>

/** A root revocation that voids a key's statements. */
export type Ending = Omit<Exemptions, 'keeps'> & { readonly kept: ReadonlySet<string>; readonly by: Revocation }

export function endingOf(by: Revocation): Ending {
  const { issuedAfter, delegatedBefore } = by.statement
  return { issuedAfter, delegatedBefore, kept: keptBy(by), by }
}

export function voids(
  { issuedAfter = -1, delegatedBefore, kept, by }: Ending,
  { statement, delegation }: Signed,
): boolean {
  // A narrower delegation is backdated, and anyone can attach it to an earlier policy or revocation. Renewed certificates move to it on purpose.
  const isDated = 'grants' in statement || 'scope' in statement
  const isSuperseded = delegatedBefore === undefined || (delegation?.issued ?? 0) < delegatedBefore
  return (
    statement.issued > issuedAfter &&
    (isSuperseded || (isDated && statement.issued < by.statement.issued)) &&
    !kept.has(hexOf(statement.id))
  )
}

/** By a decoded statement's id, since every merge of labels asks again. */
const idMarks = new WeakMap<Uint8Array, string>()

/** Whether one of them says that the statement goes on removing labels. */
export function marks(endings: readonly Ending[], { statement: { id } }: Signed): boolean {
  if (endings.length === 0) return false
  const mark = idMarks.get(id) ?? hexOf(keptMark(id))
  idMarks.set(id, mark)
  return endings.some(({ kept }) => kept.has(mark))
}

/** Whether the revocation lists this id or key in `keeps`. */
export function isKept(revocation: Revocation, id: Uint8Array): boolean {
  return keptBy(revocation).has(hexOf(id))
}

const keptSets = new WeakMap<Revocation['statement'], ReadonlySet<string>>()

/** `keeps` in hexadecimal. It is split once. */
function keptBy({ statement }: Revocation): ReadonlySet<string> {
  const known = keptSets.get(statement)
  if (known !== undefined) return known
  const { keeps = new Uint8Array() } = statement
  const ids = Array.from({ length: keeps.byteLength / ID_BYTES }, (_, nth) =>
    hexOf(keeps.subarray(nth * ID_BYTES, (nth + 1) * ID_BYTES)),
  )
  const kept = new Set(ids)
  keptSets.set(statement, kept)
  return kept
}

/**
 * In the root's `keeps`, a key's mark stands for a kept member, where the key itself means that a revocation of it was undone. The mark of a
 * statement's id says that it goes on removing labels, but gives none.
 */
export function keptMark(key: Uint8Array): Uint8Array {
  return hash('sha256', Buffer.concat([Buffer.from('undernet/kept/1\0'), key]), 'buffer')
}

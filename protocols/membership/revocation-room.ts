/** How many revocations a reader stores: of each delegate, and of a whole network. See spec.md. */
import { WireError } from '../error.ts'
import { hexOf } from '../hex.ts'
import type { Endorsed } from './certificate.ts'
import type { RevocationFields } from './revocation-fields.ts'
import { STATEMENT_BYTES_MAX, sameBytes } from './statement.ts'

/** Limits a delegate to about 10 MB of each member's memory: see `weightOf`. */
export const REVOCATIONS_PER_DELEGATE_MAX = 16_384
/** For the root, and for all delegates together: see `checkTotal`. */
export const REVOCATIONS_PER_NETWORK_MAX = 4 * REVOCATIONS_PER_DELEGATE_MAX
/** The step between the totals for different kinds of statement: see `#totalMaxFor`. */
const RESERVE = REVOCATIONS_PER_NETWORK_MAX / 4
/** Of one key by the root, for each scope. Every statement of that key is compared with them all. */
export const ENDINGS_MAX = 64
/** Of one key by anybody, except for its labels. Every check of that key reads them all after each addition. */
export const REVOKERS_MAX = 256
/** A decoded delegation takes up to 16 times the memory of a small revocation, and a rename with its certificate 8 times. */
const WEIGHTS = { delegation: 16, rename: 8 }
/** Of one key by one delegate, for each scope but `labels`. Every certificate that names the key is compared with them all. */
export const REPEATS_MAX = 16

type Revocation = Endorsed<RevocationFields>
/** What the stored revocations say about one. See `Revocations`. */
type Judge = Record<'isVoid' | 'isEffective' | 'isKept', (one: Revocation) => boolean> & {
  by: (issuer: Uint8Array) => Revocation[]
}

export class RevocationRoom {
  readonly #judge: Judge
  /** The weight of each issuer's revocations: of all, and of those that are not void. An ending makes the latter unknown, since adding it up is slow. */
  readonly #perIssuer = new Map<string, { all: number; live: number | undefined }>()
  readonly #total = { root: 0, delegates: 0 }
  /** The ids of those that were attached. */
  readonly #delegations = new Set<string>()

  constructor(judge: Judge) {
    this.#judge = judge
  }

  /** Call when a revocation is stored, or with -1 when a better copy replaces it. */
  weigh(revocation: Revocation, sign: 1 | -1): void {
    const issuer = hexOf(revocation.statement.issuer)
    const { all, live } = this.#perIssuer.get(issuer) ?? { all: 0, live: 0 }
    const weight = sign * weightOf(revocation.statement)
    const isUncounted = live === undefined || this.#judge.isVoid(revocation)
    this.#perIssuer.set(issuer, { all: all + weight, live: isUncounted ? live : live + weight })
    this.#total[revocation.delegation === undefined ? 'root' : 'delegates'] +=
      weight + this.#delegationWeight(revocation)
    if (revocation.delegation !== undefined) this.#delegations.add(hexOf(revocation.delegation.id))
  }

  /** Call when the root may have voided some of this key's revocations. */
  noteEnding(issuer: Uint8Array): void {
    const weights = this.#perIssuer.get(hexOf(issuer))
    if (weights) weights.live = undefined
  }

  isHalfFull(issuer: Uint8Array): boolean {
    return this.#liveWeight(issuer) >= REVOCATIONS_PER_DELEGATE_MAX / 2
  }

  /**
   * Void revocations take no room from those that count, or a thief could keep out what the delegate signed before. `ofKey` are those stored for the same key.
   *
   * @throws {WireError} `too-large`
   */
  checkDelegate(revocation: Revocation, ofKey: readonly Revocation[] = []): void {
    const { issuer, scope } = revocation.statement
    const isVoid = this.#judge.isVoid(revocation)
    if (!isVoid && this.#judge.isKept(revocation)) return
    const used = isVoid ? (this.#perIssuer.get(hexOf(issuer))?.all ?? 0) : this.#liveWeight(issuer)
    if (used + weightOf(revocation.statement) > REVOCATIONS_PER_DELEGATE_MAX)
      throw new WireError('too-large', `more than ${REVOCATIONS_PER_DELEGATE_MAX} revocations by one issuer`)
    const isRepeat = (other: Revocation) =>
      other.statement.scope === scope &&
      sameBytes(other.statement.issuer, issuer) &&
      (isVoid || !this.#judge.isVoid(other))
    if (ofKey.filter(isRepeat).length >= REPEATS_MAX)
      throw new WireError('too-large', `more than ${REPEATS_MAX} revocations of one key by one issuer`)
  }

  /** `ofKey` are the stored ones of the same key, at least those with the same scope. @throws {WireError} `too-large` */
  checkTotal(revocation: Revocation, ofKey: readonly Revocation[]): void {
    const { statement, delegation } = revocation
    this.#checkWeight(revocation, weightOf(statement) + this.#delegationWeight(revocation))
    if (delegation === undefined) {
      const isAlike = (one: Revocation) => one.delegation === undefined && one.statement.scope === statement.scope
      if (ofKey.filter(isAlike).length >= ENDINGS_MAX)
        throw new WireError('too-large', `more than ${ENDINGS_MAX} revocations of one key by the root key`)
      return
    }
    // As in the total, void ones leave room for those that count, and those for what the root keeps.
    const max = REVOKERS_MAX * (this.#judge.isVoid(revocation) ? 1 / 2 : this.#judge.isKept(revocation) ? 2 : 1)
    if (statement.scope !== 'labels' && ofKey.length >= max)
      throw new WireError('too-large', `more than ${max} revocations of one key`)
  }

  /** As `checkTotal`, for another copy of a stored one. Only its delegation takes room. */
  checkCopy(revocation: Revocation): void {
    const weight = this.#delegationWeight(revocation)
    if (weight > 0) this.#checkWeight(revocation, weight)
  }

  #checkWeight(revocation: Revocation, weight: number): void {
    const isRoots = revocation.delegation === undefined
    const max = this.#totalMaxFor(revocation)
    if (this.#total[isRoots ? 'root' : 'delegates'] + weight > max)
      throw new WireError('too-large', `more than ${max} revocations by ${isRoots ? 'the root key' : 'all delegates'}`)
  }

  /** Each counts once. */
  #delegationWeight({ delegation }: Revocation): number {
    return delegation === undefined || this.#delegations.has(hexOf(delegation.id)) ? 0 : WEIGHTS.delegation
  }

  /** The root's labels and renames leave room to revoke keys. Void statements leave room for those that count, and those for what the root keeps. */
  #totalMaxFor(one: Revocation): number {
    const { isEffective, isKept, isVoid } = this.#judge
    if (one.delegation === undefined)
      return REVOCATIONS_PER_NETWORK_MAX - (['labels', 'names'].includes(one.statement.scope) ? RESERVE : 0)
    if (!isEffective(one)) return RESERVE
    return REVOCATIONS_PER_NETWORK_MAX + (isKept(one) || isVoid(one) ? RESERVE : 0)
  }

  #liveWeight(issuer: Uint8Array): number {
    const weights = this.#perIssuer.get(hexOf(issuer))
    if (weights === undefined) return 0
    weights.live ??= this.#judge.by(issuer).reduce((sum, one) => sum + weightOf(one.statement), 0)
    return weights.live
  }
}

/** One for each KiB or for each label, since all of a key's labels are merged again whenever one changes. */
function weightOf({ bytes, labels, ends, names }: Revocation['statement']): number {
  if (names !== undefined) return WEIGHTS.rename + names.length
  return Math.max(Math.ceil(bytes.byteLength / STATEMENT_BYTES_MAX), Object.keys({ ...ends, ...labels }).length)
}

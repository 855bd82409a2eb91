/**
 * The names that the root key has taken from members, and the certificates that it gave them instead. An old certificate goes on proving membership,
 * so a member that was offline can return, but it no longer proves the name. See spec.md, "Names".
 */

import { WireError } from '../error.ts'
import { firstIndex } from '../first-index.ts'
import { hexOf } from '../hex.ts'
import { type Chain, decodeChain, type Endorsed, excessIn, type Member } from './certificate.ts'
import { invitedAs } from './name-origin.ts'
import type { RevocationFields } from './revocation-fields.ts'
import { type Statement, sameBytes } from './statement.ts'

type Change = Statement<RevocationFields>

/** The effect of all changes to one key's names. */
export type NameHistory = {
  readonly key: Uint8Array
  /** The date of its latest change. */
  readonly changedMs: number
  /** The names that a statement has taken from it. */
  readonly ended: ReadonlySet<string>
  /** The certificate of its latest rename. That certificate may have expired, and its name may have ended. */
  readonly chain: Chain | undefined
}

/** The latest changes decide, so adding one takes the same time however many there are. */
type Folded = { -readonly [Field in keyof NameHistory]: NameHistory[Field] } & {
  ended: Set<string>
  /** The change that `chain` is from. */
  renamed: Change | undefined
  /** For each name, the latest change that ends or gives it. */
  readonly latest: Map<string, Change>
}

/** @throws {WireError} `refused`; what `decodeChain` throws */
export function checkNameChange({ statement, delegation }: Endorsed<RevocationFields>): void {
  if (delegation !== undefined) throw new WireError('refused', 'only the root key can change a name')
  if (statement.chain === undefined) return
  const { subject, issuer } = decodeChain(statement.chain).statement
  if (!sameBytes(subject, statement.key) || !sameBytes(issuer, statement.issuer))
    throw new WireError('refused', 'the new certificate is for another key, or not from the root key')
}

/** Only the root key adds to these. The order of arrival makes no difference. */
export class NameChanges {
  readonly #byKey = new Map<string, Folded>()
  readonly #ended = new Map<string, Uint8Array>()
  /** For each name, the certificates of the renames that give it and still stand, latest last. */
  readonly #byName = new Map<string, Chain[]>()
  readonly #isRevoked: (chain: Chain) => boolean
  /** For each change in order of arrival, its key, and the key that may have got back the name which it gave up. */
  readonly #affected: Uint8Array[][] = []

  constructor(isRevoked: (chain: Chain) => boolean) {
    this.#isRevoked = isRevoked
  }

  /** Grows with every change. */
  get count(): number {
    return this.#affected.length
  }

  add(change: Change): void {
    const { key, names = [], issued } = change
    const history = this.#byKey.get(hexOf(key)) ?? emptyHistory(key)
    this.#byKey.set(hexOf(key), history)
    const before = standingChainOf(history)
    const chain = change.chain && decodeChain(change.chain)
    const given = chain?.statement.name
    for (const name of given === undefined ? names : [...names, given]) {
      if (!isLater(change, history.latest.get(name))) continue
      history.latest.set(name, change)
      if (name === given) history.ended.delete(name)
      else history.ended.add(name)
    }
    if (chain !== undefined && isLater(change, history.renamed)) Object.assign(history, { chain, renamed: change })
    history.changedMs = Math.max(history.changedMs, issued)
    this.#index(before, standingChainOf(history))
    for (const name of names) this.#ended.set(name, key)
    const heir = before && this.#byName.get(before.statement.name)?.at(-1)
    this.#affected.push(heir ? [key, heir.statement.subject] : [key])
  }

  of(key: Uint8Array): NameHistory | undefined {
    return this.#byKey.size === 0 ? undefined : this.#byKey.get(hexOf(key))
  }

  list(): NameHistory[] {
    return [...this.#byKey.values()]
  }

  /** The keys whose names may differ from what they were after the first `count` changes. */
  since(count: number): NameHistory[] {
    const keys = this.#affected.slice(count).flat()
    return [...new Set(keys.flatMap((key) => this.of(key) ?? []))]
  }

  /** The pattern within which the key chose its latest name; undefined if that was assigned, or no statement gives it one. */
  chosenWithin(key: Uint8Array): string | undefined {
    const chain = this.of(key)?.chain
    return chain && invitedAs(chain.statement)
  }

  /** Whether the name was ever taken from any key. People and programs may still mean that machine by it. */
  wasEnded(name: string): boolean {
    return this.#ended.has(name)
  }

  /** One of the keys that the name was taken from. */
  formerBearerOf(name: string): Uint8Array | undefined {
    return this.#ended.get(name)
  }

  /** The key that a rename gave the name to, until it is revoked. The signer may not have known the name's earlier bearers. */
  bearerOf(name: string): Uint8Array | undefined {
    const chain = this.#byName.get(name)?.at(-1)
    return chain && !this.#isRevoked(chain) ? chain.statement.subject : undefined
  }

  /** Whether the root key has taken the name from the key, or given it to another. */
  isFormer({ key, name }: Pick<Member, 'key' | 'name'>): boolean {
    const bearer = this.bearerOf(name)
    return bearer === undefined ? this.isTakenFrom({ key, name }) : !sameBytes(bearer, key)
  }

  /** Whether a statement about this key has ended the name. A rename takes all other names, since the member can hide a certificate. */
  isTakenFrom({ key, name }: Pick<Member, 'key' | 'name'>): boolean {
    const history = this.of(key)
    return history !== undefined && (history.ended.has(name) || (history.chain?.statement.name ?? name) !== name)
  }

  #index(before: Chain | undefined, after: Chain | undefined): void {
    if (before === after) return
    if (before !== undefined) {
      const rivals = this.#byName.get(before.statement.name) ?? []
      rivals.splice(placeAmong(rivals, before), 1)
    }
    if (after === undefined) return
    const rivals = this.#byName.get(after.statement.name) ?? []
    rivals.splice(placeAmong(rivals, after), 0, after)
    this.#byName.set(after.statement.name, rivals)
  }
}

function emptyHistory(key: Uint8Array): Folded {
  return { key, changedMs: 0, ended: new Set(), chain: undefined, renamed: undefined, latest: new Map() }
}

/** The certificate by which the root key assigned the key a name that has not ended. */
function standingChainOf({ chain, ended }: NameHistory): Chain | undefined {
  return chain && !ended.has(chain.statement.name) && invitedAs(chain.statement) === undefined ? chain : undefined
}

function placeAmong(rivals: readonly Chain[], chain: Chain): number {
  return firstIndex(rivals, ({ statement }) => compareDates(statement, chain.statement) >= 0)
}

function isLater(change: Change, other: Change | undefined): boolean {
  return other === undefined || compareDates(change, other) >= 0
}

function compareDates(a: Pick<Change, 'issued' | 'id'>, b: Pick<Change, 'issued' | 'id'>): number {
  return a.issued - b.issued || Buffer.compare(a.id, b.id)
}

/** Whether all who are behind the certificate may label a member of this name. The limits of those in `renews` are unknown. */
export function mayLabel({ statement, delegation }: Chain, name: string): boolean {
  if (statement.name === name) return true
  return statement.renews === undefined && (delegation && excessIn({ name, labels: {} }, delegation)) === undefined
}

/** The labels that a certificate keeps under the name of a rename. A delegate's do not move to a name that it may not assign. */
export function carriedOver(
  { chain, labels }: Pick<Member, 'chain' | 'labels'>,
  { statement }: Chain,
): Member['labels'] {
  if (mayLabel(chain, statement.name)) return labels
  return Object.fromEntries(Object.entries(labels).filter(([label, value]) => statement.labels[label] === value))
}

/**
 * The names that the root key has taken from members, and the certificates that it gave them instead. An old certificate goes on proving membership,
 * so a member that was offline can return, but it no longer proves the name. See spec.md, "Names".
 */

import { WireError } from '../error.ts'
import { hexOf } from '../hex.ts'
import { type Chain, decodeChain, type Endorsed, excessIn, type Member } from './certificate.ts'
import { invitedAs } from './name-origin.ts'
import type { RevocationFields } from './revocation-fields.ts'
import { type Statement, sameBytes } from './statement.ts'

type Change = Statement<RevocationFields>

/** The effect of all changes to one key's names. */
export type NameHistory = {
  readonly key: Uint8Array
  /** Oldest first. */
  readonly changes: readonly Change[]
  /** The names that a statement has taken from it. */
  readonly ended: ReadonlySet<string>
  /** The certificate of its latest rename. That certificate may have expired, and its name may have ended. */
  readonly chain: Chain | undefined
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
  readonly #byKey = new Map<string, NameHistory>()
  readonly #ended = new Map<string, Uint8Array>()
  /** For each name, the certificates of the renames that give it and still stand, latest first. */
  readonly #byName = new Map<string, Chain[]>()
  readonly #isRevoked: (chain: Chain) => boolean
  #count = 0

  constructor(isRevoked: (chain: Chain) => boolean) {
    this.#isRevoked = isRevoked
  }

  /** Grows with every change. */
  get count(): number {
    return this.#count
  }

  add(change: Change): void {
    const { key } = change
    const changes = [...(this.of(key)?.changes ?? []), change]
    changes.sort(compareDates)
    const ended = new Set<string>()
    let chain: Chain | undefined
    for (const { names = [], chain: bytes } of changes) {
      for (const name of names) ended.add(name)
      if (bytes === undefined) continue
      chain = decodeChain(bytes)
      ended.delete(chain.statement.name)
    }
    this.#index(this.of(key)?.chain, chain && !ended.has(chain.statement.name) ? chain : undefined)
    this.#byKey.set(hexOf(key), { key, changes, ended, chain })
    for (const name of change.names ?? []) this.#ended.set(name, key)
    this.#count++
  }

  of(key: Uint8Array): NameHistory | undefined {
    return this.#byKey.size === 0 ? undefined : this.#byKey.get(hexOf(key))
  }

  list(): NameHistory[] {
    return [...this.#byKey.values()]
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
    const [chain] = this.#byName.get(name) ?? []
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
    const rivalsOf = ({ statement: { name, subject } }: Chain) =>
      this.#byName.get(name)?.filter(({ statement }) => !sameBytes(statement.subject, subject)) ?? []
    if (before !== undefined) this.#byName.set(before.statement.name, rivalsOf(before))
    if (after === undefined || invitedAs(after.statement) !== undefined) return
    const all = [...rivalsOf(after), after].sort((a, b) => compareDates(b.statement, a.statement))
    this.#byName.set(after.statement.name, all)
  }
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

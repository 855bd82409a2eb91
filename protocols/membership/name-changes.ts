/**
 * The names that the root key has taken from members, and the certificates that it gave them instead. An old certificate goes on proving membership,
 * so a member that was offline can return, but it no longer proves the name. See spec.md, "Names".
 */
import { WireError } from '../error.ts'
import { hexOf } from '../hex.ts'
import { type Chain, decodeChain, type Endorsed, type Member } from './certificate.ts'
import type { RevocationFields } from './revocation-fields.ts'
import { type Statement, sameBytes } from './statement.ts'

type Change = Statement<RevocationFields>

/** The effect of all changes to one key's names. */
export type NameHistory = {
  readonly key: Uint8Array
  /** Oldest first. */
  readonly changes: readonly Change[]
  readonly former: ReadonlySet<string>
  /** The certificate with its new name, if it has one. It may have expired or ended. */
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
  #count = 0

  /** Grows with every change. */
  get count(): number {
    return this.#count
  }

  add(change: Change): void {
    const { key } = change
    const changes = [...(this.of(key)?.changes ?? []), change]
    changes.sort((a, b) => a.issued - b.issued || Buffer.compare(a.id, b.id))
    const former = new Set<string>()
    let chain: Chain | undefined
    for (const { names = [], chain: bytes } of changes) {
      for (const name of names) former.add(name)
      if (bytes === undefined) continue
      // The signer may not have known the previous rename.
      if (chain !== undefined) former.add(chain.statement.name)
      chain = decodeChain(bytes)
      former.delete(chain.statement.name)
    }
    if (chain !== undefined && former.has(chain.statement.name)) chain = undefined
    this.#byKey.set(hexOf(key), { key, changes, former, chain })
    this.#count++
  }

  of(key: Uint8Array): NameHistory | undefined {
    return this.#byKey.size === 0 ? undefined : this.#byKey.get(hexOf(key))
  }

  list(): NameHistory[] {
    return [...this.#byKey.values()]
  }

  /** Whether the root key has taken the name from the key, and not given it back. */
  isFormer({ key, name }: Pick<Member, 'key' | 'name'>): boolean {
    return this.of(key)?.former.has(name) ?? false
  }
}

/** Lets a restored node learn from the root key's later certificates which names it has moved since the backup. It would defend their old bearers otherwise. */

import { invitedAs, isNamedByRoot } from '../../protocols/membership/name-origin.ts'
import { sameBytes } from '../../protocols/membership/statement.ts'
import type { Seen } from './given-names.ts'
import { type Issuer, LIFETIME_MS } from './issuing.ts'
import type { Membership } from './membership.ts'

export function learnRenames(issuer: Issuer, membership: Membership, members: readonly Seen[]): void {
  const { names, formerNames } = issuer
  const { id } = membership
  for (const { key, chain } of members) {
    if (chain === undefined) continue
    const { name, issued } = chain.statement
    if (!isNamedByRoot(name, chain) || invitedAs(chain.statement) !== undefined || formerNames.has(id, { key, name }))
      continue
    const [oldName, oldKey] = [
      names.assignedTo(id, key),
      names.assigneeOf(id, name) ?? formerNames.list(id).findLast((one) => one.name === name)?.key,
    ]
    const outdated = [
      ...(oldName !== undefined && oldName !== name ? [{ key, name: oldName }] : []),
      ...(oldKey !== undefined && !sameBytes(oldKey, key) ? [{ key: oldKey, name }] : []),
    ]
    const isLater = (one: Seen) => issued > (issuer.certified(membership, one.key)?.chain.statement.issued ?? issued)
    if (outdated.length === 0 || !outdated.every(isLater)) continue
    for (const one of outdated) formerNames.add(id, { ...one, untilMs: issued + LIFETIME_MS })
    names.assign(id, { key, name }, { isRename: oldName !== undefined })
  }
}

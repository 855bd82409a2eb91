/**
 * Lets a restored node learn from the root key's later certificates which names it has moved since the backup. It would defend their old bearers otherwise.
 * Members choose which certificates they show and when they renew, so dates order only one key's own names. A name that two keys can show is neither's,
 * until the user decides.
 */

import type { Chain } from '../../protocols/membership/certificate.ts'
import { invitedAs, isNamedByRoot } from '../../protocols/membership/name-origin.ts'
import { sameBytes } from '../../protocols/membership/statement.ts'
import type { FormerNames } from './former-names.ts'
import type { GivenNames } from './given-names.ts'
import type { IssuedCertificates } from './issued-certificates.ts'

type Stores = { names: GivenNames; formerNames: FormerNames; certificates: IssuedCertificates }

/** `id` is the network's id. */
export function learnRename({ names, formerNames, certificates }: Stores, id: string, shown: Chain): void {
  const key = shown.statement.subject
  const stored = certificates.get(id, key)
  const isNew = stored === undefined || stored.chain.statement.issued < shown.statement.issued
  const isProof = isAssigned(shown) && !formerNames.has(id, { key, name: shown.statement.name })
  const [latest, earlier] = isNew ? [shown, stored?.chain] : [stored.chain, shown]
  const { name, notAfter: untilMs } = latest.statement
  const oldName = earlier?.statement.name ?? name
  const isAnother = (one: Uint8Array) => !sameBytes(one, key)
  const isAnothers = isAnother(names.assigneeOf(id, name) ?? key)
  if (isNew && isProof && isAnothers) names.unassign(id, name)
  // A delegate's renewal can hide a rename. It proves no new name, but the member has given up the old one.
  if (oldName !== name && (isNew || (isProof && isAssigned(latest)))) {
    if (isProof && !isAnothers && !certificates.holdersOf(id, name).some(isAnother)) names.infer(id, { key, name })
    else if (names.assignedTo(id, key) === oldName) names.unassign(id, oldName)
    if (!formerNames.has(id, { key, name: oldName })) formerNames.add(id, { key, name: oldName, untilMs })
  }
  // Last, so that a failure above is tried again.
  if (isNew && isProof) certificates.put(id, shown, { lifetimeMs: stored?.lifetimeMs, isOwed: false })
}

function isAssigned(chain: Chain): boolean {
  return isNamedByRoot(chain.statement.name, chain) && invitedAs(chain.statement) === undefined
}

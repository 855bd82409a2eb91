/**
 * Lets a restored node learn from the root key's later certificates which names it has moved since the backup. It would defend their old bearers otherwise.
 * Members choose which certificates they show, and in which order, so the latest of each key is stored as if it had been issued here.
 */

import type { Chain } from '../../protocols/membership/certificate.ts'
import { invitedAs, isNamedByRoot } from '../../protocols/membership/name-origin.ts'
import { sameBytes } from '../../protocols/membership/statement.ts'
import type { FormerNames } from './former-names.ts'
import type { GivenNames, Named } from './given-names.ts'
import type { IssuedCertificates } from './issued-certificates.ts'

type Stores = { names: GivenNames; formerNames: FormerNames; certificates: IssuedCertificates }

/** `id` is the network's id. */
export function learnRename({ names, formerNames, certificates }: Stores, id: string, shown: Chain): void {
  if (!isAssigned(shown)) return
  const key = shown.statement.subject
  const stored = certificates.get(id, key)
  const [latest, earlier] =
    stored && stored.chain.statement.issued >= shown.statement.issued ? [stored.chain, shown] : [shown, stored?.chain]
  const { name, issued, notAfter: untilMs } = latest.statement
  const oldName = earlier?.statement.name ?? names.assignedTo(id, key) ?? name
  if (latest !== shown && (oldName === name || !isAssigned(latest) || formerNames.has(id, { key, name: oldName })))
    return
  const assignee = names.assigneeOf(id, name)
  const rivals = [...certificates.holdersOf(id, name), assignee ?? key].filter((one) => !sameBytes(one, key))
  const hasItLater = (rival: Uint8Array) => {
    const its = certificates.get(id, rival)?.chain
    return its !== undefined && isNamedByRoot(name, its) && its.statement.issued >= issued
  }
  const bar = (one: Named) => formerNames.has(id, one) || formerNames.add(id, { ...one, untilMs })
  if (assignee !== undefined && !sameBytes(assignee, key) && hasItLater(assignee)) bar({ key, name })
  if (rivals.some(hasItLater)) return
  const outdated: Named[] = rivals.map((one) => ({ key: one, name }))
  if (oldName !== name) outdated.push({ key, name: oldName })
  for (const one of outdated) bar(one)
  if (outdated.length > 0 || formerNames.list(id).some((one) => one.name === name && !sameBytes(one.key, key)))
    names.infer(id, { key, name }, { isRename: oldName !== name })
  // Last, so that a failure above is tried again.
  if (latest === shown) certificates.put(id, shown, { lifetimeMs: stored?.lifetimeMs, isOwed: false })
}

function isAssigned(chain: Chain): boolean {
  return isNamedByRoot(chain.statement.name, chain) && invitedAs(chain.statement) === undefined
}

/** Who becomes a member again when the root key voids a delegate's revocations. The list of members has none of them, so previews add them. */
import { hexOf } from '../../../protocols/hex.ts'
import { networkOf } from '../../../protocols/membership/network.ts'
import { sameBytes } from '../../../protocols/membership/statement.ts'
import type { Issuer } from '../../engine/credentials/issuing/issuing.ts'
import { peerIdOf } from '../../engine/credentials/keys/peer-id.ts'
import type { Membership } from '../../engine/credentials/membership.ts'
import type { Returning } from './revocation/schemas.ts'

/** A delegate can revoke thousands of invented keys. */
const LISTED_MAX = 20

/** `name` is the key's latest, which a thief may have chosen. */
export type Returner = Returning['members'][number] & { readonly key: Uint8Array }

/**
 * The other keys that are barred `before` and not `after`: delegates, then those certified here, then those with a known name. Each group is in
 * order of arrival, so a thief cannot crowd out what the delegate did before the theft.
 */
export function returnersOf(
  before: Membership,
  after: Membership,
  issuer: Pick<Issuer, 'names' | 'subjects' | 'certified'>,
): Returner[] {
  const statements = before.revocations.list()
  const freed = statements
    .map(({ statement }) => statement.key)
    .filter((key) => before.revocations.isRevoked(key) && !after.revocations.isRevoked(key))
    // Revoking the root key has no effect, and it is no machine.
    .filter((key) => !sameBytes(networkOf(key), before.network))
  if (freed.length === 0) return []
  const dependants = issuer
    .subjects(before)
    .filter((key) => (issuer.certified(after, key)?.issued ?? 0) > (issuer.certified(before, key)?.issued ?? 0))
  const keys = new Map([...freed, ...dependants].map((key) => [hexOf(key), key]))
  keys.delete(hexOf(before.self.key))
  // What a key has signed may show a delegation that this node never received.
  const shown = [...statements, ...after.policies()].flatMap(({ delegation }) => delegation ?? [])
  const delegates = new Set(
    [...after.delegations(), ...shown]
      .filter((one) => !one.may.includes('none') && !after.revocations.endsDelegation(one, Date.now()))
      .map(({ subject }) => hexOf(subject)),
  )
  const names = issuer.names.byKey(before.id)
  return [...keys]
    .map(([hex, key]) => {
      const certified = issuer.certified(after, key)
      const name = certified?.name ?? names.get(hex) ?? null
      const labels = { ...after.labelsOf({ key, name: certified?.name, labels: certified?.labels ?? {} }) }
      const isDelegate = delegates.has(hex)
      const rank = [isDelegate, certified !== undefined, name !== null, true].indexOf(true)
      return { rank, returner: { key, peerId: peerIdOf(key), name, labels, isDelegate } }
    })
    .sort((a, b) => a.rank - b.rank)
    .map(({ returner }) => returner)
}

/** Empty if nobody returns. */
export function returningView(
  all: readonly Returner[],
  after: Membership,
  issuer: Pick<Issuer, 'names' | 'certified'>,
): { returning?: Returning } {
  const [{ id, revocations }, { names }] = [after, issuer]
  const members = all.slice(0, LISTED_MAX).map(({ key, ...returner }) => {
    const name = names.assignedTo(id, key) ?? names.firstNameOf(id, key) ?? returner.name
    if (name === null) return returner
    const isShared = names.assignedTo(id, key) !== name && names.isShared(id, { key, name })
    const needsInvitation = !issuer.certified(after, key) && names.orphansOf(id, name, revocations).has(hexOf(key))
    return { ...returner, name: isShared ? returner.peerId : name, ...(needsInvitation && { needsInvitation }) }
  })
  return all.length === 0 ? {} : { returning: { members, total: all.length } }
}

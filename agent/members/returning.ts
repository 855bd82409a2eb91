/** Who becomes a member again when the root key voids a delegate's revocations. The list of members has none of them, so previews add them. */
import { hexOf } from '../../protocols/hex.ts'
import { networkOf } from '../../protocols/membership/network.ts'
import { sameBytes } from '../../protocols/membership/statement.ts'
import type { Issuer } from '../identity/issuing.ts'
import type { Membership } from '../identity/membership.ts'
import { peerIdOf } from '../identity/peer-id.ts'
import type { Returning } from './api.ts'

/** A delegate can revoke thousands of invented keys. */
const LISTED_MAX = 20

export type Returner = Returning['members'][number]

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
      const labels = { ...after.labelsOf({ key, labels: certified?.labels ?? {} }) }
      const isDelegate = delegates.has(hex)
      const rank = [isDelegate, certified !== undefined, name !== null, true].indexOf(true)
      return { rank, returner: { peerId: peerIdOf(key), name, labels, isDelegate } }
    })
    .sort((a, b) => a.rank - b.rank)
    .map(({ returner }) => returner)
}

/** Empty if nobody returns. */
export function returningView(all: readonly Returner[]): { returning?: Returning } {
  return all.length === 0 ? {} : { returning: { members: all.slice(0, LISTED_MAX), total: all.length } }
}

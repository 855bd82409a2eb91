/** Why this node is no longer a member of a closed network, and how to rejoin: for `agent status`, `agent doctor` and `agent network show`. */
import type { Fault } from '../../../protocols/membership/certificate.ts'
import { invitedAs } from '../../../protocols/membership/name-origin.ts'
import { sameBytes } from '../../../protocols/membership/statement.ts'
import { peerIdOf } from '../../engine/credentials/keys/peer-id.ts'
import type { Membership } from '../../engine/credentials/membership.ts'
import type { GivenNames } from '../../engine/credentials/names/given-names.ts'
import { SET_CLOCK } from '../../engine/networks/lapse.ts'
import { nameOption } from './name-option.ts'
import { iso } from './times.ts'

/** `why` and `next` are shown to the user. */
export type Lapse = { readonly fault: Fault; readonly why: string; readonly next: string }

/** Undefined while this node is a member. */
export function lapseOf(membership: Membership, names: Pick<GivenNames, 'nameOf'>, nowMs?: number): Lapse | undefined {
  const refusal = membership.fault(nowMs)
  if (refusal === undefined) return undefined
  const { id, name: network, self, chain, revocations } = membership
  const revocation = revocations.against({ key: self.key, chain })
  const again = `To rejoin, run \`agent invite${nameOption(self.name, invitedAs(chain.statement))}\` on a machine that may invite, then \`agent join TOKEN\` here.`
  if (refusal.fault === 'not-yet-valid') return { ...refusal, next: SET_CLOCK }
  if (revocation === undefined) return { ...refusal, next: again }
  const { key, issued, reason } = revocation.statement
  const when = `revoked on ${iso(issued)
    .replace(/:[^:]+$/, '')
    .replace('T', ' at ')} UTC`
  const because = reason === undefined ? '' : ` ("${reason}")`
  const undo = `agent member revoke ${peerIdOf(revocation.statement.issuer)} --network ${network} --issuer`
  if (revocation.delegation !== undefined && membership.rootKey !== 'absent') {
    const by = names.nameOf(id, revocation.statement.issuer) ?? 'a delegate'
    const next = `The root key is here, so you can revoke that delegate and undo its revocations: \`${undo}\`.`
    return { fault: refusal.fault, why: `it was ${when} by ${by}${because}`, next }
  }
  if (!sameBytes(key, self.key)) {
    const issuer = names.nameOf(id, key) ?? peerIdOf(key)
    return { fault: refusal.fault, why: `its issuer ${issuer} was ${when}${because}`, next: again }
  }
  const opening = revocation.delegation
    ? `A delegate did that. If it was stolen, \`${undo}\` on the machine with the root key brings this one back. Otherwise, this key cannot rejoin.`
    : 'A revoked key cannot rejoin.'
  return {
    fault: refusal.fault,
    why: `it was ${when}${because}`,
    next: `${opening} ${membership.rootKey === 'absent' ? '' : `First save the root key: \`agent network export-root ${network} --to ${network}-root.age\`. `}Copy or delete the volumes that \`agent volume ls --network ${network}\` lists, since no command reaches them after the next step. \`agent network leave ${network}\` removes its records and apps. To join again, this machine needs a new key: \`sudo apt purge undernet\` (without the package: \`sudo agent uninstall --purge\`) deletes the old one, and also this machine's content, volumes, restic repositories and other networks with their root keys. Then install the agent again, and get a token with \`agent invite --name ${self.name}\` on another machine.`,
  }
}

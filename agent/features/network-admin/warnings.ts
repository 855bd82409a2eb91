/** Warnings about closed networks: expiring certificates and policies, orphaned root keys, failed networks and incompatible members. */

import { hexOf } from '../../../protocols/hex.ts'
import { type Fault, isWithin, type Member } from '../../../protocols/membership/certificate.ts'
import { isPolicyVoid, namesIn, rulesOf, ruleText, selects } from '../../../protocols/membership/policy.ts'
import type { Revocation } from '../../../protocols/membership/revocation.ts'
import { sameBytes } from '../../../protocols/membership/statement.ts'
import { adviceIn } from '../../base/advice.ts'
import { NEARLY_FULL } from '../../engine/catalog/bounds.ts'
import type { MemberView } from '../../engine/catalog/members.ts'
import type { Records } from '../../engine/catalog/records.ts'
import { roomAdvice } from '../../engine/catalog/room-advice.ts'
import type { Invitations } from '../../engine/credentials/issuing/invitations.ts'
import { LOST_DAYS_MAX, type Removals } from '../../engine/credentials/issuing/removals.ts'
import { peerIdOf, publisherOf } from '../../engine/credentials/keys/peer-id.ts'
import type { Membership } from '../../engine/credentials/membership.ts'
import type { GivenNames } from '../../engine/credentials/names/given-names.ts'
import type { PolicyHistory } from '../../engine/credentials/policy/policy-history.ts'
import type { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import type { Warning } from '../../tools/api/schemas.ts'
import { lapseOf } from './standing.ts'
import { iso } from './times.ts'

const HOUR_MS = 3_600_000
const DAY_MS = 24 * HOUR_MS
/** Certificates are renewed at half their lifetime. With this little left, renewal has been failing for weeks. */
const ENDING_SHARE = 0.2
/** Leaves enough time to set the policy again. */
const POLICY_ENDING_MS = 14 * DAY_MS
/** A machine that has just joined learns of the other members within this time. */
const JOINING_MS = 60_000
/** The inviter sends its statements within this time, even thousands. */
export const INVITER_MS = 15_000
/** Members or rules listed in one warning. */
const NAMED_MAX = 5
/** Warning codes, by the reason why this node is no longer a member. */
const CODES: Partial<Record<Fault, string>> = {
  expired: 'membership.ended',
  revoked: 'membership.revoked',
  'issuer-revoked': 'membership.revoked',
}

export type NetworksCondition = {
  memberships: readonly Membership[]
  failed: ReturnType<RunningNetworks['failed']>
  /** Ids of networks of which only the root key is left. */
  orphans: readonly string[]
  names: Pick<GivenNames, 'nameOf'>
  /** Milliseconds since 1970. */
  now: number
}

export function networkWarnings(condition: NetworksCondition): Warning[] {
  const { memberships, failed, orphans } = condition
  return [
    ...failed.map(
      ({ membership, reason }): Warning => ({
        code: 'network.failed',
        message: `the network "${membership.name}" failed to start: ${reason}`,
        next: 'Fix the cause and restart the agent, or leave the network and join it again.',
      }),
    ),
    ...memberships.flatMap((membership) => certificateWarning(membership, condition) ?? []),
    ...memberships
      .filter(({ hasUnsaved }) => hasUnsaved)
      .map(
        ({ name }): Warning => ({
          code: 'network.not-saved',
          message: `revocations or a policy of "${name}" apply, but cannot be saved: a restart would forget them until a member sends them again`,
          next: 'Free some space on the disk. The agent keeps trying.',
        }),
      ),
    ...memberships
      .filter(({ isFull }) => isFull)
      .map(
        ({ name }): Warning => ({
          code: 'network.too-many-revocations',
          message: `"${name}" has more revocations and label changes than this machine stores for a further network, so new ones may not apply here`,
          next: `Tell its owner, and leave it: \`agent network leave ${name}\`.`,
        }),
      ),
    ...memberships.flatMap((membership) => policyWarning(membership, condition.now) ?? []),
    ...memberships.flatMap((membership) => revokerWarnings(membership, condition)),
    ...memberships.flatMap((membership) => issuerWarnings(membership, condition)),
    ...orphans.map(
      (id): Warning => ({
        code: 'network.lost',
        message: `the root key of the network ${id.slice(0, 8)} is here, but the network is missing from the database`,
        next: 'Run `agent restore FILE --replace` with a backup, or `agent network restore FILE` with an export of the key. Or join again with a token from a delegate, and keep the key file.',
      }),
    ),
  ]
}

/** The inviter went away in the moment after it admitted this machine. */
export function inviterWarning(
  { name, self }: Membership,
  inviter: string | undefined,
  now: number,
): Warning | undefined {
  if (inviter === undefined || now - self.issued < INVITER_MS) return undefined
  return {
    code: 'join.unfinished',
    message: `this machine ignores the members of "${name}" until the node that invited it (${inviter}) has sent the network's revocations`,
    next: 'Start that node. If it is running already, or may have been revoked, run `agent join` with a token from another machine.',
  }
}

/** Nobody is left to renew certificates, or the policy shuts this machine out. */
export function rightsWarnings(membership: Membership, members: readonly MemberView[], now: number): Warning[] {
  const { name, self, policy } = membership
  if (policy === undefined || membership.fault(now) !== undefined) return []
  const warnings: Warning[] = []
  const isSettled = members.length > 1 || now - self.issued > JOINING_MS
  if (isSettled && membership.can('issue') === undefined && !members.some(({ issues }) => issues))
    warnings.push({
      code: 'network.no-issuer',
      message: `no member of "${name}" can invite machines or renew certificates; this machine's certificate expires in ${timeText(self.notAfter - now)}`,
      next: `Bring back the machine that has the root key, or import your copy of it: \`agent network import-root ${name} FILE\`. If the key is lost, create a new network.`,
    })
  const own = membership.subjectOf(self)
  const subjects = members.map((one) => membership.subjectOf(one))
  const isInvolved = rulesOf(policy.statement.grants).some(
    ({ from, to, allow }) =>
      allow.length > 0 && (selects(from, own) || (selects(to, own) && subjects.some((one) => selects(from, one)))),
  )
  if (!isInvolved)
    warnings.push({
      code: 'policy.allows-nothing',
      message: `the policy of "${name}" allows this machine nothing, so it cannot use what others share`,
      next: adviceIn(
        name,
        `On a machine that can change the policy, grant access with \`agent allow\`, or take back a mistake with \`agent policy undo\`.`,
      ),
    })
  return warnings
}

/** A policy from elsewhere has undone changes that were made here, perhaps because its author had not received them. */
export function lostWarning(
  membership: Membership,
  history: Pick<PolicyHistory, 'lost'>,
  names: Pick<GivenNames, 'nameOf'>,
): Warning | undefined {
  const { id, name, policy } = membership
  const lost = policy && history.lost(id, policy.statement.grants)
  if (policy === undefined || lost === undefined) return undefined
  const nameOf = (key: Uint8Array | undefined) => key && names.nameOf(id, key)
  const all = [
    ...lost.missing.map((one) => `"${ruleText(one)}" is gone`),
    ...lost.back.map((one) => `"${ruleText(one)}" is back`),
  ]
  const listed = all
    .slice(0, NAMED_MAX)
    .join('; ')
    .replaceAll(/peer:(\w+)/g, (selector, peerId) => nameOf(publisherOf(peerId)) ?? selector)
  const more = all.length > NAMED_MAX ? `; and ${all.length - NAMED_MAX} more` : ''
  const { issuer } = policy.statement
  const author = policy.delegation === undefined ? 'the root key' : (nameOf(issuer) ?? peerIdOf(issuer))
  const again =
    membership.can('policy') === undefined
      ? 'This machine may no longer set the policy: make them again on one that may, such as the one with the root key. To end this warning'
      : `To make them again: \`agent policy redo --network ${name}\`. If that was intended`
  return {
    code: 'policy.changes-lost',
    message: `the policy of "${name}" that ${author} signed undoes changes made on this machine: ${listed}${more}`,
    next: `${again}: \`agent policy accept --network ${name}\`.`,
  }
}

/** Narrowing ends only the delegations that its node knew, and lists show only the latest. */
export function delegationWarnings(membership: Membership, names: Pick<GivenNames, 'nameOf'>, now: number): Warning[] {
  if (membership.rootKey === 'absent') return []
  const inForce = membership.delegations().filter((one) => !membership.revocations.endsDelegation(one, now))
  return [...Map.groupBy(inForce, ({ subject }) => peerIdOf(subject))].flatMap(([peerId, all]) => {
    const [latest, ...older] = all.sort((a, b) => b.issued - a.issued)
    const wider = latest && older.find((one) => one.notAfter > now && !isWithin(one, latest))
    if (wider === undefined) return []
    return {
      code: 'member.delegation-wider',
      message: `${names.nameOf(membership.id, wider.subject) ?? peerId} still has an earlier, wider delegation in "${membership.name}" (${wider.may.join(', ')})`,
      next: `Repeat your last \`agent network delegate\` for it, or end all its rights: \`agent network delegate ${membership.name} ${peerId} --may none\`.`,
    }
  })
}

/** Removals that the root key voided without knowing them. The commands only take away, since a thief may have signed these. */
export function removalWarnings(
  membership: Membership,
  removals: Pick<Removals, 'lost'>,
  names: Pick<GivenNames, 'nameOf' | 'byKey'>,
): Warning[] {
  const { id, name: network, self } = membership
  const all = removals.lost(membership)
  if (all.length === 0) return []
  const named = names.byKey(id)
  // A delegate can invent any number of keys.
  const { known = [], unknown = [] } = Object.groupBy(all, ({ key }) => (named.has(hexOf(key)) ? 'known' : 'unknown'))
  const lost = [...known, ...unknown]
  return lost.slice(0, NAMED_MAX).map(({ key, issuer: by, labels }, nth) => {
    const name = names.nameOf(id, key)
    const peerId = peerIdOf(key)
    const isOwn = sameBytes(by, self.key)
    const signer = isOwn ? 'this machine' : (names.nameOf(id, by) ?? peerIdOf(by))
    const did =
      labels.length === 0 ? 'revoked' : `removed or replaced ${labels.slice(0, NAMED_MAX).join(', ')} in the labels of`
    const command =
      labels.length === 0 ? `revoke ${peerId}` : `label ${peerId} ${labels.map((one) => `--remove ${one}`).join(' ')}`
    const more = nth === NAMED_MAX - 1 && lost.length > NAMED_MAX ? ` (and ${lost.length - NAMED_MAX} more)` : ''
    const how = isOwn
      ? 'To repeat it, run this on a machine that has the root key'
      : `Whoever has the key of ${signer} could have signed it since. If you know that it was intended, repeat it`
    return {
      code: 'member.removal-lost',
      message: `${signer} ${did} ${name ?? peerId} in "${network}", but that ended when its delegation was narrowed or revoked${more}`,
      next: `${how}: \`agent member ${command} --network ${network}\`. Otherwise this warning ends within ${LOST_DAYS_MAX} days.`,
    }
  })
}

/** Whoever revoked the member or removed its label elsewhere knows nothing of this node's invitations. */
export function invitationWarnings(
  membership: Membership,
  invitations: Pick<Invitations, 'waysBack'>,
  names: Pick<GivenNames, 'nameOf'>,
): Warning[] {
  return invitations
    .waysBack(membership)
    .slice(0, NAMED_MAX)
    .map(({ id, key, label }) => ({
      code: 'invitation.known-to-revoked',
      message: `${names.nameOf(membership.id, key) ?? peerIdOf(key)} ${label ? `has lost the label ${label}` : 'was revoked'}, but the token with which it joined "${membership.name}" still works, so it can ${label ? 'get it back' : 'return'} with a new key`,
      next: `Cancel that invitation with \`agent invite rm ${id}\`, and create a new one if you need it.`,
    }))
}

/** Members that another issuer gave a name which this node has, gave or promised, other names that several members have, grants that skip a replacement, and members without a name. */
export function contestedWarnings({ name: network, known, membership }: ClosedNetwork): Warning[] {
  const decoys = known.decoys()
  const taken = new Set(decoys.map(({ name }) => name))
  const sharedNames = known.sharedNames()
  const shared = sharedNames
    .filter((name) => !taken.has(name))
    .slice(0, NAMED_MAX)
    .map((name) => ({
      code: 'member.name-contested',
      message: `several members of "${network}" are called ${name}, so that name reaches none of them, and grants for it may not apply`,
      next: `\`agent member ls --network ${network}\` shows them. Rename or revoke all but one, on the machine with the root key.`,
    }))
  const granted = new Set(namesIn(membership.policy?.statement.grants ?? []))
  const skipped = known
    .standIns([...granted].filter((name) => !taken.has(name) && !sharedNames.includes(name)))
    .slice(0, NAMED_MAX)
    .map(({ key, name }) => ({
      code: 'member.name-contested',
      message: `grants for name:${name} in "${network}" skip ${peerIdOf(key)}: it has that name from a delegate, but the root key gave it to another machine`,
      next: `If you do not know that member, revoke it. If it is the replacement, run \`agent member confirm ${peerIdOf(key)} ${name} --network ${network}\` on the machine with the root key.`,
    }))
  const nameless = known
    .nameless()
    .slice(0, NAMED_MAX)
    .map(({ key, name }) => ({
      code: 'member.name-ended',
      message: `${peerIdOf(key)} has no name in "${network}": it calls itself ${name}, but the root key has renamed it or given that name to another machine`,
      next: `If you do not know that member, revoke it. Otherwise run \`agent member rename ${peerIdOf(key)} NAME --network ${network}\` on the machine with the root key.`,
    }))
  return decoys
    .slice(0, NAMED_MAX)
    .map(({ key, name }) => ({
      code: 'member.name-contested',
      message: `another issuer gave the name ${name} in "${network}" to ${peerIdOf(key)}, but this machine has it, gave it to another, or made an invitation for it`,
      next: `\`agent member show ${peerIdOf(key)} --network ${network}\` names the issuer. If that machine is lost or unknown to you, revoke it. Otherwise rename it, or cancel the invitation with \`agent invite rm ID\`.`,
    }))
    .concat(shared, skipped, nameless)
}

/** Changes made here lose to such a policy wherever it applies. */
export function earlyPolicyWarning(
  network: Pick<ClosedNetwork, 'membership' | 'earlyPolicies'>,
  names: Pick<GivenNames, 'nameOf'>,
): Warning | undefined {
  const { id, name, revocations } = network.membership
  const { statement } = network.earlyPolicies().find((one) => !isPolicyVoid(one, revocations)) ?? {}
  if (statement === undefined) return undefined
  const peerId = peerIdOf(statement.issuer)
  return {
    code: 'policy.dated-ahead',
    message: `${names.nameOf(id, statement.issuer) ?? peerId} set a policy of "${name}" that is dated ${iso(statement.issued)}, over a day ahead of this machine's clock: it does not apply here yet, but may on other members`,
    next: `Check the clock here and on that machine. If both are right, run \`agent member revoke ${peerId} --network ${name}\`.`,
  }
}

/** For a restored node until the user confirms its policy. Revoked machines may look like members meanwhile. */
export function restoredWarning({ name }: Pick<Membership, 'name'>): Warning {
  return {
    code: 'network.restored',
    message: `this machine was restored, so it may be missing revocations and policy changes in "${name}"`,
    next: `Once a member that you trust is online, check \`agent member ls --network ${name}\` and \`agent policy show --network ${name}\`. Revoke any machine that should not be listed, then run \`agent policy accept --network ${name}\`.`,
  }
}

/** Such a member only looks offline. It cannot tell which of two delegates to believe, so only the root key can settle it. */
export function misledWarning(
  network: Pick<ClosedNetwork, 'membership' | 'members' | 'memberOf' | 'nameOf'>,
): Warning | undefined {
  const { name, revocations } = network.membership
  for (const { key, peerId } of network.members.list()) {
    const delegate = revocations.misleaderOf(key)
    if (delegate === undefined || network.memberOf(peerId) !== undefined) continue
    return {
      code: 'member.misled',
      message: `${network.nameOf(peerId)} refuses this machine in "${name}" because a revoked delegate told it to. It misses changes, and may still trust that delegate`,
      next: `On the machine with the root key, run \`agent member revoke ${peerIdOf(delegate)} --network ${name} --issuer\`.`,
    }
  }
  return undefined
}

export function syncWarnings(
  networks: readonly { readonly membership: Pick<Membership, 'name'>; outOfSync(): readonly Pick<Member, 'name'>[] }[],
): Warning[] {
  return networks.flatMap((network) => {
    const names = network.outOfSync().map(({ name }) => name)
    if (names.length === 0) return []
    const others = names.length > NAMED_MAX ? ` and ${names.length - NAMED_MAX} others` : ''
    return {
      code: 'network.sync-failed',
      message: `this machine cannot exchange records of "${network.membership.name}" with ${names.slice(0, NAMED_MAX).join(', ')}${others}: they may run different versions, or the link is congested`,
      next: 'Upgrade the older machine; `agent version` shows what each one runs.',
    }
  })
}

/** Networks in which this node, or all members together, will soon be unable to publish. */
export function roomWarnings(
  networks: readonly { readonly name: string; readonly records: Pick<Records, 'fullness' | 'isClosed'> }[],
): Warning[] {
  const warnings: Warning[] = []
  for (const { name, records } of networks) {
    const { own, store } = records.fullness()
    if (own.share >= NEARLY_FULL) {
      const message = `this machine is running out of room in "${name}": it has published ${own.text}`
      warnings.push({ code: 'records.nearly-full', message, next: roomAdvice(records.isClosed, own.shelf) })
    }
    // The open network makes room by itself.
    if (records.isClosed && store.share >= NEARLY_FULL) {
      const message = `the network "${name}" is running out of room: its members have published ${store.text}; when it is full, those with the most lose their oldest`
      const next = 'Ask the members to remove the files, images, apps and services that they no longer need.'
      warnings.push({ code: 'network.nearly-full', message, next })
    }
  }
  return warnings
}

/** Only the root key can void a delegate's revocations, so its node is told when another delegate has revoked one. */
function revokerWarnings(membership: Membership, { names, now }: Pick<NetworksCondition, 'names' | 'now'>): Warning[] {
  const { id, name, revocations } = membership
  if (membership.rootKey === 'absent') return []
  const left = membership
    .delegations()
    .filter(
      (one) =>
        one.may.includes('revoke') && revocations.isRevoked(one.subject) && !revocations.endsDelegation(one, now),
    )
  const nameOf = (key: Uint8Array) => names.nameOf(id, key) ?? peerIdOf(key)
  return [...new Map(left.map(({ subject }) => [peerIdOf(subject), subject]))].map(([peerId, key]) => {
    const command = `agent member revoke ${peerId} --network ${name}`
    const rival = left.find(({ subject }) =>
      revocations.asMember(subject).some(({ statement }) => sameBytes(statement.issuer, key)),
    )?.subject
    return {
      code: 'delegate.can-revoke',
      message: `a delegate has revoked ${nameOf(key)}, which can still revoke members of "${name}" through any member that helps it or has not heard of that`,
      next:
        rival === undefined
          ? `End that with the root key: \`${command}\`.`
          : `It has revoked the delegate ${nameOf(rival)} too. If you do not trust ${nameOf(key)}, undo that with the root key: \`${command} --issuer\`.`,
    }
  })
}

/**
 * A delegate ends another's earlier certificates by a second statement. Narrowing or revoking the first delegate voids that, unless it had
 * reached this node, and this node cannot tell whether it has them all.
 */
function issuerWarnings(membership: Membership, { names, now }: Pick<NetworksCondition, 'names' | 'now'>): Warning[] {
  const { id, name, revocations } = membership
  if (membership.rootKey === 'absent') return []
  const isInDoubt = ({ statement: { issuer, issued, key } }: Revocation) =>
    revocations.isRevoked(issuer) ||
    issued < revocations.narrowedAt(issuer) ||
    !revocations.ofCertificates(key).some(({ statement }) => sameBytes(statement.issuer, issuer))
  const left = membership.delegations().filter((one) => {
    if (!one.may.includes('issue') || one.may.includes('revoke') || one.notAfter <= now) return false
    const against = revocations.asMember(one.subject)
    return against.some(isInDoubt) && !revocations.endsDelegation(one, now)
  })
  return [...new Map(left.map(({ subject }) => [peerIdOf(subject), subject]))].map(([peerId, key]) => ({
    code: 'delegate.can-issue',
    message: `${names.nameOf(id, key) ?? peerId} may be able to admit machines to "${name}" with backdated certificates: the root key has not confirmed its revocation`,
    next: `End that with the root key: \`agent member revoke ${peerId} --network ${name}\`.`,
  }))
}

/** A policy set by a delegate expires with the delegation, and the previous one applies again. */
function policyWarning({ name, policy }: Membership, now: number): Warning | undefined {
  const endMs = policy?.delegation?.notAfter
  if (endMs === undefined || endMs - now > POLICY_ENDING_MS) return undefined
  return {
    code: 'policy.ending',
    message: `the policy of "${name}" expires in ${timeText(endMs - now)}, with its author's delegation; the previous policy then applies again`,
    next: adviceIn(
      name,
      'Set it again on a machine that has the root key: `agent policy show > policy.toml`, then `agent policy set policy.toml`.',
    ),
  }
}

function certificateWarning(
  membership: Membership,
  { names, now }: Pick<NetworksCondition, 'names' | 'now'>,
): Warning | undefined {
  const { name, self } = membership
  const lapse = lapseOf(membership, names, now)
  if (lapse !== undefined) {
    const { fault, why, next } = lapse
    return {
      code: CODES[fault] ?? 'membership.fault',
      message:
        fault === 'not-yet-valid'
          ? `the clock is behind, so this machine cannot take part in "${name}": ${why}`
          : `this machine is no longer a member of "${name}": ${why}`,
      next,
    }
  }
  const leftMs = self.notAfter - now
  if (leftMs > (self.notAfter - self.issued) * ENDING_SHARE) return undefined
  return {
    code: 'membership.ending',
    message: `the certificate of this node in "${name}" expires in ${timeText(leftMs)} and could not be renewed`,
    next: 'It renews automatically once this machine is online together with one that can invite; `agent member ls` names one.',
  }
}

/** In days, or in hours for short durations. */
function timeText(ms: number): string {
  if (ms >= 2 * DAY_MS) return `${Math.round(ms / DAY_MS)} days`
  const hours = Math.max(1, Math.round(ms / HOUR_MS))
  return hours === 1 ? '1 hour' : `${hours} hours`
}

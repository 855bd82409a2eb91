/** Requests and replies of the local API for revoking and replacing members and for delegating, with the previews of what each would end. */
import { z } from 'zod'
import { reasonFault } from '../../../../protocols/membership/words.ts'
import { count, networkRef, time } from '../../../tools/api/schemas.ts'
import {
  delegatedRights,
  inviteRequest,
  labels,
  labelsOf,
  labelsView,
  labelValue,
  member,
  memberName,
  memberView,
  namePattern,
  right,
} from '../schemas.ts'

/** Matches protocols/membership/certificate.ts. */
const LISTED_MAX = 16
const DAYS_MAX = 3_650
/** Matches protocols/membership/revocation.ts. */
export const KEPT_MAX = 1_024

const listedLabels = labelsOf(z.array(z.union([z.literal('*'), labelValue])).max(LISTED_MAX))

const named = z.object({ peerId: z.string(), name: z.string() })

export const delegateRequest = z.strictObject({
  network: networkRef,
  member,
  /** Empty to end its delegation. */
  may: z.array(right).max(right.options.length),
  /** Patterns for the names it may assign; unrestricted if omitted. */
  names: z.array(namePattern).min(1).max(LISTED_MAX).exactOptional(),
  /** The labels and values (`*` for any) it may assign; unrestricted if omitted. */
  labels: listedLabels.exactOptional(),
  days: z.int().min(1).max(DAYS_MAX),
  /** Narrow the delegation even if that ends the policy in force, so that the previous one applies. */
  endsPolicy: z.boolean().exactOptional(),
})
export type DelegateRequest = Omit<z.infer<typeof delegateRequest>, 'network'>

export const revokeRequest = z
  .strictObject({
    member,
    network: networkRef.exactOptional(),
    /** Free text, at most 200 bytes. */
    reason: z
      .string()
      .refine((text) => reasonFault(text) === undefined, { error: ({ input }) => reasonFault(input as string) ?? '' })
      .exactOptional(),
    /** Also cancels the revocations it signed. Fails without the root key, which alone can void its signatures. */
    issuer: z.boolean().exactOptional(),
    /** With `issuer`: keep the certificates and removals that this node knows now, if they are dated up to this time. */
    issuedAfter: time.exactOptional(),
    /** Members it admitted that should stay; `*` for all known ones. */
    keep: z.array(member).max(KEPT_MAX).exactOptional(),
    /** In place of the members that `keep` and `issuedAfter` select: what the plan listed. A member that has since switched certificates does not stay, and gets no other label from it. */
    keepAsShown: z
      .array(z.strictObject({ certificate: z.hex().length(64), labels: labelsOf(labelValue) }))
      .max(KEPT_MAX)
      .exactOptional(),
  })
  .refine(({ issuer, issuedAfter }) => issuer === true || issuedAfter === undefined, 'issuedAfter requires issuer')
export type RevokeRequest = Omit<z.infer<typeof revokeRequest>, 'member'>

/** Members that stay, each with the labels that it would lose. */
const lostLabels = z.array(named.extend({ labels: labelsView }))
export type LostLabels = z.infer<typeof lostLabels>

/** Present if another policy would come into force: sentences that say who would gain and lose what. */
const policyEffects = z.array(z.string()).optional()

/** Keys whose revocations are undone. Only the first few are listed, starting with delegates. */
const returning = z.object({
  members: z.array(
    z.object({
      peerId: z.string(),
      name: z.string().nullable(),
      labels: labelsView,
      isDelegate: z.boolean(),
      /** Its known certificates end with the delegate. */
      needsInvitation: z.boolean().optional(),
    }),
  ),
  total: count,
})
export type Returning = z.infer<typeof returning>

/** What revoking or narrowing a delegate would do to others. */
const preview = z.object({
  /** Members it admitted, which would lose their membership too. With `sharesName`, another member has or had that name. */
  outWith: z.array(named.extend({ sharesName: z.boolean() })),
  lostLabels,
  /** Labels that would return, because it had removed them. */
  gainedLabels: lostLabels,
  /** Other labels whose removal is undone. They return if the member has an older certificate with them, which this node may not know. */
  undoneRemovals: z.array(named.extend({ labels: z.array(z.string()) })).optional(),
  policyEffects,
  returning: returning.optional(),
  /** In place of `policyEffects` if the policy stays: what it allows those who return. */
  regained: z.array(z.string()).optional(),
})
export type Preview = z.infer<typeof preview>

/** Members it admitted earlier but could not admit under this delegation. They remain members. */
const beyond = z.array(named.extend({ labels }))

export const delegationPlan = named.extend({
  beyond: beyond.optional(),
  lostRights: z.array(right),
  /** Limits on what it assigns now, which would be lifted. */
  liftedLimits: delegatedRights.pick({ names: true, labels: true }).optional(),
  ...preview.shape,
})
export type DelegationPlan = z.infer<typeof delegationPlan>

export const delegation = delegatedRights.extend({
  network: z.string(),
  peerId: z.string(),
  name: z.string().nullable(),
  beyond,
})
export type DelegationView = z.infer<typeof delegation>

/** What a revocation leaves open. */
const waysBack = z.object({
  /** It was given the right to revoke, which only the root key can end. */
  canRevoke: z.boolean(),
  /** Members that go out with it but hold a delegation, with which they can admit themselves again. */
  delegates: z.array(named),
  /** This node's invitations that it joined with, and whose tokens still work. */
  openInvitations: z.array(z.string()).optional(),
})
export type WaysBack = z.infer<typeof waysBack>

export const revocationPlan = z.object({
  network: z.string(),
  peerId: z.string(),
  /** null if the key belongs to no known member. */
  name: z.string().nullable(),
  /** It seems to have the root key, and this node does not. */
  hasRootKey: z.boolean(),
  /** It has revoked itself, which has already removed the members that it admitted. */
  revokedItself: z.literal(true).exactOptional(),
  /** It seems to have the root key, as this node does. */
  sharesRootKey: z.boolean().exactOptional(),
  /** Members it admitted that would stay, with the name, labels and certificate that they would keep. `grantedNames` are the policy's name patterns that select it. */
  kept: z.array(
    named.extend({
      labels: labelsView,
      /** In its certificate but not in effect, if this node cannot end them. */
      hiddenLabels: labelsView.exactOptional(),
      grantedNames: z.array(z.string()).exactOptional(),
      certificate: z.string(),
    }),
  ),
  /** Members it revoked, which would stay revoked. */
  stillOut: z.array(named).optional(),
  ...preview.shape,
  ...waysBack.partial().shape,
})
export type RevocationPlan = z.infer<typeof revocationPlan>

export const revokeResult = z.object({
  network: z.string(),
  peerId: z.string(),
  /** null if no certificate for the key is known. */
  name: z.string().nullable(),
  /** `issuer` requires the root key. Without it, the key's revocations still count, also new ones. */
  scopes: z.array(z.enum(['member', 'issuer'])),
  /** It was known to be an issuer. */
  issues: z.boolean(),
  /** Members it admitted that stay, by name, or by peer id if the name is ambiguous. */
  kept: z.array(z.string()),
  /** Members it admitted, which lost their membership too. */
  alsoOut: z.array(named.extend({ labels: memberView.shape.labels, invitedAs: z.string().exactOptional() })),
  /** Members it revoked, which stay revoked. */
  stillOut: z.array(named),
  returning: returning.optional(),
  ...waysBack.shape,
  /** It had signed the current policy, so the previous one applies again. */
  policyEnded: z.boolean(),
  /** Connected members that have acknowledged it. */
  announcedTo: count,
  /** Connected members that have not, so far. */
  unconfirmed: z.array(named),
  /** Connections that this node closed. */
  cut: count,
})
export type RevokeResult = z.infer<typeof revokeResult>

/** What a machine that replaces the member would get. `rules` are the policy's, in words. */
export const replacementPlan = named.extend({
  network: z.string(),
  revoked: z.boolean(),
  labels: labelsView,
  rules: z.array(z.string()),
  delegation: delegatedRights.exactOptional(),
})
export type ReplacementPlan = z.infer<typeof replacementPlan>

/** `name`, `labels` and `delegation` are those of the plan, so that the member cannot change them after they were shown. */
export const replaceRequest = inviteRequest
  .pick({ network: true, labels: true, expiresSeconds: true })
  .extend({ member, name: memberName, delegation: delegatedRights.exactOptional() })
export type ReplaceRequest = Omit<z.infer<typeof replaceRequest>, 'member'>

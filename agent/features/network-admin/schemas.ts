/** Requests and replies of the local API for closed networks. */
import { z } from 'zod'
import {
  isGoodName,
  LABEL_KEY_PATTERN,
  LABEL_VALUE_PATTERN,
  LABELS_MAX,
  NAME_GLOB_PATTERN,
  NAME_PATTERN,
} from '../../../protocols/membership/words.ts'
import { EXPORT_LENGTH_MAX } from '../../engine/credentials/keys/sealed-root.ts'
import { count, networkRef, time } from '../../tools/api/schemas.ts'
import { shareMode } from '../nix/schemas.ts'

/** Long enough for a peer id, or a verb with its service. */
export const REF_LENGTH_MAX = 128
/** The limit in protocols/membership/token.ts, plus line breaks added by email. */
const TOKEN_LENGTH_MAX = 8_192
const USES_MAX = 10_000
const MINUTE_SECONDS = 60
/** A token that is still valid after a year has probably been forgotten. */
const EXPIRES_SECONDS_MAX = 366 * 24 * 3_600

export const network = networkRef
/** A member's name or peer id. */
export const member = z.string().min(1).max(REF_LENGTH_MAX)
const peerId = z.string()
export const memberName = z
  .string()
  .regex(NAME_PATTERN, 'must be a name: a-z, 0-9 and - (at most 63), with no - at the start or the end')
export const namePattern = z.string().regex(NAME_GLOB_PATTERN, 'must be a name with at most one *')
export const labelValue = z.string().regex(LABEL_VALUE_PATTERN, 'must be the value of a label')
export const labelsOf = <T>(value: z.ZodType<T>) =>
  z
    .record(z.string().regex(LABEL_KEY_PATTERN, 'must be the name of a label'), value)
    .refine((labels) => Object.keys(labels).length <= LABELS_MAX, `must be at most ${LABELS_MAX} labels`)
export const labels = labelsOf(labelValue)
export const flag = z
  .enum(['true', 'false'])
  .default('false')
  .transform((value) => value === 'true')
/** What a member may sign: certificates, revocations or the policy. */
export const right = z.enum(['issue', 'revoke', 'policy'])
export type Right = z.infer<typeof right>
export const ofNetworkRequest = z.strictObject({ network: network.exactOptional() })
export const memberRequest = z.strictObject({ member, network: network.exactOptional() })

export const createNetworkRequest = z.strictObject({
  name: memberName,
  /** This node's member name; derived from the node's name by default. */
  as: memberName.exactOptional(),
  /** Start with a policy that allows nothing. */
  strict: z.boolean().exactOptional(),
})
export type CreateNetworkRequest = z.infer<typeof createNetworkRequest>

/** What an exported file contains once it is decrypted. */
const exported = { root: z.string().max(EXPORT_LENGTH_MAX) }
export const importRequest = z.strictObject({
  network,
  ...exported,
})
export type ImportRootRequest = Omit<z.infer<typeof importRequest>, 'network'>

export const restoreRequest = z.strictObject({ ...exported, as: memberName.exactOptional() })
export type RestoreRequest = z.infer<typeof restoreRequest>

export const inviteRequest = z.strictObject({
  network: network.exactOptional(),
  /** A `*` is replaced by a few characters of the new member's key, unless its own name fits. If omitted, the new member chooses. */
  name: namePattern.exactOptional(),
  labels,
  uses: z.int().min(1).max(USES_MAX),
  expiresSeconds: z.int().min(MINUTE_SECONDS).max(EXPIRES_SECONDS_MAX),
})
export type InviteRequest = z.infer<typeof inviteRequest>

export const joinRequest = z.strictObject({
  token: z.string().min(1).max(TOKEN_LENGTH_MAX),
  /** The requested member name, by default the node's name. The inviting node decides. */
  name: memberName.exactOptional(),
  /** What to call the network on this node, by default what the inviting node calls it. */
  networkName: memberName.exactOptional(),
  /** After a join that failed with `unavailable`: answer once the inviter has dialled this node, instead of trying again. */
  wait: z.boolean().exactOptional(),
})
export type JoinRequest = z.infer<typeof joinRequest>

export const labelRequest = z.strictObject({
  member,
  network: network.exactOptional(),
  /** null removes a label; labels not listed are unchanged. */
  labels: labelsOf(labelValue.nullable()),
})
export type LabelRequest = Omit<z.infer<typeof labelRequest>, 'member'>

const assignedName = memberName.refine(isGoodName, 'must not look like a peer id')
export const renameRequest = memberRequest.extend({ name: assignedName, confirm: z.boolean().optional() })
export type RenameRequest = Omit<z.infer<typeof renameRequest>, 'member'>

// Replies. Their contents were validated on the way in.

export const labelsView = z.record(z.string(), z.string())
const listedLabelsView = z.record(z.string(), z.array(z.string()))

export const delegatedRights = z.object({
  may: z.array(right),
  names: z.array(z.string()).exactOptional(),
  labels: listedLabelsView.exactOptional(),
  issued: time,
  expires: time,
})
export type DelegatedRights = z.infer<typeof delegatedRights>

const ownMembership = z.object({
  name: z.string(),
  labels: labelsView,
  issued: time,
  expires: time,
  /** `member`, or a Fault from protocols/membership/certificate.ts. */
  state: z.enum([
    'member',
    'foreign',
    'not-yours',
    'bad-signature',
    'exceeds',
    'not-yet-valid',
    'expired',
    'revoked',
    'issuer-revoked',
  ]),
  /** For a fault: an explanation, and how to become a member again. */
  why: z.string().exactOptional(),
  next: z.string().exactOptional(),
})
export type OwnMembership = z.infer<typeof ownMembership>

const networkFields = {
  id: z.string().regex(/^[0-9a-f]{64}$/),
  /** The local name. */
  name: z.string(),
  /** Nodes known to be present, including this one. */
  nodes: count,
}
export const networkView = z.object({
  ...networkFields,
  kind: z.enum(['open', 'closed']),
  /** For a closed network: this node's membership, and the number of known members, online or not. */
  member: ownMembership.exactOptional(),
  members: count.exactOptional(),
  share: shareMode.exactOptional(),
})
export type NetworkView = z.infer<typeof networkView>

export const invitation = z.object({
  /** 16 hexadecimal digits that reveal nothing about the token's secret. */
  id: z.string(),
  network: z.string(),
  /** null if new members choose their own. */
  name: z.string().nullable(),
  labels: labelsView,
  uses: count,
  used: count,
  issued: time,
  expires: time,
  /** `suspended`: this node no longer has the right to admit such a member, so it refuses the token. */
  state: z.enum(['open', 'suspended', 'used-up', 'expired']),
})
export type InvitationView = z.infer<typeof invitation>

export const networkDetail = z.object({
  ...networkFields,
  kind: z.literal('closed'),
  /** Names without a network mean this one. Hidden from callers that may see only one network. */
  isDefault: z.literal(true).exactOptional(),
  member: ownMembership,
  share: shareMode.exactOptional(),
  members: count,
  /** What this node may sign, with the root key or by delegation. */
  may: z.array(right),
  /** `may` includes `issue`: this node can invite and renews certificates. */
  issues: z.boolean(),
  delegation: delegatedRights.exactOptional(),
  /** Other keys with a delegation, even if they show no certificate. */
  delegates: z.array(delegatedRights.extend({ peerId, name: z.string().nullable() })).exactOptional(),
  /** `here`: never exported, so this node has the only copy. */
  rootKey: z.enum(['here', 'exported', 'absent']),
  /** null until a policy has been received. */
  policyVersion: count.nullable(),
  /** Those created by this node. Empty for callers on other machines. */
  invitations: z.array(invitation),
})
export type NetworkDetail = z.infer<typeof networkDetail>

export const joinResult = networkDetail.extend({
  /** Set if this node got another name than it asked for or was invited under. `isTaken`: a known member has that one. */
  asked: z.object({ name: z.string(), isTaken: z.boolean() }).exactOptional(),
  /** The network's name without its number, if that is reserved for a network that this node has left. */
  reservedName: z.string().exactOptional(),
})
export type JoinResult = z.infer<typeof joinResult>

export const networkList = z.object({
  networks: z.array(networkDetail),
  open: networkView.nullable(),
})
export type NetworkList = z.infer<typeof networkList>

/** The client encrypts and stores it; the agent only marks the key as exported. */
export const exportedRoot = z.object({ root: z.string() })
export type ExportedRoot = z.infer<typeof exportedRoot>

export const inviteResult = z.object({
  /** A secret: anyone who has it can join. */
  token: z.string(),
  invitation,
  /** Set if another machine has or had the name. */
  warning: z.string().exactOptional(),
  /** Commands that give the new member the grants and labels of that machine. It gets the denials as it joins. */
  carryOver: z.array(z.string()).exactOptional(),
})
export type InviteResult = z.infer<typeof inviteResult>

export const invitationList = z.object({ invitations: z.array(invitation) })
export type InvitationList = z.infer<typeof invitationList>

/** The network's root key, or a delegate identified by `peerId` and `name`. */
export const signer = z.object({
  root: z.boolean(),
  peerId: peerId.nullable(),
  name: z.string().nullable(),
  revoked: z.boolean().exactOptional(),
})
export type SignerView = z.infer<typeof signer>

const memberFields = {
  peerId,
  /** Its peer id, if another member has its name too. */
  name: z.string(),
  /** In that case, the name in its certificate. */
  contestedName: z.string().exactOptional(),
  /** The name in its other certificate, if its record and its connection show different ones. Grants for both apply. */
  alsoCalled: z.string().exactOptional(),
  /** Set if it chose its own name: the invitation's pattern, or `*`. A `name:` selector applies only if it covers all of that. */
  invitedAs: z.string().exactOptional(),
  labels: labelsView,
  /** What its other certificates say, where that differs. It has the grants of whichever it presents. */
  variants: z
    .array(z.object({ name: z.string(), invitedAs: z.string().exactOptional(), labels: labelsView }))
    .exactOptional(),
  own: z.boolean(),
  /** `here` (online), `away` (offline), `left` (by its own account), or a fault. */
  state: z.enum(['here', 'away', 'left', 'not-yet-valid', 'expired', 'revoked', 'issuer-revoked']),
  connected: z.boolean(),
  /** It can invite and renews certificates. */
  issues: z.boolean(),
  delegation: delegatedRights.exactOptional(),
  issued: time,
  expires: time,
  issuer: signer,
  /** The peer ids of the delegates whose certificates this one renews, according to its issuer. */
  renews: z.array(z.string()).exactOptional(),
}
export const memberView = z.object(memberFields)
export type MemberView = z.infer<typeof memberView>

export const memberDetail = memberView.extend({ network: z.string() })
export type MemberDetail = z.infer<typeof memberDetail>

export const memberList = z.object({
  network: z.string(),
  members: z.array(memberView),
})
export type MemberList = z.infer<typeof memberList>

/** Unless `delivered`, the member receives its new certificate when it next comes online. */
const changedMember = z.object({
  member: memberView,
  delivered: z.boolean(),
  /** This node's invitations that it joined with, and whose tokens still give a label or name that it has lost. */
  openInvitations: z.array(z.string()).optional(),
})

export const labelResult = changedMember.extend({
  /** The labels to remove that it did not have, as far as this node knows. */
  absent: z.array(z.string()).optional(),
  /** Null if labels were removed from a key whose certificate is not known here. */
  member: memberView.nullable(),
  /** Whether it has a new certificate. A removal applies even without one. */
  certified: z.boolean(),
})
export type LabelResult = z.infer<typeof labelResult>

/** `policyChanged`: the policy mentioned the old name, and now has the member's peer id instead. */
export const renameResult = changedMember.extend({ oldName: z.string().optional(), policyChanged: z.boolean() })
export type RenameResult = z.infer<typeof renameResult>

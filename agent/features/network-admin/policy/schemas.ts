/** Requests and replies of the local API for the policy of a closed network. */
import { z } from 'zod'
import { count, networkRef, time } from '../../../tools/api/schemas.ts'
import { member, REF_LENGTH_MAX, signer } from '../schemas.ts'

/** Matches protocols/membership/policy-text.ts. */
export const POLICY_TEXT_LENGTH_MAX = 192 * 1024

export const setPolicyRequest = z.strictObject({
  network: networkRef.exactOptional(),
  text: z.string().max(POLICY_TEXT_LENGTH_MAX),
  /** The `id` of the policy to replace. The request fails with `taken` if another is in force. */
  replaces: z.string().max(REF_LENGTH_MAX).exactOptional(),
  /** A policy that drops grants or denials needs this or `replaces`, since a text that was cut off can be valid. */
  force: z.boolean().exactOptional(),
  /** `text` is the policy's `previous`: take the last change off the history instead of adding one. */
  undo: z.boolean().exactOptional(),
})
export type SetPolicyRequest = z.infer<typeof setPolicyRequest>

export const explainRequest = z.strictObject({
  network: networkRef.exactOptional(),
  from: member,
  to: member,
  /** For example `content:fetch` or `service:connect web`. */
  verb: z.string().min(1).max(REF_LENGTH_MAX),
})
export type ExplainRequest = z.infer<typeof explainRequest>

export const policyView = z.object({
  network: z.string(),
  version: count,
  /** A hash of the signed policy. Unlike the version, its signer cannot give it to another. */
  id: z.string(),
  /** TOML, as accepted by `PUT policy`. */
  text: z.string(),
  /** The policy that it replaced, if that change was made on this node. */
  previous: z.string().exactOptional(),
  /** Who set `previous`, if that was a delegate other than this node. */
  previousIssuer: signer.exactOptional(),
  /** If it undoes changes that were made on this node: the policy with those changes made again. */
  redone: z.string().exactOptional(),
  /** The patterns of `name:` in the root key's last policy, and in those that this node set or replaced. */
  earlierNames: z.array(z.string()).exactOptional(),
  /** If a delegate other than this node signed it: how its rules differ from those of the policies that could return. An edit here adopts that. Only on the local socket. */
  delegated: z.object({ added: z.array(z.string()), removed: z.array(z.string()) }).exactOptional(),
  issued: time,
  issuer: signer,
})
export type PolicyView = z.infer<typeof policyView>

export const policyCheck = z.object({
  grants: z.array(z.object({ from: z.string(), to: z.string(), allow: z.array(z.string()) })),
  /** Empty for a valid policy. Each gives its location: `line 3: grants[0].from: ...`. */
  mistakes: z.array(z.string()),
})
export type PolicyCheck = z.infer<typeof policyCheck>

export const explanation = z.object({
  network: z.string(),
  allowed: z.boolean(),
  /** If allowed: the matching grant and its zero-based position. */
  rule: z.object({ index: count, text: z.string() }).exactOptional(),
  /** If denied: the grant that would be needed. */
  missing: z.string().exactOptional(),
})
export type Explanation = z.infer<typeof explanation>

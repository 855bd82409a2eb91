/** How far ahead of this node's clock a policy may be dated, and the error for one that is dated later. */
import { WireError } from '../../../../protocols/error.ts'
import type { Policy } from '../../../../protocols/membership/policy.ts'

/** How far ahead a delegate may date a policy. Its successors must be dated later still, which shuts out delegations that end sooner. */
export const POLICY_AHEAD_MS_MAX = 24 * 3_600_000

/** The only refusal of a policy that ends with time. */
export class EarlyPolicyError extends WireError {
  readonly policy: Policy

  constructor(policy: Policy) {
    super('refused', "a delegate's policy is dated more than a day ahead")
    this.policy = policy
  }
}

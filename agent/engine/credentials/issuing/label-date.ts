/**
 * Of two statements about a label, the later wins, so a change inherits the date of one that is dated ahead.
 *
 * Known gap: a delegate can block a label by dating a change over a day ahead. The root ends that by removing the label
 * and assigning it again.
 */
import { assignedBy, type LabelChanges, namedIn } from '../../../../protocols/membership/labels.ts'
import { AgentError } from '../../../base/error.ts'
import { peerIdOf } from '../keys/peer-id.ts'
import type { Membership } from '../membership.ts'

/** More than honest clocks differ. */
const AHEAD_MS_MAX = 24 * 3_600_000

/**
 * The date that a change to the key's labels must follow; 0 if there is none.
 *
 * @throws {AgentError} `not-allowed` if this would give a label at a distant date, unless the root key follows its own change. The date would
 * outlast the delegate that chose it, and prevail over later removals.
 */
export function dateToFollow(
  { revocations, name }: Membership,
  key: Uint8Array,
  changes: LabelChanges,
  { isByRoot, now }: { isByRoot: boolean; now: number },
): number {
  const replaced = revocations
    .effectiveFor(key)
    .find(({ statement }) => namedIn(statement)?.some((label) => Object.hasOwn(changes, label)) ?? true)
  if (replaced === undefined) return 0
  const { issued, issuer } = replaced.statement
  const isGiving = Object.keys(assignedBy(changes)).length > 0
  if (!isGiving || issued <= now + AHEAD_MS_MAX) return issued
  if (!isByRoot)
    throw new AgentError('not-allowed', 'the last change to that label is dated over a day ahead', {
      next: "Check this machine's clock, or make the change on a node that has the root key.",
    })
  if (replaced.delegation === undefined) return issued
  const delegate = peerIdOf(issuer)
  throw new AgentError('not-allowed', `the delegate ${delegate} dated a change to that label over a day ahead`, {
    next: `Check the clocks of both machines. Then narrow its delegation with \`agent network delegate\`, or revoke it: \`agent member revoke ${delegate} --network ${name}\`. To override the change instead, remove the label first; delegates that expire before its date then cannot change that label.`,
  })
}

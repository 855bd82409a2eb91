/** How long this node's records last. One must not expire before its predecessor, or a returning node would resurrect that. */
import { ISSUED_AHEAD_MS_MAX, LEASE_MS_MAX, type SignedRecord } from '../../../protocols/records/record.ts'

/** A deletion outlives its target by this margin, so that a node with a slow clock cannot resurrect it. */
const DELETION_MARGIN_MS = ISSUED_AHEAD_MS_MAX

/** A record's issue and expiry times. */
export function leaseAfter(
  before: SignedRecord | undefined,
  now: number,
  leaseMs: number,
): { issued: number; expires: number } {
  // A record issued that far ahead dates from when our clock was wrong; no node with a correct clock accepted it.
  if (!before || before.issued > now + ISSUED_AHEAD_MS_MAX) return { issued: now, expires: now + leaseMs }
  const issued = Math.max(now, before.issued)
  return { issued, expires: Math.max(issued + leaseMs, before.expires) }
}

export function deletionLeaseMs(target: { expires: number }, now: number): number {
  return Math.min(Math.max(0, target.expires - now) + DELETION_MARGIN_MS, LEASE_MS_MAX)
}

/** Warnings that count as failures, by code: they stop a node from doing its job, or lose data. */
export const FAILURES: ReadonlySet<string> = new Set([
  'disk.full',
  'network.failed',
  'network.lost',
  'membership.ended',
  'membership.revoked',
  'membership.fault',
])

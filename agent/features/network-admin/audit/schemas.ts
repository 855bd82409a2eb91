/** Requests and replies of the local API for the audit log. */
import { z } from 'zod'
import { count, time } from '../../../tools/api/schemas.ts'

/** One line of the audit log. `event` is stable and has the form `noun.verbed`; some events have additional fields. */
export const auditEntry = z.looseObject({
  at: time,
  event: z.string(),
  network: z.string().optional(),
  peerId: z.string().optional(),
  /** The member's name. */
  name: z.string().optional(),
  /** The rule that allowed or denied it. */
  rule: z.string().optional(),
  why: z.string().optional(),
  /** For a repeated event: occurrences in the minute ending at `at`. */
  count: count.optional(),
})
export type AuditEntry = z.infer<typeof auditEntry>

/** The local API for the audit log. */
import { z } from 'zod'
import { sees } from '../../api/caller.ts'
import { type Route, route } from '../../api/route.ts'
import { count, time } from '../../api/schemas.ts'
import type { Audit } from '../../identity/audit.ts'
import { flag, type MembershipApi } from '../api.ts'

/** Bounds the size of a reply. */
const AUDIT_LINES_MAX = 10_000
const AUDIT_LINES_DEFAULT = 50

const auditRequest = z.strictObject({
  follow: flag,
  /** The reply starts with this many of the latest entries, oldest first. */
  limit: z.coerce.number().int().min(0).max(AUDIT_LINES_MAX).default(AUDIT_LINES_DEFAULT),
})

/** One line of the audit log. `event` is stable and has the form `noun.verbed`; some events have additional fields. */
const auditEntry = z.looseObject({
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

export function auditRoutes(api: Pick<MembershipApi['networks'], 'networks'>, audit: Pick<Audit, 'read'>): Route[] {
  return [
    route({
      method: 'GET',
      path: 'audit',
      remote: 'admin',
      confines: true,
      summary: 'Stream the audit log as JSON lines; with `follow`, keep streaming new events',
      input: auditRequest,
      answers: 'lines',
      reply: auditEntry,
      async *handle({ input, caller, signal }) {
        // The log also covers networks that this node has left, where no member's grant applies.
        const { networks, open } = api.networks()
        const current = new Set([undefined, open?.name, ...networks.map(({ name }) => name)])
        // A network can have the name of an earlier one.
        const leftAt = new Map<string | undefined, string>()
        if (caller.kind === 'member')
          for await (const { event, network, at } of audit.read({ last: input.limit, signal }))
            if (event === 'network.left') leftAt.set(network, at)
        const isCurrent = ({ network, at }: AuditEntry) => current.has(network) && at > (leftAt.get(network) ?? '')
        for await (const entry of audit.read({ follow: input.follow, last: input.limit, signal }))
          if (caller.kind !== 'member' || (isCurrent(entry) && sees(caller, entry.network))) yield entry
      },
    }),
  ]
}

/** The local API for the audit log. */
import { z } from 'zod'
import type { Audit } from '../../../engine/credentials/audit/audit.ts'
import { type Caller, sees } from '../../../tools/api/caller.ts'
import { type Route, route } from '../../../tools/api/route.ts'
import type { MembershipApi } from '../api.ts'
import { flag } from '../schemas.ts'
import { type AuditEntry, auditEntry } from './schemas.ts'

/** Bounds the size of a reply. */
const AUDIT_LINES_MAX = 10_000
const AUDIT_LINES_DEFAULT = 50

const auditRequest = z.strictObject({
  follow: flag,
  /** The reply starts with this many of the latest entries, oldest first. */
  limit: z.coerce.number().int().min(0).max(AUDIT_LINES_MAX).default(AUDIT_LINES_DEFAULT),
})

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
        const { follow, limit } = input
        if (caller.kind !== 'member') return yield* audit.read({ follow, last: limit, signal })
        // Counting entries that the member cannot see would tell it of them, and let them displace its own.
        const { isShown, count: shown } = await shownTo(
          caller,
          api.networks(),
          audit.read({ last: AUDIT_LINES_MAX, signal }),
        )
        let surplus = shown - limit
        for await (const entry of audit.read({ follow, last: AUDIT_LINES_MAX, signal }))
          if (isShown(entry) && surplus-- <= 0) yield withoutOthersNames(entry, caller)
      },
    }),
  ]
}

/** A request is filed under the network that carried it, but its path can name things in another. */
function withoutOthersNames(
  entry: AuditEntry,
  { confinedTo, peerId }: Extract<Caller, { kind: 'member' }>,
): AuditEntry {
  if (confinedTo === undefined || entry.peerId === peerId || entry.why === undefined) return entry
  return { ...entry, why: entry.why.replace(/^([A-Z]+ \/v1\/[\w.-]+)\/.*/s, '$1/…') }
}

/**
 * Which entries a member may see, and how many of these. It keeps none of them, since a stream can stay open for long. The log also covers
 * networks that this node has left, where no member's grant applies. A later network can have the same name.
 */
async function shownTo(
  caller: Caller,
  { networks, open }: ReturnType<MembershipApi['networks']['networks']>,
  entries: AsyncIterable<AuditEntry>,
): Promise<{ isShown: (entry: AuditEntry) => boolean; count: number }> {
  const recent = await Array.fromAsync(entries)
  const current = new Set([undefined, open?.name, ...networks.map(({ name }) => name)])
  const leftAt = new Map(recent.filter(({ event }) => event === 'network.left').map(({ network, at }) => [network, at]))
  const isShown = ({ network, at }: AuditEntry) =>
    current.has(network) && at > (leftAt.get(network) ?? '') && sees(caller, network)
  return { isShown, count: recent.filter(isShown).length }
}

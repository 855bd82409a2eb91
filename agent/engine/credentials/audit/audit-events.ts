/** The events of the audit log and their fields. */
import { z } from 'zod'

/** Who can cause an event. Each kind has its own files, so that it cannot rotate another away. */
export type AuditKind =
  /** Only a user of the local socket. These alone are never summarised. */
  | 'local'
  /** A network's root key, a delegate, or the holder of an invitation. */
  | 'membership'
  /** A member or an access token with the right to change something here. */
  | 'requests'
  /** Anyone. */
  | 'traffic'

/** These names are stable because users filter on them. */
export const KINDS = {
  'token.created': 'local',
  'token.removed': 'local',
  'dashboard.opened': 'local',
  'dashboard.shared': 'local',
  'dashboard.unshared': 'local',
  'member.renamed': 'local',
  'issuer.delegated': 'local',
  'network.created': 'local',
  'network.joined': 'local',
  'network.left': 'local',
  'invitation.made': 'local',
  'invitation.withdrawn': 'local',
  'root.exported': 'local',
  'root.imported': 'local',
  'root.removed': 'local',
  'backup.made': 'local',
  'member.joined': 'membership',
  'member.revoked': 'membership',
  'member.labelled': 'membership',
  'issuer.revoked': 'membership',
  'policy.changed': 'membership',
  'certificate.renewed': 'membership',
  'api.admin': 'requests',
  'instance.requested': 'requests',
  'volume.requested': 'requests',
  'peer.admitted': 'traffic',
  'peer.refused': 'traffic',
  'peer.cut': 'traffic',
  'peer.lied': 'traffic',
  'access.refused': 'traffic',
  'api.read': 'traffic',
  'flow.used': 'traffic',
  'flow.served': 'traffic',
} as const satisfies Record<string, AuditKind>

type AuditEvent = keyof typeof KINDS

const text = z.string()
export const entryFields = z.looseObject({
  at: z.iso.datetime(),
  event: z.string().regex(/^[a-z]+\.[a-z-]+$/),
  network: text.optional(),
  peerId: text.optional(),
  name: text.optional(),
  rule: text.optional(),
  why: text.optional(),
  by: text.optional(),
  signer: text.optional(),
  address: text.optional(),
  labels: text.optional(),
  invitation: text.optional(),
  version: z.int().optional(),
  service: text.optional(),
  path: text.optional(),
  flows: z.int().optional(),
  sentBytes: z.int().optional(),
  receivedBytes: z.int().optional(),
  count: z.int().positive().optional(),
})

/** A parsed entry, possibly written by another version. */
export type AuditEntry = z.infer<typeof entryFields>

/** An entry to write. Its text may come from peers. */
export type AuditFields = {
  readonly event: AuditEvent
  /** The network's name. */
  readonly network?: string | undefined
  readonly peerId?: string | undefined
  /** A member's or an access token's name. A peer without one counts as a stranger. */
  readonly name?: string | undefined
  /** The grant or other rule that allowed it. */
  readonly rule?: string | undefined
  readonly why?: string | undefined
  /** The signer or requester. */
  readonly by?: string | undefined
  /** The peer id of the key that signed a statement. Unlike the name in `by`, its holder cannot change it. */
  readonly signer?: string | undefined
  /** The kind of request, from a fixed list: a route or an operation. Written only in place of the details. */
  readonly action?: string | undefined
  readonly address?: string | undefined
  /** `zone=a, role=db`. */
  readonly labels?: string | undefined
  /** The invitation's id. */
  readonly invitation?: string | undefined
  /** The policy's version. */
  readonly version?: number | undefined
  /** Tunnel statistics: destination, path, count and volume. */
  readonly service?: string | undefined
  readonly path?: string | undefined
  readonly flows?: number | undefined
  readonly sentBytes?: number | undefined
  readonly receivedBytes?: number | undefined
}

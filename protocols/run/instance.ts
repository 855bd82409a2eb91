/** The body of an `instance` record, in which a node writes down that it has accepted an app, and how the app is doing. See spec.md. */
import { z } from 'zod'
import { manifestCid, TIME_MS_MAX } from '../artifact/artifact.ts'
import { encodeCbor } from '../cbor.ts'
import { ordinal } from '../ordinal.ts'
import { safeParseAs } from '../schema.ts'
import { appName, ID_PATTERN, ITEMS_MAX, name } from './app.ts'

export const INSTANCE_KIND = 'instance'
/** In one network. A quarter of a publisher's records. */
export const INSTANCES_PER_NODE_MAX = 256
/** Of one app. */
export const REPLICAS_MAX = 256
export const WHY_LENGTH_MAX = 500
/** Of an instance with failover. Each stores its image and its secrets. */
export const STANDBYS_MAX = 2

/**
 * `running` has no check to pass; `failed` means that the node cannot start it; `exited` that it ended and stays so; `waiting` that it has
 * failover, and its node has no lease.
 */
export const STATES = [
  'starting',
  'running',
  'healthy',
  'unhealthy',
  'restarting',
  'waiting',
  'stopped',
  'exited',
  'failed',
  'unknown',
] as const

export const cidText = z.string().regex(ID_PATTERN, 'not the CID of an app')
export const slot = z
  .int()
  .min(0)
  .max(REPLICAS_MAX - 1)
export const groupId = z.string().regex(/^[0-9a-f]{32}$/)
export const peerId = z.string().regex(/^[1-9A-HJ-NP-Za-km-z]{32,64}$/)

/** Unknown fields are ignored, and an unknown state is `unknown`: later versions add some. */
export const instanceBody = z.object({
  name: appName,
  /** Which of the app's replicas this is. */
  slot,
  /** Of two instances with the same name and slot, the one with the lower epoch stops. */
  epoch: ordinal,
  app: cidText,
  /** The member that answers for `epoch`. Without it, the host does. */
  placedBy: peerId.exactOptional(),
  /** The app that a rollback returns to. */
  earlier: cidText.exactOptional(),
  /** The image or first environment, for display. */
  source: z.string().max(700),
  /** The compose project that it belongs to. */
  project: appName.exactOptional(),
  services: z.array(z.object({ name, port: z.int().min(1).max(65_535) })).max(ITEMS_MAX),
  volumes: z.array(name).max(ITEMS_MAX),
  /** Those of `volumes` that are replicated. If a failover went on from a copy, `ageSeconds` says how old that was. */
  replicated: z
    .array(z.object({ name, ageSeconds: z.int().min(0).exactOptional() }))
    .max(ITEMS_MAX)
    .exactOptional(),
  vpcs: z.array(name).max(ITEMS_MAX),
  state: z.enum(STATES).catch('unknown'),
  /** When it entered this state, in milliseconds since 1970. */
  since: z.int().min(0).max(TIME_MS_MAX),
  /** Since the agent started. */
  restarts: z.int().min(0),
  exitCode: z.int().exactOptional(),
  why: z.string().max(WHY_LENGTH_MAX).exactOptional(),
  /** `standbys` are those that could take over now, and `from` is the node that this one took over from, or that has handed it over. */
  failover: z
    .object({
      group: groupId,
      standbys: z.array(peerId).max(STANDBYS_MAX),
      from: peerId.exactOptional(),
      isHandover: z.literal(true).exactOptional(),
    })
    .exactOptional(),
})

export type InstanceBody = z.infer<typeof instanceBody>
export type Slot = Pick<InstanceBody, 'name' | 'slot'>

/** The name of an instance's record: `web.0`. */
export function slotName({ name, slot }: Slot): string {
  return `${name}.${slot}`
}

/** Parses a record; undefined unless the body matches the record's name. */
export function instanceIn(record: { name: string; body: unknown }): InstanceBody | undefined {
  const body = safeParseAs(instanceBody, record.body).data
  return body !== undefined && slotName(body) === record.name ? body : undefined
}

/** The instance's own address. `node` is the publisher's key. */
export function instanceId(node: Uint8Array, { app, name, slot }: Slot & Pick<InstanceBody, 'app'>): string {
  return manifestCid(encodeCbor({ app, name, node, slot })).toString()
}

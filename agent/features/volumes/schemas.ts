/** Requests and replies of the local API for volumes. */
import { z } from 'zod'
import { COPIES_MAX } from '../../../protocols/volume/limits.ts'
import { count, networkRef } from '../../tools/api/schemas.ts'

export const network = networkRef.optional()
/** A name, or `NAME.ID` with a prefix of the id. */
export const ref = z
  .string()
  .regex(/^[a-z0-9-]{1,63}(\.[0-9a-f]{1,16})?$/, 'must be lower-case letters, digits and dashes, at most 63')
export const copies = z.int().min(0).max(COPIES_MAX)

const node = z.object({
  peerId: z.string(),
  node: z.string(),
  isOnline: z.boolean(),
  trouble: z.string().optional(),
})
/** A member without btrfs keeps a copy that it can neither attach nor read. */
const holder = node.extend({ canAttach: z.boolean() })

export const volumeView = z.object({
  name: z.string(),
  id: z.string(),
  /** What to call it in commands: its name, unless another volume has the same. */
  ref: z.string(),
  network: z.string(),
  sizeBytes: count,
  /** Including its snapshots, to two digits. */
  usedBytes: count.optional(),
  copies: count,
  /** Those that are online, complete and not far behind. */
  goodCopies: count,
  /** "2 of 2: box, pi" */
  summary: z.string(),
  /** Where it is attached. */
  writer: node.optional(),
  /** `takenMs` is missing until the first copy is complete. `isCurrent`: no newer snapshot is known. `isTooOld`: failover would not use it. */
  holders: z.array(holder.extend({ takenMs: count.optional(), isCurrent: z.boolean(), isTooOld: z.boolean() })),
  /** Those that use it, whether or not they are running. */
  apps: z.array(z.string()),
  /** The latest first. Those that are not `isMain` belong to a branch. */
  snapshots: z.array(
    z.object({
      name: z.string(),
      takenMs: count,
      label: z.string().optional(),
      isMain: z.boolean(),
      /** Its writer has been revoked or has lost `volume:use`, and may have taken it since. Only `restore` fetches it. */
      isDoubted: z.boolean(),
      holders: z.array(holder),
    }),
  ),
  /** What `node` wrote that the volume's state does not contain. */
  branches: z.array(z.object({ name: z.string(), node: z.string(), snapshot: z.string() })),
})

export const volumeEvent = z.discriminatedUnion('type', [
  z.object({ type: z.literal('step'), text: z.string() }),
  z.object({
    type: z.literal('done'),
    volume: volumeView,
    /** Of the snapshot that was taken, or that the volume goes on from. */
    takenMs: count.optional(),
    label: z.string().optional(),
    /** After attaching: the previous writer, and whether all that it wrote is there. */
    from: z.string().optional(),
    isComplete: z.boolean().optional(),
  }),
])

export type VolumeView = z.infer<typeof volumeView>
export type VolumeEvent = z.infer<typeof volumeEvent>
export type VolumeDone = Extract<VolumeEvent, { type: 'done' }>

/** Requests and replies of the local API for the last day. */
import { z } from 'zod'
import { count, time } from '../../tools/api/schemas.ts'

const share = z.number().min(0).max(1).nullable()

/** Each list has 48 slots, oldest first. The last is still filling. */
export const uptime = z.object({
  slotSeconds: count,
  /** When the first slot began. */
  startsAt: time,
  /** As seen from this node. A service that was removed stays until its history has passed. */
  services: z.array(
    z.object({
      network: z.string(),
      name: z.string(),
      /** The share of the time in which it had a healthy instance; null if it was not watched. */
      slots: z.array(share),
      /** The same for the whole day. */
      availability: share,
      /** When it last went up or down. */
      changedAt: time.nullable(),
      /** Its last known state. */
      isUp: z.boolean(),
    }),
  ),
  /** When services and members went down or came back, newest first: the last 200 of each network. */
  changes: z.array(
    z.object({
      at: time,
      network: z.string(),
      kind: z.enum(['service', 'member']),
      name: z.string(),
      isUp: z.boolean(),
    }),
  ),
  /** Content and tunnels, in all networks. Absent for a member who is confined to one. */
  traffic: z.object({ inBytes: z.array(count), outBytes: z.array(count) }).exactOptional(),
})
export type Uptime = z.infer<typeof uptime>

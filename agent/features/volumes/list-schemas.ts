/** Requests and replies of the local API for the plain volumes of all members (directories that Podman keeps, without snapshots or copies), and for what applies to both kinds. */
import { z } from 'zod'
import { settings } from '../../../protocols/volume/volume.ts'
import { ref, volumeView } from './schemas.ts'

export const network = z.string().max(128).optional()
/** A member's name or peer id. */
export const node = z.string().max(128)

export const volumeList = z.object({
  /** `apps` are those that use it, whether or not they are running. */
  volumes: z.array(z.object({ name: z.string(), node: z.string(), peerId: z.string(), apps: z.array(z.string()) })),
  /** Why a member may have more. */
  skipped: z.array(z.string()),
})

export const setRequest = z.strictObject({
  ref,
  network,
  ...settings,
  /** With `create`, the member that gets an empty volume if there is none of that name. */
  node: node.optional(),
  create: z.boolean().optional(),
})
export const setEvent = z.discriminatedUnion('type', [
  z.object({ type: z.literal('step'), text: z.string() }),
  z.object({
    type: z.literal('done'),
    volume: volumeView,
    change: z.enum(['none', 'changed', 'converted', 'created']),
  }),
])

export type VolumeList = z.infer<typeof volumeList>
export type VolumeSetRequest = z.infer<typeof setRequest>
export type VolumeSetEvent = z.infer<typeof setEvent>

/** Requests and replies of the local API for VPCs, and for forwarding to ports that are not offered. */
import { z } from 'zod'
import { name } from '../../../../protocols/run/app.ts'

export const network = z.string().max(128).optional()
export const named = z.strictObject({ name, network })
export const createRequest = named.extend({
  /** Without one, each node chooses a free range. */
  cidr: z.string().max(64).optional(),
  /** Its containers have no route out. */
  internal: z.boolean().optional(),
})

export const vpcView = z.object({
  network: z.string(),
  name: z.string(),
  cidr: z.string().nullable(),
  internal: z.boolean(),
  /** If not, it exists only while apps use it. */
  created: z.boolean(),
  apps: z.array(
    z.object({
      name: z.string(),
      node: z.string(),
      aliases: z.array(z.string()),
      /** Those of its containers in the VPN. */
      addresses: z.array(z.string()),
    }),
  ),
})
export const vpcList = z.object({ vpcs: z.array(vpcView) })

export type CreateRequest = z.infer<typeof createRequest>
export type VpcView = z.infer<typeof vpcView>
export type VpcList = z.infer<typeof vpcList>

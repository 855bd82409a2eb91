/** The local API for VPCs, and for forwarding to ports that are not offered. */
import { z } from 'zod'
import { name } from '../../../../protocols/run/app.ts'
import { type Route, route } from '../../../tools/api/route.ts'
import { forwardEvent, forwardRequest } from '../../services/api.ts'
import type { VpcRequests } from './requests.ts'

const network = z.string().max(128).optional()
const named = z.strictObject({ name, network })
const createRequest = named.extend({
  /** Without one, each node chooses a free range. */
  cidr: z.string().max(64).optional(),
  /** Its containers have no route out. */
  internal: z.boolean().optional(),
})

const vpcView = z.object({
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
const vpcList = z.object({ vpcs: z.array(vpcView) })

const portForward = forwardRequest.pick({ host: true, port: true, webHosts: true }).extend({
  ref: z.string().max(128),
  network,
  /** The port in the container. */
  target: z.int().min(1).max(65_535),
})

export type CreateRequest = z.infer<typeof createRequest>
export type VpcView = z.infer<typeof vpcView>
export type VpcList = z.infer<typeof vpcList>
export type PortForward = z.infer<typeof portForward>

export function vpcRoutes(api: VpcRequests): Route[] {
  return [
    route({
      method: 'GET',
      path: 'vpcs',
      summary: 'List the VPCs and the apps in them',
      input: z.strictObject({ network }),
      reply: vpcList,
      handle: ({ input }) => api.list(input.network),
    }),
    route({
      method: 'POST',
      path: 'vpcs',
      summary: 'Create a VPC',
      input: createRequest,
      reply: vpcView,
      handle: ({ input }) => api.create(input),
    }),
    route({
      method: 'DELETE',
      path: 'vpcs/:name',
      summary: 'Remove a VPC that no app uses; the reply is empty if there was none',
      input: named,
      reply: vpcList,
      handle: ({ input }) => api.remove(input),
    }),
    route({
      method: 'POST',
      path: 'instances/:ref/forward',
      summary: 'Forward a local port to any TCP port of an app until the client disconnects; streams JSON lines',
      input: portForward,
      answers: 'events',
      reply: forwardEvent,
      handle: ({ input, emit, signal }) => api.forward(input, emit, signal),
    }),
  ]
}

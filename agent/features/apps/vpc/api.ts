/** The local API for VPCs, and for forwarding to ports that are not offered. */
import { z } from 'zod'
import { type Route, route } from '../../../tools/api/route.ts'
import { forwardEvent, portForward } from '../../services/schemas.ts'
import type { VpcRequests } from './requests.ts'
import { createRequest, named, network, vpcList, vpcView } from './schemas.ts'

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

/** The local API for services: offers, instances, tunnels, traces and port forwards. */
import { z } from 'zod'
import { networkFor, sees } from '../../tools/api/caller.ts'
import { type Route, route } from '../../tools/api/route.ts'
import type { ServiceRequests } from './requests.ts'
import {
  addServiceRequest,
  connections,
  drainRequest,
  forwardEvent,
  forwardRequest,
  name,
  network,
  portList,
  serviceDetail,
  services,
  shownTo,
  trace,
} from './schemas.ts'

const serviceRequest = z.strictObject({ name, network })

export type ServiceApi = Pick<
  ServiceRequests,
  'services' | 'service' | 'add' | 'drain' | 'remove' | 'connections' | 'ports' | 'trace' | 'forward'
>

export function serviceRoutes(api: ServiceApi): Route[] {
  return [
    route({
      method: 'GET',
      path: 'services',
      remote: 'read',
      confines: true,
      summary: 'List the services in all networks, including those this node offers',
      input: z.strictObject({ network }),
      reply: services,
      handle: ({ input, caller }) => {
        const list = api.services(networkFor(caller, input.network))
        return { ...list, services: list.services.map((one) => shownTo(caller, one)) }
      },
    }),
    route({
      method: 'POST',
      path: 'services',
      remote: 'admin',
      summary: 'Offer a service to the members of a network, replacing an offer of the same name',
      input: addServiceRequest,
      reply: serviceDetail,
      handle: ({ input }) => api.add(input),
    }),
    route({
      method: 'GET',
      path: 'services/:name',
      remote: 'read',
      summary: 'Show a service and its instances',
      input: serviceRequest,
      reply: serviceDetail,
      handle: ({ input, caller }) => shownTo(caller, api.service(input.name, input.network)),
    }),
    route({
      method: 'POST',
      path: 'services/drain',
      remote: 'admin',
      summary: 'Refuse new streams to a local service and let open ones finish; `undo` reverses this',
      input: drainRequest,
      reply: serviceDetail,
      handle: ({ input }) => api.drain(input),
    }),
    route({
      method: 'DELETE',
      path: 'services/:name',
      remote: 'admin',
      summary: 'Stop offering a service and reset its tunnels, or forget one whose member is offline',
      input: serviceRequest,
      reply: serviceDetail,
      handle: ({ input }) => api.remove(input.name, input.network),
    }),
    route({
      method: 'GET',
      path: 'connections',
      remote: 'read',
      confines: true,
      summary: 'List open tunnels, both inbound and outbound',
      reply: connections,
      handle: ({ caller }) => ({
        connections: api.connections().connections.filter(({ network }) => sees(caller, network)),
      }),
    }),
    route({
      method: 'GET',
      path: 'ports',
      summary: 'List the TCP ports at 127.0.0.1 that could be offered as services',
      reply: portList,
      handle: () => api.ports(),
    }),
    route({
      method: 'POST',
      path: 'trace',
      remote: 'admin',
      summary: 'Connect to a service, time each step, and disconnect',
      input: z.strictObject({ name }),
      reply: trace,
      handle: ({ input, signal }) => api.trace(input.name, signal),
    }),
    route({
      method: 'POST',
      path: 'forward',
      summary: 'Forward a local port to a service until the client disconnects; streams JSON lines',
      input: forwardRequest,
      answers: 'events',
      reply: forwardEvent,
      handle: ({ input, emit, signal }) => api.forward(input, emit, signal),
    }),
  ]
}

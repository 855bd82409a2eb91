/** The local API for service names as loopback addresses, and for configuring the machine's resolver. */
import { type Route, route } from '../../../tools/api/route.ts'
import { dnsConf, type NamesApi, nameList } from './schemas.ts'

export function nameRoutes(api: NamesApi): Route[] {
  return [
    route({
      method: 'GET',
      path: 'names',
      remote: 'read',
      summary: 'List the service names that local programs use, with their loopback addresses',
      reply: nameList,
      handle: () => api.list(),
    }),
    route({
      method: 'GET',
      path: 'dns-conf',
      summary: 'Show the resolver settings for looking up service names',
      reply: dnsConf,
      handle: () => api.dnsConf(),
    }),
  ]
}

/** A NamesApi with one name in use. */
import type { NamesApi } from '../../../../agent/features/services/names/schemas.ts'
import { resolverConf } from '../../../../agent/features/services/names/start.ts'

const names = [{ name: 'web.home.internal', address: '127.77.3.4', ports: [80, 8080], connections: 2 }]

export const fakeNames: NamesApi = namesApi({
  names: { list: () => ({ range: '127.77.0.0/16', names }), reverseZone: '77.127.in-addr.arpa' },
  dns: { address: { host: '127.0.0.1', port: 7453 } },
  routing: { networks: () => [{ name: 'home' }] as never },
})

type Conf = Parameters<typeof resolverConf>

export function namesApi(of: { dns: Conf[0]; routing: Conf[1]; names: Conf[2] & Pick<NamesApi, 'list'> }): NamesApi {
  return { list: () => of.names.list(), dnsConf: () => resolverConf(of.dns, of.routing, of.names) }
}

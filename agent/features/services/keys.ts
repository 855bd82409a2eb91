/** Configuration keys for services and port forwards. */
import { type KeyTable, list, type ValuesOf } from '../../tools/config/values.ts'
import { forwardText, offerText } from './service-values.ts'

export const ROUTING_KEYS = {
  services: {
    field: 'services',
    kind: list(offerText),
    byDefault: () => [],
    reloads: true,
    help: 'service to offer to members: web=127.0.0.1:8080?check=http:/&network=NAME',
    details:
      '`NAME=HOST:PORT`, with optional query parameters: `proto=tcp|udp|http`, `check=tcp|none|http:/PATH`, `label=KEY:VALUE`, `weight=N`, `network=NAME`, `proxy-protocol=yes`.',
  },
  forwards: {
    field: 'forwards',
    kind: list(forwardText),
    byDefault: () => [],
    reloads: true,
    help: 'local port to forward to a service: web.NETWORK=127.0.0.1:8000',
    details:
      '`NAME=HOST:PORT`, with optional query parameters: `proto=udp`, `sticky=yes`, `host=wiki.example.org` (a host name that a local reverse proxy passes on; repeatable).',
  },
} as const satisfies KeyTable

export type RoutingConfig = ValuesOf<typeof ROUTING_KEYS>

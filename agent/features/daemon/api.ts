/** The local API for the running agent's configuration. */
import { type Awaitable, type Route, route } from '../../tools/api/route.ts'
import { type ConfigView, config, type ReloadResult, reloadResult } from './schemas.ts'

export function configRoutes(getConfig: () => Awaitable<ConfigView>, reload: () => ReloadResult): Route[] {
  return [
    route({
      method: 'GET',
      path: 'config',
      remote: 'admin',
      summary: 'Show each configuration value and its origin',
      reply: config,
      handle: () => getConfig(),
    }),
    route({
      method: 'POST',
      path: 'config/reload',
      remote: 'admin',
      summary: 'Apply changes to the configuration file',
      reply: reloadResult,
      handle: () => reload(),
    }),
  ]
}

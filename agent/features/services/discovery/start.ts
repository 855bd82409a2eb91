/** Service discovery for other programs: routes on the loopback HTTP server, and xDS over gRPC on the same port, loaded on first use. */

import { reasonOf } from '../../../base/error.ts'
import type { Context } from '../../../engine/context.ts'
import type { Part } from '../../../feature.ts'
import type { Warning } from '../../../tools/api/schemas.ts'
import type { LoopbackNames } from '../names/names.ts'
import type { Router } from '../router.ts'
import { Directory } from './directory.ts'
import { leftOutWarnings } from './listing.ts'
import { registerDiscoveryRoutes } from './routes.ts'
import type { XdsServer } from './xds-server.ts'

type Deps = {
  router: Pick<Router, 'services' | 'get' | 'lastingName'>
  names: Pick<LoopbackNames, 'holdListed'>
}

export function startDiscovery({ log }: Context, { router, names }: Deps): Part {
  let warnings: Warning[] = []
  const directory = new Directory({
    services: router.services,
    lastingName: (name) => router.lastingName(name),
    hold: (name) => names.holdListed(name),
    zoneIn: (network) => router.get(network)?.zone(),
    onListed(leftOut) {
      warnings = leftOutWarnings(leftOut)
    },
  })
  let xds: Promise<XdsServer> | undefined
  let isStopped = false
  return {
    warnings() {
      // The cause may have gone since a client last asked.
      if (warnings.length > 0) directory.list()
      return warnings
    },
    http: (app) => registerDiscoveryRoutes(app, directory),
    http2(socket) {
      socket.on('error', () => undefined)
      if (isStopped) return void socket.destroy()
      xds ??= import('./xds-server.ts').then(({ XdsServer }) => new XdsServer(directory, log))
      xds.then(
        (server) => (isStopped ? socket.destroy() : server.accept(socket)),
        (error: unknown) => {
          log.error({ reason: reasonOf(error) }, 'xds.start_failed')
          socket.destroy()
        },
      )
    },
    // Opens after the HTTP server, and so stops before it: the server waits for all of its connections.
    open: (stack) =>
      stack.defer(async () => {
        isStopped = true
        await (await xds)?.[Symbol.asyncDispose]()
      }),
  }
}

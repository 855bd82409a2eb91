/** `agent build`: images that this node's Podman builds for a network. */
import type { Context } from '../context.ts'
import type { RunningNetworks } from '../networks/networks.ts'
import type { Part } from '../part.ts'
import { buildRoutes } from './api.ts'
import { BorrowedBuilds } from './borrowed.ts'
import { Builder, type BuilderDeps } from './builder.ts'

export function startBuild({ db }: Context, deps: Omit<BuilderDeps, 'borrowed'> & { networks: RunningNetworks }): Part {
  const borrowed = new BorrowedBuilds(db)
  return {
    routes: buildRoutes(new Builder({ ...deps, borrowed })),
    warnings: () => borrowed.warnings(deps.networks, deps.registry.tags),
    forget: (id) => borrowed.forget(id),
  }
}

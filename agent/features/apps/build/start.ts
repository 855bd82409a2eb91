/** `agent build`: images that this node's Podman builds for a network. */
import type { Context } from '../../../engine/context.ts'
import type { Part } from '../../../feature.ts'
import { buildRoutes } from './api.ts'
import { BorrowedBuilds, type Users } from './borrowed.ts'
import { Builder, type BuilderDeps } from './builder.ts'
import { StepCache } from './step-cache.ts'

export function startBuild({ db }: Context, deps: Omit<BuilderDeps, 'borrowed' | 'cache'> & Users): Part {
  const borrowed = new BorrowedBuilds(db)
  return {
    routes: buildRoutes(new Builder({ ...deps, borrowed, cache: new StepCache({ ...deps, db }) })),
    warnings: () => borrowed.warnings(deps),
    forget: (id) => borrowed.forget(id),
  }
}

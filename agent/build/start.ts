/** `agent build`: images that this node's Podman builds for a network. */
import type { Part } from '../part.ts'
import { buildRoutes } from './api.ts'
import { Builder, type BuilderDeps } from './builder.ts'

export function startBuild(deps: BuilderDeps): Part {
  return { routes: buildRoutes(new Builder(deps)) }
}

/** The local API for the identity of compose projects. */
import { type Route, route } from '../../../tools/api/route.ts'
import { claim, type ProjectClaim, type ProjectView, projectView } from './schemas.ts'

export function projectRoutes(claimProject: (request: ProjectClaim) => ProjectView): Route[] {
  return [
    route({
      method: 'POST',
      path: 'projects/:project',
      remote: 'admin',
      summary: 'Note that a compose project is deployed from a directory; fails if an unrelated project has that name',
      input: claim,
      reply: projectView,
      handle: ({ input }) => claimProject(input),
    }),
  ]
}

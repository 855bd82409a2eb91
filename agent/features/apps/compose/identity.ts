/** Tells the agent which directory a command about a project comes from: see ../projects/projects.ts. */
import type { Session } from '../../../tools/cli/command-line.ts'
import type { ProjectClaim, ProjectView } from '../projects/schemas.ts'

/** @throws {AgentError} `taken` if the project of that name is another directory's */
export function claimProject({ client }: Session, { project, ...claim }: ProjectClaim): Promise<ProjectView> {
  return client.post<ProjectView>(`projects/${project}`, claim)
}

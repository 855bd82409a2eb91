/** Finds and removes the apps of a compose project. */

import { AgentError } from '../../../base/error.ts'
import { printable } from '../../../base/printable.ts'
import type { Session } from '../../../tools/cli/command-line.ts'
import { instancePath } from '../commands/ps.ts'
import type { InstanceList, InstanceView } from '../schemas.ts'

export type Scope = { project: string; network: string | undefined }

/** @throws {AgentError} `usage` if no network is named and this machine is in several */
export async function instancesOf({ client }: Session, { project, network }: Scope): Promise<InstanceView[]> {
  return (await client.get<InstanceList>('instances', { project, network })).instances
}

/**
 * Removes apps one after the other, in the order given. Volumes stay.
 *
 * @throws {AgentError} the first failure, after trying all
 */
export async function removeApps(session: Session, instances: readonly InstanceView[], signal: AbortSignal) {
  const { client, terminal, isJson } = session
  const failures: AgentError[] = []
  for (const [name, replicas] of Map.groupBy(instances, (one) => one.name)) {
    try {
      const { network, project } = replicas[0] ?? {}
      await client.delete<InstanceList>(instancePath(name), { network, project: project ?? undefined }, signal)
    } catch (error) {
      if (!(error instanceof AgentError)) throw error
      if (error.code !== 'not-found') failures.push(error)
      continue
    }
    if (!isJson)
      terminal.note(printable(`Removed ${name} from ${[...new Set(replicas.map(({ node }) => node))].join(', ')}.`))
  }
  if (failures[0] !== undefined) throw failures[0]
}

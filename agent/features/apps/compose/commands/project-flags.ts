/** The flags by which `agent up` and `agent down` find their project. */
import { existsSync } from 'node:fs'
import type { Command } from 'commander'
import { AgentError } from '../../../../base/error.ts'
import { IN_NETWORK } from '../../../../tools/cli/command-line.ts'
import { count } from '../../../../tools/cli/measures.ts'
import { showFinding } from '../findings.ts'
import { type ComposePaths, composeFilesIn } from '../names.ts'
import type { Plan, Refused } from '../plan.ts'

export type ProjectFlags = {
  file?: string[]
  projectName?: string
  envFile?: string[]
  profile?: string[]
  node?: string
  network?: string
}

export const repeated = (one: string, all: string[] = []) => [...all, one]

export function withProjectFlags(command: Command): Command {
  return command
    .option(
      '-f, --file <file>',
      'a compose file; later ones override earlier ones; repeatable (default: COMPOSE_FILE, or compose.yaml)',
      repeated,
    )
    .option('-p, --project-name <name>', 'name of the project (default: `name` in the file, or its directory)')
    .option('--env-file <file>', 'variables for the compose file (default: .env beside it); repeatable', repeated)
    .option(...IN_NETWORK)
}

/** `path` is a file or a directory. Empty if there is no compose file. */
export function filesOf(path: string | undefined, { file = [], envFile: envFiles }: ProjectFlags): ComposePaths {
  const given = { envFiles, environment: process.env }
  if (path === undefined) return file.length > 0 ? file : composeFilesIn('.', given)
  const named: ComposePaths = existsSync(`${path}/`) ? composeFilesIn(path, given) : [path]
  if (named.length === 0) throw new AgentError('not-found', `${path} has no compose.yaml`)
  const { listedFor } = named
  return Object.assign([...named, ...file], listedFor !== undefined && { listedFor })
}

/** The parser and the schemas are loaded only now, so that --help stays fast. */
export async function planOf(files: ComposePaths, flags: ProjectFlags): Promise<Plan | Refused> {
  const { planProject } = await import('../plan.ts')
  const { projectName: name, envFile: envFiles, profile: profiles, node } = flags
  return planProject({ files, name, envFiles, profiles, node, environment: process.env })
}

export function refusal({ refusals }: Refused): AgentError {
  const lines = refusals.map((one) => showFinding(one).replaceAll('\n', ' '))
  return new AgentError('usage', [`the compose file has ${count(lines.length, 'problem')}:`, ...lines].join('\n'), {
    next: 'Nothing was changed. To leave the file as it is, put your changes into a second one and add it with -f; `KEY: !reset null` removes a key.',
  })
}

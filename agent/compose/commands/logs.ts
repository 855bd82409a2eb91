/** `agent logs`: the output of an app, or of all apps of a compose project. */
import { type CommandLine, IN_NETWORK, type Session } from '../../cli/command-line.ts'
import { readCount } from '../../cli/measures.ts'
import { columnWidth } from '../../cli/table.ts'
import { AgentError } from '../../error.ts'
import { defaultNetwork } from '../../members/commands/network-named.ts'
import { printable } from '../../printable.ts'
import type { InstanceList, InstanceView } from '../../run/api.ts'
import { type Reading, replicaLabel, showLogs } from '../../run/commands/logs.ts'
import { labelOf } from '../../run/commands/ps.ts'
import { composeFilesIn } from '../names.ts'
import { instancesOf } from '../removal.ts'
import { planOf, refusal } from './project-flags.ts'

/** Each takes one of the 128 connections that the agent's API allows. */
const FOLLOWED_MAX = 64

export function addLogs(line: CommandLine): void {
  const command = line
    .command({
      usage: 'logs [name]',
      summary: 'show the output of an app or a compose project',
      details:
        'NAME.1 means one replica. Without a name, it shows the project of the compose file in this directory. Following ends when the containers do, or when their agent restarts.',
      examples: [['logs web --tail 20', 'the last lines; add -f to keep watching']],
    })
    .option('-f, --follow', 'keep showing new output')
    .option('-n, --tail <lines>', 'begin this many lines before the end')
    .option(...IN_NETWORK)
  type Options = { follow?: boolean; tail?: string; network?: string }
  line.asks<[string | undefined], Options>(command, async (session, { follow = false, tail, network }, ref) => {
    const lines = tail === undefined ? undefined : readCount(tail, '--tail', { min: 0, max: 999_999_999 })
    const reading = { network, follow, tail: lines }
    const project = ref ?? (await projectHere())
    const { instances: all } = await session.client.get<InstanceList>('instances', { network })
    const meant = network === undefined ? await defaultNetwork(session.client) : undefined
    const here = all.filter((one) => meant === undefined || one.network === meant)
    const having = [...new Set(all.flatMap((one) => (one.project === project ? one.network : [])))]
    if (ref === undefined || (having.length > 0 && !here.some((one) => one.name === ref))) {
      if (meant !== undefined && having.length > 0 && !having.includes(meant))
        throw new AgentError('not-found', `${project} runs in ${having.join(' and ')}, not in ${meant}`, {
          elsewhere: having,
        })
      const instances = await instancesOf(session, { project, network: network ?? meant })
      return await showProject(session, project, instances, reading)
    }
    const { instances } = await session.client.get<InstanceList>('instances', { ref, network })
    await showLogs(session, ref, { ...reading, label: replicaLabel(instances) }, session.interrupted())
  })
}

/** @throws {AgentError} the first failure, after showing all that it can */
async function showProject(session: Session, project: string, all: readonly InstanceView[], reading: Reading) {
  const names = [...new Set(all.map(({ name }) => name))]
  if (names.length === 0)
    throw new AgentError('not-found', `nothing of ${project} is running`, { next: '`agent up` starts it.' })
  if (reading.follow && names.length > FOLLOWED_MAX)
    throw new AgentError('limit', `${project} has more than ${FOLLOWED_MAX} services to follow`, {
      next: `Follow one, as in \`agent logs -f ${names[0]}\`.`,
    })
  const serviceOf = (one: InstanceView) => labelOf(one, all).slice(project.length + 1)
  const width = columnWidth(all.map(serviceOf))
  const signal = session.interrupted()
  const failures: AgentError[] = []
  const show = async (name: string) => {
    const first = all.find((one) => one.name === name) as InstanceView
    const label = ({ slot }: { slot: number }) => serviceOf({ ...first, slot }).padEnd(width)
    try {
      await showLogs(session, name, { ...reading, network: first.network, label }, signal)
    } catch (error) {
      if (!(error instanceof AgentError)) throw error
      failures.push(error)
      if (!session.isJson) session.terminal.note(printable(`Note: cannot show ${name}: ${error.message}`))
    }
  }
  if (reading.follow) await Promise.all(names.map(show))
  else for (const name of names) await show(name)
  if (failures[0] !== undefined) throw failures[0]
}

async function projectHere(): Promise<string> {
  const next = 'Name an app or a project, as in `agent logs web`. `agent ps` lists the apps.'
  const files = composeFilesIn('.')
  if (files.length === 0) throw new AgentError('usage', 'there is no compose.yaml in this directory', { next })
  const plan = await planOf(files, {})
  if ('refusals' in plan && plan.project === undefined) throw new AgentError('usage', refusal(plan).message, { next })
  return plan.project as string
}

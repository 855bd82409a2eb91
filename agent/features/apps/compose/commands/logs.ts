/** `agent logs`: the output of an app, or of all apps of a compose project. */

import { AgentError } from '../../../../base/error.ts'
import { printable } from '../../../../base/printable.ts'
import { type CommandLine, IN_NETWORK, type Session } from '../../../../tools/cli/command-line.ts'
import { defaultNetwork } from '../../../../tools/cli/default-network.ts'
import { readCount } from '../../../../tools/cli/measures.ts'
import { columnWidth } from '../../../../tools/cli/table.ts'
import { spanOf } from '../../../volumes/commands/moment.ts'
import { type Reading, replicaLabel, showLogs } from '../../commands/logs.ts'
import { labelOf } from '../../commands/ps.ts'
import type { InstanceList, InstanceView } from '../../schemas.ts'
import { composeFilesIn } from '../names.ts'
import { instancesOf } from '../removal.ts'
import { planOf, refusal } from './project-flags.ts'

/** Each takes one of the 128 connections that the agent's API allows. */
const AT_ONCE_MAX = 64
const TIME_HELP = '10m, 1h30m, 2d, yesterday, 14:00, "2026-12-24 14:00" or 2026-12-24T13:00:00Z'
/** The agent takes no later time. */
const TIME_MS_MAX = Date.UTC(9_999, 0)

type Options = {
  follow?: boolean
  tail?: string
  since?: string
  until?: string
  timestamps?: boolean
  network?: string
}

export function addLogs(line: CommandLine): void {
  const command = line
    .command({
      usage: 'logs [name]',
      summary: 'show the output of an app or a compose project',
      details: `NAME.1 means one replica. Without a name, it shows the project of the compose file in this directory. Lines are in the order of time, and include those of earlier versions on the same machine. A time is like ${TIME_HELP}. Following ends when the containers do, or when their agent restarts.`,
      examples: [
        ['logs web --tail 20', 'the last lines; add -f to keep watching'],
        ['logs web --since 2h --until 10m -t', 'what it printed then, with times'],
      ],
    })
    .option('-f, --follow', 'keep showing new output')
    .option('-n, --tail <lines>', 'begin this many lines before the end')
    .option('--since <time>', 'only output from this time on')
    .option('--until <time>', 'only output up to this time; a day counts in full')
    .option('-t, --timestamps', 'begin each line with its time, in UTC')
    .option(...IN_NETWORK)
  line.asks<[string | undefined], Options>(command, async (session, options, ref) => {
    const { network } = options
    const reading = readingOf(options, new Date())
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
    const replicas = replicasOf(instances.filter(({ online }) => online))
    const refs = replicas.length > 1 && replicas.length <= AT_ONCE_MAX ? replicas : [ref]
    await showLogs(session, refs, { ...reading, label: replicaLabel(instances) }, session.interrupted())
  })
}

/** @throws {AgentError} `usage` */
export function readingOf({ follow = false, tail, since, until, timestamps, network }: Options, now: Date): Reading {
  const sinceMs = since === undefined ? undefined : readTime(since, '--since', now).fromMs
  const untilMs = until === undefined ? undefined : readTime(until, '--until', now).toMs
  if (sinceMs !== undefined && untilMs !== undefined && sinceMs > untilMs)
    throw new AgentError('usage', `--since ${since} is later than --until ${until}`)
  if (sinceMs !== undefined && sinceMs > now.getTime() && !follow)
    throw new AgentError('usage', `--since ${since} has not come yet`, {
      next: 'Add the day, as in "yesterday 23:00".',
    })
  const isAll = tail === undefined || tail === 'all'
  const lines = isAll ? undefined : readCount(tail, '--tail', { min: 0, max: 999_999_999 })
  return { network, follow, tail: lines, sinceMs, untilMs, timestamps }
}

/** Also takes seconds since 1970, as Docker does. @throws {AgentError} `usage` */
function readTime(text: string, flag: string, now: Date): { fromMs: number; toMs: number } {
  const isUnix = /^(?:0|\d{9,10})(?:\.\d{1,9})?$/.test(text)
  const span = spanOf(isUnix ? new Date(Number(text) * 1_000).toISOString() : text.trim(), now)
  if (span === undefined)
    throw new AgentError('usage', `${flag} must be like ${TIME_HELP}, not ${JSON.stringify(text)}`)
  const limited = (timeMs: number) => Math.min(Math.max(0, timeMs), TIME_MS_MAX)
  return { fromMs: limited(span.fromMs), toMs: limited(span.toMs) }
}

function replicasOf(instances: readonly InstanceView[]): string[] {
  return [...new Set(instances.map(({ name, slot }) => `${name}.${slot}`))]
}

/** @throws {AgentError} the first failure, after showing all that it can */
async function showProject(session: Session, project: string, all: readonly InstanceView[], reading: Reading) {
  const names = [...new Set(all.map(({ name }) => name))]
  if (names.length === 0)
    throw new AgentError('not-found', `nothing of ${project} is running`, { next: '`agent up` starts it.' })
  if (reading.follow && names.length > AT_ONCE_MAX)
    throw new AgentError('limit', `${project} has more than ${AT_ONCE_MAX} services to follow`, {
      next: `Follow one, as in \`agent logs -f ${names[0]}\`.`,
    })
  const serviceOf = (one: InstanceView) => labelOf(one, all).slice(project.length + 1)
  const width = columnWidth(all.map(serviceOf))
  const label = ({ name, slot }: { name: string; slot: number }) =>
    serviceOf({ ...(all.find((one) => one.name === name) ?? (all[0] as InstanceView)), slot }).padEnd(width)
  const failures: AgentError[] = []
  const onFailure = (ref: string, error: AgentError) => {
    failures.push(error)
    if (!session.isJson) session.terminal.note(printable(`Note: cannot show ${ref}: ${error.message}`))
  }
  const replicas = names.flatMap((name) => {
    const online = replicasOf(all.filter((one) => one.name === name && one.online))
    return online.length > 1 ? online : name
  })
  const refs = replicas.length <= AT_ONCE_MAX ? replicas : names
  const [shown, signal] = [{ ...reading, network: all[0]?.network, label, onFailure }, session.interrupted()]
  for (let at = 0; at < refs.length; at += AT_ONCE_MAX)
    await showLogs(session, refs.slice(at, at + AT_ONCE_MAX), shown, signal)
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

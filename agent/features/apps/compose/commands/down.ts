/** `agent down`: removes the apps of a compose project, and on request its volumes. */

import { dirname, resolve } from 'node:path'
import { isDirectoryVolume } from '../../../../../protocols/run/directory-volume.ts'
import { adviceIn } from '../../../../base/advice.ts'
import { AgentError } from '../../../../base/error.ts'
import { printable } from '../../../../base/printable.ts'
import { resolveLinks } from '../../../../linux/files/exact-path.ts'
import type { CommandLine } from '../../../../tools/cli/command-line.ts'
import { consented } from '../../../../tools/cli/consent.ts'
import { STOP_SERVICE } from '../../../../tools/config/paths.ts'
import type { VolumeList } from '../../../volumes/list-schemas.ts'
import { plainVolumes, reportReplicated } from '../../commands/ps.ts'
import { isImageVolumeOf } from '../../host/image-volumes.ts'
import type { InstanceView } from '../../schemas.ts'
import { claimProject } from '../identity.ts'
import { projectName } from '../names.ts'
import type { Plan } from '../plan.ts'
import { instancesOf, removeApps } from '../removal.ts'
import { filesOf, type ProjectFlags, planOf, refusal, withProjectFlags } from './project-flags.ts'

/** For somebody who knows `down` from a VPN. */
const OTHERWISE = `Name a project, as in \`agent down blog\`. To stop the agent instead, run \`${STOP_SERVICE}\`, or press Ctrl-C where \`agent start\` is running.`
/** A project's name has no dot or slash. */
const PATH = /[./]/

type Options = ProjectFlags & { volumes?: boolean; yes?: boolean }

export function addDown(line: CommandLine): void {
  const command = withProjectFlags(
    line.command({
      usage: 'down [project]',
      summary: 'remove what `agent up` started',
      details:
        'Give the name of a project or its compose file; the default is the file in this directory. Volumes are kept, and the next `agent up` returns to the machine that has the named ones, if that is online. It asks you to choose if several have some. Without a file, --volumes deletes all that are called PROJECT--NAME. As in Docker, what containers have written to relative paths is always kept.',
      examples: [
        ['down', 'remove the apps of compose.yaml, and keep their data'],
        ['down blog --volumes --yes', 'remove the project blog with its data'],
      ],
    }),
  )
    .option('-v, --volumes', 'also delete its volumes, except replicated ones and those with a `name` or `external`')
    .option('-y, --yes', 'do not ask')
  line.asks<[string | undefined], Options>(command, async (session, options, given) => {
    const { client, terminal, isJson } = session
    const { network, volumes = false, yes = false } = options
    const { project, plan, directory } = await projectOf(given, options)
    const all = await instancesOf(session, { project, network })
    const query = { network: all[0]?.network ?? network }
    const listed = volumes ? (await client.get<VolumeList>('plain-volumes', query)).volumes : []
    const own = listed.filter(({ name }) => name.startsWith(`${project}--`))
    const doomed = own.filter(({ name }) => !isDirectoryVolume(name))
    if (directory !== undefined && all.length + own.length > 0)
      await claimProject(session, { project, ...query, directory, dryRun: true })
    const order = plan?.services.map(({ name }) => name) ?? []
    const found = all.filter(({ name }) => plan === undefined || order.includes(name) || plan.disabled.includes(name))
    const orphans = [...new Set(all.flatMap((one) => (found.includes(one) ? [] : one.name)))]
    if (volumes && plan !== undefined) expectOwnData(plan, orphans, doomed)
    const lines = doomed.map(({ name, node }) => printable(`  ${name} on ${node}`))
    await consented(
      session,
      yes || doomed.length === 0,
      ['This deletes the data in:', ...lines, 'Delete it?'].join('\n'),
    )
    const signal = session.interrupted()
    // A database outlives its clients. Without the file, the youngest goes first.
    const rank = ({ name }: InstanceView) => (order.includes(name) ? order.indexOf(name) : order.length)
    await removeApps(
      session,
      found.toSorted((a, b) => rank(b) - rank(a) || b.since.localeCompare(a.since)),
      signal,
    )
    const deleted = volumes ? await client.delete<VolumeList>(`projects/${project}/volumes`, query, signal) : undefined
    const isDeleted = (name: string) => deleted?.volumes.some((one) => one.name === name)
    const isLeft = (name: string) => name.startsWith(`${project}--`) && !isDirectoryVolume(name) && !isDeleted(name)
    if (deleted?.skipped.length && found.some((one) => plainVolumes(one).some(isLeft))) line.endWith(1)
    if (isJson) return terminal.json({ project, instances: found, ...deleted })

    const print = (text: string) => terminal.print(printable(text))
    if (orphans.length > 0)
      print(
        adviceIn(
          network,
          `Kept ${orphans.join(', ')}, which the file does not have. \`agent down ${project}\` removes those too.`,
        ),
      )
    else print(found.length > 0 ? `${project} is down.` : `Nothing of ${project} is running.`)
    for (const { name, node } of deleted?.volumes ?? []) print(`Deleted the volume ${name} on ${node}.`)
    for (const why of deleted?.skipped ?? []) terminal.note(printable(`Note: ${why}; any volumes there are kept.`))
    const kept = found.flatMap((one) =>
      plainVolumes(one).flatMap((name) => (isDeleted(name) ? [] : `${name} on ${one.node}`)),
    )
    if (kept.length > 0) print(`Data is kept in ${[...new Set(kept)].join(', ')}.`)
    for (const { name, node } of own.filter((one) => isDirectoryVolume(one.name)))
      print(
        adviceIn(
          network,
          `Relative paths are kept. To delete them too, run \`agent volume rm ${name} --node ${node}\`.`,
        ),
      )
    reportReplicated(terminal, found)
  })
}

/** The file must account for all that would be deleted. @throws {AgentError} `usage` */
function expectOwnData(
  { project, services, shared }: Plan,
  orphans: readonly string[],
  volumes: VolumeList['volumes'],
): void {
  const kept = volumes.find(({ name }) => name.startsWith(`${project}--`) && shared.includes(name))
  if (kept !== undefined)
    throw new AgentError(
      'usage',
      `the file keeps the volume ${kept.name}, but it is named like one of ${project}’s own, so nothing was removed`,
      {
        next: 'Run `agent down` without --volumes, and delete the other volumes with `agent volume rm`.',
      },
    )
  const isOwn = (volume: string) =>
    services.some(
      ({ name, app }) => app.volumes?.some((one) => one.name === volume) || isImageVolumeOf(volume, name, project),
    )
  const others = volumes.filter(({ name }) => name.startsWith(`${project}--`) && !isOwn(name))
  const unknown = new Set([...orphans, ...others.map(({ name }) => `the volume ${name}`)])
  if (unknown.size === 0) return
  throw new AgentError('usage', `the project ${project} has more than this file does: ${[...unknown].join(', ')}`, {
    next: `Another compose file may use the same name, so nothing was removed. To delete all of it, run \`agent down ${project} --volumes\`.`,
  })
}

/** `directory` is given if only that has named the project. There is no plan if the project is named. A file that cannot be run any more still names its project, but may delete no data. */
async function projectOf(
  given: string | undefined,
  flags: Options,
): Promise<{ project: string; plan?: Plan; directory?: string }> {
  const isPath = given !== undefined && PATH.test(given)
  const positional = isPath ? undefined : given
  const named = positional ?? flags.projectName
  if (named !== undefined && (!flags.volumes || (positional !== undefined && !flags.file)))
    return { project: projectName(named) }
  // With --volumes, a file says which data is not the project's to delete.
  const files = filesOf(isPath ? given : undefined, flags)
  if (named !== undefined && files.length === 0) return { project: projectName(named) }
  if (files.length === 0)
    throw new AgentError('usage', 'there is no compose.yaml in this directory', { next: OTHERWISE })
  const plan = await planOf(files, { ...flags, ...(named !== undefined && { projectName: named }) })
  const unnamed = named === undefined && { directory: resolveLinks(dirname(resolve(files[0] ?? ''))) }
  if (!('refusals' in plan)) return { project: plan.project, plan, ...unnamed }
  if (plan.project !== undefined && !flags.volumes) return { project: plan.project, ...unnamed }
  const next = `Name the project instead, as in \`agent down ${plan.project ?? 'blog'}\`.`
  throw new AgentError('usage', refusal(plan).message, { next })
}

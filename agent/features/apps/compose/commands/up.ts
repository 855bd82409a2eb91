/** `agent up`: runs a compose file, or updates what it runs already. */
import { Option } from 'commander'
import { AgentError } from '../../../../base/error.ts'
import { printable } from '../../../../base/printable.ts'
import type { CommandLine, Session } from '../../../../tools/cli/command-line.ts'
import { count } from '../../../../tools/cli/measures.ts'
import { fields } from '../../../../tools/cli/table.ts'
import type { Terminal } from '../../../../tools/cli/terminal.ts'
import { buildImage } from '../../build/commands/image.ts'
import { BUILD_ELSEWHERE, buildElsewhere } from '../../build/elsewhere.ts'
import { stateLine } from '../../commands/ps.ts'
import type { InstanceView } from '../../schemas.ts'
import { showFinding } from '../findings.ts'
import type { Plan, PlannedService } from '../plan.ts'
import { checkOut, showRepository } from '../repository.ts'
import { filesOf, type ProjectFlags, planOf, refusal, repeated, withProjectFlags } from './project-flags.ts'

/** For somebody who knows `up` from a VPN. */
const FIRST_STEPS =
  'To connect this machine instead: `agent status` shows whether the agent is running, and how to start it. Then run `agent network create home` on your first machine and `agent join` on the others.'

type Options = ProjectFlags & {
  detach?: boolean
  dryRun?: boolean
  removeOrphans?: boolean
  force?: boolean
  pull?: string
  forceRecreate?: boolean
}

export function addUp(line: CommandLine): void {
  const command = withProjectFlags(
    line.command({
      usage: 'up [file]',
      summary: 'run a compose file on your machines',
      details:
        'Each service becomes an app called PROJECT-SERVICE, and each of its ports a service of your network. The services share one machine unless the file places them. A second `agent up` changes only what differs. What cannot be done is refused before anything starts.',
      examples: [
        ['up --dry-run', 'show what compose.yaml would do, and what differs from Docker'],
        ['up', 'run it, and wait until it is healthy'],
      ],
    }),
  )
    .option('--profile <name>', 'also run the services of this profile; repeatable', repeated)
    .option('--node <name>', 'the member for services that the file does not place')
    .option('--remove-orphans', 'remove apps of services that are no longer in the file')
    .option('--force', 'leave a machine that is offline, and data that has no copies')
    .addOption(
      new Option('--pull [when]', 'take the newest image of each tag from its registry, whatever `pull_policy` says')
        .choices(['always', 'missing', 'never'])
        .preset('always'),
    )
    .option('--force-recreate', 'replace the containers even if nothing has changed')
    .option('-d, --detach', 'do not wait until new services are healthy')
    .option('--dry-run', 'show the plan and change nothing')
    .addOption(new Option('--build', 'as in Docker; what has changed is always built').hideHelp())
  line.asks<[string | undefined], Options>(command, async (session, options, path) => {
    const files = filesOf(path, options)
    if (files.length === 0)
      throw new AgentError('usage', 'there is no compose.yaml in this directory', { next: FIRST_STEPS })
    const plan = await planOf(files, options)
    if ('refusals' in plan) throw refusal(plan)
    if (options.dryRun && !session.isJson && files.length > 1)
      session.terminal.note(printable(`Merged ${files.join(', ')}.`))
    await up(session, plan, options)
  })
}

async function up(session: Session, plan: Plan, options: Options): Promise<void> {
  const { terminal, isJson } = session
  const { network, dryRun = false, detach = false, removeOrphans = plan.removesOrphans, force = false } = options
  const say = (text: string) => !isJson && terminal.note(printable(text))
  if (dryRun && !isJson) for (const service of plan.services) terminal.print(...describe(service, terminal), '')
  for (const note of plan.notes) say(`Note: ${showFinding(note)}`)
  const outside = [...new Set([...plan.outside, ...plan.builtOutside])]
  for (const path of outside) say(`Note: the project reads ${path}, which is outside its directory.`)

  const { Rollout } = await import('../rollout.ts')
  const isNamed = options.projectName !== undefined
  const rollout = new Rollout(session, plan, {
    network,
    isDetached: detach,
    removesOrphans: removeOrphans,
    force,
    isNamed,
    pull: options.pull,
    recreate: options.forceRecreate,
  })
  const signal = session.interrupted()
  if (!dryRun) await rollout.identify()
  for (const { service, name, app, build } of dryRun ? [] : plan.services) {
    if (build === undefined) continue
    using fetched = new DisposableStack()
    const { context: from, file } = build
    if (typeof from !== 'string') say(`Fetching ${showRepository(from)}.`)
    const context = typeof from === 'string' ? from : await checkOut(from, file, fetched, signal)
    const wanted = { ...build, context, name, network }
    const { image, foundOn } = await buildImage(session, wanted, signal).catch((cause: unknown) => {
      if (!(cause instanceof AgentError && cause.next?.includes(BUILD_ELSEWHERE))) throw cause
      const command =
        typeof from === 'string'
          ? `\`${buildElsewhere(wanted)}\``
          : `\`${buildElsewhere({ ...wanted, context: '.' })}\` in a checkout of ${showRepository(from)}`
      const next = cause.next.replace(`\`${BUILD_ELSEWHERE}\``, () => `${command}, then run \`agent up\` again`)
      throw new AgentError(cause.code, cause.message, { cause, next })
    })
    say(foundOn === null ? `Built ${service}.` : `Using the image of ${service} that ${foundOn} has built.`)
    app.image = image
  }
  try {
    // A preview is how a user vets a stranger's file, so it must not hand over what that file has picked.
    if (dryRun && plan.outside.length > 0) say('No machine was asked, since that would give those files to the agent.')
    else {
      if (dryRun) await rollout.identify()
      await rollout.place(dryRun, signal)
    }
  } catch (error) {
    if (!(dryRun && error instanceof AgentError && error.code === 'not-running')) throw error
    say('The file can be run. No agent is running here, so no machine was asked.')
  }
  const { orphans } = rollout
  if (orphans.length > 0 && (dryRun || !removeOrphans))
    say(
      removeOrphans
        ? `Would remove ${orphans.join(', ')}.`
        : `No longer in the file: ${orphans.join(', ')}. Add --remove-orphans to remove that.`,
    )
  if (!dryRun) await rollout.prepare(signal)
  const instances = dryRun ? [] : await rollout.start(signal)
  const services = plan.services.map(({ service, name }) => ({ service, name }))
  if (isJson) terminal.json({ project: plan.project, services, notes: plan.notes, outside, orphans, instances })
  else report(plan, instances, terminal)
}

/** Values of variables and contents of files may be secrets, so they are only counted. */
function describe({ name, app, build, replicas, needs }: PlannedService, terminal: Terminal): string[] {
  const port = (one: { port: number; target: number; proto: string }) => `${one.port}:${one.target}/${one.proto}`
  const mode = (one: { readOnly?: true }) => (one.readOnly ? ', read-only' : '')
  const { image, offers, publishes, vpcs, volumes, binds, files, variables, ...rest } = app
  const from = build?.context
  const entries: [string, string[] | undefined][] = [
    ['Image', [image ?? `built from ${typeof from === 'object' ? showRepository(from) : from}`]],
    ['Replicas', replicas === 1 ? [] : [replicas === 'each' ? 'one on each machine' : String(replicas)]],
    [
      'After',
      needs.map(({ service, condition }) => `${service} ${condition === 'healthy' ? 'is' : 'has'} ${condition}`),
    ],
    ['Offers', offers?.map((one) => `${port(one)} to the members`)],
    [
      'Opens',
      publishes?.map(
        (one) => `${port(one)} on ${one.loopback ? 'localhost' : (one.address ?? 'all addresses')} of its machine`,
      ),
    ],
    ['VPCs', vpcs?.map((one) => `${one.name}${one.internal ? ' (no route out)' : ''}, as ${one.aliases?.join(', ')}`)],
    ['Volumes', volumes?.map((one) => `${one.name}${one.subpath ? `/${one.subpath}` : ''} at ${one.path}${mode(one)}`)],
    ['Binds', binds?.map((one) => `${one.source} of its machine at ${one.path}${mode(one)}`)],
    [
      'Carries',
      [
        count(Object.keys(variables ?? {}).length, 'variable'),
        count(files?.filter(({ directory }) => !directory).length ?? 0, 'file'),
      ].filter((one) => !one.startsWith('0')),
    ],
    ['Also sets', Object.keys(rest).length === 0 ? [] : [Object.keys(rest).join(', ')]],
  ]
  const lines = fields(
    entries.map(([label, values = []]) => [label, values.map(printable)]),
    terminal.columns && terminal.columns - 2,
    ['Image'],
  )
  return [terminal.style('bold', name), ...lines.map((text) => `  ${text}`)]
}

function report({ services }: Plan, all: readonly InstanceView[], terminal: Terminal): void {
  const places: string[] = []
  let hint: string | undefined
  for (const { service, name, app } of services) {
    const instances = all.filter((one) => one.name === name && !one.replaced)
    for (const one of instances) terminal.print(stateLine(one, instances))
    for (const [at, one] of instances[0]?.services.entries() ?? []) {
      const isUdp = app.offers?.[at]?.proto === 'udp'
      places.push(`${service} is at ${one.address}:${one.port}${isUdp ? ' (UDP)' : ''} on every member.`)
      if (!isUdp)
        hint ??= `For localhost:${one.port < 1_024 ? 8_080 : one.port}, run \`agent forward ${one.address} ${one.port < 1_024 ? 8_080 : one.port}\`.`
    }
    for (const node of new Set(instances.map((one) => one.node)))
      for (const { port, loopback, address } of app.publishes ?? [])
        places.push(
          `${service} is at ${loopback ? `localhost:${port} on ${node}` : `${address ? `${address}:${port} on` : `port ${port} of`} ${node}, for everybody who can reach it`}.`,
        )
  }
  terminal.print(...places.map(printable))
  if (hint !== undefined) terminal.note(printable(hint))
}

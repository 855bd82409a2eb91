/** `agent run`: starts or updates an app on some member. */
import { untilAborted } from '../../../base/abort.ts'
import { adviceIn } from '../../../base/advice.ts'
import { AgentError } from '../../../base/error.ts'
import { printable } from '../../../base/printable.ts'
import { agreed } from '../../../tools/cli/agreement.ts'
import { type CommandLine, IN_NETWORK, type Session } from '../../../tools/cli/command-line.ts'
import { Interrupted } from '../../../tools/cli/interruption.ts'
import { readCount, showMs } from '../../../tools/cli/measures.ts'
import { labelsIn } from '../../services/service-values.ts'
import type { DeployEvent, DeployRequest, InstanceList, PlanStep } from '../schemas.ts'
import { enter, expectTerminal } from './exec.ts'
import { type AppFlags, draftOf } from './flags.ts'
import { replicaLabel, showLogs } from './logs.ts'
import { instancePath, reportInstances } from './ps.ts'

const REPLICAS = { min: 1, max: 256 }
const CID = /^baf[a-z2-7]{56}$/
const ACTIONS: Record<PlanStep['action'], string> = {
  create: 'Starting',
  update: 'Updating',
  move: 'Moving',
  start: 'Starting',
  restart: 'Restarting',
  keep: 'Keeping',
  remove: 'Removing',
}

type Done = Extract<DeployEvent, { type: 'done' }>
type Options = AppFlags & {
  name?: string
  node?: string[]
  label?: string[]
  replicas?: string
  spread?: string
  everywhere?: boolean
  failover?: boolean
  pull?: boolean
  forceRecreate?: boolean
  force?: boolean
  yes?: boolean
  dryRun?: boolean
  detach?: boolean
  network?: string
  from?: string
}

export function addRun(line: CommandLine): void {
  const repeated = (one: string, all: string[] = []) => [...all, one]
  const command = line
    .command({
      usage: 'run [command...]',
      summary: 'run a container on one of your machines',
      details:
        'The agent picks a machine where `sudo agent install --run` has been run, and waits until the app is healthy. An app with a name or a port is a server: it restarts after a crash or a reboot, and running the same name again updates it. Any other is a job: you get its output and exit status. Put -- before the command. Instead of flags and a command, you can give the name of a published app, or the CID of any.',
      examples: [
        ['run --image team/app:1 --name web --offer 80:8080', 'a web app, at web.NETWORK.internal on every member'],
        ['run --image team/app:1 -- echo hello', 'run one command, and show its output'],
        [
          'run --image team/app:1 --name web --offer 80:8080 --replicas 2 --dry-run',
          'show where two replicas would go',
        ],
      ],
      flagHints: [
        [
          /^-p/,
          'Use --offer 8080:80 to reach it from your members, or --publish 8080:80 to open a port of its machine.',
        ],
        [/^--rm$/, 'Leave it out: a job without a name is removed when it succeeds.'],
        [/^-\w/, 'If it belongs to the command, put -- before that, as in `agent run --image team/app:1 -- ls -l`.'],
      ],
    })
    .optionsGroup('What to run:')
    .option('--image <name>', 'an image of your network or of a registry')
    .option(
      '--env-path <name>',
      'a Nix environment: a published build, its store path, or a link to that; repeatable',
      repeated,
    )
    .option('--from <network>', 'where the app is published, if not in your network; "open" runs a stranger’s')
    .option('--name <name>', 'name of the app (default: that of its image)')
    .option('--entrypoint <program>', 'replace the image’s entrypoint')
    .option('-e, --env <name=value>', 'a variable; a name alone takes the value from your shell; repeatable', repeated)
    .option('--env-file <file>', 'read variables from a file')
    .option('-u, --user <user>', 'user in the container')
    .option('--dir <path>', 'working directory in the container')
    .option(
      '-v, --volume <name:path>',
      'a named volume, or an absolute path of the machine; :ro for read-only; repeatable',
      repeated,
    )
    .option(
      '--health <command>',
      'shell command that checks the app, or none (default: the image’s check, or the port)',
    )
    .option('--restart <when>', 'always, on-failure or no (default: always for a server)')
    .option('--stop-timeout <seconds>', 'time to stop before it is killed (default: 10)')
    .optionsGroup('Connections:')
    .option('--offer <port>', 'offer [SERVICE=]PORT[:CONTAINER_PORT][/udp] to the members; repeatable', repeated)
    .option('--use <service>', 'let the container reach a service by its name; repeatable', repeated)
    .option('--vpc <name>', 'join a VPC, whose containers reach each other by name; repeatable', repeated)
    .option(
      '--publish <port>',
      'open [ADDRESS:]PORT[:CONTAINER_PORT][/udp] to everybody who can reach the machine; repeatable',
      repeated,
    )
    .optionsGroup('Resources:')
    .option('--memory <size>', 'memory limit, such as 512M')
    .option('--cpu <cores>', 'CPU limit, such as 0.5')
    .option('--disk <size>', 'stop it if it writes more than this outside its volumes; checked every minute')
    .option('--gpu', 'prefer a machine with a GPU, and hand that to the container')
    .option('--device <path>', 'a device of the machine; repeatable', repeated)
    .option('--privileged', 'give it all the rights of Podman’s user, as an image that runs systemd needs')
    .optionsGroup('Where:')
    .option('--node <name>', 'this member; repeat it for one replica on each', repeated)
    .option('--label <key=value>', 'only members with this label; repeatable', repeated)
    .option(
      '--replicas <count>',
      'number of copies (default: as many as now, or 1; needed if another machine has added some)',
    )
    .option('--spread <label>', 'spread the replicas over the values of a label, such as zone')
    .option('--everywhere', 'one replica on each machine that can run it now')
    .option('--failover', 'start it on another machine if its own is silent for 35 seconds; needs three members')
    .option('--force', 'move it even if its machine is offline or has its data; let an update drop a volume')
    .option(...IN_NETWORK)
    .optionsGroup('Options:')
    .option('-i, --interactive', 'pass on standard input; the app is then a job, also with a name')
    .option('-t, --tty', 'give it a terminal; with -i, also control of yours')
    .option('--pull', 'take the newest image of the tag from its registry, and update the app if that is another')
    .option('--force-recreate', 'replace the container even if nothing has changed')
    .option('-d, --detach', 'do not wait for a job to end')
    .option('-y, --yes', 'let an update drop variables, ports, limits and other settings that you do not repeat')
    .option('--dry-run', 'show the plan and change nothing')
  line.asks<[string[]], Options>(command, async (session, options, words) => {
    const request = requestOf(options, words)
    if (options.interactive && !options.detach && session.isJson)
      throw new AgentError('usage', '--json does not wait for the job, so -i could not pass on its input')
    if (!options.detach) expectTerminal(options)
    const signal = session.interrupted()
    const done = await deploy(session, request, signal)
    if (session.isJson || options.dryRun) return session.isJson ? session.terminal.json(done) : undefined
    if (done.isJob && !options.detach) return line.endWith(await followJob(session, done, options, signal))
    reportInstances(session.terminal, done.instances)
    session.terminal.note(session.terminal.styleNote('dim', `App ${printable(done.cid)}`))
  })
}

export function addMove(line: CommandLine): void {
  const command = line
    .command({
      usage: 'move <name> <node>',
      summary: 'move an app to another machine, with its replicated volumes',
      details:
        'The app runs on while its image and volumes are copied. Then it stops, the last changes go over, and it starts there, also if it was stopped. If that fails, it runs again where it was. NAME.1 means one replica. An app that this machine did not deploy may have to be named by its id, which the error shows.',
      examples: [['move web.0 pi', 'move its first replica, and show how long that was down']],
    })
    .option('--force', 'leave its plain volumes and the paths of its machine behind')
    .option(...IN_NETWORK)
  type MoveOptions = { force?: boolean; network?: string }
  line.asks<[string, string], MoveOptions>(command, async (session, { force, network }, ref, node) => {
    const { client, terminal, isJson, interrupted } = session
    const events = client.events<DeployEvent>(instancePath(ref, 'move'), { node, force, network }, interrupted())
    const done = await report(session, events, {})
    if (isJson) terminal.json(done)
    else reportInstances(terminal, done.instances)
  })
}

/** Sends a request, and tells the user how it goes. `onNote` gets the notes instead, also when nothing else is shown. */
export function deploy(session: Session, request: DeployRequest, signal: AbortSignal, onNote?: (line: string) => void) {
  const { client, terminal } = session
  async function* events(): AsyncGenerator<DeployEvent> {
    let question: string | undefined
    for await (const event of client.events<DeployEvent>('apps', request, signal)) {
      if (event.type !== 'question' || !terminal.canAsk) yield event
      else {
        question = `${printable(event.text).replace(/^t/, 'T')}. Continue?`
        break
      }
    }
    if (question === undefined) return
    await agreed(session, false, question)
    yield* client.events<DeployEvent>('apps', { ...request, yes: true }, signal)
  }
  return report(session, events(), request, onNote)
}

async function report(
  { terminal, isJson }: Session,
  events: AsyncIterable<DeployEvent>,
  request: DeployRequest,
  onNote?: (line: string) => void,
) {
  const say = (text: string) => !isJson && terminal.note(printable(text))
  let plan: PlanStep[] = []
  let done: Done | undefined
  let gapMs: number | undefined
  for await (const event of events) {
    if (event.type === 'done') done = event
    else if (event.type === 'note') (onNote ?? say)(`Note: ${event.text}.`)
    else if (event.type === 'step') say(`  ${event.node}: ${event.text}`)
    else if (event.type === 'moved') {
      gapMs = event.gapMs
      say(`  ${event.node}: up after a gap of ${showMs(gapMs)}`)
    } else if (event.type === 'plan') {
      plan = event.steps
      for (const { action, slot, node, why } of plan) {
        const name = plan.length > 1 ? `${event.name}.${slot}` : event.name
        const verb = request.dryRun ? `Would ${action}` : ACTIONS[action]
        const reason = action === 'update' ? '' : why.replace(/^as requested(; )?/, '')
        say(`${verb} ${name} ${action === 'move' ? 'to' : 'on'} ${node}${reason && `: ${reason}`}.`)
      }
    }
  }
  const { type, ...result } = done as Done
  return { ...result, plan, ...(gapMs !== undefined && { gapMs }) }
}

function requestOf(options: Options, words: readonly string[]): DeployRequest {
  const {
    name,
    node,
    label,
    replicas,
    spread,
    everywhere,
    failover,
    force,
    yes,
    dryRun,
    detach,
    network,
    from,
    pull,
    forceRecreate,
    ...flags
  } = options
  if (everywhere && replicas !== undefined) throw new AgentError('usage', 'give either --everywhere or --replicas')
  const where = {
    name,
    network,
    nodes: node,
    spread,
    everywhere,
    failover,
    force,
    yes,
    dryRun,
    pull: pull ? {} : undefined,
    recreate: forceRecreate,
    labels: label && labelsIn(label),
    replicas: replicas === undefined ? undefined : readCount(replicas, '--replicas', REPLICAS),
  }
  const [first] = words
  if (flags.image !== undefined || flags.envPath !== undefined) {
    if (from !== undefined)
      throw new AgentError('usage', '--from goes with a published app, not with --image or --env-path')
    const isServer = [name, flags.offer, flags.publish, replicas, failover].some((one) => one !== undefined)
    const isFed = flags.interactive === true && !detach
    const app = draftOf(flags, words, isServer && !isFed)
    if (isFed && (app.restart !== undefined || everywhere || (where.replicas ?? node?.length ?? 1) > 1))
      throw new AgentError('usage', 'with -i, the input goes to one container that runs once', {
        next: 'Leave out --restart and further replicas. For a server, use `agent exec -i NAME COMMAND`.',
      })
    return { ...where, app }
  }
  if (first === undefined || (!CID.test(first) && (words.length > 1 || Object.keys(flags).length > 0)))
    throw new AgentError('usage', 'nothing to run: give --image, --env-path, or only the name or CID of an app', {
      next: `For example: agent run --image ${first ?? 'team/app:1'}`,
    })
  if (words.length > 1 || Object.keys(flags).length > 0)
    throw new AgentError(
      'usage',
      'an app’s CID fixes its command and settings, so you can only choose its name and machine',
    )
  return { ...where, from, ...(CID.test(first) ? { cid: first } : { published: first }) }
}

/** Resolves with the job's exit status. A job that succeeded and was given no name is removed; so is one that is interrupted. */
async function followJob(
  session: Session,
  { name, instances }: Omit<Done, 'type'>,
  options: Options,
  signal: AbortSignal,
) {
  const { client, terminal } = session
  const query = { network: instances[0]?.network }
  const remove = () => client.delete<InstanceList>(instancePath(name), query)
  let status: number
  try {
    const { interactive = false, tty = false } = options
    const reading = { ...query, follow: true, latest: true, isRaw: interactive && tty, label: replicaLabel(instances) }
    using stack = new DisposableStack()
    const input = interactive ? await enter(session, name, [], { ...query, interactive, tty }, stack) : undefined
    const failed = new AbortController()
    if (input !== undefined) Array.fromAsync(input).catch((error: unknown) => failed.abort(error))
    status = await untilAborted(
      showLogs(session, [name], reading, AbortSignal.any([signal, failed.signal])),
      failed.signal,
    )
  } catch (error) {
    // It would wait for its input for ever, or take a part of it for the whole.
    if (options.interactive && error instanceof AgentError)
      throw await remove().then(
        () => error,
        () => leftRunning(name, error),
      )
    if (!(error instanceof Interrupted)) throw leftRunning(name, error)
    terminal.note(`Stopping ${name}. Press Ctrl-C again to leave.`)
    await remove()
    throw error
  }
  if (status === 0 && options.name === undefined) await remove()
  if (status === 0) return 0
  const [ended] = (await client.get<InstanceList>('instances', { ...query, ref: name })).instances
  const why = ended?.why ? `: ${printable(ended.why)}` : ''
  terminal.note(
    adviceIn(
      options.network,
      `${name} exited with status ${status}${why}. It stays in \`agent ps\` until you run \`agent rm ${name}\`.`,
    ),
  )
  return status
}

/** For a failure to read a job's output, which does not end the job. */
function leftRunning(name: string, cause: unknown): unknown {
  if (!(cause instanceof AgentError && ['failed', 'unavailable'].includes(cause.code))) return cause
  return new AgentError(cause.code, cause.message, {
    cause,
    next: `${name} still runs, unless it has ended by itself. \`agent logs -f ${name}\` shows all its output, and \`agent rm ${name}\` removes it.`,
  })
}

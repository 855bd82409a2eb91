/** Three members of `home` for tests of apps: `nas` and `pi` have a real rootless Podman, and `laptop` has the image `team/app:1`. */
import { get } from 'node:http'
import type { InstanceList, InstanceView } from '../../../agent/features/apps/schemas.ts'
import type { ForwardEvent } from '../../../agent/features/services/schemas.ts'
import { freePort, type RealAgent, until } from '../../support/agents.ts'
import { pushBusybox, TestPodman } from '../../support/podman.ts'
import { soon } from '../../support/waiting.ts'
import { allSee, invite, joinWith, Lab, SOON_MS_MAX } from '../members.ts'

export type RunLab = Awaited<ReturnType<typeof openRunLab>>

/** `env` is for all three agents. */
export async function openRunLab(env: Record<string, string> = {}) {
  await using stack = new AsyncDisposableStack()
  const engines = { nas: stack.use(await TestPodman.start()), pi: stack.use(await TestPodman.start()) }
  const lab = stack.use(await Lab.open())
  const laptop = await lab.start({ name: 'laptop', env, flags: ['--no-open', '--podman', lab.path('absent.sock')] })
  const bootstrap = [await laptop.address()]
  const start = (name: 'nas' | 'pi') =>
    lab.start({ name, bootstrap, env, users: engines[name].directory, flags: ['--no-open', ...engines[name].flags] })
  const [nas, pi] = await Promise.all([start('nas'), start('pi')])
  await laptop.json('network', 'create', 'home', '--as', 'laptop')
  const token = await invite(laptop, '--uses', '2')
  await Promise.all([joinWith(nas, token, '--as', 'nas'), joinWith(pi, token, '--as', 'pi')])
  await Promise.all([allSee([laptop, nas, pi], ['laptop', 'nas', 'pi']), pushBusybox(laptop, 'home/team/app:1')])
  const owned = stack.move()
  return { lab, laptop, nas, pi, engines, [Symbol.asyncDispose]: () => owned.disposeAsync() }
}

const DAY_MS = 86_400_000
/** Healthy once the test creates /tmp/up, however long that takes. */
const GATED = {
  command: ['sh', '-c', 'trap exit TERM; sleep 600 & wait'],
  restart: 'always',
  health: { command: ['test', '-e', '/tmp/up'], intervalMs: 10_000, timeoutMs: 10_000, retries: 3, startMs: DAY_MS },
}

/** On `nas`. */
export function deployGated(agent: RealAgent, name: string, app: object, signal = soon()): Promise<unknown> {
  return Array.fromAsync(agent.client.events('apps', { name, app: { ...GATED, ...app }, nodes: ['nas'] }, signal))
}

export async function instancesOf(agent: RealAgent, name: string): Promise<InstanceView[]> {
  return (await agent.client.get<InstanceList>('instances')).instances.filter((one) => one.name === name)
}

/** Resolves with an app's instances once they satisfy the condition. */
export async function whenInstances(agent: RealAgent, name: string, condition: (all: InstanceView[]) => unknown) {
  let seen: InstanceView[] = []
  const holds = async () => {
    seen = await instancesOf(agent, name)
    return Boolean(condition(seen))
  }
  await until(holds, { what: () => `${String(condition)}: ${JSON.stringify(seen)}`, ms: SOON_MS_MAX, everyMs: 100 })
  return seen
}

/** Forwards a port to a service until the signal fires, and returns a function that gets its front page over a new connection. */
export async function pageOf(agent: RealAgent, name: string, signal: AbortSignal): Promise<() => Promise<string>> {
  const port = await freePort()
  const events = agent.client.events<ForwardEvent>('forward', { name, port }, signal)
  await events.next()
  Array.fromAsync(events).catch(() => undefined)
  return () =>
    new Promise((resolve) => {
      const failed = (error: Error) => resolve(`failed: ${error.message}`)
      get({ host: '127.0.0.1', port, agent: false }, (response) => {
        Array.fromAsync(response).then((chunks) => resolve(chunks.join('')), failed)
      }).on('error', failed)
    })
}

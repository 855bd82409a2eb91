/**
 * What does `agent run` add to `podman run`, for an image that is there already? And what do 100 instances cost the agent? Both commands use
 * the same rootless engine through its socket. Needs root, and what the tests of apps need.
 */
import { setTimeout as delay } from 'node:timers/promises'
import type { DeployEvent, DeployRequest } from '../agent/features/apps/schemas.ts'
import { Bundle, RealAgent, run } from '../test/support/agents.ts'
import { pushBusybox, TestPodman } from '../test/support/podman.ts'
import { type Bench, byTurns, scaled, timed } from './support/harness.ts'

const TURNS = { countMax: 11, msMax: 120_000 }
const INSTANCES = scaled(100)
/** Two sweeps. */
const IDLE_MS = scaled(60_000)

export const bench: Bench = {
  name: 'run',
  question: 'How much slower than Podman alone does an app start, and what do many cost?',
  minutesMax: 20,
  async run(report, signal) {
    await using stack = new AsyncDisposableStack()
    const { entry, env } = stack.use(await Bundle.build())
    const engine = stack.use(await TestPodman.start())
    const nas = stack.use(await RealAgent.start({ name: 'nas', entry, env, flags: ['--no-open', ...engine.flags] }))
    await nas.json('network', 'create', 'home')
    await pushBusybox(nas, 'home/team/app:1')
    const does = async (outcome: ReturnType<typeof run>) => {
      const { code, stderr } = await outcome
      if (code !== 0) throw new Error(stderr)
    }
    const agent = (...words: string[]) => does(nas.run('run', '--image', 'team/app:1', ...words))
    const podman = (...words: string[]) => does(run('podman', ['--url', `unix://${engine.socket}`, ...words]))
    await agent('--', 'true')
    const [{ Id: image } = { Id: '' }] = await engine.api.call<{ Id: string }[]>('GET', '/images/json')

    const compare = async (what: string, ours: () => Promise<number>, theirs: () => Promise<number>) => {
      const samples = await byTurns({ ours, theirs }, TURNS)
      const against = { what: 'podman run', samples: samples.theirs }
      report.result({ what, samples: samples.ours, unit: 'ms', against, goal: { timesAtMost: 1.5 } })
    }
    await compare(
      'a job, until it is removed',
      () => timed(() => agent('--', 'true')),
      () => timed(() => podman('run', '--rm', image, 'true')),
    )
    await compare(
      'a container, until it has started',
      async () => {
        const ms = await timed(() => agent('--detach', '--restart', 'no', '--name', 'one'))
        await does(nas.run('rm', 'one'))
        return ms
      },
      async () => {
        const ms = await timed(() => podman('run', '--detach', '--name', 'one', image))
        await podman('rm', '--force', 'one')
        return ms
      },
    )

    const idle = async () => {
      const before = nas.cpuSeconds
      await delay(IDLE_MS, undefined, { signal })
      return { cpu: [((nas.cpuSeconds - before) * 100_000) / IDLE_MS], memory: [nas.rssBytes / 1e6] }
    }
    const scale = async (replicas: number) => {
      const request: DeployRequest = {
        name: 'many',
        app: { image: 'team/app:1', restart: 'always' },
        replicas,
        until: 'started',
      }
      await Array.fromAsync(nas.client.events<DeployEvent>('apps', request, signal))
      return await idle()
    }
    const [one, many] = [await scale(1), await scale(INSTANCES)]
    const what = `the agent with ${INSTANCES} instances`
    report.result({
      what: `${what}: memory`,
      samples: many.memory,
      unit: 'MB',
      against: { what: 'with one', samples: one.memory },
    })
    report.result({
      what: `${what}: CPU`,
      samples: many.cpu,
      unit: '%',
      against: { what: 'with one', samples: one.cpu },
    })
  },
}

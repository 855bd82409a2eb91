/**
 * `npm run soak -- failover`: failover in real time, in about ten minutes. Three agents and two rootless Podmans run in network namespaces.
 * The machine that runs an app first loses power, and the next one is cut off by nftables for five minutes. Both Podmans are asked every second
 * what runs. At the end, an agent restarts, and the app is moved by hand, and removed while its standby is off.
 * First it prints the figures of the simulation. Needs root, iproute2, nftables and Podman.
 */
import { setTimeout as delay } from 'node:timers/promises'
import { Bridge } from '../../bench/support/bridge.ts'
import { LEASE_MS, SILENCE_MS } from '../../protocols/run/failover.ts'
import { type Fault, Simulation } from '../agent/features/apps/failover-simulation.ts'
import { whenInstances } from '../cluster/apps/run-lab.ts'
import { allSee, invite, joinWith, Lab, says } from '../cluster/members.ts'
import { until } from '../support/agents.ts'
import { pushBusybox, TestPodman } from '../support/podman.ts'

const CUT_MS = 5 * 60_000
const SIMULATED_MS = 40 * 3_600_000
const WEB = ['run', '--image', 'team/app:1', '--name', 'web', '--offer', '8080', '--failover']
const NODES = ['laptop', 'nas', 'pi'] as const
const HOSTS = ['nas', 'pi'] as const
type Host = (typeof HOSTS)[number]

let hasFailed = false
simulate()
await withMachines()
process.exit(hasFailed ? 1 : 0)

function simulate(): void {
  print('40 simulated hours each, with a fault of about 5 minutes every 30:')
  for (const faults of [['crash'], ['partition'], ['crash', 'partition'], ['links']] as Fault[][])
    for (const size of [3, 5]) {
      const simulation = new Simulation(size, 7 + size)
      simulation.suffer({ faults, everyMs: 1_800_000, forMs: 300_000 }, SIMULATED_MS)
      const { doubleMs, noneMs } = simulation.tally
      const share = (ms: number) => `${((100 * ms) / SIMULATED_MS).toFixed(3)} %`
      print(`  ${faults.join(' and ')}, ${size} voters: two copies ${share(doubleMs)}, none ${share(noneMs)}`)
    }
}

async function withMachines(): Promise<void> {
  await using stack = new AsyncDisposableStack()
  const bridge = stack.use(new Bridge('failover', NODES))
  const engines = {
    nas: stack.use(await TestPodman.start(bridge.placeOf('nas').namespace)),
    pi: stack.use(await TestPodman.start(bridge.placeOf('pi').namespace)),
  }
  const lab = stack.use(await Lab.open())
  const start = (name: Host) =>
    lab.start({ name, ...bridge.placeOf(name), flags: ['--no-open', ...engines[name].flags] })
  // The laptop gets the image where this process can reach its registry.
  const outside = await lab.start({ name: 'laptop', flags: ['--no-open', '--podman', 'off'] })
  await outside.json('network', 'create', 'home', '--as', 'laptop')
  await pushBusybox(outside, 'home/team/app:1')
  const [laptop, nas, pi] = await Promise.all([
    lab.restart(outside, bridge.placeOf('laptop')),
    start('nas'),
    start('pi'),
  ])
  const token = await invite(laptop, '--uses', '2')
  await Promise.all([joinWith(nas, token, '--as', 'nas'), joinWith(pi, token, '--as', 'pi')])
  await allSee([laptop, nas, pi], [...NODES])
  await says(laptop, ...WEB, '--node', 'nas')

  const containersOn = (host: Host) => engines[host].containers().catch(() => [])
  const runs = async (host: Host) => (await containersOn(host)).some(({ State }) => State === 'running')
  const looks = { all: 0, double: 0 }
  const look = async () => {
    const copies = await Promise.all(HOSTS.map(runs))
    looks.all++
    if (copies.every(Boolean)) looks.double++
  }
  const looking = setInterval(() => void look(), 1_000)
  stack.defer(() => clearInterval(looking))

  await nas.end('SIGKILL')
  await engines.nas.powerOff()
  await takes('power off: it runs on pi', 45, () => runs('pi'))
  await whenInstances(laptop, 'web', ([one]) => one?.node === 'pi' && one.state === 'healthy')
  print(await says(laptop, 'ps'))
  await engines.nas.powerOn()
  const rebooted = await lab.restart(nas)
  await takes('power on: nas has removed its container', 10, async () => (await containersOn('nas')).length === 0)
  await whenInstances(laptop, 'web', ([one]) => one?.failover?.standbys.includes('nas'))

  bridge.cut('pi')
  await Promise.all([
    takes('cut: pi has stopped its copy', 25, async () => !(await runs('pi'))),
    takes('cut: it runs on nas', 45, () => runs('nas')),
    delay(CUT_MS),
  ])
  print(`On pi:\n${await says(pi, 'ps')}`)
  bridge.heal('pi')
  await takes('mended: pi has removed its container', 10, async () => (await containersOn('pi')).length === 0)
  print(await says(laptop, 'ps'))
  holds(`two copies in ${looks.double} of ${looks.all} looks`, looks.double === 0 && (await runs('nas')))

  const pid = async () => (await containersOn('nas'))[0]?.Pid
  const pidBefore = await pid()
  const restarted = await lab.restart(rebooted)
  await delay(LEASE_MS)
  holds('the container outlives a restart of its agent', (await pid()) === pidBefore)

  await says(laptop, ...WEB, '--node', 'pi')
  for (const change of ['stop', 'resume']) await says(laptop, change, 'web')
  holds('it moves, stops and starts by hand', (await runs('pi')) && (await containersOn('nas')).length === 0)

  await restarted.end('SIGKILL')
  await says(laptop, 'rm', 'web')
  await lab.restart(restarted)
  await delay(SILENCE_MS + LEASE_MS)
  holds('a standby that missed `agent rm` starts nothing', (await containersOn('nas')).length === 0)
}

function holds(what: string, isTrue: boolean): void {
  hasFailed ||= !isTrue
  print(`${isTrue ? 'ok' : 'FAILED'}: ${what}`)
}

async function takes(what: string, secondsMax: number, condition: () => Promise<boolean>): Promise<void> {
  const startMs = performance.now()
  await until(condition, { what, ms: CUT_MS, everyMs: 500 })
  const seconds = (performance.now() - startMs) / 1_000
  holds(`${what} after ${seconds.toFixed(1)} s (goal: ${secondsMax})`, seconds <= secondsMax)
}

function print(line: string): void {
  process.stdout.write(`${line}\n`)
}

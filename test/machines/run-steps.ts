/**
 * Three machines with the package run containers with a real rootless Podman: the checks of running that need systemd, the agent's sandbox or a
 * reboot. The first machine gives the commands, the second runs the app, and the third is its client.
 */
import assert from 'node:assert/strict'
import { execFileSync } from 'node:child_process'
import { copyFileSync, mkdirSync, symlinkSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import {
  GATEWAY_SOCKETS,
  LINGER_FILE,
  PODMAN_CONFIG,
  PODMAN_SOCKET,
} from '../../agent/features/apps/install/podman-units.ts'
import type { InstanceList, InstanceView } from '../../agent/features/apps/schemas.ts'
import type { DoctorResult } from '../../agent/features/doctor/schemas.ts'
import { until } from '../support/agents.ts'
import { HAS_CONTROLLERS, type Machine } from './machine.ts'
import { expectClean, install, type Known, type Step } from './steps.ts'
import type { ThreeMachines } from './three-machines.ts'

const SOON_MS_MAX = 90_000
const POLL_MS = 250
/** From the agent's start until an instance is healthy again. */
const BACK_MS_MAX = 15_000
const FAILOVER_MS_MAX = 45_000
const IMAGE = 'team/app:1'
const URL = 'http://web.home.internal:8080/'
const AS_RUN_USER = 'systemctl --user -M undernet-run@'
const SERVE = serve(8080)
/** Without the process that httpd forks for each connection. */
const SERVER_PIDS = 'pgrep -x httpd -P "$(pgrep -d, -x sh)"'
const COMPOSE = `
name: shop
services:
  db: { image: "${IMAGE}", command: ${JSON.stringify(serve(5432))}, restart: always, x-undernet: { node: third } }
  client: { image: "${IMAGE}", command: [tail, -f, /dev/null], init: true, restart: always, x-undernet: { node: second } }
`
const PODMAN = `curl -fsS --unix-socket ${PODMAN_SOCKET} -H content-type:application/json http://podman/v4.0.0/libpod`

export const RUN_STEPS: readonly Step[] = [
  { what: 'the package is installed, and the service runs', does: install },
  { what: 'they form a network', does: formNetwork },
  { what: 'doctor offers to run containers; `install --run` names a missing package, then sets them up', does: setUp },
  { what: 'an image of the first runs on the second, and answers the third by name', does: runWeb },
  { what: 'a Nix closure of the first runs on the third, which has no Nix store', does: runClosure },
  { what: 'a compose file has its client on the second and its database on the third', does: compose },
  { what: 'only the agent’s user reaches Podman', does: keepOthersOut },
  { what: 'a privileged container with / mounted gains nothing', does: attack },
  {
    what: 'the container outlives a restart, kill -9 and upgrade of the agent, and its clients wait',
    does: outliveAgent,
  },
  { what: 'the container outlives Podman’s service, and is restarted when it is killed', does: outlivePodman },
  { what: 'after a reboot and a power cut it runs again, and what was stopped stays stopped', does: reboot },
  { what: 'with --failover, it moves when the plug is pulled, and only one copy runs afterwards', does: failOver },
  { what: 'a container that exceeds --memory is reported', does: exceedMemory },
  { what: 'another user gains nothing by taking Podman’s names in shared directories', does: takeNames },
  { what: 'doctor finds each fault, and its repair works as typed', does: repair },
  { what: 'uninstalled, the volume stays; installed again, the app has its data', does: uninstall },
  { what: 'purged, nothing is left', does: purge },
]

async function formNetwork({ all, shared }: ThreeMachines): Promise<undefined> {
  const [first, ...others] = all
  await first.does('agent', 'network', 'create', 'home', '--as', first.name)
  for (const machine of others) {
    writeFileSync(join(shared, 'token'), await first.does('agent', 'invite'), { mode: 0o600 })
    await machine.does('agent', 'join', '--file', '/mnt/token', '--as', machine.name)
  }
  for (const machine of [first, all[2]]) await machine.does('agent', 'install', '--dns')
}

async function setUp({ all: [, second, third] }: ThreeMachines): Promise<string> {
  const [offer] = await findings(second)
  assert.deepEqual([offer?.id, offer?.state], ['run.not-configured', 'optional'])
  await sh(second, 'mv /usr/bin/newuidmap /root')
  assert.match((await second.run('agent', 'install', '--run')).stderr, /sudo apt install uidmap/)
  await sh(second, 'mv /root/newuidmap /usr/bin; agent install --run --dry-run; ! id undernet-run')
  // Killed as soon as the user exists.
  await sh(second, 'agent install --run & until id undernet-run; do sleep 0.01; done; kill -9 $!')
  for (const machine of [second, third]) await machine.does('agent', 'install', '--run')
  assert.match(await second.does('agent', 'install', '--run'), /^Nothing to change/)
  return (await findings(second)).map(({ message }) => message).join('; ')
}

async function runWeb({ all: [first, second, third], shared }: ThreeMachines): Promise<string> {
  const root = join(shared, 'rootfs')
  for (const directory of ['bin', 'www']) mkdirSync(join(root, directory), { recursive: true })
  copyFileSync(first.path('/bin/busybox'), join(root, 'bin/busybox'))
  for (const name of ['sh', 'httpd', 'tail', 'cat', 'nc']) symlinkSync('busybox', join(root, 'bin', name))
  writeFileSync(join(root, 'www/index.html'), 'web')
  execFileSync('tar', ['-C', root, '-cf', join(shared, 'rootfs.tar'), '.'])
  await sh(
    first,
    `skopeo --insecure-policy copy --dest-tls-verify=false tarball:/mnt/rootfs.tar docker://127.0.0.1:7478/home/${IMAGE}`,
  )
  const startedMs = performance.now()
  await runApp(first, ['--name', 'web', '--offer', '8080', '--volume', 'data:/data', '--node', second.name], SERVE)
  const tookMs = performance.now() - startedMs
  await answers(third)
  return `healthy after ${seconds(tookMs)}`
}

async function runClosure({ all: [first, , third] }: ThreeMachines): Promise<undefined> {
  await sh(first, 'install -D /bin/busybox /root/hello/bin/busybox')
  await sh(first, 'agent publish "$(nix-store --add /root/hello)" --name hello --network home')
  const flags = ['--env-path', 'hello', '--name', 'job', '--restart', 'no', '--node', third.name]
  const { code, stdout, stderr } = await first.run(
    'agent',
    'run',
    ...flags,
    '--',
    'busybox',
    'sh',
    '-c',
    'echo hello; exit 3',
  )
  assert.deepEqual([code, stdout], [3, 'hello\n'], stderr)
  await sh(third, 'agent rm job; ! ls /nix/store/*')
}

async function compose({ all: [first], shared }: ThreeMachines): Promise<undefined> {
  writeFileSync(join(shared, 'compose.yaml'), COMPOSE)
  await sh(first, 'cd /mnt; agent up')
  await reachesDatabase(first)
}

async function keepOthersOut({ all: [, second] }: ThreeMachines): Promise<undefined> {
  const ping = (user: string) => second.run('runuser', '-u', user, '--', 'sh', '-c', `${PODMAN}/_ping`)
  await sh(second, 'useradd stranger; useradd -G undernet alice; runuser -u alice -- agent ps')
  const codes = [(await ping('undernet')).code, (await ping('stranger')).code, (await ping('alice')).code]
  // 7 is "cannot connect".
  assert.deepEqual(codes, [0, 7, 7])
  await sh(second, `! runuser -u alice -- test -x ${GATEWAY_SOCKETS}`)
}

async function takeNames({ all: [first, second, third] }: ThreeMachines): Promise<undefined> {
  const shared = '/dev/shm /tmp /var/tmp /run/lock'
  assert.equal(await sh(second, `find ${shared} -user undernet-run`), '')
  // Five hexadecimal digits are a free name that the kernel has picked: see "Autobind" in unix(7).
  const chosen = await sh(second, 'ss -Hxlp | grep " @" | grep -vE " @[0-9a-f]{5} " || true')
  assert.doesNotMatch(chosen, /podman|conmon|slirp|aardvark|rootlessport/)
  const uid = await second.does('id', '-u', 'undernet-run')
  const names = `/dev/shm/libpod_rootless_lock_${uid} /tmp/podman-run-${uid} /tmp/containers-user-${uid} /var/tmp/buildah-cache`
  await sh(second, `runuser -u stranger -- touch ${names}; systemctl restart user@${uid}`)
  await soon('exec works', async () => (await first.run('agent', 'exec', 'web', '--', 'sh', '-c', ':')).code === 0)
  await answers(third)
  await sh(second, `rm ${names}`)
}

/** As a compromised agent would: straight to Podman, from within the sandbox's mounts. */
async function attack({ all: [, second] }: ThreeMachines): Promise<undefined> {
  const script = 'cat /h/etc/shadow; echo x >/h/etc/OWNED; cat /h/var/lib/undernet/node.key'
  const [{ Id: image }] = JSON.parse(await sh(second, `${PODMAN}/images/json`)) as [{ Id: string }]
  const mounts = [{ type: 'bind', source: '/', destination: '/h', options: ['rbind'] }]
  const spec = {
    name: 'attack',
    image,
    command: ['sh', '-c', script],
    privileged: true,
    netns: { nsmode: 'none' },
    mounts,
  }
  const requests = [
    `containers/create -d '${JSON.stringify(spec)}'`,
    'containers/attack/start -X POST',
    'containers/attack/wait?condition=exited -X POST',
    'containers/attack/logs?stderr=true',
    'containers/attack -X DELETE',
  ]
  const pid = await second.does('systemctl', 'show', '-P', 'MainPID', 'undernet')
  const asAgent = ['nsenter', '-t', pid, '-m', 'setpriv', '--reuid=undernet', '--regid=undernet', '--clear-groups']
  const said = await second.does(...asAgent, 'sh', '-ec', requests.map((one) => `${PODMAN}/${one}`).join('\n'))
  assert.equal(said.match(/Permission denied/g)?.length, 3, said)
}

async function outliveAgent({ all: [first, second, third], packages }: ThreeMachines): Promise<string> {
  const identity = () => sh(second, `${SERVER_PIDS}; stat -c %i ${GATEWAY_SOCKETS}`)
  // Podman also holds the port that the agent's check expects to be closed.
  const held = `ss -Hltnp | grep -E 'rootlessport|pasta' | grep -oE '127[.0-9]+:[0-9]+'`
  const port = await sh(second, `for one in $(${held}); do curl -fso /dev/null $one && echo $one && break; done`)
  // Connections by name pass through the agent: they wait for it, or go to a second replica.
  await runApp(first, ['--name', 'pair', '--offer', '8080', '--node', second.name, '--node', third.name], SERVE)
  const pair = URL.replace('web', 'pair')
  await answers(first, pair)
  const before = await identity()
  const gaps: string[] = []
  for (const [what, line] of Object.entries({
    restart: 'systemctl restart undernet',
    'kill -9': 'systemctl kill --kill-whom=main -s KILL undernet',
    upgrade: `dpkg -i ${await packages.buildNewer()}`,
  })) {
    let isOver = false
    let doneMs = Number.POSITIVE_INFINITY
    const ask = async (machine: Machine, url: string) => {
      const failed: { why: string; wasInFlight: boolean }[] = []
      let [gapMs, answeredMs] = [0, performance.now()]
      while (!isOver) {
        const startMs = performance.now()
        const { code, stderr } = await machine.run('curl', '-fsS', '-m', '30', url)
        gapMs = Math.max(gapMs, performance.now() - answeredMs)
        if (code === 0) answeredMs = performance.now()
        else failed.push({ why: `${url}: ${stderr}`, wasInFlight: startMs < doneMs })
      }
      return { failed, gapMs }
    }
    const asking = Promise.all([ask(second, `http://${port}/`), ask(third, URL), ask(first, pair)])
    try {
      await sh(second, line)
      doneMs = performance.now()
      await soon('the agent is back', async () => (await second.run('agent', 'ps')).code === 0)
      await isIn(first, 'web', 'healthy')
      await answers(third)
      await reachesDatabase(first)
    } finally {
      isOver = true
    }
    const [direct, alone, paired] = await asking
    assert.deepEqual([await identity(), direct.failed], [before, []])
    // Each client has one request in flight, which kill -9 may cut.
    for (const { failed } of [alone, paired])
      assert.deepEqual(failed.slice(what === 'kill -9' && failed[0]?.wasInFlight ? 1 : 0), [], what)
    const cut = alone.failed.length + paired.failed.length
    gaps.push(`${what}: waited ${seconds(alone.gapMs)}${cut > 0 ? `, ${cut} cut in flight` : ''}`)
  }
  await first.does('agent', 'rm', 'pair')
  return `same pid, no new connection failed; ${gaps.join('; ')}`
}

async function outlivePodman({ all: [first, second, third] }: ThreeMachines): Promise<undefined> {
  const before = await sh(second, SERVER_PIDS)
  for (const line of [`${AS_RUN_USER} restart undernet-podman`, 'kill -9 $(pgrep -fx "podman system service")']) {
    await sh(second, line)
    await soon('exec works', async () => (await first.run('agent', 'exec', 'web', '--', 'sh', '-c', ':')).code === 0)
    assert.deepEqual([await sh(second, SERVER_PIDS), await third.does('curl', '-fsS', URL)], [before, 'web'])
  }
  await sh(second, `kill -9 ${before}`)
  await soon('it was restarted', async () => (await instance(first, 'web'))?.restarts === 1)
  await answers(third)
}

async function reboot({ all: [first, second, third] }: ThreeMachines): Promise<string> {
  await runApp(first, ['--name', 'idle', '--offer', '8080', '--volume', 'other:/data', '--node', second.name], SERVE)
  await first.does('agent', 'stop', 'idle')
  const times: string[] = []
  for (const how of ['powerOff', 'cutPower'] as const) {
    const startedMs = performance.now()
    await second[how]()
    const offMs = performance.now() - startedMs
    await second.boot()
    await isIn(second, 'web', 'healthy')
    const agentStart = await second.does(
      'systemctl',
      'show',
      '-P',
      'ActiveEnterTimestamp',
      '--timestamp=unix',
      'undernet',
    )
    const backMs = Date.now() - Number(agentStart.slice(1)) * 1_000
    assert.ok(backMs < BACK_MS_MAX, `it took ${seconds(backMs)}`)
    assert.equal((await instance(second, 'idle'))?.state, 'stopped')
    await answers(third)
    await reachesDatabase(first)
    times.push(`off in ${seconds(offMs)}, healthy ${seconds(backMs)} after the agent`)
  }
  await sh(first, 'cd /mnt; agent down')
  // The orderly shutdown let it finish.
  assert.equal(await first.does('agent', 'exec', 'web', '--', 'cat', '/data/stops'), 'stopped')
  return times.join('; ')
}

async function failOver({ all: [first, second, third] }: ThreeMachines): Promise<string> {
  await runApp(first, ['--name', 'moving', '--offer', '8081', '--failover', '--node', second.name], serve(8081))
  const runs = async (machine: Machine) => (await machine.run('pgrep', '-f', '^httpd -f -p 8081')).code === 0
  const startedMs = performance.now()
  await second.cutPower()
  await soon('the third takes over', () => runs(third))
  const tookMs = performance.now() - startedMs
  await answers(first, 'http://moving.home.internal:8081/')
  await second.boot()
  await isIn(second, 'web', 'healthy')
  assert.deepEqual([await runs(second), await runs(third)], [false, true])
  assert.ok(tookMs < FAILOVER_MS_MAX, `it took ${seconds(tookMs)}`)
  await soon('it is removed', async () => (await first.run('agent', 'rm', 'moving')).code === 0)
  return `it ran on the third after ${seconds(tookMs)}`
}

async function exceedMemory({ all: [first, second] }: ThreeMachines): Promise<string | undefined> {
  const words = ['run', '--image', IMAGE, '--memory', '32M', '--node', second.name, '--', 'tail', '/dev/zero']
  const { code, stderr } = await first.run('agent', ...words)
  if (!HAS_CONTROLLERS) {
    assert.match(stderr, /--memory cannot be enforced/)
    return 'NOT SHOWN: this host has the memory controller on cgroup v1, so only the refusal was checked'
  }
  assert.equal(code, 137, stderr)
  assert.match(await first.does('agent', 'ps'), /out of memory \(32(\.0)? MiB\)/)
  return undefined
}

async function repair({ all: [first, second, third] }: ThreeMachines): Promise<string> {
  const manager = `user@${await second.does('id', '-u', 'undernet-run')}`
  const faults: (readonly [id: string, cause: string])[] = [
    ['podman-stopped', `${AS_RUN_USER} stop undernet-podman.socket`],
    ['podman-stopped', `systemctl stop ${manager}`],
    ['podman-stopped', 'chown root /run/undernet-containers'],
    ['podman-failing', 'kill -STOP $(pgrep -fx "podman system service")'],
    ['linger-missing', `rm ${LINGER_FILE}`],
    ['ids-missing', 'sed -i /undernet-run/d /etc/subuid /etc/subgid'],
    ['gateways-unwritable', `chown root ${GATEWAY_SOCKETS}`],
    [
      'settings-changed',
      `sed -i s/k8s-file/journald/ ${PODMAN_CONFIG}/containers.conf; ${AS_RUN_USER} restart undernet-podman`,
    ],
  ]
  for (const [id, cause] of faults) {
    await causeAndRepair(second, id, cause)
    await soon(
      `exec works after ${id}`,
      async () => (await first.run('agent', 'exec', 'web', '--', 'cat', '/data/stops')).code === 0,
    )
    await answers(third)
  }
  // This repair deletes volumes, and the third machine has none.
  const uid = await third.does('id', '-u', 'undernet-run')
  const outsideSession = 'rm -r /var/lib/undernet-run/.local; systemd-run --wait --uid undernet-run podman ps'
  await causeAndRepair(
    third,
    'runtime-moved',
    `agent doctor; systemctl stop user-${uid}.slice; ${outsideSession}; systemctl start user@${uid}`,
  )
  return `${faults.length + 1} faults`
}

async function causeAndRepair(machine: Machine, id: string, cause: string): Promise<void> {
  const problems = async () =>
    (await findings(machine)).filter(({ state }) => state === 'warning' || state === 'failed')
  await sh(machine, cause)
  const found = await problems()
  assert.deepEqual(
    found.map((one) => one.id),
    [`run.${id}`],
    `${cause}: ${JSON.stringify(found)}`,
  )
  await sh(machine, /`(.+?)`/.exec(found[0]?.next ?? '')?.[1] ?? 'false')
  assert.deepEqual(await problems(), [], `after the repair of ${id}`)
}

async function uninstall({ all: [first, second, third], packages }: ThreeMachines): Promise<undefined> {
  await first.does('agent', 'exec', 'web', '--', 'sh', '-c', 'echo kept >/data/file')
  for (const [away, back] of [
    ['agent uninstall --run', 'true'],
    ['dpkg --remove undernet', `dpkg -i ${await packages.buildNewer()}`],
  ] as const) {
    await sh(second, away)
    assert.equal((await second.run('pgrep', '-lu', 'undernet-run')).stdout, '')
    await sh(second, `${back}; agent install --run`)
    await answers(third)
    assert.equal(await first.does('agent', 'exec', 'web', '--', 'cat', '/data/file'), 'kept')
  }
}

async function purge({ all: [first, , third] }: ThreeMachines, known: Known): Promise<string> {
  await runApp(first, ['--name', 'last', '--offer', '8080', '--volume', 'data:/data', '--node', third.name], SERVE)
  await third.does('dpkg', '--purge', 'undernet')
  await sh(third, '! ls -d /var/lib/undernet* /run/undernet-[cg]* 2>/dev/null | grep .; ! grep undernet /etc/sub[ug]id')
  return await expectClean(third, known)
}

function sh(machine: Machine, line: string): Promise<string> {
  return machine.does('sh', '-ec', line)
}

/** As process 1, httpd would ignore SIGTERM. */
function serve(port: number): string[] {
  return ['sh', '-c', `trap "echo stopped >>/data/stops; exit" TERM; httpd -f -p ${port} -h /www & wait`]
}

/** Through the gateway container, whose socket is in the agent's sandbox. */
function reachesDatabase(machine: Machine): Promise<unknown> {
  const get = `printf 'GET / HTTP/1.0\\r\\n\\r\\n' | nc -w 5 db 5432`
  return soon('the client reaches db:5432', async () =>
    (await machine.run('agent', 'exec', 'shop-client', '--', 'sh', '-c', get)).stdout.endsWith('web'),
  )
}

function runApp(machine: Machine, flags: readonly string[], command: readonly string[]): Promise<string> {
  return machine.does('agent', 'run', '--image', IMAGE, ...flags, '--', ...command)
}

/** Doctor's exit status depends on them. */
async function findings(machine: Machine): Promise<DoctorResult['checks']> {
  const { checks } = JSON.parse((await machine.run('agent', 'doctor', '--json')).stdout) as DoctorResult
  return checks.filter(({ name }) => name === 'run')
}

async function instance(machine: Machine, name: string): Promise<InstanceView | undefined> {
  const list = await machine.asks<InstanceList>('ps').catch(() => undefined)
  return list?.instances.find((one) => one.name === name)
}

function isIn(machine: Machine, name: string, state: InstanceView['state']): Promise<unknown> {
  return soon(`${name} is ${state}`, async () => (await instance(machine, name))?.state === state)
}

function answers(machine: Machine, url = URL): Promise<unknown> {
  return soon(`${url} answers`, async () => (await machine.run('curl', '-fsS', '-m', '5', url)).stdout === 'web')
}

function soon(what: string, holds: () => Promise<boolean>): Promise<unknown> {
  return until(holds, { what, ms: SOON_MS_MAX, everyMs: POLL_MS })
}

function seconds(ms: number): string {
  return `${(ms / 1_000).toFixed(1)} s`
}

/**
 * `npm run soak -- nat`: `agent up` with web on nas and db on pi, each with a rootless Podman behind its own NAT router, and a third member in
 * public. It runs twice: with routers that can be punched through, and with routers that leave only the relay. Each time, pi also asks web for
 * its page while the agent of nas is restarted and killed. Needs root, iproute2, nftables, curl and Podman.
 */
import assert from 'node:assert/strict'
import { mkdirSync } from 'node:fs'
import type { PeerView } from '../../agent/features/peers/schemas.ts'
import { allSee, invite, joinWith, Lab, SOON_MS_MAX, says } from '../cluster/members.ts'
import { NatLab, type RouterKind } from '../lab/nat-lab.ts'
import { type RealAgent, run, until } from '../support/agents.ts'
import { pushBusybox, TestPodman } from '../support/podman.ts'

const LANS = { nas: 1, pi: 2 } as const
const PROXY = '127.0.0.1:7479'
const PAGE = 'home/team/app:1'
/** Nothing here knows of the mesh: db echoes, and web keeps one connection to it, like a pool. */
const COMPOSE = `
services:
  db:
    image: team/app:1
    command: nc -ll -p 5432 -e cat
    init: true
    restart: always
    x-undernet: { node: pi }
  web:
    image: team/app:1
    command: sh -c 'httpd -p 8080 -h /www; while :; do while sleep 1; do echo row; done | nc db 5432; done'
    init: true
    restart: always
    ports: ["80:8080"]
    depends_on: [db]
    x-undernet: { node: nas }
`

await behind('masquerade', 'punched')
await behind('symmetric', 'relay')
process.exit(0)

async function behind(kind: RouterKind, path: PeerView['path']): Promise<void> {
  print(`Behind two routers (${kind}):`)
  await using stack = new AsyncDisposableStack()
  const nat = stack.use(NatLab.make({ 1: kind, 2: kind }))
  const engines = {
    nas: stack.use(await TestPodman.start(nat.host(LANS.nas))),
    pi: stack.use(await TestPodman.start(nat.host(LANS.pi))),
  }
  const lab = stack.use(await Lab.open())
  const start = (name: keyof typeof LANS) =>
    lab.start({
      name,
      ...placeOf(nat.host(LANS[name]), nat.hostAddress(LANS[name])),
      loopback: { proxy: PROXY },
      flags: ['--no-open', ...engines[name].flags],
    })
  // The third member gets the image where this process can reach its registry.
  const outside = await lab.start({ name: 'vps', flags: ['--no-open', '--podman', 'off'] })
  await outside.json('network', 'create', 'home', '--as', 'vps')
  await pushBusybox(outside, PAGE)
  const vps = await lab.restart(outside, placeOf(nat.relay, nat.relayAddress))
  let [nas, pi] = await Promise.all([start('nas'), start('pi')])
  for (const agent of [nas, pi]) await joinWith(agent, await invite(vps), '--as', agent.name)
  await allSee([vps, nas, pi], ['vps', 'nas', 'pi'])
  await soon(`nas reaches pi, ${path}`, async () => (await pathTo(nas, 'pi')) === path)

  mkdirSync(lab.path('shop'))
  lab.file('shop/compose.yaml', COMPOSE)
  await says(nas, 'up', lab.path('shop'))
  await soon('web has rows from db:5432', async () => (await says(nas, 'logs', 'shop-web')).includes('row'))
  for (const [agent, row] of [
    [nas, `^to +shop-db.home:5432 +pi +${path} `],
    [pi, `^from +shop-db.home:5432 +nas +${path} `],
  ] as const) {
    const table = await says(agent, 'connections')
    print(`agent connections on ${agent.name}:\n${table}`)
    assert.match(table, new RegExp(row, 'm'))
  }

  const curl = ['curl', '-fsS', '--noproxy', '', '-x', PROXY, 'http://shop-web.home.internal/']
  const ask = async () => {
    const { stdout, stderr } = await run('ip', ['netns', 'exec', nat.host(LANS.pi), ...curl])
    return stdout + stderr
  }
  const pidOfWeb = async () =>
    (await engines.nas.containers()).find(({ Names }) => Names.join().includes('shop-web'))?.Pid
  const pid = await pidOfWeb()
  assert.ok(pid)
  for (const signal of ['SIGTERM', 'SIGKILL'] as const) {
    assert.equal(await ask(), PAGE)
    await nas.end(signal)
    const startMs = performance.now()
    const asking = ask()
    nas = await lab.restart(nas)
    assert.deepEqual([await asking, await pidOfWeb()], [PAGE, pid])
    print(`ok: after ${signal}, a request waits ${((performance.now() - startMs) / 1_000).toFixed(1)} s for web`)
    const query = ['exec', 'shop-web', '--', 'sh', '-c', 'echo again | nc db 5432']
    await soon('web reaches db:5432 again', async () => (await nas.run(...query)).stdout === 'again\n')
  }
  await says(pi, 'down', 'shop')
}

function placeOf(namespace: string, address: string) {
  return { namespace, listen: [`/ip4/${address}/tcp/7477`, `/ip4/${address}/udp/7477/quic-v1`] }
}

async function pathTo(agent: RealAgent, name: string): Promise<string | undefined> {
  return (await agent.client.get<{ peers: PeerView[] }>('peers')).peers.find((one) => one.name === name)?.path
}

async function soon(what: string, holds: () => Promise<boolean>): Promise<void> {
  await until(holds, { what, ms: SOON_MS_MAX, everyMs: 500 })
  print(`ok: ${what}`)
}

function print(line: string): void {
  process.stdout.write(`${line}\n`)
}

/**
 * `npm run soak -- vpn [matrix|relays|routers]`: the VPN behind every pair of routers, over two relays of which one dies, and with two routers
 * for one subnet. `npm run soak -- wireguard` runs these and test/lab/vpn/vpn.test.ts on a kernel that has WireGuard, and refuses any other. Needs root.
 */
import assert from 'node:assert/strict'
import { spawnSync } from 'node:child_process'
import { timed } from '../../bench/support/harness.ts'
import { says } from '../cluster/members.ts'
import { NatLab, type RouterKind } from '../lab/nat-lab.ts'
import { openVpnLab } from '../lab/vpn-lab.ts'
import { until } from '../support/agents.ts'

const KINDS: RouterKind[] = ['open', 'masquerade', 'symmetric', 'no UDP', 'LAN in LAN']
const SILENCE_MS_MAX = 5_000
const CUT_MS_MAX = 2_000

const [mode, only] = process.argv.slice(2)
if (mode === 'wireguard') {
  const probe = spawnSync('unshare', ['--net', 'ip', 'link', 'add', 'probe', 'type', 'wireguard'])
  assert.equal(probe.status, 0, 'this kernel has no WireGuard')
  assert.equal(spawnSync('npm', ['run', 'test:all', '--', 'lab/vpn.test'], { stdio: 'inherit' }).status, 0)
}
for (const [name, check] of Object.entries({ matrix, relays, routers })) if ((only ?? name) === name) await check()
process.exit(0)

/** The two ends are alike, so each pair is tried in one order. */
async function matrix(): Promise<void> {
  print('routers', 'path', 'first ping', 'best path', 'Mbit/s', 'x direct')
  let direct: number | undefined
  for (const [at, one] of KINDS.entries())
    for (const other of KINDS.slice(at)) {
      using nat = NatLab.make({ 1: one, 2: other })
      await using net = await openVpnLab({ gate: nat.relay, a: nat.host(1), b: nat.host(2) })
      await says(net.agents.gate, 'allow', 'everyone', 'net:connect', '*')
      await net.up('gate', 'b')
      const { address } = await net.addressOf('b')
      await net.up('a')
      const pinged = timed(() => until(() => net.pings('a', address, '-c 1 -i 0.1 -w 1'), { what: 'a ping' }))
      const path = expectedPath(one, other)
      const [pingMs, pathMs] = await Promise.all([pinged, timed(() => net.whenPath('a', 'b', path))])
      const speed = await net.throughput('a', 'b', address)
      direct ??= speed
      print(`${one}, ${other}`, path, ms(pingMs), ms(pathMs), speed.toFixed(0), (speed / direct).toFixed(2))
    }
}

function expectedPath(...kinds: RouterKind[]) {
  if (kinds.includes('no UDP')) return 'mesh'
  if (kinds.includes('open')) return 'direct'
  return kinds.every((kind) => kind === 'symmetric') ? 'carried' : 'punched'
}

/** a reaches only gate by UDP, and b only attic and cellar. The relays drop whatever they are asked to forward. */
async function relays(): Promise<void> {
  using nat = NatLab.make({ 1: 'symmetric', 2: 'symmetric' })
  const [attic, cellar] = [nat.addHost('attic', 'public', '45.10.0.11'), nat.addHost('cellar', 'public', '45.10.0.12')]
  await using net = await openVpnLab({ gate: nat.relay, attic, cellar, a: nat.host(1), b: nat.host(2) })
  await net.block('gate', '45.10.0.2')
  for (const name of ['attic', 'cellar'] as const) await net.block(name, '45.10.0.1')
  await says(net.agents.gate, 'allow', 'everyone', 'net:connect', '*')
  await Promise.all([net.up(), net.serve('b', 'b', 22)])
  const { address } = await net.addressOf('b')
  const { via } = await net.whenPath('a', 'b', ({ via }) => via.length === 2)
  await until(() => net.pings('a', address), { what: 'a ping' })
  using watching = net.watch('a', address, 22)
  await watching.goesOn()
  const download = net.throughput('a', 'b', address, 12)
  await watching.goesOn()
  const lost = via[1] as 'attic' | 'cellar'
  await net.shell(lost, 'ip link set eth0 down')
  const after = await net.whenPath('a', 'b', ({ via }) => via.length === 2 && !via.includes(lost))
  await Promise.all([download, watching.goesOn()])
  console.log(`carried by ${via.join(', ')}, then by ${after.via.join(', ')}; silence ${ms(watching.longestGapMs)}`)
  assert(watching.longestGapMs < SILENCE_MS_MAX)

  await says(net.agents.gate, 'deny', 'a', 'net:connect', '*')
  const deniedMs = performance.now()
  await until(() => performance.now() - watching.lastMs > CUT_MS_MAX, { what: 'the connection is cut' })
  console.log(`the last byte came ${ms(Math.max(0, watching.lastMs - deniedMs))} after \`agent deny\` returned`)
  assert(watching.lastMs - deniedMs < CUT_MS_MAX)
}

async function routers(): Promise<void> {
  using nat = NatLab.make()
  const two = nat.addHost('two', 2, '192.168.2.12')
  nat.addHost('printer', 2, '192.168.2.20')
  await using net = await openVpnLab({ gate: nat.relay, a: nat.host(1), one: nat.host(2), two })
  for (const verb of ['route:offer', 'route:use']) await says(net.agents.gate, 'allow', 'everyone', verb, '*')
  await net.up()
  for (const name of ['one', 'two'] as const) {
    net.allow(name, 'offer 192.168.2.0/24')
    await says(net.agents[name], 'route', 'add', '192.168.2.0/24')
    await net.whenPath('a', name, 'punched')
  }
  net.allow('a', 'use 192.168.2.0/24')
  const pings = () => until(() => net.pings('a', '192.168.2.20', '-i 0.1 -w 1'), { what: 'the printer answers' })
  await pings()
  const { via = '' } = (await net.status('a')).routes.find(({ state }) => state === 'in use') ?? {}
  await net.shell(via, 'ip link set eth0 down')
  const tookMs = await timed(pings)
  console.log(`the second router took over from ${via} after ${ms(tookMs)}`)
  assert(tookMs < SILENCE_MS_MAX)
}

function ms(value: number): string {
  return `${Math.round(value)} ms`
}

function print(first: string, ...rest: string[]): void {
  console.log([first.padEnd(24), ...rest.map((one) => one.padStart(11))].join(' '))
}

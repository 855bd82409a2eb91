/**
 * The VPN against WireGuard set up by hand between the same two machines, with the same engine: directly, and over one and two relays. Also a
 * thousand peers in the helper. Needs root.
 */
import { randomBytes } from 'node:crypto'
import { readFileSync } from 'node:fs'
import { connectNet } from '../agent/system/helpers/vpn/client.ts'
import { AGENT_PORTS } from '../agent/system/helpers/vpn/names.ts'
import { hexOf } from '../protocols/hex.ts'
import { ipv4Of, ipv6Of } from '../protocols/vpn/addresses.ts'
import { publicKeyOf } from '../protocols/vpn/probe.ts'
import { says } from '../test/cluster/members.ts'
import { NatLab } from '../test/lab/nat-lab.ts'
import { openVpnLab, type VpnLab } from '../test/lab/vpn-lab.ts'
import { until } from '../test/support/agents.ts'
import { soon } from '../test/support/waiting.ts'
import { type Bench, byTurns, type Report, timed } from './support/harness.ts'

const SECONDS = 2
const PEERS = 1_000

type Net = VpnLab<'gate' | 'attic' | 'a' | 'b'>

export const bench: Bench = {
  name: 'vpn',
  question: 'What does the VPN cost, against WireGuard set up by hand?',
  minutesMax: 15,
  async run(report) {
    using nat = NatLab.make({ 1: 'open', 2: 'open' })
    const attic = nat.addHost('attic', 'public', '45.10.0.11')
    await using net = await openVpnLab({ gate: nat.relay, attic, a: nat.host(1), b: nat.host(2) })
    const [a, b] = [nat.hostAddress(1), nat.hostAddress(2)]
    for (const [host, router] of [
      [a, 1],
      [b, 2],
    ] as const)
      await net.shell('attic', `ip route add ${host} via 45.10.0.${router}`)
    await says(net.agents.gate, 'allow', 'everyone', 'net:connect', '*')
    await Promise.all([net.up(), byHand(net, a, b)])
    await compare(report, net, 0, 0.95)
    await net.block('a', b)
    await compare(report, net, 1, 0.9)
    await Promise.all([net.block('b', nat.relayAddress), net.block('a', '45.10.0.11')])
    await compare(report, net, 2, 0.85)
    await thousandPeers(report, net)
  },
}

async function byHand(net: Net, ...hosts: string[]): Promise<void> {
  const keys = hosts.map(() => randomBytes(32))
  for (const [side, name] of ['a', 'b'].entries()) {
    const file = net.lab.file(`${name}.key`, keys[side]?.toString('base64') ?? '')
    const peer = Buffer.from(publicKeyOf(keys[1 - side] as Buffer)).toString('base64')
    const script = `ip link add plain type wireguard 2>&- || LOG_LEVEL=silent wireguard-go plain >/dev/null 2>&1
      wg set plain listen-port 51820 private-key ${file} peer ${peer} endpoint ${hosts[1 - side]}:51820 allowed-ips fd00::/64
      ip address add fd00::${side + 1}/64 dev plain nodad && ip link set plain mtu 1420 up`
    await net.output(name, script)
  }
}

async function compare(report: Report, net: Net, relays: number, timesAtLeast: number): Promise<void> {
  const { address } = await net.addressOf('b')
  const settle = async () => {
    await until(() => net.pings('a', address), { what: 'a ping' })
    await net.whenPath('a', 'b', ({ path, via }) => path !== 'mesh' && path !== 'none' && via.length === relays)
  }
  const cpu = { ours: [] as number[], plain: [] as number[], relays: [] as number[] }
  const measure = async (name: 'ours' | 'plain', to: string) => {
    await settle()
    const relaySeconds = () => net.agents.gate.cpuSeconds + net.agents.attic.cpuSeconds
    const [before, relayBefore] = [busySeconds(), relaySeconds()]
    const megabytes = (await net.throughput('a', 'b', to, SECONDS)) / 8
    cpu[name].push((busySeconds() - before) / ((megabytes * SECONDS) / 1_000))
    if (name === 'ours') cpu.relays.push((100 * (relaySeconds() - relayBefore)) / SECONDS / 2)
    return megabytes
  }
  const contenders = { ours: () => measure('ours', address), plain: () => measure('plain', 'fd00::2') }
  const { ours, plain } = await byTurns(contenders, { countMax: 7, msMax: 90_000 })
  const what = ['direct', 'one relay', 'two relays'][relays]
  const against = (samples: number[]) => ({ against: { what: 'by hand, direct', samples } })
  report.result({ what: `${what}: TCP`, unit: 'MB/s', samples: ours, ...against(plain), goal: { timesAtLeast } })
  report.result({
    what: `${what}: CPU per GB`,
    unit: 's',
    samples: cpu.ours,
    ...against(cpu.plain),
    goal: { timesAtMost: 1.1 },
  })
  if (relays > 0) report.result({ what: `${what}: a relay’s agent`, unit: '%', samples: cpu.relays })
}

/** Takes the place of gate's agent. */
async function thousandPeers(report: Report, net: Net): Promise<void> {
  await net.agents.gate.end('SIGKILL')
  const helper = connectNet(net.socketOf('gate'), soon())
  const resident = async () => {
    const { stdout } = await net.shell(
      'gate',
      'ps -o rss=,args= -p $(ip netns pids $(ip netns identify) | xargs | tr " " ,)',
    )
    return (
      stdout
        .split('\n')
        .reduce((sum, line) => sum + (/wireguard|serve-vpn/.test(line) ? Number.parseInt(line, 10) : 0), 0) / 1_024
    )
  }
  const network = randomBytes(32)
  const peers = Array.from({ length: PEERS }, () => randomBytes(32)).map((key) => ({
    key: key.toString('base64'),
    addresses: [ipv6Of(network, key), ipv4Of(key)],
    routes: [],
    untilMs: Date.now() + 3_600_000,
  }))
  const input = [{ from: peers.flatMap(({ addresses }) => addresses), ports: { ping: true, tcp: [], udp: [] } }]
  const own = { privateKey: randomBytes(32).toString('base64'), node: hexOf(network), networks: [hexOf(network)] }
  const rest = { probePort: AGENT_PORTS.first, uses: [], offers: [], forward: [], guests: [], holes: [], circuits: [] }
  const before = await resident()
  const tookMs = await timed(async () => {
    await helper.want({ ...own, peers, input, output: [], reached: [], denied: [], ...rest })
    await helper.setEndpoints(peers.map(({ key }, at) => ({ key, place: { address: '127.0.0.1', port: 40_000 + at } })))
  })
  report.result({ what: `${PEERS} peers: configured`, unit: 'ms', samples: [tookMs], goal: { atMost: 1_000 } })
  const grown = (await resident()) - before
  report.result({
    what: `${PEERS} peers: helper and engine grow by`,
    unit: 'MB',
    samples: [grown],
    goal: { atMost: 50 },
  })
}

/** Of the whole machine, since relays and the kernel's WireGuard work outside any process. */
function busySeconds(): number {
  const [user = 0, nice = 0, system = 0, , , irq = 0, softirq = 0] = readFileSync('/proc/stat', 'utf8')
    .split(/\s+/)
    .slice(1)
    .map(Number)
  return (user + nice + system + irq + softirq) / 100
}

/** The addresses of VPCs in the VPN, on two machines with real rootless Podmans and WireGuard. */
import { spawn } from 'node:child_process'
import { randomUUID } from 'node:crypto'
import { readdirSync, readFileSync } from 'node:fs'
import { afterAll, beforeAll, describe, expect, onTestFinished, test } from 'vitest'
import type { InstanceList } from '../../../agent/features/apps/schemas.ts'
import { connectNet } from '../../../agent/system/helpers/vpn/client.ts'
import { containerDevice } from '../../../agent/system/helpers/vpn/container-links.ts'
import { instancesOf, whenInstances } from '../../cluster/apps/run-lab.ts'
import { says } from '../../cluster/members.ts'
import { run, until } from '../../support/agents.ts'
import { needs } from '../../support/needs.ts'
import { PODMAN_UID, pushBusybox, TestPodman } from '../../support/podman.ts'
import { soon } from '../../support/waiting.ts'
import { NatLab } from '../nat-lab.ts'
import { openVpnLab, type VpnLab } from '../vpn-lab.ts'

type Node = 'nas' | 'pi'
/** Its /64 is that of `lab`. */
const TWIN = 'twin102309'
const RUN_ID = randomUUID()
/** Says its name on port 5432, and dots on port 7, in both IP versions. Port 80 is for IPv4 only. */
const scriptOf = (app: string) => `trap exit TERM; nc -ll -p 5432 -e echo ${app} &
  nc -ll -p 7 -e sh -c 'while echo .; do sleep 0.1; done' & httpd -f -p 0.0.0.0:80 -h /www & wait # ${app} ${RUN_ID}`

describe('VPCs in the VPN', needs('namespaces', 'wireguard', 'rootless podman'), () => {
  const stack = new AsyncDisposableStack()
  const at = { web: '', db: '', cache: '', other: '' }
  type App = keyof typeof at
  let net: VpnLab<Node>
  let engines: Record<Node, TestPodman>
  let before: string

  const start = (name: string, node: Node, vpc: string) => {
    const app = { image: 'team/app:1', command: ['sh', '-c', scriptOf(name)], restart: 'always', vpcs: [{ name: vpc }] }
    return Array.fromAsync(net.agents.nas.client.events('apps', { name, nodes: [node], app }, soon()))
  }
  const addressOf = async (app: string, node: Node = 'nas') =>
    (await whenInstances(net.agents[node], app, ([one]) => one?.addresses.length))[0]?.addresses[0]?.address ?? ''
  const inside = async (app: App, script: string) =>
    (await net.agents.nas.run('exec', app, '--', 'sh', '-c', script)).stdout.trim()
  /** The machine's programs with all privileges, in a container's network namespace. */
  const entering = (app: App, script: string) => ['-t', pidOf(app), '-n', 'bash', '-c', script]
  const beside = (app: App, script: string) => run('nsenter', entering(app, script))
  const pings = async (app: App, address: string, flags = '') =>
    (await beside(app, `ping -c 1 -W 1 ${flags} ${address}`)).code === 0
  const reaches = (app: App, address: string) => expect.poll(() => pings(app, address)).toBe(true)
  /** Counts also the packets that get no reply. */
  const echoesAt = (app: App) => /Icmp6InEchos\s+(\d+)/.exec(readFileSync(`/proc/${pidOf(app)}/net/snmp6`, 'utf8'))?.[1]
  const watch = (app: App, address: string) => {
    const child = spawn('nsenter', entering(app, `exec cat </dev/tcp/${address}/7`))
    onTestFinished(() => void child.kill())
    const seen = { count: 0, lastMs: performance.now(), longestGapMs: 0 }
    child.stdout.on('data', () => {
      if (seen.count++ > 0) seen.longestGapMs = Math.max(seen.longestGapMs, performance.now() - seen.lastMs)
      seen.lastMs = performance.now()
    })
    const goesOn = async (more = 5) => {
      const { count } = seen
      await until(() => seen.count > count + more, { what: 'data arrives' })
    }
    return { seen, goesOn }
  }

  beforeAll(async () => {
    const nat = stack.use(NatLab.make())
    const namespaces = { nas: nat.relay, pi: nat.host(1) }
    const [nas, pi] = await Promise.all([TestPodman.start(namespaces.nas), TestPodman.start(namespaces.pi)])
    engines = { nas: stack.use(nas), pi: stack.use(pi) }
    net = stack.use(await openVpnLab(namespaces, engines))
    // Before the lab kills whatever is left in its namespaces.
    for (const engine of [nas, pi]) stack.defer(() => engine.powerOff())
    await pushBusybox(net.agents.nas, 'home/team/app:1', { namespace: namespaces.nas })
    before = await net.networkOf('pi')
  })
  afterAll(() => stack.disposeAsync())

  test('gives addresses to containers that run already and to new ones, and carries ICMP, UDP and TCP', async () => {
    await Promise.all([start('web', 'nas', 'lab'), start('db', 'pi', 'lab')])
    await net.up('nas')
    at.web = await addressOf('web')
    // Addresses are hexadecimal, so they may contain the name too.
    await expect
      .poll(() => inside('web', 'nc -w 1 db 5432 </dev/null; grep -c "[[:space:]]db" /etc/hosts'))
      .toBe('db\n1')
    await net.up('pi')
    await Promise.all([start('cache', 'pi', 'lab'), start('other', 'pi', 'vault')])
    for (const app of ['db', 'cache', 'other'] as const) at[app] = await addressOf(app)
    expect(await says(net.agents.nas, 'vpc', 'ls')).toMatch(new RegExp(`^db +pi +lab +${at.db}$`, 'm'))

    await reaches('web', at.db)
    expect(await pings('web', at.db, '-M do -s 1372 -W 20')).toBe(true)
    expect(await pings('cache', at.db)).toBe(true)
    const echo = `s = dgram.createSocket('udp6').on('message', (m, r) => s.send(r.address, r.port, r.address)).bind(9)`
    const server = spawn('nsenter', ['-t', pidOf('db'), '-n', process.execPath, '-e', echo])
    onTestFinished(() => void server.kill())
    const ask = `exec 3<>/dev/udp/${at.db}/9; echo >&3; timeout 1 dd count=1 <&3`
    await expect.poll(async () => (await beside('web', ask)).stdout).toBe(at.web)
    expect(await inside('web', `nc -w 1 ${at.db} 5432 </dev/null`)).toBe('db')
  })

  test('leads names to them, and still reaches a server that listens only on IPv4', async () => {
    const script = 'nc -w 1 db.ipv6.internal 5432 </dev/null; ping -6 -c 1 db | head -1; wget -qO- http://db/'
    await expect.poll(() => inside('web', script)).toBe(`db\nPING db (${at.db}): 56 data bytes\nhome/team/app:1`)
    expect(await inside('cache', 'nc -w 1 db.ipv6.internal 5432 </dev/null; wget -qO- http://db/')).toBe(
      'db\nhome/team/app:1',
    )
    const hosts = net.lab.file('hosts', await inside('web', 'cat /etc/hosts'))
    const lookUp = `mount --bind ${hosts} /etc/hosts; RESOLV_MULTI=on getent ahosts db | grep -o ".* STREAM"`
    const { stdout } = await beside('web', `unshare --mount sh -c '${lookUp}'`)
    expect(stdout).toMatch(new RegExp(`^10\\.\\S+ +STREAM\\n${at.db} +STREAM\\n$`))
  })

  test('shows no running device to the machine’s DHCP client, and passes it no packets', async () => {
    const device = containerDevice(at.web)
    expect((await net.shell('nas', `ip link show ${device}`)).stdout).toContain('state DORMANT')
    // Counted before the firewall for IP sees them, as a packet socket would.
    const received = async () => (await net.shell('nas', `grep Ip6InReceives /proc/net/dev_snmp6/${device}`)).stdout
    const counted = await received()
    await pings('web', `ff02::1%${device}`, '-L')
    expect(counted).toMatch(/\d/)
    expect(await received()).toBe(counted)
  })

  test('lets nothing pass to another VPC or to a machine, or from a machine or a forged address', async () => {
    const [nas, pi] = await Promise.all([net.addressOf('nas'), net.addressOf('pi')])
    await expect.poll(() => net.pings('nas', pi.address)).toBe(true)
    const [web, db] = [containerDevice(at.web), containerDevice(at.db)]
    const neighbour = at.web.replace(/[^:]+$/, '1')
    const echoes = async () => [
      ...(['web', 'db', 'other'] as const).map(echoesAt),
      ...(await Promise.all(
        ['nas', 'pi'].map(async (on) => (await net.shell(on, 'grep InEchos /proc/net/snmp6')).stdout),
      )),
    ]
    // Containers that control their own network.
    const open = await Promise.all([
      beside('web', `ip route add fc00::/7 dev ${web} && ip address add ${neighbour} dev ${web} nodad`),
      beside('db', `ip route add fc00::/7 dev ${db} && ip address add ${at.other} dev ${db} nodad preferred_lft 0`),
      net.shell('nas', 'sysctl net.ipv6.ip_nonlocal_bind=1'),
    ])
    expect(open.map(({ code }) => code)).toEqual([0, 0, 0])
    const counted = await echoes()
    const received = await Promise.all([
      ...[at.other, nas.address, pi.address].map((to) => pings('web', to, `-I ${at.web}`)),
      pings('cache', at.other),
      pings('db', at.web, `-I ${at.other}`),
      pings('web', at.db, `-I ${neighbour}`),
      pings('web', `ff02::1%${web}`, '-L'),
      pings('web', '45.10.0.10', `-I ${web}`),
      net.pings('nas', at.db),
      net.pings('nas', at.db, `-I ${at.web}`),
      net.pings('pi', at.db),
      net.pings('pi', `ff02::1%${db}`, `-L -I ${pi.address}`),
    ])
    expect(received).not.toContain(true)
    expect(await echoes()).toEqual(counted)
    await beside('web', `ip address del ${neighbour} dev ${web}`)
    await beside('db', `ip address del ${at.other} dev ${db}`)
  })

  test('lends containers none of the machine’s grants, but lets them reply and use an exit', async () => {
    const [nas, pi] = await Promise.all([net.addressOf('nas'), net.addressOf('pi')])
    await net.serve('pi', 'secret', 2222)
    await says(net.agents.nas, 'allow', 'everyone', 'net:connect tcp/2222', '--yes')
    await expect.poll(() => net.greeting('nas', pi.ipv4, 2222)).toContain('secret')
    expect(await inside('web', `timeout 3 nc -w 2 ${pi.ipv4} 2222 </dev/null | head -1`)).toBe('')
    // As containers on the host's network are.
    const as = (uid: number) => `setpriv --reuid ${uid} timeout`
    const greeting = async (on: Node, uid: number, address: string) =>
      (await net.shell(on, `${as(uid)} 2 bash -c 'head -1 </dev/tcp/${address}/2222'`)).stdout
    const tries = [PODMAN_UID, 2_000_999].flatMap((uid) => [pi.ipv4, pi.address].map((to) => greeting('nas', uid, to)))
    expect(await Promise.all(tries)).toEqual(['', '', '', ''])
    const server = net.shell('nas', `${as(PODMAN_UID)} 60 busybox nc -l -p 2222 -e echo reply`)
    await expect.poll(() => net.greeting('pi', nas.ipv4, 2222)).toBe('reply')
    await server

    // The rules count what enters the tunnel, so the exit needs no internet.
    net.allow('nas', 'use exit\nuse 45.99.0.0/16')
    net.allow('pi', 'offer exit\noffer 45.99.0.0/16')
    for (const verb of ['exit:use', 'route:offer *', 'route:use *'])
      await says(net.agents.nas, 'allow', 'everyone', verb, '--yes')
    await says(net.agents.pi, 'route', 'add', '45.99.0.0/16')
    await says(net.agents.pi, 'exit', 'offer')
    await expect.poll(async () => (await net.agents.nas.run('exit', 'use', 'pi')).code).toBe(0)
    const counters = ['45.98.0.1', '45.99.0.1'].map((to) => `oifname undernet0 ip daddr ${to} counter;`).join(' ')
    await net.shell('nas', `nft 'table ip seen { chain c { type filter hook postrouting priority 9; ${counters} }; }'`)
    await inside('web', 'for to in 45.98.0.1 45.99.0.1; do timeout 2 nc -w 1 $to 80 </dev/null; done')
    const { stdout } = await net.shell('nas', 'nft list table ip seen; nft delete table ip seen')
    expect(stdout).toMatch(/45.98.0.1 counter packets [1-9].*45.99.0.1 counter packets 0/s)
    await Promise.all([says(net.agents.nas, 'exit', 'off'), says(net.agents.pi, 'exit', 'off')])
    await says(net.agents.pi, 'route', 'rm', '45.99.0.0/16')
  })

  test(
    'gives containers no raw sockets, and the tunnel no packet of another IP version',
    needs('python3'),
    async () => {
      const NET_RAW = 1n << 13n
      expect(BigInt(`0x${await inside('web', "awk '/CapBnd/ { print $2 }' /proc/1/status")}`) & NET_RAW).toBe(0n)
      const device = containerDevice(at.web)
      expect((await beside('web', `ip -details link show ${device}`)).stdout).toContain('gso_max_segs 1 ')
      const frames = `from socket import *
for version in 5, 6:
  header = bytes([version << 4, 0, 0, 0, 0, 0, 253, 64]) + inet_pton(AF_INET6, "${at.web}") + inet_pton(AF_INET6, "${at.db}")
  socket(AF_PACKET, SOCK_DGRAM).sendto(header, ("${device}", 0x86dd, 0, 0, bytes.fromhex("02756e640002")))`
      const counters = '@nh,0,4 5 counter; @nh,0,4 6 @nh,48,8 253 counter;'
      const hook = 'type filter hook egress device undernet0 priority 0;'
      await net.shell('nas', `nft 'table netdev seen { chain c { ${hook} ${counters} }; }'`)
      await beside('web', `python3 -c '${frames}'`)
      const counted = async () => (await net.shell('nas', 'nft list table netdev seen')).stdout.match(/packets \d+/g)
      await expect.poll(counted).toEqual(['packets 0', 'packets 1'])
      await net.shell('nas', 'nft delete table netdev seen')
    },
  )

  test('keeps the peers when the links of containers cannot be set up', async () => {
    // Nobody but its owner may change this table.
    const owner = spawn('nsenter', [`--net=/proc/${net.helpers.nas.pid}/ns/net`, 'nft', '-i'])
    onTestFinished(() => void owner.kill())
    owner.stdin.write('delete table netdev undernet-vpc; add table netdev undernet-vpc { flags owner; }\n')
    await until(async () => !(await net.shell('nas', 'ip link')).stdout.includes('unvpc'), { what: 'the links go' })
    await says(net.agents.nas, 'allow', 'everyone', 'net:connect tcp/2223', '--yes')
    const { address } = await net.addressOf('pi')
    await expect.poll(() => net.pings('nas', address)).toBe(true)
    expect((await net.status('nas')).warnings.map(({ code }) => code)).not.toContain('vpn.failed')
    owner.kill()
    await until(() => pings('web', at.db), { what: 'the link is back', ms: 60_000 })
  })

  test('has a helper that puts a link only into a namespace of Podman’s user', async () => {
    const helper = connectNet(net.socketOf('nas'), soon())
    const sleeping = (...words: string[]) => {
      const child = spawn('nsenter', [`--net=/proc/${net.helpers.nas.pid}/ns/net`, ...words, 'sleep', '60'])
      onTestFinished(() => void child.kill())
      const isThere = () => readFileSync(`/proc/${child.pid}/comm`, 'utf8') === 'sleep\n' && child.pid
      return until(isThere, { what: 'it sleeps' })
    }
    const address = at.web
    await expect(helper.attach({ address, pid: await sleeping('unshare', '--net') })).rejects.toThrow('no container of')
    await expect(helper.attach({ address: at.db, pid: Number(pidOf('web')) })).rejects.toThrow('no container has')
    const onMachine = await sleeping('setpriv', `--reuid=${PODMAN_UID}`)
    await expect(helper.attach({ address, pid: onMachine })).rejects.toThrow('File exists')
    // That took the link away, and the agent makes a new one.
    await reaches('web', at.db)
  })

  test('cuts a connection within two seconds when its machine loses the grant', async () => {
    await reaches('web', at.db)
    const { seen, goesOn } = watch('db', at.web)
    await goesOn()
    await says(net.agents.nas, 'deny', 'pi', 'vpc:use lab', '--yes')
    const deniedMs = performance.now()
    await until(() => performance.now() - seen.lastMs > 1_000, { what: 'it is cut' })
    expect(seen.lastMs - deniedMs).toBeLessThan(2_000)
    const counted = echoesAt('web')
    expect([await pings('db', at.web), echoesAt('web')]).toEqual([false, counted])
    await says(net.agents.nas, 'policy', 'undo', '--yes')
    await reaches('db', at.web)
  })

  test('cuts nothing when the agents and a helper restart, and comes back after flushed rules', async () => {
    await net.whenPath('nas', 'pi', (peer) => ['direct', 'punched'].includes(peer.path))
    const { seen, goesOn } = watch('web', at.db)
    await goesOn()
    const linkOf = async () => (await beside('db', `ip link show ${containerDevice(at.db)}`)).stdout
    const link = await linkOf()
    net.helpers.pi.kill('SIGKILL')
    await Promise.all([net.agents.nas.end('SIGKILL'), net.agents.pi.end('SIGTERM')])
    await net.startHelper('pi')
    for (const node of ['nas', 'pi'] as const) net.agents[node] = await net.lab.restart(net.agents[node])
    await net.whenPath('nas', 'pi', (peer) => ['direct', 'punched'].includes(peer.path))
    await goesOn(30)
    expect(seen.longestGapMs).toBeLessThan(2_000)
    expect(await linkOf()).toBe(link)
    await net.shell('pi', 'nft flush ruleset')
    await goesOn()
  })

  test('gives a restarted container its address again', async () => {
    const old = pidOf('db')
    for (const verb of ['stop', 'start']) await says(net.agents.nas, verb, 'db')
    expect(pidOf('db')).not.toBe(old)
    await reaches('web', at.db)
  })

  test('gives no addresses to two VPCs with the same /64, and leaves nothing when the VPN goes down', async () => {
    await start('twin', 'nas', TWIN)
    await whenInstances(net.agents.nas, 'web', ([one]) => one?.addresses.length === 0)
    expect((await instancesOf(net.agents.nas, 'twin'))[0]?.addresses).toEqual([])
    await expect.poll(async () => (await net.shell('nas', 'ip link')).stdout).not.toContain('unvpc')

    await says(net.agents.pi, 'vpn', 'down')
    expect(await net.networkOf('pi')).toBe(before)
    const addresses = async () =>
      (await net.agents.nas.client.get<InstanceList>('instances')).instances.flatMap((one) => one.addresses)
    await expect.poll(addresses).toEqual([])
    // Addresses are hexadecimal, so they may contain the name too.
    await expect
      .poll(() => inside('web', 'nc -w 1 db 5432 </dev/null; grep -c "[[:space:]]db" /etc/hosts'))
      .toBe('db\n1')
  })
})

/** Of an app's first process, as this machine counts. */
function pidOf(app: string): string {
  const isFirst = (pid: string) => {
    try {
      const isScript = readFileSync(`/proc/${pid}/cmdline`, 'utf8').endsWith(`# ${app} ${RUN_ID}\0`)
      return isScript && /^NSpid:.*\t1$/m.test(readFileSync(`/proc/${pid}/status`, 'utf8'))
    } catch {
      return false
    }
  }
  return readdirSync('/proc').find(isFirst) ?? expect.unreachable(`${app} does not run`)
}

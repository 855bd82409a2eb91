/** The VPN between real agents behind NAT routers, by the commands that people type. test/soak/vpn.ts has the other kinds of routers. */
import { once } from 'node:events'
import { chownSync, existsSync, renameSync, statSync, utimesSync } from 'node:fs'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, onTestFinished, test } from 'vitest'
import { commands } from '../../../agent/commands.ts'
import { connectNet } from '../../../agent/system/helpers/vpn/client.ts'
import type { Check } from '../../../agent/tools/api/schemas.ts'
import { CommandLine } from '../../../agent/tools/cli/command-line.ts'
import { VERBS_PER_GRANT_MAX } from '../../../protocols/membership/policy.ts'
import { CIRCUIT_PORTS } from '../../../protocols/vpn/addresses.ts'
import { ROUTES_MAX } from '../../../protocols/vpn/records.ts'
import { invite, joinWith, refuses, says } from '../../cluster/members.ts'
import { until } from '../../support/agents.ts'
import { Dashboard, launchBrowser } from '../../support/browser.ts'
import { linesMarked } from '../../support/manual.ts'
import { needs } from '../../support/needs.ts'
import { soon } from '../../support/waiting.ts'
import { NatLab } from '../nat-lab.ts'
import { openVpnLab, type VpnLab } from '../vpn-lab.ts'

const NEEDS = needs('namespaces', 'wireguard', 'dig')
const WEB = '45.10.0.80'
/** The error for ICMP's "administratively prohibited". */
const REFUSED = { ipv6: 'Permission denied', ipv4: 'No route to host' }

describe('a VPN of two members behind routers and one in public', NEEDS, () => {
  type Name = 'gate' | 'laptop' | 'nas'
  let nat: NatLab
  let net: VpnLab<Name>
  let nas: { address: string; ipv4: string }
  let laptop: typeof nas
  const before = new Map<Name, string>()
  const on = (name: Name, line: string) => says(net.agents[name], ...line.split(' '))
  const fails = (name: Name, line: string) => refuses(net.agents[name], ...line.split(' '))
  const hears = (from: string, address: string, port: number, expected: string) =>
    expect.poll(() => net.greeting(from, address, port)).toBe(expected)
  const reaches = (from: string, address: string) => expect.poll(() => net.pings(from, address)).toBe(true)
  const findings = async (name: Name) => {
    const { checks } = await net.agents[name].client.get<{ checks: Check[] }>('doctor')
    // The files that vpn.managed goes by are those of the machine that runs the lab.
    return checks.filter(({ id }) => id.startsWith('vpn.') && id !== 'vpn.managed')
  }
  /** A new helper checks the machine at once. */
  const recheck = async (name: Name) => {
    net.helpers[name].kill('SIGKILL')
    await once(net.helpers[name], 'exit')
    await net.startHelper(name)
  }
  const doctorSays = (name: Name, ...expected: RegExp[]) =>
    expect
      .poll(async () => (await findings(name)).map(({ message }) => message), { interval: 500 })
      .toEqual(expected.map((one) => expect.stringMatching(one)))
  /** The commands that doctor prints. */
  const advice = async (name: Name) =>
    (await findings(name)).map(({ next }) => /`(.*?)`/.exec(next ?? '')?.[1]?.replaceAll('sudo ', '') ?? '')

  beforeAll(async () => {
    nat = NatLab.make()
    net = await openVpnLab({ gate: nat.relay, laptop: nat.host(1), nas: nat.host(2) })
    await net.serve('nas', 'nas', 22, 80)
  })
  afterAll(async () => {
    await net?.[Symbol.asyncDispose]()
    nat?.[Symbol.dispose]()
  })

  test('gives members names and addresses, and a path through both routers', async () => {
    before.set('laptop', await net.networkOf('laptop'))
    expect(await on('laptop', 'vpn up')).toMatch(/^The VPN is up. This machine is laptop\.home\.internal \(fd/)
    await net.up('gate', 'nas')
    ;[nas, laptop] = await Promise.all([net.addressOf('nas'), net.addressOf('laptop')])
    await net.whenPath('laptop', 'nas', 'punched')
    await net.whenPath('laptop', 'gate', 'direct')
    expect(await net.resolve('laptop', 'nas.home.internal', 'AAAA')).toBe(nas.address)
    expect(await net.resolve('laptop', 'nas.home.internal', 'A')).toBe('')
    await reaches('laptop', nas.address)
    expect(await net.pings('laptop', nas.address, '-M do -s 1372 -W 20')).toBe(true)
    expect(await on('laptop', 'vpn status')).toMatch(/^nas +fd\S+ +punched +\S+ m?s /m)
    await on('laptop', 'vpn up --ipv4')
    expect(await net.resolve('laptop', 'nas.home.internal', 'A')).toBe(nas.ipv4)
    await reaches('laptop', nas.ipv4)
    expect((await net.agents.nas.status()).listen.join()).not.toContain(nas.ipv4)
    // Only the mesh listens where a member, or a web page in its browser, could reach it.
    const { stdout } = await net.shell('nas', `ss -Hltn not src 127.0.0.0/8 not src [::1] | awk '{ print $4 }' | sort`)
    expect(stdout.trim().split('\n')).toEqual(['*:22', '*:80', '0.0.0.0:7476', '0.0.0.0:7477'])
  })

  test('does not offer the UDP port of its probes as a service', async () => {
    const { stdout } = await net.shell('nas', `ss -Hulnp | awk '/pid=${net.agents.nas.pid},/ { print $4 }'`)
    const shared = /^0\.0\.0\.0:(6[2-4]\d{3})$/m.exec(stdout)?.[1] ?? expect.unreachable()
    expect(await fails('nas', `service add own 127.0.0.1:${shared} --proto udp`)).toContain('of the agent itself')
  })

  test('shows the paths on the dashboard', needs('chromium'), async () => {
    await using browser = await launchBrowser({ namespace: nat.host(1), script: net.lab.path('chromium') })
    await using dashboard = await Dashboard.open(browser, net.agents.laptop)
    await dashboard.shows(new RegExp(`^direct, through NAT .*${nas.address}$`), dashboard.block('VPN'))
    await dashboard.screenshot('1440-vpn')
    expect(await dashboard.problems()).toEqual([])
  })

  test('opens a port by a grant, says so to those without one, and cuts the connection when it is taken back', async () => {
    await hears('laptop', nas.address, 22, REFUSED.ipv6)
    await on('gate', 'allow laptop net:connect tcp/22')
    await hears('laptop', nas.address, 22, `nas ${laptop.address}`)
    await hears('laptop', nas.address, 80, REFUSED.ipv6)
    await hears('gate', nas.address, 22, REFUSED.ipv6)
    using watching = net.watch('laptop', nas.address, 22)
    await watching.goesOn()
    await on('gate', 'policy undo --yes')
    await until(() => performance.now() - watching.lastMs > 2_000, { what: 'the connection is cut' })
    // As the peer can, with a reset and a new SYN. The server's retransmissions must not make the peer the replying side.
    await net.shell('nas', 'conntrack --flush --family ipv6')
    const sent = async () =>
      (await net.shell('nas', 'ss -Hti state established sport 22 | grep -o "backoff:[0-9]*"')).stdout
    const backoff = await sent()
    await expect.poll(sent).not.toBe(backoff)
    expect((await net.shell('nas', 'conntrack --dump --family ipv6 --proto tcp --orig-port-src 22')).stdout).toBe('')
    await hears('laptop', nas.address, 22, REFUSED.ipv6)
    await on('gate', 'allow laptop net:connect tcp/22')
  })

  test.each([
    ['nas', 'incoming'],
    ['laptop', 'sending'],
  ] as const)('keeps a port closed although %s ignores the policy', async (name, chain) => {
    net.helpers[name].kill('SIGSTOP')
    await net.output(name, `nft flush chain inet undernet ${chain}`)
    const heard = await net.greeting('laptop', nas.address, 80)
    net.helpers[name].kill('SIGCONT')
    expect(heard).toBe(REFUSED.ipv6)
    await recheck(name)
    await expect.poll(() => net.output(name, `nft list chain inet undernet ${chain}`)).toContain('reject')
    await hears('laptop', nas.address, 22, `nas ${laptop.address}`)
  })

  test('puts its rules back after a flush, without waiting for the next check', async () => {
    // The checks are ten seconds apart, so they can explain at most two of these.
    const flush = 'nft flush ruleset; until nft list chain inet undernet incoming; do sleep 0.02; done'
    expect((await net.shell('nas', `timeout 15 bash -c 'for _ in 1 2 3; do ${flush}; done'`)).code).toBe(0)
    expect(await net.greeting('laptop', nas.address, 80)).toBe(REFUSED.ipv6)
  })

  test('takes nothing from a member with another’s address, or from a stranger on the LAN', async () => {
    await reaches('gate', nas.address)
    const received = async () => (await net.shell('nas', 'grep Icmp6InEchos /proc/net/snmp6')).stdout
    const count = await received()
    await net.shell('gate', `ip address add ${laptop.address}/128 dev lo nodad`)
    expect(await net.pings('gate', nas.address, `-I ${laptop.address}`)).toBe(false)
    await net.shell('gate', `ip address del ${laptop.address}/128 dev lo`)
    expect(await received()).toBe(count)

    const stranger = nat.addHost('stranger', 2, '192.168.2.66')
    await net.shell(stranger, `ip route add ${nas.ipv4} via ${nat.hostAddress(2)}`)
    await hears(stranger, nat.hostAddress(2), 22, 'nas 192.168.2.66')
    expect(await net.greeting(stranger, nas.ipv4, 22)).toBe('timeout')
    await net.shell(stranger, `ip address add ${laptop.ipv4}/32 dev lo`)
    const echoes = async () => (await net.shell('nas', 'nstat -asz IcmpInEchos')).stdout
    const earlier = await echoes()
    await net.pings(stranger, nat.hostAddress(2), `-I ${laptop.ipv4}`)
    expect(await echoes()).toBe(earlier)
  })

  test('carries large transfers over an uplink with an MTU of 1280 that drops ICMP', async () => {
    await net.whenPath('laptop', 'nas', 'punched')
    onTestFinished(nat.narrow(1, 1_280))
    for (const address of [nas.address, nas.ipv4]) expect(await net.echoes('laptop', address, 22)).toBe(true)
  })

  test('goes on through the mesh while UDP is blocked, and without the agents', async () => {
    await hears('laptop', nas.address, 22, `nas ${laptop.address}`)
    using watching = net.watch('laptop', nas.address, 22)
    await watching.goesOn()
    const mend = nat.drop(1, 'udp')
    await net.whenPath('laptop', 'nas', 'mesh')
    await watching.goesOn()
    mend()
    await net.whenPath('laptop', 'nas', 'punched')
    await watching.goesOn()
    await net.agents.nas.end('SIGKILL')
    await expect.poll(async () => (await net.status('laptop')).networks[0]?.peers.at(-1)?.path).toBe('none')
    await watching.goesOn()
    net.agents.nas = await net.lab.restart(net.agents.nas)
    await net.whenPath('laptop', 'nas', 'punched')
    await watching.goesOn()
  })

  test('reaches the same subnet at two sites, once the policy and root allow it', async () => {
    await net.serve(nat.addHost('printer1', { behind: nat.relay }, '192.168.7.20'), 'one', 631, 8000, 8101)
    await net.serve(nat.addHost('printer2', { behind: nat.host(2) }, '192.168.7.20'), 'two', 631)
    expect(await fails('nas', 'route add 192.168.7.0/24')).toMatch(/echo 'offer 192.168.7.0\/24' \| sudo tee -a /)
    for (const name of ['gate', 'nas'] as const) net.allow(name, 'offer 192.168.0.0/16')
    await on('gate', 'route add 192.168.7.0/24')
    await on('nas', 'route add 192.168.7.0/24 --as 10.72.0.0/24')
    const missing = async () => (await net.status('laptop')).routes.find(({ via }) => via === 'nas')?.next
    await expect.poll(missing).toBe('agent allow nas route:offer 10.72.0.0/24 --network home')
    await on('gate', 'allow everyone route:offer *')
    await expect.poll(missing).toBe('agent allow laptop route:use 10.72.0.0/24 --network home')
    await on('gate', 'allow laptop route:use * tcp/600-8100')
    await expect.poll(missing).toContain("echo 'use 10.72.0.0/24'")
    net.allow('laptop', 'use 10.0.0.0/8\nuse 192.168.7.0/24')
    await hears('laptop', '192.168.7.20', 631, 'one 192.168.7.1')
    await hears('laptop', '10.72.0.20', 631, 'two 192.168.7.1')
    expect(await on('laptop', 'route ls')).toMatch(/^10\.72\.0\.0\/24 +nas +in use$/m)
  })

  test('opens only the ports of a subnet that a grant names', async () => {
    const explain = 'policy explain laptop gate route:use 192.168.7.0/24'
    expect(await on('laptop', `${explain} tcp/631-8000`)).toContain('route:use * tcp/600-8100')
    await hears('laptop', '192.168.7.20', 8000, 'one 192.168.7.1')
    await hears('laptop', '192.168.7.20', 8101, REFUSED.ipv4)
    expect(await net.pings('laptop', '192.168.7.20')).toBe(false)
    await on('gate', 'allow laptop route:use *')
    await hears('laptop', '192.168.7.20', 8101, 'one 192.168.7.1')
    await on('gate', 'deny laptop route:use 192.168.7.0/24 tcp/8000')
    await hears('laptop', '192.168.7.20', 8000, REFUSED.ipv4)
    await hears('laptop', '192.168.7.20', 8101, 'one 192.168.7.1')
    await reaches('laptop', '192.168.7.20')
    expect((await net.agents.gate.run(...`${explain} tcp/631-8000`.split(' '))).stdout).toMatch(/denies .* tcp\/8000/)
  })

  test('holds a denial of the router’s own address', async () => {
    await net.serve('gate', 'router', 2222)
    await on('gate', 'allow laptop net:connect tcp/2222')
    await expect.poll(() => net.greeting('laptop', '192.168.7.1', 2222)).toContain('router')
    await on('gate', 'deny laptop route:use 192.168.7.1/32')
    await hears('laptop', '192.168.7.1', 2222, REFUSED.ipv4)
    await on('gate', 'policy undo --yes')
  })

  test('lets a server reply whose port is exempt from connection tracking', async () => {
    const { ipv4 } = await net.addressOf('gate')
    const chain = (hook: string, port: string) =>
      `chain ${hook} { type filter hook ${hook} priority raw; tcp ${port} 2222 notrack; meta l4proto icmp notrack; }`
    await net.output(
      'gate',
      `nft 'table inet exempt { ${chain('prerouting', 'dport')}; ${chain('output', 'sport')}; }'`,
    )
    expect(await net.greeting('laptop', ipv4, 2222)).toContain('router')
    expect(await net.pings('laptop', ipv4)).toBe(true)
    await net.output('gate', 'nft delete table inet exempt')
  })

  test('holds a denial inside an offered subnet, and one that a wider offer includes', async () => {
    await on('gate', 'route add 192.168.0.0/16')
    await hears('laptop', '192.168.7.20', 8000, REFUSED.ipv4)
    await on('gate', 'route rm 192.168.0.0/16')
    await on('gate', 'deny laptop route:use 10.72.0.20/32')
    await hears('laptop', '10.72.0.20', 631, REFUSED.ipv4)
    await hears('laptop', '192.168.7.20', 631, 'one 192.168.7.1')
    await on('gate', 'policy undo --yes')
    await hears('laptop', '10.72.0.20', 631, 'two 192.168.7.1')
  })

  test('refuses a member that routes to a subnet without the grant, and does not route for the LAN', async () => {
    const peers = await net.output('gate', 'wg show undernet0 allowed-ips')
    const [key, ...own] =
      peers
        .split('\n')
        .find((line) => line.includes(nas.ipv4))
        ?.split(/\s/) ?? []
    await net.output('gate', `wg set undernet0 peer ${key} allowed-ips ${[...own, '10.72.0.0/24'].join()}`)
    await net.shell('gate', 'ip route add 10.72.0.0/24 dev undernet0')
    await hears('gate', '10.72.0.20', 631, REFUSED.ipv4)

    const neighbour = nat.addHost('neighbour', 2, '192.168.2.67')
    await net.shell(neighbour, `ip route add 192.168.7.0/24 via ${nat.hostAddress(2)}`)
    expect(await net.greeting(neighbour, '192.168.7.20', 631)).toBe('timeout')
  })

  test('sends the internet through an exit, keeps the LAN, and leaks nothing when the exit or the device goes', async () => {
    await net.serve(nat.addHost('web', 'public', WEB), 'web', 80)
    await hears('laptop', WEB, 80, 'web 45.10.0.1')
    net.allow('nas', 'offer exit')
    expect((await net.agents.nas.run('exit', 'offer')).stderr).toBe('')
    net.allow('gate', 'offer exit')
    expect((await net.agents.gate.run('exit', 'offer')).stderr).toContain('no IPv4 route to the internet')
    await on('gate', 'exit off')
    await expect
      .poll(async () => (await net.status('laptop')).routes.some(({ to, via }) => to === 'exit' && via === 'nas'))
      .toBe(true)
    expect(await fails('laptop', 'exit use nas')).toContain('agent allow laptop exit:use')
    await on('gate', 'allow laptop exit:use')
    await expect.poll(() => fails('laptop', 'exit use nas')).toContain("echo 'use exit'")
    net.allow('laptop', 'use exit')
    await net.shell('laptop', 'sysctl net.ipv4.conf.all.rp_filter=1')
    expect(await fails('laptop', 'exit use nas')).toContain('rp_filter=2')
    await net.shell('laptop', 'sysctl net.ipv4.conf.all.rp_filter=2; ip route add 0.0.0.0/1 via 192.168.1.1')
    await on('laptop', 'exit use nas')
    await hears('laptop', WEB, 80, 'web 45.10.0.2')
    await reaches('laptop', '192.168.1.1')
    expect(await net.pings('laptop', '192.168.2.1')).toBe(false)

    const keepsMetadata = async () => {
      for (const address of ['169.254.169.254', '100.100.100.200', '168.63.129.16'])
        expect((await net.shell('laptop', `ip route get ${address}`)).stdout).toContain('via 192.168.1.1')
    }
    await keepsMetadata()
    await net.shell('laptop', 'ip route add 168.63.129.16 dev undernet0')
    expect((await net.shell('laptop', 'ping -c 1 -W 2 168.63.129.16')).stdout).toContain('Packet filtered')
    await net.shell('laptop', 'ip route del 168.63.129.16')
    expect(await fails('nas', 'route add 168.63.129.16/32')).toContain('metadata service')

    // The exit's firewall stays open.
    net.helpers.nas.kill('SIGSTOP')
    const strays = "nft list counter inet stray count | grep -o 'packets [0-9]*'"
    await net.output(
      'nas',
      `nft 'table inet stray { counter count {}; chain in { type filter hook prerouting priority -500; ip daddr { 10.99.0.1, 240.0.0.9 } counter name count; }; }'`,
    )
    for (const address of ['10.99.0.1', '240.0.0.9']) await hears('laptop', address, 80, REFUSED.ipv4)
    expect(await net.output('nas', `${strays}; nft delete table inet stray`)).toContain('packets 0')
    await on('gate', 'deny laptop exit:use --yes')
    await expect.poll(async () => (await net.status('laptop')).warnings[0]?.code).toBe('vpn.exit_down')
    await expect.poll(() => net.greeting('laptop', WEB, 80)).not.toContain('web')
    net.helpers.nas.kill('SIGCONT')
    await on('gate', 'policy undo --yes')
    await hears('laptop', WEB, 80, 'web 45.10.0.2')

    await on('nas', 'exit off')
    expect(await net.greeting('laptop', WEB, 80)).not.toContain('web')
    await expect.poll(async () => (await net.status('laptop')).warnings[0]?.code).toBe('vpn.exit_down')
    net.helpers.laptop.kill('SIGKILL')
    await once(net.helpers.laptop, 'exit')
    await net.shell('laptop', 'ip link del undernet0')
    expect(await net.greeting('laptop', WEB, 80)).not.toContain('web')
    await keepsMetadata()
    await net.startHelper('laptop')
    await reaches('laptop', nas.address)
    await on('laptop', 'exit off')
    await hears('laptop', WEB, 80, 'web 45.10.0.1')
  })

  test('lets a stock client in, as far as both it and its host are granted', async () => {
    const phone = nat.addHost('phone', 1, '192.168.1.50')
    const { configuration } = await net.agents.gate.json<{ configuration: string }>('vpn', 'guest', 'phone')
    const file = net.lab.file('phone.conf', configuration)
    await net.output(phone, `LOG_LEVEL=silent wg-quick up ${file} >/dev/null 2>&1`)
    const namesake = await net.lab.start({ name: 'phone', namespace: phone, flags: ['--no-open'] })
    expect((await joinWith(namesake, await invite(net.agents.gate))).member.name).toMatch(/^phone-/)
    const { peerId } = await namesake.status()
    await expect(net.agents.gate.client.post(`members/${peerId}/name`, { name: 'phone' })).rejects.toThrow('VPN guest')
    const named = await net.lab.start({ name: 'named', namespace: phone, flags: ['--no-open'] })
    await joinWith(named, await invite(net.agents.gate, '--name', 'phone'))
    await expect.poll(() => on('gate', 'status')).toContain('has the name of the guest phone')
    const { client } = net.agents.gate
    const policy = await on('gate', 'policy show')
    await client.put('policy', {
      force: true,
      text: `${policy}\n[[grants]]\nfrom = "name:phone"\nto = "*"\nallow = ["api:read"]\n`,
    })
    await expect(client.post('members/phone/name', { name: 'spare' })).rejects.toThrow('name:phone')
    await client.put('policy', { force: true, text: policy })
    for (const agent of [namesake, named]) {
      await net.agents.gate.client.post(`members/${(await agent.status()).peerId}/revoke`, {})
      await agent.end()
    }
    const gate = await net.addressOf('gate')
    await net.serve('gate', 'gate', 443, 22)
    await reaches(phone, gate.address)
    expect(await on('gate', 'allow name:phone net:connect tcp/80-443')).not.toContain('nobody')
    await expect.poll(() => net.greeting(phone, gate.ipv4, 443)).toMatch(/^gate 2[45]\d\./)
    await hears(phone, gate.address, 22, REFUSED.ipv6)
    await hears(phone, nas.ipv4, 80, REFUSED.ipv4)
    await on('gate', 'allow gate net:connect tcp/*')
    await hears(phone, nas.ipv4, 80, `nas ${gate.ipv4}`)
    await hears(phone, nas.ipv4, 22, REFUSED.ipv4)
    await on('gate', 'vpn guest phone --rm')
    expect(await net.pings(phone, gate.address)).toBe(false)
  })

  test('names the VPNs and firewalls that are in the way, and puts back the routes that were deleted', async () => {
    const routing = async () => (await net.shell('laptop', 'ip rule; ip route show table 30062')).stdout
    const earlier = await routing()
    // The rules of Tailscale with an exit node, and of NetBird with a subnet.
    const others = (
      verb: string,
    ) => `ip rule ${verb} priority 5270 lookup 52; ip route ${verb} default dev eth0 table 52
      ip rule ${verb} priority 110 not fwmark 0x1bd00 lookup 7120; ip route ${verb} 10.72.0.0/16 dev eth0 table 7120`
    const firewall = 'chain input { type filter hook input priority 0; policy drop; iifname { eth0, lo } accept; }'
    await net.shell('laptop', `${others('add')}; nft 'table ip other { ${firewall}; }'`)
    await net.shell('laptop', 'ip rule del priority 5302; ip route flush table 30062')
    await doctorSays(
      'laptop',
      /table ip other blocks/,
      /^Tailscale .* the members, 192.168.7.0\/24 /,
      /^NetBird .* 10.72/,
    )
    expect((await net.agents.laptop.run('doctor')).stdout).toContain('tailscale set --exit-node=')
    await net.shell('laptop', `${others('del')}; nft add rule ip other input iifname undernet0 accept`)
    await recheck('laptop')
    await reaches('laptop', nas.ipv4)
    await doctorSays('laptop')
    await net.shell('laptop', 'nft delete table ip other')
    expect(await routing()).toBe(earlier)
  })

  test('prints commands that get a router past Docker’s rules and past ufw', needs('ufw'), async () => {
    const copy = net.lab.path('ufw')
    const root = async (script: string) => {
      const { code, stderr } = await net.shell('gate', `mount --bind ${copy} /etc/ufw && ${script}`)
      expect(code, stderr).toBe(0)
      await recheck('gate')
    }
    const printer = () => net.greeting('laptop', '192.168.7.20', 631)
    await net.shell('gate', `cp -a /etc/ufw ${copy}`)

    await root('iptables -N DOCKER-USER && iptables -A FORWARD -j DOCKER-USER && iptables -P FORWARD DROP')
    await doctorSays('gate', /^Docker blocks what this machine routes/)
    expect(await printer()).toBe('timeout')
    await root((await advice('gate')).join(' && '))
    await expect.poll(printer).toContain('one')

    const { address } = await net.addressOf('gate')
    await on('gate', 'allow laptop net:connect tcp/443')
    await root('iptables -F DOCKER-USER && ufw allow 7477 && ufw --force enable')
    await doctorSays('gate', /^ufw blocks/, /^ufw blocks/)
    expect(await Promise.all([printer(), net.greeting('laptop', address, 443)])).toEqual(['timeout', 'timeout'])
    await root((await advice('gate')).join(' && '))
    await expect.poll(printer).toContain('one')
    await hears('laptop', address, 443, `gate ${laptop.address}`)
    await doctorSays('gate')
    await root('ufw disable')
  })

  test('does what the manual and --help say', async () => {
    const declared = await new CommandLine(commands).withAllCommands()
    const examples = [...declared.examples.values()].flat().map(([line]) => line)
    const typed = linesMarked('run with the VPN').flatMap((line) => /^agent (.*?)(?: +#.*)?$/.exec(line)?.[1] ?? [])
    const own = examples.filter((line) => /^(vpn|route|exit) /.test(line) && !/^(vpn down|exit use)/.test(line))
    for (const line of [...typed, ...own]) await on('gate', line)
  })

  test('punches through a symmetric NAT on one side', async () => {
    await on('laptop', 'vpn down')
    nat.makeSymmetric(1)
    nat.forget(1, 7480)
    await on('laptop', 'vpn up')
    await net.whenPath('laptop', 'nas', 'punched')
    await reaches('laptop', nas.address)
    expect((await net.shell('laptop', 'nft list chain inet undernet leaving')).stdout).toContain('ip daddr 45.10.0.2')
  })

  test('drops a revoked member, and leaves the machine as it was', async () => {
    await reaches('nas', laptop.address)
    await on('gate', 'member revoke nas --yes')
    await expect.poll(() => net.output('laptop', 'wg show undernet0 allowed-ips')).not.toContain(nas.address)
    expect(await net.pings('nas', laptop.address)).toBe(false)
    expect(await on('laptop', 'vpn down')).toBe('The VPN is down.')
    expect(await net.networkOf('laptop')).toBe(before.get('laptop'))
    await expect.poll(async () => (await net.status('gate')).networks[0]?.peers).toEqual([])
  })

  describe('after an intruder has spoken to the helper', () => {
    const key = Buffer.alloc(32, 6).toString('base64')
    const [PEER, CIRCUIT] = ['240.6.6.6', '192.168.1.66']
    const plant = async (name: Name) => {
      const side = (address: string, at: number) => ({ address, port: 5_353, localPort: CIRCUIT_PORTS.first + at })
      net.allow(name, 'use 10.66.0.0/16\noffer 192.168.1.0/24')
      await connectNet(net.socketOf(name), soon()).want({
        privateKey: Buffer.alloc(32, 7).toString('base64'),
        probePort: 62_000,
        node: '11'.repeat(32),
        networks: ['22'.repeat(32)],
        peers: [{ key, addresses: [PEER], routes: ['10.66.0.0/16'], untilMs: 9e15 }],
        uses: ['10.66.0.0/16'],
        offers: [{ to: '192.168.1.0/24' }],
        input: [{ from: [PEER], ports: { ping: true, tcp: [[1, 65_535]], udp: [] } }],
        output: [],
        reached: [],
        forward: [{ from: [PEER], to: '192.168.1.0/24' }],
        denied: [],
        guests: [],
        holes: [{ address: WEB, port: 53, localPort: 62_001 }],
        circuits: [[side(WEB, 0), side(CIRCUIT, 1)]],
      })
      expect(await planted(name)).toEqual([key, CIRCUIT])
    }
    const planted = async (name: Name) => {
      const seen = await net.output(name, 'wg show all peers; nft list ruleset')
      return [key, CIRCUIT].filter((one) => seen.includes(one))
    }
    const restart = async (name: Name, meanwhile: () => Promise<void>) => {
      await net.agents[name].end('SIGKILL')
      await meanwhile()
      net.agents[name] = await net.lab.restart(net.agents[name])
    }
    const isAsBefore = () => expect.poll(() => net.networkOf('laptop')).toBe(before.get('laptop'))
    beforeAll(async () => {
      await on('laptop', 'vpn down')
      before.set('laptop', await net.networkOf('laptop'))
    })

    test('`vpn down` removes it all, although the VPN was down', async () => {
      await plant('laptop')
      await on('laptop', 'vpn down')
      expect(await net.networkOf('laptop')).toBe(before.get('laptop'))
    })

    test('an agent that starts with the VPN down removes it all, also for the next boot', async () => {
      await restart('laptop', () => plant('laptop'))
      await isAsBefore()
      expect(existsSync(join(net.lab.path('laptop'), 'wanted.json'))).toBe(false)
    })

    test('an agent that starts with the VPN up replaces it all', async () => {
      await net.up('laptop')
      await restart('laptop', () => plant('laptop'))
      await expect.poll(() => net.networkOf('laptop')).not.toMatch(/240\.6\.6\.6|10\.66\.|192\.168\.1\.66|62001/)
      expect(await planted('laptop')).toEqual([])
      await on('laptop', 'vpn down')
    })

    test('the helper itself ends circuits after an hour, and peers after 90 days', async () => {
      await plant('laptop')
      for (const [hours, left] of [
        [0.9, [key, CIRCUIT]],
        [1.1, [key]],
        [90 * 24 + 1, []],
      ] as const) {
        const told = new Date(Date.now() - hours * 3_600_000)
        utimesSync(join(net.lab.path('laptop'), 'wanted.json'), told, told)
        await recheck('laptop')
        // It waits for the helper's first check.
        await connectNet(net.socketOf('laptop'), soon()).setEndpoints([])
        await expect.poll(() => planted('laptop')).toEqual(left)
      }
    })

    test('an agent that cannot reach the helper says so, and leaves another user’s alone', async () => {
      const socket = net.socketOf('laptop')
      await plant('laptop')
      await restart('laptop', async () => renameSync(socket, `${socket}.away`))
      await expect
        .poll(async () => (await net.agents.laptop.status()).warnings)
        .toContainEqual(expect.objectContaining({ code: 'vpn.failed' }))
      expect(await on('laptop', 'vpn status')).not.toContain('is down')
      const { uid } = statSync(`${socket}.away`)
      chownSync(`${socket}.away`, 0, 0)
      renameSync(`${socket}.away`, socket)
      await on('laptop', 'vpn down')
      expect(await planted('laptop')).toEqual([key, CIRCUIT])
      chownSync(socket, uid, 0)
      await on('laptop', 'vpn down')
      await isAsBefore()
    })
  })
})

describe('a VPN behind symmetric NAT', NEEDS, () => {
  let nat: NatLab
  let attic: string
  let net: VpnLab<'gate' | 'attic' | 'laptop' | 'nas'>

  beforeAll(async () => {
    nat = NatLab.make({ 1: 'symmetric', 2: 'symmetric' })
    attic = nat.addHost('attic', 'public', '45.10.0.11')
    net = await openVpnLab({ gate: nat.relay, attic, laptop: nat.host(1), nas: nat.host(2) })
    for (const verb of ['net:connect', 'route:offer', 'route:use'])
      await says(net.agents.gate, 'allow', 'everyone', verb, '*')
    await Promise.all([net.block('gate', '45.10.0.2'), net.block('attic', '45.10.0.1')])
    await Promise.all([net.up(), net.serve('nas', 'nas', 22)])
  })
  afterAll(async () => {
    await net?.[Symbol.asyncDispose]()
    nat?.[Symbol.dispose]()
  })

  test('is carried by two relays that forward nothing else, and by one as soon as that works', async () => {
    const { address } = await net.addressOf('nas')
    expect((await net.whenPath('laptop', 'nas', 'carried')).via).toEqual(['gate', 'attic'])
    await expect.poll(() => net.greeting('laptop', address, 22)).toContain('nas ')
    using watching = net.watch('laptop', address, 22)
    await watching.goesOn()
    for (const name of ['gate', 'attic']) await net.shell(name, 'nft flush table ip blocked')
    await net.whenPath('laptop', 'nas', ({ via }) => via.length === 1)
    const relayed = async () => (await net.status('gate')).relayed + (await net.status('attic')).relayed
    await expect.poll(relayed).toBe(1)
    await watching.goesOn()
  })

  test('carries large transfers over an uplink with an MTU of 1280, although relays pass no fragments', async () => {
    onTestFinished(nat.narrow(1, 1_280))
    expect(await net.echoes('laptop', (await net.addressOf('nas')).address, 22)).toBe(true)
  })

  test('is carried in a relay’s kernel, and by another when that one dies, which takes over its subnet too', async () => {
    const { address } = await net.addressOf('nas')
    await expect.poll(() => net.greeting('laptop', address, 22)).toContain('nas ')
    using watching = net.watch('laptop', address, 22)
    await watching.goesOn()
    const [relay] = (await net.whenPath('laptop', 'nas', 'carried')).via as ['gate' | 'attic']
    net.allow('laptop', 'use 192.168.7.0/24')
    for (const name of new Set([relay, 'gate', 'attic'] as const)) {
      const behind = name === 'gate' ? nat.relay : attic
      await net.serve(nat.addHost(`${name}-printer`, { behind }, '192.168.7.20'), name, 631)
      await net.shell(name, 'nft delete table ip blocked')
      net.allow(name, 'offer 192.168.7.0/24')
      await says(net.agents[name], 'route', 'add', '192.168.7.0/24')
      await expect.poll(async () => (await net.status('laptop')).routes.map(({ via }) => via)).toContain(name)
      await expect.poll(() => net.greeting('laptop', '192.168.7.20', 631)).toContain(relay)
    }
    await net.agents[relay].end('SIGKILL')
    await watching.goesOn()
    await net.shell(relay, 'ip link set eth0 down')
    await net.whenPath('laptop', 'nas', ({ path, via }) => path === 'carried' && !via.includes(relay))
    await watching.goesOn()
    await expect.poll(() => net.greeting('laptop', '192.168.7.20', 631)).toContain(relay === 'gate' ? 'attic' : 'gate')
    console.log(`the longest silence was ${Math.round(watching.longestGapMs)} ms`)
  })
})

test('takes WireGuard’s packets only from paths once they keep coming from elsewhere', NEEDS, async () => {
  using nat = NatLab.make()
  await using net = await openVpnLab({ gate: nat.relay, attic: nat.addHost('attic', 'public', '45.10.0.11') })
  await net.shell('attic', 'ip address add 2001:db8::11/64 dev eth0 nodad')
  await net.up()
  await net.whenPath('attic', 'gate', 'direct')
  const { address } = await net.addressOf('gate')
  await expect.poll(() => net.pings('attic', address)).toBe(true)
  // Stands for a former relay that sends data which it has kept back. The probes go on as before.
  const rules = `table ip thief {
    chain leaving { type filter hook output priority -305; udp sport 7480 @th,64,32 0x04000000 udp sport set 5555; }
    chain arriving { type filter hook prerouting priority -305; udp dport 5555 udp dport set 7480; }
  }`
  await net.shell('attic', `echo '${rules}' | nft -f -`)
  await expect.poll(() => net.pings('attic', address)).toBe(false)
  await expect
    .poll(async () => (await net.status('gate')).warnings.map(({ message }) => message))
    .toEqual(['someone at 45.10.0.11:5555 has diverted encrypted VPN packets for attic'])
  await net.shell('attic', 'nft delete table ip thief')
  await expect.poll(() => net.pings('attic', address)).toBe(true)
  expect(await net.output('gate', 'nft list chain inet undernet arriving')).toContain('2001:db8::11 . 7480')
})

describe('a VPN in two networks', NEEDS, () => {
  const grant = (from: string, allow: string[]) =>
    `[[grants]]\nfrom = "${from}"\nto = "*"\nallow = ${JSON.stringify(allow)}\n`
  const GUESTS = Array.from({ length: 32 }, (_, nth) => `guest${nth}`)
  const PORTS = Array.from({ length: 2_000 }, (_, nth) => `net:connect tcp/${1_000 + 2 * nth}`)
  let nat: NatLab
  let net: VpnLab<'gate' | 'nas'>
  const setPolicy = (network: string, ...grants: string[]) =>
    net.agents.gate.client.put('policy', {
      force: true,
      network,
      text: [grant('*', ['net:ping']), ...grants].join('\n'),
    })

  beforeAll(async () => {
    nat = NatLab.make()
    net = await openVpnLab({ gate: nat.relay, nas: nat.addHost('nas', 'public', '45.10.0.11') })
    const { gate, nas } = net.agents
    await gate.json('network', 'create', 'club', '--as', 'gate')
    await joinWith(nas, await invite(gate, '--network', 'club'), '--as', 'nas')
    for (const network of ['home', 'club']) for (const { client } of [gate, nas]) await client.post('vpn', { network })
    net.allow('gate', 'offer 10.7.0.0/16')
    for (let nth = 0; nth < ROUTES_MAX; nth++)
      await gate.client.post('vpn/routes', { network: 'club', subnet: `10.7.${nth}.0/24` })
    await Promise.all(GUESTS.map((name) => gate.client.post('vpn/guests', { network: 'club', name })))
  })
  afterAll(async () => {
    await net?.[Symbol.asyncDispose]()
    nat?.[Symbol.dispose]()
  })

  test('opens an IPv6 address only to the same network', async () => {
    const addressesOf = async (name: 'gate' | 'nas') =>
      Object.fromEntries((await net.status(name)).networks.map(({ network, address }) => [network, address]))
    const [gate, nas] = [await addressesOf('gate'), await addressesOf('nas')]
    const reaches = (from: string, to: string) => net.pings('gate', nas[to] ?? '', `-I ${gate[from]}`)
    for (const name of ['home', 'club']) await expect.poll(() => reaches(name, name)).toBe(true)
    expect([await reaches('club', 'home'), await reaches('home', 'club')]).toEqual([false, false])
  })

  test.each([
    // Each guest has its own port in each subnet.
    ['are too many for the helper', GUESTS.map((name, nth) => grant(`name:${name}`, [`route:use * tcp/${1 + nth}`]))],
    [
      'take too long to work out',
      [...Map.groupBy(PORTS, (_, nth) => Math.floor(nth / VERBS_PER_GRANT_MAX)).values()].map((some) =>
        grant('*', some),
      ),
    ],
  ])('closes only the one whose rules %s, until its policy shrinks', async (_why, grants) => {
    const { networks } = await net.status('nas')
    const reaches = (name: string) => net.pings('gate', networks.find(({ network }) => network === name)?.address ?? '')
    const warnings = async () => (await net.status('gate')).warnings.map(({ code, message }) => `${code}: ${message}`)
    for (const name of ['home', 'club']) await expect.poll(() => reaches(name)).toBe(true)

    await setPolicy('club', ...grants)
    expect(await warnings()).toEqual([expect.stringMatching(/^vpn\.too_many_rules: the VPN is closed in club:/)])
    expect(await reaches('club')).toBe(false)
    await expect.poll(() => reaches('home')).toBe(true)

    await setPolicy('club')
    // Without polling, since a closed network is tried again after half a minute anyway.
    expect(await warnings()).toEqual([])
    await expect.poll(() => reaches('club')).toBe(true)
  })
})

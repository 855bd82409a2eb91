/** The helper for the VPN, alone in a network namespace, with rules that nft refuses or never finishes. */

import { execFileSync, spawn } from 'node:child_process'
import { once } from 'node:events'
import { existsSync, mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { connect } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { describe, expect, onTestFinished, test } from 'vitest'
import { VPN_DEVICE } from '../../../agent/base/loopback-names.ts'
import { permitted } from '../../../agent/system/helpers/vpn/allowed.ts'
import { connectNet } from '../../../agent/system/helpers/vpn/client.ts'
import { ownAddresses, rulesetOf } from '../../../agent/system/helpers/vpn/ruleset.ts'
import { WANTED_VALUES_MAX, type Wanted } from '../../../agent/system/helpers/vpn/wanted.ts'
import { needs } from '../../support/needs.ts'
import { expectNoDescriptors } from '../../support/passed-descriptors.ts'
import { soon } from '../../support/waiting.ts'

const MAIN = join(import.meta.dirname, '../../../agent/main.ts')
const [ENDLESS, REFUSED] = ['240.6.6.6', '240.7.7.7']
const NFT = `#!/bin/sh
PATH=\${PATH#*:}
[ "$1" = -f ] || exec nft "$@"
rules=$(cat)
case $rules in *${ENDLESS}*) echo $$ >"$0.pid"; exec sleep 100;; *${REFUSED}*) exit 1;; esac
echo "$rules" | nft "$@"`

/** The far end of each socket waits unread behind it, so the wait outlasts the sender. Like systemd, it then passes its listening socket to the helper. */
const PASSES_LINGERING = `
import os, socket, struct, sys
listener = socket.create_server(sys.argv[-1], family=socket.AF_UNIX)
os.set_inheritable(listener.fileno(), True)
for _ in range(30):
    server = socket.create_server(('127.0.0.1', 0))
    near = socket.create_connection(server.getsockname())
    far = server.accept()[0]
    near.setblocking(False)
    try:
        while True: near.send(bytes(65536))
    except BlockingIOError: near.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack('ii', 1, 60))
    helper = socket.socket(socket.AF_UNIX)
    helper.connect(sys.argv[-1])
    for one in near, far: socket.send_fds(helper, [b'P'], [one.fileno()])
os.execvpe(sys.argv[1], sys.argv[1:], {**os.environ, 'LISTEN_FDS': '1'})`

const granting = (address: string): Wanted => ({
  privateKey: Buffer.alloc(32, 1).toString('base64'),
  probePort: 64_999,
  node: '1'.repeat(64),
  networks: ['2'.repeat(64)],
  peers: [],
  uses: ['exit'],
  offers: [],
  input: [{ from: [address], ports: { ping: true, tcp: [], udp: [] } }],
  output: [],
  reached: [],
  forward: [],
  denied: [{ from: [address], to: '10.0.0.0/8' }],
  guests: [],
  holes: [],
  circuits: [],
})

/** With a saved state, it resolves when nft hangs. */
async function start(saved?: Wanted, [program, ...before]: [string, ...string[]] = ['env']) {
  const directory = mkdtempSync(join(tmpdir(), 'vpn-helper-'))
  const path = (name: string) => join(directory, name)
  const read = (name: string) => readFileSync(path(name), 'utf8').trim()
  writeFileSync(path('nft'), NFT, { mode: 0o755 })
  writeFileSync(path('allow'), 'use exit\n')
  if (saved) writeFileSync(path('wanted.json'), JSON.stringify({ wanted: saved }))
  const words = ['--net', process.execPath, MAIN, 'serve-vpn', directory, directory, path('allow'), path('socket')]
  const child = spawn(program, [...before, 'unshare', ...words], {
    env: { PATH: `${directory}:${process.env.PATH}` },
    stdio: 'ignore',
  })
  const exited = once(child, 'exit')
  onTestFinished(async () => {
    child.kill()
    await exited
    rmSync(directory, { recursive: true })
  })
  const net = connectNet(path('socket'), soon())
  await expect.poll(() => (saved ? read('nft.pid') : net.status())).toBeTruthy()
  const inside = (...command: string[]) => String(execFileSync('nsenter', ['-n', '-t', `${child.pid}`, ...command]))
  const routes = () => inside('ip', 'route', 'show', 'table', 'all')
  return { child, net, path, read, routes, inside }
}

/** Sends a call without its last byte, a space. */
async function park(path: string, call: string, body: unknown) {
  const [socket, text] = [connect(path).on('error', () => {}), JSON.stringify(body)]
  const head = `POST ${call} HTTP/1.1\r\nHost: h\r\nContent-Length: ${text.length + 1}\r\n\r\n`
  onTestFinished(() => void socket.destroy())
  await new Promise((resolve) => socket.write(head + text, resolve))
  return socket
}

/** The output of a shell script in namespaces of its own. `$0` is Node. */
function isolated(script: string, args: string[]): string {
  const words = ['--net', '--mount', '--pid', '--kill-child', 'sh', '-ec', script, process.execPath, ...args]
  return String(
    execFileSync('unshare', words, { env: { PATH: process.env.PATH }, timeout: 20_000, killSignal: 'SIGKILL' }),
  ).trim()
}

describe('the helper for the VPN', needs('namespaces', 'wireguard'), () => {
  test('clears a saved state that it cannot finish, and blocks the internet until then', async () => {
    const { net, path, routes } = await start(granting(ENDLESS))
    expect(routes()).toContain('unreachable default')
    await net.clear()
    expect([routes(), existsSync(path('wanted.json'))]).toEqual(['', false])
  })

  test('clears although calls are parked, and does not act on them afterwards', async () => {
    const { net, path, routes } = await start()
    for (let count = 0; count < 40; count++) await park(path('socket'), '/clear', null)
    const late = await park(path('socket'), '/want', granting(REFUSED))
    await net.clear()
    late.write(' ')
    expect(String(await once(late, 'data'))).toContain('a later call')
    expect(routes()).toBe('')
  })

  test('does not blame IPv6 when wg is denied its file', async () => {
    const { net, path } = await start()
    const denied = '[ "$1" != syncconf ] || { echo "fopen: Permission denied" >&2; exit 1; }'
    writeFileSync(path('wg'), `#!/bin/sh\n${denied}\nPATH=\${PATH#*:} exec wg "$@"`, { mode: 0o755 })
    await expect(net.want(granting('240.1.1.1'))).rejects.toThrow('wg failed: fopen: Permission denied')
    await net.clear()
  })

  test('answers all of many commands that ask at once', async () => {
    const { net } = await start()
    expect(await Promise.all(Array.from({ length: 40 }, () => net.status()))).toHaveLength(40)
  })

  test('answers although a client has passed it sockets whose closing blocks', needs('python3'), async () => {
    const { net } = await start(undefined, ['python3', '-c', PASSES_LINGERING])
    await net.clear()
  })

  test('takes no descriptors if the kernel can refuse them', needs('python3'), async () => {
    const { path } = await start()
    expectNoDescriptors(path('socket'))
  })

  test('counts the values of a request before it checks them', async () => {
    const { net } = await start()
    const uses = Array<string>(WANTED_VALUES_MAX).fill('')
    await expect(net.want({ ...granting(REFUSED), uses })).rejects.toMatchObject({ code: 'limit' })
  })

  test('refuses rules that nft could not load within the helper’s memory', async () => {
    const { net } = await start()
    const to = Array.from({ length: 2_048 }, (_, nth) => `240.0.${nth >> 8}.${nth & 255}`)
    const guest = {
      from: '240.1.0.1',
      to,
      ports: { ping: true, tcp: [[1, 1]], udp: [[1, 1]] },
    } satisfies Wanted['guests'][0]
    const guests = Array.from({ length: 100 }, () => guest)
    await expect(net.want({ ...granting('240.0.0.1'), guests })).rejects.toMatchObject({ code: 'limit' })
    expect((await net.status()).engine).toBeUndefined()
  })

  test('relays only WireGuard and probes, and nothing to a cloud’s metadata', () => {
    const [relay, sender, ...targets] = ['10.0.0.1', '10.0.0.2', '169.254.169.254', '10.0.0.3'] as const
    const circuits: Wanted['circuits'] = targets.map((address, nth) => [
      { address: sender, port: 5_353, localPort: 61_000 + nth },
      { address, port: 5_353, localPort: 61_100 + nth },
    ])
    const ways = new Map([sender, ...targets].map((to) => [to, { device: 'lan', source: relay, nextHop: sender }]))
    const wanted = permitted({ ...granting(REFUSED), circuits }, [], 1, 1)
    // One socket plays every host. It sends many rounds, so that whatever can pass does.
    const hosts = `let count = 0
      const socket = dgram.createSocket('udp4').bind(5353).on('message', (bytes, { port }) => {
        fs.writeSync(1, String(bytes).slice(4) + '@' + port + ' ')
        if (++count === 20) process.exit()
      })
      for (const port of [61000, 61001])
        for (const text of ['....query', '\\4\\0\\0\\0data', 'unv1probe']) setInterval(() => socket.send(text, port, '${relay}'), 10)`
    const script = `mount -t tmpfs none /run; ip netns add hosts; ip link add lan up type veth peer e netns hosts
      ip address add ${relay}/24 dev lan; ip -n hosts link set e up; cat | nft -f -
      for address in ${sender} ${targets.join(' ')}; do ip -n hosts address add $address/24 dev e; done
      exec nsenter --net=/run/netns/hosts "$0" -e "$1" 3</proc/self/ns/net # Keeps the relay's namespace alive.`
    const arrived = execFileSync('unshare', ['--net', '--mount', 'sh', '-ec', script, process.execPath, hosts], {
      input: rulesetOf(wanted, { ways, forwarding: [], containerUids: [] }),
      env: { PATH: process.env.PATH },
      timeout: 20_000,
    })
    expect(new Set(String(arrived).trim().split(' '))).toEqual(new Set(['data@61101', 'probe@61101']))
  })

  test('takes replies from an exit, but none that claim to come from the LAN', () => {
    const [own, lan, far] = ['192.168.1.2', '192.168.1.1', '203.0.113.1']
    const asker = `let count = 0
      const socket = dgram.createSocket('udp4').bind(999, '${own}').on('message', (_, { address }) => {
        fs.writeSync(1, address + ' ')
        if (++count === 20) process.exit()
      })
      for (const host of ['${lan}', '${far}']) socket.send('?', 53, host)`
    const exit = `for (const host of ['${lan}', '${far}']) {
        const socket = dgram.createSocket('udp4').bind(53, host)
        setInterval(() => socket.send('!', 999, '${own}'), 10)
      }`
    const script = `mount -t tmpfs none /run; ip netns add exit; cat | nft -f -
      ip link add lan up type bridge; ip address add ${own}/24 dev lan
      ip link add ${VPN_DEVICE} up type veth peer e netns exit; ip -n exit link set e up
      echo 2 >/proc/sys/net/ipv4/conf/all/rp_filter; ip address add 240.0.0.1 dev ${VPN_DEVICE}
      for address in ${lan} ${far}; do ip -n exit address add $address dev e; done
      ip route add default dev ${VPN_DEVICE}; ip -n exit route add default dev e
      nsenter --net=/run/netns/exit "$0" -e "$2" & exec "$0" -e "$1"`
    const words = ['--net', '--mount', '--pid', '--kill-child', 'sh', '-ec', script, process.execPath, asker, exit]
    const arrived = execFileSync('unshare', words, {
      input: rulesetOf(granting(REFUSED), { ways: new Map(), forwarding: [], containerUids: [] }),
      env: { PATH: process.env.PATH },
      timeout: 20_000,
      killSignal: 'SIGKILL',
    })
    expect(new Set(String(arrived).trim().split(' '))).toEqual(new Set([far]))
  })

  test('takes nothing for a reply to a flow that was planted under swapped addresses', () => {
    const [honest, swapped] = ['1', '3'].map((digit) => ({ ...granting(REFUSED), node: digit.repeat(64) })) as [
      Wanted,
      Wanted,
    ]
    const [own = '', member = ''] = [honest, swapped].map((one) => ownAddresses(one)[0])
    const opening = (wanted: Wanted, from: string, port: number) =>
      rulesetOf(
        { ...wanted, input: [{ from: [from], ports: { ping: false, tcp: [], udp: [[port, port]] } }] },
        { ways: new Map(), forwarding: [], containerUids: [] },
      )
    const sender = `const [from, to, ...ports] = process.argv.slice(1)
      const socket = dgram.createSocket('udp4').bind(+from)
      setInterval(() => ports.forEach((port) => socket.send('!', +port, to)), 10)`
    const server = `let count = 0
      for (const port of process.argv.slice(1)) dgram.createSocket('udp4').bind(+port).on('message', () => {
        fs.writeSync(1, port + ' ')
        if (++count === 10) process.exit()
      })`
    const script = `mount -t tmpfs none /run; ip netns add peer; SENDER=$3 SERVER=$4
      ip link add ${VPN_DEVICE} up type veth peer e netns peer; ip -n peer link set e up
      phase() {
        echo "$1" | nft -f -; ip address flush ${VPN_DEVICE}; ip -n peer address flush e
        ip address add $2 peer $3 dev ${VPN_DEVICE}; ip -n peer address add $3 peer $2 dev e
        nsenter --net=/run/netns/peer "$0" -e "$SENDER" $4 $2 $5 & "$0" -e "$SERVER" $5; kill $!
      }
      phase "$1" ${member} ${own} 53 4000; phase "$2" ${own} ${member} 4000 '53 54'`
    const arrived = isolated(script, [opening(swapped, own, 4_000), opening(honest, member, 54), sender, server])
    expect(new Set(arrived.split(' '))).toEqual(new Set(['4000', '54']))
  })

  test('forwards from a port that no server has, and replies only while their grant lasts', () => {
    const [peer, host, to] = ['240.0.0.2', '192.168.1.2', '192.168.1.0/24']
    const upTo = (last: number) =>
      rulesetOf(
        {
          ...granting(REFUSED),
          offers: [{ to }],
          forward: [{ from: [peer], to, ports: { ping: false, tcp: [], udp: [[1, last]] } }],
        },
        { ways: new Map(), forwarding: [], containerUids: [] },
      )
    const server = `for (const own of [1, 2]) {
        const socket = dgram.createSocket('udp4').bind(own).once('message', (_, { port, address }) =>
          setInterval(() => socket.send(own + (port > 60999 ? '' : '-shadowed'), port, address), 10))
      }`
    const client = `const seen = []
      const socket = dgram.createSocket('udp4').bind(53).on('message', (text) => {
        if (seen.push(String(text)) < 20 || new Set(seen).size < process.argv[1]) return
        fs.writeSync(1, [...new Set(seen)].sort() + ' ')
        process.exit()
      })
      setInterval(() => [1, 2].forEach((port) => socket.send('?', port, '${host}')), 10)`
    const script = `mount -t tmpfs none /run; echo 1 >/proc/sys/net/ipv4/ip_forward
      attach() {
        ip netns add $1; ip link add $1 up type veth peer e netns $1; ip address add $2/24 dev $1
        ip -n $1 link set e up; ip -n $1 address add $3/24 dev e; ip -n $1 route add default via $2
      }
      attach ${VPN_DEVICE} 240.0.0.1 ${peer}; attach lan 192.168.1.1 ${host}
      nsenter --net=/run/netns/lan "$0" -e "$1" &
      echo "$3" | nft -f -; nsenter --net=/run/netns/${VPN_DEVICE} "$0" -e "$2" 2
      echo "$4" | nft -f -; nsenter --net=/run/netns/${VPN_DEVICE} "$0" -e "$2" 1`
    expect(isolated(script, [server, client, upTo(2), upTo(1)])).toBe('1,2 1')
  })

  test('takes ICMP errors only about connections from its address in the VPN', () => {
    const [lan, peer] = ['192.168.7.2', '240.0.0.9']
    const output: Wanted['output'] = [{ to: [peer], ports: { ping: false, tcp: [], udp: [[9, 9]] } }]
    const wanted = { ...granting(REFUSED), output }
    const [own = ''] = ownAddresses(wanted)
    const client = `let count = 0
      for (const from of ['${lan}', '${own}']) {
        const socket = dgram.createSocket('udp4').bind(0, from).on('error', () => {
          fs.writeSync(1, from + ' ')
          if (++count === 6) process.exit()
        })
        socket.connect(9, '${peer}', () => setInterval(() => socket.send('?'), 10))
      }`
    const script = `mount -t tmpfs none /run; ip netns add peer; echo "$1" | nft -f -
      ip link add ${VPN_DEVICE} up type veth peer e netns peer; ip -n peer link set e up
      for own in ${lan} ${own}; do
        ip address add $own peer ${peer} dev ${VPN_DEVICE}; ip -n peer address add ${peer} peer $own dev e
      done
      "$0" -e "$2"`
    const rules = rulesetOf(wanted, { ways: new Map(), forwarding: [], containerUids: [] })
    expect(new Set(isolated(script, [rules, client]).split(' '))).toEqual(new Set([own]))
  })

  test('forwards ICMP errors from the tunnel only to what it offers', needs('python3'), () => {
    const [peer, host, lan] = ['240.0.0.9', '192.168.7.2', '192.168.7.0/24']
    const offering = { ...granting(REFUSED), offers: [{ to: lan }], forward: [{ from: [peer], to: lan }] }
    const rules = [offering, granting(REFUSED)].map((one) =>
      rulesetOf(one, { ways: new Map(), forwarding: [], containerUids: [] }),
    )
    // Opens a flow, and then reports that its reply could not be delivered.
    const sender = `
import socket, struct
udp = socket.socket(type=socket.SOCK_DGRAM)
udp.bind(('${peer}', 9))
udp.sendto(b'?', ('${host}', 9))
ends = socket.inet_aton('${host}') + socket.inet_aton('${peer}')
quoted = struct.pack('!BxH4xBBxx8sHHHxx', 0x45, 28, 64, 17, ends, 9, 9, 8)
checksum = -(0x0303 + int.from_bytes(quoted, 'big')) % 0xffff
socket.socket(type=socket.SOCK_RAW, proto=1).sendto(struct.pack('!HH4x', 0x0303, checksum) + quoted, ('${host}', 0))`
    const script = `mount -t tmpfs none /run; ip netns add peer; ip netns add host; echo 1 >/proc/sys/net/ipv4/ip_forward
      ip link add ${VPN_DEVICE} up type veth peer e netns peer; ip -n peer link set e up
      ip link add lan up type veth peer e netns host; ip -n host link set e up
      ip address add 192.168.7.1 peer ${peer} dev ${VPN_DEVICE}; ip -n peer address add ${peer} peer ${lan} dev e
      ip address add 192.168.7.1/24 dev lan; ip -n host address add ${host}/24 dev e
      echo 1 >/proc/sys/net/ipv4/conf/${VPN_DEVICE}/proxy_arp; ip ntable change name arp_cache dev ${VPN_DEVICE} proxy_delay 0
      for rules in "$1" "$2"; do
        echo "$rules" | nft -f -; ip netns exec peer python3 -c "$3"; ip netns exec host nstat -asz IcmpInDestUnreachs
      done`
    expect(isolated(script, [...rules, sender]).match(/(?<=Unreachs +)\d+/g)).toEqual(['1', '1'])
  })

  test('lets no local user send from a member’s address', needs('python3'), () => {
    const wanted = granting(REFUSED)
    const [own = '', member = ''] = [wanted, { ...wanted, node: '3'.repeat(64) }].map((one) => ownAddresses(one)[1])
    const sender = `
import socket
for source in '${own}', '${member}':
    udp = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    udp.setsockopt(socket.IPPROTO_IPV6, 78, 1) # IPV6_FREEBIND
    udp.bind((source, 0))
    try: print(udp.sendto(b'?', ('::1', 9)), end=' ')
    except PermissionError: print('refused', end=' ')`
    const rules = rulesetOf(wanted, { ways: new Map(), forwarding: [], containerUids: [] })
    expect(isolated('ip link set lo up; echo "$1" | nft -f -; python3 -c "$2"', [rules, sender])).toBe('1 refused')
  })

  test('checks sources before fragments are joined', () => {
    const rules = rulesetOf(granting(REFUSED), { ways: new Map(), forwarding: [], containerUids: [] })
    const sender = `const socket = dgram.createSocket('udp4').bind(0, '192.168.1.1')
      socket.send(Buffer.alloc(4000), 9, '240.0.0.1', () => socket.close())`
    const script = `mount -t tmpfs none /run; ip netns add peer; echo "$1" | nft -f -
      ip link add ${VPN_DEVICE} up address 2:0:0:0:0:1 type veth peer e netns peer; ip -n peer link set e up
      ip -n peer address add 192.168.1.1 peer 240.0.0.1 dev e; ip -n peer neighbour add 240.0.0.1 lladdr 2:0:0:0:0:1 dev e
      nsenter --net=/run/netns/peer "$0" -e "$2"; nstat -asz IpInReceives IpReasmReqds`
    expect(isolated(script, [rules, sender])).toMatch(/IpInReceives +3 .*IpReasmReqds +0 /s)
  })

  test('ends an exit that root no longer allows, even if the rest fails', async () => {
    const { net, path, routes } = await start()
    await net.want(granting('240.1.1.1'))
    writeFileSync(path('allow'), '')
    await expect(net.want(granting(REFUSED))).rejects.toThrow()
    expect(routes()).not.toContain('unreachable default')
  })

  test('takes no host of the LAN for a guest', () => {
    const guests = [{ from: '192.168.1.1', to: ['240.0.0.9'], ports: { ping: true, tcp: [], udp: [] } }]
    expect(permitted({ ...granting(REFUSED), guests }, [], 1, 1).guests).toEqual([])
  })

  test('forwards only on devices that the next helper will switch off again', async () => {
    const { child, net, path, inside } = await start()
    inside(
      'sh',
      '-ec',
      'echo 0 >/proc/sys/net/ipv4/ip_forward; ip link add lan up type bridge; ip address add 192.168.7.1/24 dev lan',
    )
    const forwards = () => inside('cat', '/proc/sys/net/ipv4/conf/lan/forwarding').trim() === '1'
    writeFileSync(path('allow'), 'offer 192.168.7.0/24\n')
    const offering = { ...granting('240.1.1.1'), uses: [], offers: [{ to: '192.168.7.0/24' }] }
    // As on a full disk.
    for (const name of ['forwarding.new', 'wanted.json.new']) mkdirSync(path(name))
    await net.want(offering)
    expect(forwards()).toBe(false)
    rmSync(path('forwarding.new'), { recursive: true })
    await net.want(offering)
    expect(forwards()).toBe(true)
    child.kill('SIGSTOP')
    try {
      inside(process.execPath, MAIN, 'serve-vpn', path(''))
      expect(forwards()).toBe(false)
    } finally {
      child.kill('SIGCONT')
      await net.clear()
    }
  })

  test('removes what an earlier helper could not save, but blocks the internet while root allows the exit', async () => {
    const { child, net, path, routes, inside } = await start()
    mkdirSync(path('wanted.json.new'))
    await net.want(granting('240.1.1.1'))
    child.kill('SIGSTOP')
    onTestFinished(() => void child.kill('SIGKILL'))
    const places = JSON.stringify({ state: path(''), scratch: path(''), allowFile: path('allow') })
    const script = `import { Machine } from './agent/system/helpers/vpn/machine.ts'; await (await Machine.open(${places}, 0)).check()`
    inside(process.execPath, '--eval', script)
    expect(inside('sh', '-c', 'ip link; nft list ruleset')).not.toContain('undernet')
    expect(routes()).toContain('unreachable default')
    writeFileSync(path('allow'), '')
    inside(process.execPath, '--eval', script)
    expect(routes()).toBe('')
  })

  test('leaves no nft behind when it is stopped', async () => {
    const { child, read } = await start(granting(ENDLESS))
    child.kill()
    await expect.poll(() => existsSync(`/proc/${read('nft.pid')}/exe`)).toBe(false)
  })

  test('saves the exit of a state that failed, but not its rules', async () => {
    const { net, read } = await start()
    await expect(net.want(granting(REFUSED))).rejects.toThrow('nft failed')
    expect(JSON.parse(read('wanted.json'))).toMatchObject({ wanted: { uses: ['exit'], input: [], denied: [] } })
  })
})

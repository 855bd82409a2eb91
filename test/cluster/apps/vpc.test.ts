/** VPCs, updates without a gap, shared networks, `--use` and `agent forward APP:PORT`, on real agents with real rootless Podmans. */
import { createHash } from 'node:crypto'
import { once } from 'node:events'
import { connect, createServer } from 'node:net'
import { networkInterfaces } from 'node:os'
import { afterAll, beforeAll, describe, expect, onTestFinished, test } from 'vitest'
import type { DeployEvent } from '../../../agent/features/apps/schemas.ts'
import type { VpcList } from '../../../agent/features/apps/vpc/schemas.ts'
import type { ConnectionList, ForwardEvent } from '../../../agent/features/services/schemas.ts'
import { freePort, until } from '../../support/agents.ts'
import { needs } from '../../support/needs.ts'
import { refuses, SOON_MS_MAX, says } from '../members.ts'
import { instancesOf, openRunLab, pageOf, type RunLab, whenInstances } from './run-lab.ts'

type Node = 'nas' | 'pi'

const APP = ['run', '--image', 'team/app:1']
const soon = (what: string) => ({ what, ms: SOON_MS_MAX, everyMs: 100 })
/** Says its name on port 5432, and echoes on port 7. On port 113 it lists its connections. No port is declared anywhere. */
const serverCalled = (name: string) => [
  'sh',
  '-c',
  `trap exit TERM; nc -ll -p 5432 -e echo ${name} & nc -ll -p 7 -e cat & nc -ll -p 113 -e netstat -tn & wait`,
]
/** A shell command that prints what a server says. */
const ask = (host: string, port = 5432) => `nc -w 1 ${host} ${port} </dev/null`
/** One that prints the IPv4 addresses that DNS has for a name. */
const lookUp = (name: string, server = '') => `nslookup -type=a ${name}. ${server} | sed -n '4,$s/^Address: //p'`

describe('VPCs', needs('rootless podman'), () => {
  let net: RunLab
  const start = async (name: string, node: Node, fields: object) => {
    const app = { image: 'team/app:1', command: serverCalled(`${name}@${node}`), restart: 'always', ...fields }
    await Array.fromAsync(net.laptop.client.events('apps', { name, nodes: [node], app }, AbortSignal.timeout(120_000)))
  }
  const inside = async (app: string, script: string) =>
    (await net[app === 'db' ? 'pi' : 'nas'].run('exec', app, '--', 'sh', '-c', script)).stdout.trim()
  const hears = async (app: string, script: string, expected: string) => {
    let heard = ''
    const isHeard = async () => {
      heard = await inside(app, script)
      return heard === expected
    }
    await until(isHeard, { ...soon(''), what: () => `${app} hears ${expected}, not ${heard}` })
  }
  const addressOf = async (name: string, from = 'web') =>
    await inside(from, `grep -m1 ' ${name}$' /etc/hosts | cut -d' ' -f1`)
  const gatewayOn = async (node: Node) =>
    (await net.engines[node].containers()).find(({ Names }) => Names[0]?.endsWith('_lab_gateway'))
  const connections = async (node: Node) => (await net[node].client.get<ConnectionList>('connections')).connections
  /** Opens a connection to an echo server, and returns what its client prints once it is cut. */
  const hold = async (app: string, host: string, port: number) => {
    const ended = inside(app, `nc ${host} ${port} -e sh -c 'echo hello; cat'; echo cut`)
    const isOpen = async () => (await connections('nas')).some((one) => one.service === host && one.receivedBytes > 0)
    await until(isOpen, soon(`${app} is connected to ${host}`))
    return { ended }
  }

  beforeAll(async () => {
    net = await openRunLab()
  })
  afterAll(() => net?.[Symbol.asyncDispose]())

  test('creates a VPC once, and refuses ranges that cannot work', async () => {
    await says(net.laptop, 'vpc', 'create', '--name', 'lab', '--cidr', '10.7.0.0/24')
    await says(net.laptop, 'vpc', 'create', 'vault', '--internal')
    const create = (name: string, cidr: string) => net.laptop.client.post('vpcs', { name, cidr })
    await create('lab', '10.7.0.0/24')
    await expect(create('lab', '10.8.0.0/24')).rejects.toThrow('already exists with other settings')
    await expect(create('other', '10.7.0.128/25')).rejects.toThrow('the range of the VPC lab')
    await expect(create('other', '8.8.8.0/24')).rejects.toThrow('must lie in 10.0.0.0/8')
    await until(async () => (await net.nas.client.get<VpcList>('vpcs')).vpcs.length === 2, soon('nas knows them'))
  })

  test('connects the apps of a VPC on one machine by name and alias, in the hosts file and by DNS', async () => {
    await Promise.all([
      start('web', 'nas', { vpcs: [{ name: 'lab' }] }),
      start('cache', 'nas', { vpcs: [{ name: 'lab', aliases: ['Shop_Cache'] }] }),
    ])
    expect(await inside('web', `${ask('cache')}; ${ask('shop_cache')}; hostname -i`)).toMatch(
      /^cache@nas\ncache@nas\n10\.7\.0\.\d+$/,
    )
    const cache = await addressOf('cache')
    expect(await inside('web', `${lookUp('cache')}; ${lookUp('Cache', '127.0.0.11')}`)).toBe(`${cache}\n${cache}`)
    // It sees the client under the address of that one's name.
    expect(await inside('web', ask('cache', 113))).toContain(`${await addressOf('web', 'cache')}`)
    const bad = start('bad', 'nas', { vpcs: [{ name: 'lab', aliases: ['a,b'] }] })
    await expect(bad).rejects.toThrow('cannot be the host name')
    for (const fields of [
      { vpcs: [{ name: 'lab', aliases: ['metadata.goog'] }] },
      { vpcs: [{ name: 'lab' }], hostname: 'Metadata.Google.Internal.' },
    ])
      await expect(start('bad', 'nas', fields)).rejects.toThrow('is reserved')
  })

  test('updates a lone server without a failed request, and keeps its address through a failed update, a rollback and a crash', async () => {
    // It has no check, listens late, and takes a while to answer.
    const server = (version: number) => ({
      vpcs: [{ name: 'lab' }],
      command: ['sh', '-c', `trap exit TERM; sleep 1; nc -ll -p 80 -e sh -c 'sleep 0.3; echo ${version}' & wait`],
    })
    await start('api', 'nas', server(1))
    const asks = `nc ${await addressOf('api')} 80 </dev/null`
    await hears('web', asks, '1')
    const loop = `(until [ -e /tmp/over ]; do echo "got $(${asks})"; done) &`
    const load = inside('web', `(${loop.repeat(3)} wait) 2>&1 | sort -u`)
    await start('api', 'nas', server(2))
    const broken = start('api', 'nas', { ...server(3), command: ['sh', '-c', 'sleep 1; exit 1'] })
    await expect(broken).rejects.toMatchObject({ next: 'The previous version still runs.' })
    expect(await inside('web', asks)).toBe('2')
    await says(net.laptop, 'rollback', 'api')
    await inside('web', 'touch /tmp/over')
    expect(await load).toBe('got 1\ngot 2')

    await inside('api', 'kill 1')
    await whenInstances(net.laptop, 'api', ([one]) => one?.restarts === 1 && one.state === 'running')
    await hears('web', asks, '1')
  })

  test('stops first an app that says so, or that listens on nothing, and a flow of datagrams follows it', async () => {
    const steps = async (fields: object) => {
      const command = ['sh', '-c', 'trap exit TERM; sleep 999 & wait']
      const app = { image: 'team/app:1', command, restart: 'always', vpcs: [{ name: 'lab' }], ...fields }
      const events = net.laptop.client.events<DeployEvent>(
        'apps',
        { name: 'api', app, yes: true },
        AbortSignal.timeout(120_000),
      )
      return (await Array.fromAsync(events)).flatMap((one) => (one.type === 'step' ? one.text : []))
    }
    const stopsFirst = ['stopping the previous version', 'starting']
    expect(await steps({ stopFirst: true })).toEqual(stopsFirst)
    const getsDatagrams = () => hears('api', `awk '/^Udp: [0-9]/ { print ($3 > 0) }' /proc/net/snmp`, '1')
    await inside(
      'web',
      '(syslogd -R api:514; while sleep 0.2; do logger hello; done) >/dev/null 2>&1 & echo $! >/tmp/pid',
    )
    expect(await steps({})).toEqual(stopsFirst)
    await getsDatagrams()
    expect(await steps({ variables: { A: '1' } })).toEqual(stopsFirst)
    await getsDatagrams()
    await inside('web', 'kill $(cat /tmp/pid)')
    await says(net.laptop, 'rm', 'api')
  })

  test('keeps connections when the gateway is replaced', async () => {
    const talk = inside(
      'web',
      '(echo before; until [ -e /tmp/go ]; do sleep 0.1; done; echo after; until grep -q after /tmp/heard; do sleep 0.1; done) | nc cache 7 | tee /tmp/heard',
    )
    await hears('web', 'cat /tmp/heard', 'before')
    const { Names: [name = ''] = [] } = (await gatewayOn('nas')) ?? {}
    await net.engines.nas.api.call('POST', `/containers/${name}/kill`)
    await inside('web', 'touch /tmp/go')
    expect(await talk).toBe('before\nafter')
  })

  test('lets an app share the network of another, also after that has crashed or been updated', async () => {
    await start('vpn', 'nas', { vpcs: [{ name: 'lab' }], command: ['sh', '-c', 'trap exit TERM; sleep 999 & wait'] })
    await Promise.all([
      start('client', 'nas', { networkOf: 'vpn', sysctls: { 'net.ipv4.ip_unprivileged_port_start': '0' } }),
      start('offline', 'nas', { noNetwork: true }),
    ])
    expect(await inside('offline', 'ls /sys/class/net; ip -o -4 address | wc -l')).toMatch(/lo\n(.*\n)*1$/)
    const works = async () => {
      await hears('web', ask('vpn'), 'client@nas')
      await hears('client', `${ask('cache')}; ${lookUp('cache')} | wc -l`, 'cache@nas\n1')
    }
    await works()
    // As a VPN's container does, so that lookups go through the tunnel.
    await inside('vpn', 'echo nameserver 127.0.0.1 >/etc/resolv.conf')
    expect(await inside('client', 'cat /etc/resolv.conf')).toBe('nameserver 127.0.0.1')
    await inside('vpn', 'kill 1')
    await whenInstances(net.laptop, 'vpn', ([one]) => one?.restarts === 1)
    await works()
    // Its check passes only once the client has joined it.
    const offers = [{ port: 5432, target: 5432, proto: 'tcp' }]
    await start('vpn', 'nas', {
      vpcs: [{ name: 'lab' }],
      offers,
      command: ['sh', '-c', 'trap exit TERM; sleep 999 & wait'],
    })
    await works()

    await expect(start('client', 'pi', { networkOf: 'vpn' })).rejects.toThrow(
      'uses the network of vpn, which does not run there',
    )
    await says(net.laptop, 'deny', 'laptop', 'vpc:use lab', '--yes')
    await expect.poll(() => refuses(net.laptop, 'exec', 'client', 'true').catch(String)).toContain('vpc:use lab')
    await expect(start('intruder', 'nas', { networkOf: 'vpn' })).rejects.toThrow('vpc:use lab')
    await says(net.laptop, 'policy', 'undo', '--yes')
    await says(net.laptop, 'rm', 'vpn', 'client', 'offline')
  })

  test('updates a lone replica without a failed request, but never runs two that write to a volume', async () => {
    const site = [...APP, '--name', 'site', '--offer', '80:8080', '--node', 'pi', '--yes', '--force']
    const server = (version: number) => [
      '--',
      'sh',
      '-c',
      `trap exit TERM; echo ${version} >/www/index.html; sleep 1; httpd -f -p 8080 -h /www & wait`,
    ]
    await says(net.laptop, ...site, ...server(1))
    const over = new AbortController()
    onTestFinished(() => over.abort())
    const pages = await Promise.all([net.laptop, net.pi].map((one) => pageOf(one, 'site', over.signal)))
    const seen = new Set<string>()
    let isOver = false
    const asking = pages.map(async (page) => {
      while (!isOver) seen.add(await page())
    })
    await says(net.laptop, ...site, '-v', 'site:/site:ro', ...server(2)).finally(() => {
      isOver = true
    })
    await Promise.all(asking)
    expect([...seen].sort()).toEqual(['1\n', '2\n'])
    const { stderr } = await net.laptop.run(...site, '-v', 'site:/site', '--', 'false')
    expect(stderr).toMatch(/stopping the previous version.*starting.*The previous version was put back/s)
    await says(net.laptop, 'rm', 'site', '--volumes', '--yes')
  })

  test('publishes a port on one address of the machine', async () => {
    const all = Object.values(networkInterfaces()).flatMap((one = []) => one)
    const [address, port] = [
      all.find(({ family, internal }) => family === 'IPv4' && !internal)?.address,
      await freePort(),
    ]
    const lan = [...APP, '--name', 'lan', '--node', 'pi', '--health', 'wget -qO- 127.0.0.1:8080', '--publish']
    expect(await refuses(net.laptop, ...lan, `203.0.113.9:${port}:8080`)).toContain(
      'does not have the address 203.0.113.9',
    )
    await says(net.laptop, ...lan, `${address}:${port}:8080`)
    expect(await (await fetch(`http://${address}:${port}`)).text()).toBe('home/team/app:1')
    await expect(fetch(`http://127.0.0.1:${port}`)).rejects.toThrow()
    await says(net.laptop, 'rm', 'lan')
  })

  test('keeps out other VPCs, and gives an internal one no way to the machine', async () => {
    await Promise.all([
      start('secret', 'nas', { vpcs: [{ name: 'vault' }] }),
      start('other', 'nas', { vpcs: [{ name: 'on-demand' }] }),
    ])
    const [open, loopback] = ['0.0.0.0', '127.0.0.1'].map((host) => {
      const server = createServer((socket) => socket.on('error', () => undefined).end('machine\n')).listen(0, host)
      onTestFinished(() => void server.close())
      return once(server, 'listening').then(() => (server.address() as { port: number }).port)
    })
    const [web = '', secret = ''] = await Promise.all(['web', 'secret'].map((app) => inside(app, 'hostname -i')))
    const machine = [
      'host.containers.internal',
      '169.254.1.2',
      '10.0.2.2',
      '10.7.0.1',
      secret.replace(/\d+$/, '1'),
      ...Object.values(networkInterfaces()).flatMap((all = []) => all.map(({ address }) => address)),
    ]
    const tries = (own: string, apps: string[], port: number | undefined) =>
      [...[own, ...apps].map((host) => ask(host)), ...machine.map((host) => ask(host, port))]
        .map((one) => `timeout 2 ${one} &`)
        .join(' ')
    const [openPorts, loopbackPorts] = [await open, await loopback]
    const heard = await Promise.all([
      inside('secret', `${tries(secret, [web, 'web'], openPorts)} wait`),
      inside('other', `${tries('localhost', [web, 'web', secret], loopbackPorts)} wait`),
    ])
    expect(heard).toEqual(['secret@nas', 'other@nas'])
  })

  test('reaches undeclared ports of apps that start later on another machine, even the same port', async () => {
    await Promise.all([
      start('db', 'pi', { vpcs: [{ name: 'lab', aliases: ['either'] }] }),
      start('queue', 'pi', {
        vpcs: [{ name: 'lab', aliases: ['mq', 'either'] }],
        offers: [{ port: 7, target: 7, proto: 'tcp' }],
      }),
    ])
    await hears('web', `${ask('db')}; ${ask('mq')}`, 'db@pi\nqueue@pi')
    expect(await inside('db', ask('web'))).toBe('web@nas')
    expect(await inside('web', `for i in $(seq 30); do ${ask('either')}; done | sort -u`)).toBe('db@pi\nqueue@pi')
    const sum = createHash('md5').update(Buffer.alloc(5_000_000)).digest('hex')
    expect(await inside('web', 'head -c 5000000 /dev/zero | nc db 7 | md5sum')).toContain(sum)
    const db = await addressOf('db')
    expect(await inside('web', `${lookUp('db')}; ${lookUp('db', '127.0.0.11')}`)).toBe(`${db}\n${db}`)
    expect(await inside('other', `timeout 2 ${ask('db')} & timeout 2 ${ask(db)}; wait`)).toBe('')
  })

  test.each(['vpc:use lab', 'run:host *'])(
    'shows such a connection, and cuts it when its machine loses %s',
    async (verb) => {
      const { ended } = await hold('web', 'db', 7)
      expect(await says(net.pi, 'connections')).toMatch(/from +db\.home:7 +nas/)
      await says(net.laptop, 'deny', 'nas', verb, '--yes')
      expect(await ended).toBe('cut')
      expect(await inside('web', ask('db'))).toBe('')
      await says(net.laptop, 'policy', 'undo', '--yes')
      await hears('web', ask('db'), 'db@pi')
    },
  )

  test('leads a container to the services that it names, while its asker may use them', async () => {
    await start('user', 'nas', { uses: ['queue'] })
    const script = `echo a | nc queue 7; echo b | nc queue.home.internal 7; ${ask('queue')}; timeout 2 ${ask('db')}`
    expect(await inside('user', script)).toBe('a\nb')
    const { ended } = await hold('user', 'queue', 7)
    await says(net.laptop, 'deny', 'laptop', 'service:connect queue', '--yes')
    expect(await ended).toBe('cut')
    expect(await inside('user', 'echo a | nc queue 7')).toBe('')
    await expect(start('deputy', 'nas', { uses: ['queue'] })).rejects.toThrow('service:connect queue')
    // Once nas has deployed the same app, that connects with the grants of nas, which laptop must not borrow.
    const [{ app } = { app: '' }] = await instancesOf(net.nas, 'user')
    await says(net.laptop, 'exec', 'user', '--', 'sh', '-c', 'touch /tmp/left; sleep 999 >/dev/null 2>&1 &')
    const leftovers = () => inside('user', 'ls /tmp/left; pidof sleep')
    expect(await leftovers()).toMatch(/left\n\d+/)
    expect((await net.nas.run('run', app, '--name', 'user')).stderr).toContain('Restarting user on nas')
    expect(await leftovers()).toBe('')
    expect(await inside('user', 'echo a | nc queue 7')).toBe('a')
    expect(await refuses(net.laptop, 'exec', 'user', 'true')).toContain('service:connect queue')
    await says(net.laptop, 'policy', 'undo', '--yes')
    const plan = () => net.laptop.run('run', app, '--name', 'user', '--dry-run')
    await until(async () => (await plan()).stderr.includes('Would keep user'), soon('their rights are equal again'))
    // The container passes to laptop and back, and laptop's open command is then judged by the grants of nas.
    await says(net.laptop, 'run', app, '--name', 'user')
    const command = net.laptop.run('exec', 'user', '--', 'sh', '-c', 'touch /tmp/in; sleep 100')
    await hears('user', 'ls /tmp/in', '/tmp/in')
    expect((await net.nas.run('run', app, '--name', 'user')).stderr).toContain('nothing has changed')
    await says(net.laptop, 'deny', 'laptop', 'service:connect queue', '--yes')
    expect((await command).stderr).toContain('service:connect queue')
    await says(net.laptop, 'policy', 'undo', '--yes')
  })

  test('lets nobody into an app by being the only one to offer a service that it uses', async () => {
    await says(net.laptop, 'deny', 'pi', 'service:connect vault', '--yes')
    await says(net.pi, 'service', 'add', 'vault', '9')
    await until(async () => (await says(net.nas, 'service', 'ls')).includes('vault'), soon('nas sees the decoy'))
    await says(net.nas, 'run', '--image', 'team/app:1', '--name', 'client', '--node', 'nas', '--use', 'vault')
    await whenInstances(net.pi, 'client', (all) => all.length > 0)
    for (const words of [
      ['exec', 'client', 'true'],
      ['run', '--image', 'team/app:1', '--name', 'client', '--node', 'nas'],
    ])
      expect(await refuses(net.pi, ...words)).toContain('service:connect vault')
    await says(net.nas, 'rm', 'client')
    await says(net.pi, 'service', 'rm', 'vault')
    await says(net.laptop, 'policy', 'undo', '--yes')
  })

  test('forwards to a port that is not offered, for members with run:exec', async () => {
    await start('lone', 'pi', { command: ['sh', '-c', 'trap exit TERM; httpd -f -p 127.0.0.1:9000 -h /www & wait'] })
    const over = new AbortController()
    onTestFinished(() => over.abort())
    const forward = async (app: string, target: number) => {
      const events = net.nas.client.events<ForwardEvent>(`instances/${app}/forward`, { target, port: 0 }, over.signal)
      const { port } = (await events.next()).value as { port: number }
      Array.fromAsync(events).catch(() => undefined)
      return port
    }
    const port = await forward('lone', 9000)
    expect(await (await fetch(`http://127.0.0.1:${port}`)).text()).toBe('home/team/app:1')
    expect(await refuses(net.nas, 'service', 'add', 'leak', String(port))).toContain('a port of the agent itself')
    const cutBy = async (target: number, verb: string, member = 'nas') => {
      const socket = connect(target, '127.0.0.1')
      socket.write('hello')
      await once(socket, 'data')
      const cut = once(socket, 'error')
      await says(net.laptop, 'deny', member, verb, '--yes')
      await cut
    }
    await cutBy(await forward('db', 7), 'vpc:use lab')
    expect(await refuses(net.nas, 'exec', 'db', 'true')).toContain('vpc:use lab')
    await says(net.laptop, 'policy', 'undo', '--yes')
    await hears('web', ask('db'), 'db@pi')
    const command = net.nas.run('exec', 'db', '--', 'sh', '-c', 'touch /tmp/in; sleep 100')
    await hears('db', 'ls /tmp/in', '/tmp/in')
    await cutBy(await forward('db', 7), 'run:host db', 'pi')
    expect((await command).stderr).toContain('lost the grant run:host db')
    await says(net.laptop, 'policy', 'undo', '--yes')
    await hears('web', ask('db'), 'db@pi')
    await cutBy(await forward('db', 7), 'run:exec db')
    expect(await refuses(net.nas, 'forward', 'db.home:7')).toContain('run:exec db')
    await says(net.laptop, 'policy', 'undo', '--yes')
  })

  test('keeps names and addresses when an agent restarts, and comes back after a power cut', async () => {
    const db = await addressOf('db')
    await says(net.laptop, 'rm', 'queue', 'lone', 'secret', 'other')
    const gateway = (await gatewayOn('nas'))?.Pid
    await Promise.all([net.nas.end('SIGKILL'), net.pi.end('SIGKILL')])
    const web = (await net.engines.nas.containers()).find(({ Names }) => Names[0]?.includes('-web.'))?.Names[0] ?? ''
    const alone = await net.engines.nas.run('exec', web, 'sh', '-c', `${ask('cache')}; ${lookUp('db')}`)
    expect(alone.stdout).toBe(`cache@nas\n${db}\n`)
    await net.engines.pi.powerOff()
    await net.engines.pi.powerOn()
    ;[net.nas, net.pi] = await Promise.all([net.lab.restart(net.nas), net.lab.restart(net.pi)])
    await hears('web', `${ask(db)}; ${ask('db')}`, 'db@pi\ndb@pi')
    await hears('db', ask('cache'), 'cache@nas')
    expect(await gatewayOn('nas')).toMatchObject({ Pid: gateway })
  })

  test('follows an app that moves, also for a client that remembers its address', async () => {
    const db = await addressOf('db')
    await start('db', 'nas', { vpcs: [{ name: 'lab' }] })
    await hears('web', `${ask(db)}; ${ask('db')}`, 'db@nas\ndb@nas')
    await start('db', 'pi', { vpcs: [{ name: 'lab' }] })
    await hears('web', ask(db), 'db@pi')
  })

  test('names who uses a VPC, and leaves nothing behind once nobody does', async () => {
    expect(await refuses(net.pi, 'vpc', 'rm', 'lab')).toContain('used by cache on nas, db on pi, web on nas')
    await says(net.laptop, 'rm', 'cache', 'db', 'web', 'user')
    await until(async () => (await net.pi.run('vpc', 'rm', 'lab')).code === 0, soon('lab is unused'))
    expect(await says(net.pi, 'vpc', 'rm', 'lab')).toBe('There is no VPC lab.')
    await until(async () => !(await says(net.laptop, 'vpc', 'ls')).includes('lab'), soon('its creator forgets it'))
    expect(await says(net.laptop, 'vpc', 'ls')).toMatch(/^NAME.*\nvault +automatic +no +-$/)
    for (const engine of Object.values(net.engines)) {
      const left = async () => [
        ...(await engine.containers()),
        ...(await engine.api.call<{ name: string }[]>('GET', '/networks/json')).filter(({ name }) => name !== 'podman'),
      ]
      await until(async () => (await left()).length === 0, soon('Podman is empty'))
    }
  })
})

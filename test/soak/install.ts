/**
 * `npm run soak -- install`: `agent install` on machines that boot a real systemd, and what the unit is there for: that it goes on under its hardening,
 * who may use it, what happens when it is killed, hangs or cannot start, what Nix, container engines and the resolver are told, and that nothing is
 * left in the end. Needs root, debootstrap and systemd-nspawn (apt-get install debootstrap systemd-container); builds dist/.
 */

import { chmodSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import { fileURLToPath } from 'node:url'
import { styleText } from 'node:util'
import type { PublishResult } from '../../agent/features/artifacts/schemas.ts'
import type { Status } from '../../agent/features/status/schemas.ts'
import { GROWN_BYTES_MIN } from '../../agent/linux/memory.ts'
import { copyProgram, runningProgram } from '../../agent/system/install/program.ts'
import { Root } from '../../agent/system/install/root.ts'
import { HOLD_FIRST_PORT } from '../../agent/tools/config/paths.ts'
import { bundle } from '../../nix/build.ts'
import { makeHosts } from '../lab/three-hosts.ts'
import { Machine } from '../machines/machine.ts'
import { machineRoot } from '../machines/root.ts'
import { until } from '../support/agents.ts'

/** Far more than it takes: what is not over by then hangs. */
const MS_MAX = 15 * 60_000
const SOON_MS_MAX = 60_000
const POLL_MS = 200
const UNIT = 'undernet.service'
const BUNDLE = fileURLToPath(new URL('../../dist/main.js', import.meta.url))
/** What is run before anything is installed: as a stick that somebody brings. */
const BROUGHT = ['/mnt/program/bin/node', '/mnt/program/dist/main.js']
/** The promise of the unit. */
const EXPOSURE_MAX = 2
/** An installation takes a second or two. */
const CUT_OFF_MS = [150, 300, 450, 600, 800, 1_000]
const LARGE_BYTES = 200 * 2 ** 20
const APPLICATION = "require('node:http').createServer((q, s) => s.end('web')).listen(8080, '127.0.0.1')"
/** Another user, who tries to listen on the agent's ports all the time, and says in the end how that went. */
const TAKES = `
const [refused, taken] = [[], []]
const attempt = (socket, begin) => socket.on('error', () => refused.push(1)).on('listening', () => taken.push(1)) && begin(socket)
setInterval(() => {
  for (const port of [7478, 7479, 7453]) attempt(require('node:net').createServer(), (one) => one.listen(port, '127.0.0.1'))
  for (const port of [7478, 7479]) attempt(require('node:net').createServer(), (one) => one.listen(port, '::1'))
  attempt(require('node:dgram').createSocket('udp4'), (one) => one.bind(7453, '127.0.0.1'))
}, 5)
process.on('SIGTERM', () => process.exit(console.log('refused ' + refused.length + ', taken ' + taken.join())))
`
/** Another user, who binds a UDP port that systemd has marked as shareable. */
const SHARES =
  "require('node:dgram').createSocket({ type: 'udp4', reuseAddr: true }).bind(453, '127.0.0.1', process.exit)"
/** A compromised agent, which asks the helper for the resolver's address and for a name's over UDP and TCP. Prints each errno. */
const ASKS_HELPER = `
import socket
channel = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
channel.bind('')
for kind, address in [(1, '127.0.0.53'), (1, '0.0.0.0'), (2, '127.200.0.1'), (1, '127.200.0.1')]:
    channel.sendto(bytes([kind, 0, 54]) + socket.inet_aton(address), '/run/undernet-low-ports.sock')
    print(channel.recv(1)[0], end=' ')
`
const TAKER = `[Service]
User=nobody
SyslogIdentifier=taker
ExecStart=${BROUGHT[0]} /mnt/take.js
[Install]
WantedBy=multi-user.target
`
const POLICY = `[[grants]]
from = "*"
to = "*"
allow = ["content:fetch", "content:publish", "service:offer *", "service:connect *"]
`
/** What systemd, Debian's own Podman units and those who log in keep anyway, whatever is installed, and what a sysusers leaves that is killed. */
const OF_THE_SYSTEM =
  /^\/(var\/(log|tmp|lib\/(systemd|private|containers))|run|tmp|root(\/\.cache)?|etc\/\.pwd\.lock|etc\/\.#(passwd|group|shadow|gshadow)\w+|etc\/(passwd|group|shadow|gshadow|subuid|subgid)-?)(\/|$)/
/** Gives systemd-resolved a server of its own. */
const OTHER_DNS = '/run/systemd/resolved.conf.d/other.conf'
const ACCOUNTS = ['/etc/passwd', '/etc/group', '/etc/shadow', '/etc/gshadow']

type Machines = { first: Machine; second: Machine }
type Known = { paths: string[]; accounts: string; peerId: string }
type Step = [what: string, does: (machines: Machines, known: Known) => Promise<string | undefined>]

const STEPS: readonly Step[] = [
  ['it stays away where it may not, or cannot', refusals],
  ['--dry-run shows everything and changes nothing', dryRun],
  ['killed at any moment, it is run again, or taken away', cutOff],
  ['installed, it runs and answers; a second time changes nothing', install],
  ['the unit is closed, and the agent knows what it needs all the same', closed],
  ['no other user can take its ports: before it starts, while it restarts, or when it is stopped', ports],
  ['the group may use it, others may not', group],
  ['secrets come as credentials, and none has to', credentials],
  ['the journal has its log, with priorities and fields', journal],
  ['it reloads; a mistake in the configuration ends it for good, and says why', configuration],
  ['killed, hanging, without its socket: systemd starts it again', failures],
  ['a process that systemd fails to kill does not outlast a stop', survivor],
  ['Nix and the resolver are told; a path of a shared store, a large file and a name come through', programs],
  [
    'names have low ports though the agent has no capability, and the resolver asks a port that no user can share',
    lowPorts,
  ],
  ['somebody at a terminal is shown what engines would be told, and asked', containers],
  ['a newer program takes the place of the older, which goes', upgrade],
  ['what was changed since stays; the state does, and is the same node again', uninstall],
  ['purged, nothing is left', purge],
]

async function refusals({ first }: Machines, known: Known): Promise<string> {
  known.paths = first.writtenPaths()
  known.accounts = await first.does('cat', ...ACCOUNTS)
  const nobody = await first.run('runuser', '-u', 'nobody', '--', ...BROUGHT, 'install')
  same([nobody.code, nobody.stderr.includes('only root may')], [4, true])
  const hidden = `mount -t tmpfs none /run/systemd && exec ${BROUGHT.join(' ')} install`
  const without = await first.run('unshare', '-m', 'sh', '-c', hidden)
  same([without.code, without.stderr.includes('not running systemd')], [1, true])
  await first.does('mount', '--bind', '/etc', '/etc')
  await first.does('mount', '-o', 'remount,ro,bind', '/etc')
  const readOnly = await first.run(...BROUGHT, 'install')
  await first.does('umount', '/etc')
  same([readOnly.code, /read-only/.test(readOnly.stderr)], [4, true])
  await nothingLeft(first, known)
  return readOnly.stderr.split('\n')[0] ?? ''
}

async function dryRun({ first }: Machines, known: Known): Promise<string> {
  const plan = await first.does(...BROUGHT, 'install', '--dry-run', '--verbose')
  for (const line of ['/etc/systemd/system/undernet.service', '+ Type=notify', `run      systemctl start ${UNIT}`])
    if (!plan.includes(line)) throw new Error(`the plan has no ${line}:\n${plan}`)
  await nothingLeft(first, known)
  return `${plan.split('\n').length} lines`
}

async function cutOff({ first }: Machines, known: Known): Promise<string> {
  for (const ms of CUT_OFF_MS) {
    await first.run('timeout', '-s', 'KILL', `${ms / 1_000}s`, ...BROUGHT, 'install', '--no-dns')
    if (ms === CUT_OFF_MS[2]) {
      await first.does(...BROUGHT, 'uninstall', '--purge', '--yes')
      await nothingLeft(first, known)
    }
  }
  return `after ${CUT_OFF_MS.join(', ')} ms`
}

async function install({ first, second }: Machines, known: Known): Promise<string> {
  const [said] = await Promise.all([first.does(...BROUGHT, 'install', '--no-dns'), second.does(...BROUGHT, 'install')])
  const { peerId } = await statusOf(first)
  known.peerId = peerId
  const again = await first.does('agent', 'install')
  if (!again.includes('Nothing to change')) throw new Error(`a second run:\n${again}`)
  const { changes, commands } = await first.asks<{ changes: unknown[]; commands: unknown[] }>('install')
  same([changes, commands], [[], []])
  same(await first.does('systemctl', 'is-enabled', UNIT), 'enabled')
  return said.split('\n').at(-1) ?? ''
}

async function closed({ first }: Machines): Promise<string> {
  const judged = await first.does('systemd-analyze', 'security', '--no-pager', UNIT)
  const [, exposure = ''] = /Overall exposure level for \S+: ([\d.]+)/.exec(judged) ?? []
  if (!(Number(exposure) <= EXPOSURE_MAX)) throw new Error(`exposure ${exposure}`)
  const pid = await property(first, 'MainPID')
  const status = await first.does('cat', `/proc/${pid}/status`)
  for (const line of [/^Seccomp:\t2$/m, /^NoNewPrivs:\t1$/m, /^CapEff:\t0+$/m, /^CapBnd:\t0+$/m])
    if (!line.test(status)) throw new Error(`${line} is not so:\n${status}`)
  same((await first.does('cat', `/proc/${pid}/cmdline`)).includes('--disable-sigusr1'), true)
  for (const path of ['/tmp', '/var/tmp']) {
    const inside = ['nsenter', '-m', '-t', pid, 'setpriv', '--reuid=undernet', 'sh', '-c'] as const
    same(await first.does(...inside, `: >${path}/a && stat -f -c '%T %c' ${path}`), 'tmpfs 1024')
  }
  const { warnings } = await statusOf(first)
  const said = await first.does('systemctl', 'status', '--no-pager', UNIT)
  const [, line = ''] = /Status: "(.*)"/.exec(said) ?? []
  if (!/^\d+ peers? in \d+ networks?/.test(line)) throw new Error(`no line of status:\n${said}`)
  return `exposure ${exposure}; "${line}"; ${warnings.length} warnings`
}

async function ports({ first }: Machines): Promise<string> {
  writeShared('take.js', TAKES)
  chmodSync(join(shared, 'take.js'), 0o644)
  writeShared('taker.service', TAKER)
  await first.does('cp', '/mnt/taker.service', '/etc/systemd/system/taker.service')
  await first.does('systemctl', 'enable', '--now', 'taker')
  const get = async () =>
    (await first.run('curl', '-sS', '--max-time', '30', 'http://127.0.0.1:7478/nix/nix-cache-info')).code
  const restart = first.does('systemctl', 'restart', UNIT)
  same(await get(), 0)
  await restart
  await first.does('systemctl', 'kill', '-s', 'KILL', UNIT)
  same(await get(), 0)
  await first.does('systemctl', 'stop', UNIT)
  // It answers a moment before it tells systemd that it is ready, so only the answer shows that it has started.
  same([await property(first, 'ActiveState'), await get()], ['inactive', 0])
  await first.does('systemctl', 'mask', '--runtime', '--now', UNIT)
  same([(await get()) === 0, await property(first, 'ActiveState')], [false, 'inactive'])
  await first.does('systemctl', 'unmask', '--runtime', UNIT)
  await first.does('systemctl', 'start', UNIT)
  await first.does('sh', '-c', "echo 'max_peer = 3' >>/etc/undernet/agent.toml")
  await first.run('systemctl', 'restart', UNIT)
  // Reset, or closed without an answer: neither refused nor left waiting.
  const code = await get()
  if (code !== 52 && code !== 56) throw new Error(`a client of an agent that cannot start: curl ends with ${code}`)
  await first.does('sed', '-i', '/^max_peer =/d', '/etc/undernet/agent.toml')
  await first.powerOff()
  await first.boot()
  same(await get(), 0)
  await first.does('systemctl', 'disable', '--now', 'taker')
  await first.does('rm', '/etc/systemd/system/taker.service')
  const tries = (await first.does('journalctl', '-u', 'taker', '-o', 'cat', '-t', 'taker')).split('\n')
  if (tries.length !== 2 || tries.some((line) => !/^refused \d{3,}, taken$/.test(line)))
    throw new Error(tries.join('\n'))
  same(
    (await statusOf(first)).warnings.filter(({ code }) => code === 'ports.not-reserved'),
    [],
  )
  await isReserved(first, 7478)
  await followsConfiguration(first)
  await holdsForwards(first)
  return tries.join('; ')
}

/** No user can bind the port at a multicast address, which would let it intercept clients. */
async function isReserved(machine: Machine, port: number): Promise<void> {
  const bind = `import socket; socket.socket().bind(("224.0.0.1", ${port}))`
  const { stderr } = await machine.run('runuser', '-u', 'nobody', '--', 'python3', '-c', bind)
  if (!stderr.includes('Address already in use')) throw new Error(`port ${port} is not reserved: ${stderr}`)
}

/** The ports that systemd holds are those of agent.toml, after what the warning says was done; with the socket unit all of it stops. */
async function followsConfiguration(machine: Machine): Promise<void> {
  const unreserved = async () =>
    (await statusOf(machine)).warnings.filter(({ code }) => code === 'ports.not-reserved').length
  const takeOver = async () => {
    await machine.does('systemctl', 'daemon-reload')
    await machine.does('systemctl', 'restart', UNIT)
    if ((await unreserved()) > 0) await machine.does('sh', '-c', HOLD_FIRST_PORT.replace('sudo ', ''))
  }
  await machine.does('sh', '-c', `echo 'http = "127.0.0.1:8000"' >>/etc/undernet/agent.toml`)
  await machine.does('systemctl', 'restart', UNIT)
  same(await unreserved(), 1)
  await takeOver()
  same(await unreserved(), 0)
  await machine.does('curl', '-sS', '--max-time', '30', 'http://127.0.0.1:8000/nix/nix-cache-info')
  await isReserved(machine, 8000)
  // This address has no twin on ::1 and no guard.
  await machine.does('sed', '-i', '/^http = /s/127.0.0.1/127.0.0.2/', '/etc/undernet/agent.toml')
  await machine.does('systemctl', 'daemon-reload')
  await machine.does('systemctl', 'restart', 'undernet.socket')
  await machine.does('curl', '-sS', '--max-time', '30', 'http://127.0.0.2:8000/nix/nix-cache-info')
  await machine.does('sed', '-i', '/^http = /d', '/etc/undernet/agent.toml')
  await takeOver()
  same(await unreserved(), 0)
  await machine.does('systemctl', 'stop', 'undernet.socket')
  same(await property(machine, 'ActiveState'), 'inactive')
  await machine.does('systemctl', 'start', UNIT)
  same([await unreserved(), await machine.does('systemctl', 'is-active', 'undernet.socket')], [0, 'active'])
}

/** A forward is held once its warning is followed, and a port that another user has costs no other port. */
async function holdsForwards(machine: Machine): Promise<void> {
  const shell = (line: string) => machine.does('sh', '-ec', line)
  const warnings = async () => (await statusOf(machine)).warnings.filter(({ code }) => /^(forward|ports)\./.test(code))
  await shell(`systemd-run -p User=nobody --unit rival ${BROUGHT[0]} -e "net.createServer().listen(8001, '127.0.0.1')"
    until ss -Hltn 'sport = :8001' | grep -q .; do sleep 0.1; done
    echo 'forwards = ["web.home=8000", "db.home=8001"]' >>/etc/undernet/agent.toml; systemctl reload ${UNIT}`)
  same(
    (await warnings()).map(({ code }) => code),
    ['forward.not-reserved', 'forward.failed'],
  )
  await shell(`systemctl daemon-reload; systemctl restart ${UNIT}`)
  same(
    (await warnings()).map(({ message }) => message.endsWith('a program of user nobody')),
    [true],
  )
  await shell(`systemctl stop rival; systemctl restart ${UNIT}`)
  same(await warnings(), [])
  const count = "ss -Hltn 'sport = :8000 or sport = :8001' | wc -l"
  same(await shell(`systemctl stop ${UNIT}; ${count}`), '4')
  await shell(
    "sed -i '/^forwards = /d' /etc/undernet/agent.toml; systemctl daemon-reload; systemctl stop 'undernet-*@*:800[01].socket'",
  )
  same(await shell(`systemctl start ${UNIT}; ${count}`), '0')
}

async function group({ first }: Machines): Promise<string> {
  await first.does('useradd', '-m', 'stranger')
  await first.does('useradd', '-m', '-G', 'undernet', 'friend')
  await first.does('runuser', '-u', 'friend', '--', 'agent', 'status')
  const { code, stderr } = await first.run('runuser', '-u', 'stranger', '--', 'agent', 'status')
  same(code, 4)
  // The same of what they push to the cache, by the table of sockets.
  const put = (user: string) => {
    const url = `http://127.0.0.1:7478/nix/nar/${'0'.repeat(52)}.nar`
    const curl = `curl -s -o /dev/null -w '%{http_code}' -T /etc/hostname ${url}`
    return first.does('runuser', '-u', user, '--', 'sh', '-c', curl)
  }
  const [friend, stranger] = [await put('friend'), await put('stranger')]
  if (stranger !== '403' || friend === '403') throw new Error(`friend ${friend}, stranger ${stranger}`)
  await first.does('userdel', '-r', 'stranger')
  await first.does('userdel', '-r', 'friend')
  return stderr.trim().replace(/\s+/g, ' ')
}

async function credentials({ first }: Machines): Promise<string> {
  const credential = async (key: string) => {
    const pid = await property(first, 'MainPID')
    const environment = await first.does('sh', '-c', `tr '\\0' '\\n' </proc/${pid}/environ`)
    const [, directory = ''] = /^CREDENTIALS_DIRECTORY=(.*)$/m.exec(environment) ?? []
    return await first.run('cat', join(directory || '/none', key))
  }
  const without = await credential('undernet.registry-auth')
  if (without.code === 0) throw new Error('there is a credential that nobody gave')
  const auth = JSON.stringify({ auths: { 'registry.example': { auth: Buffer.from('a:b').toString('base64') } } })
  writeShared('auth.json', auth)
  await first.does('install', '-D', '-m', '600', '/mnt/auth.json', '/etc/credstore/undernet.registry-auth')
  await first.does('systemctl', 'restart', UNIT)
  same((await credential('undernet.registry-auth')).stdout, auth)
  const { code } = await first.run(
    'runuser',
    '-u',
    'nobody',
    '--',
    'sh',
    '-c',
    'cat /run/credentials/undernet.service/*',
  )
  if (code === 0) throw new Error('everybody can read it')
  return 'in /etc/credstore, for root only'
}

async function journal({ first }: Machines): Promise<string> {
  const lines = async (...match: string[]) =>
    (await first.does('journalctl', '-u', UNIT, '-o', 'json', '--no-pager', ...match))
      .split('\n')
      .map((line) => JSON.parse(line) as Record<string, string>)
  const started = (await lines('UNDERNET_EVENT=agent.started')).at(-1) ?? {}
  same([started.PRIORITY, started.SYSLOG_IDENTIFIER, started._SYSTEMD_UNIT], ['6', 'undernet', UNIT])
  if (!/^agent\.started ms=\d+$/.test(started.MESSAGE ?? '')) throw new Error(JSON.stringify(started))
  const bad = (await lines()).filter(({ MESSAGE }) => MESSAGE?.startsWith('{') || /^<\d>/.test(MESSAGE ?? ''))
  same(bad, [])
  return started.MESSAGE ?? ''
}

async function configuration({ first }: Machines): Promise<string> {
  const restarts = await property(first, 'NRestarts')
  await first.does('sh', '-c', 'echo \'log_level = "debug"\' >>/etc/undernet/agent.toml')
  await first.does('systemctl', 'reload', UNIT)
  same(await property(first, 'ActiveState'), 'active')
  await until(async () => (await first.does('journalctl', '-u', UNIT, '-o', 'cat')).includes('config.reloaded'), {
    what: 'it has reloaded',
    ms: SOON_MS_MAX,
    everyMs: POLL_MS,
  })
  await first.does('sh', '-c', "echo 'max_peer = 3' >>/etc/undernet/agent.toml")
  same([(await first.run('systemctl', 'reload', UNIT)).code, await property(first, 'ActiveState')], [1, 'active'])
  await first.run('systemctl', 'restart', UNIT)
  await delay(3_000)
  same([await property(first, 'ActiveState'), await property(first, 'ExecMainStatus')], ['failed', '2'])
  same(await property(first, 'NRestarts'), restarts)
  const said = await first.does('journalctl', '-u', UNIT, '-p', 'err', '-o', 'cat', '-n', '20')
  if (!said.includes('unknown key max_peer; did you mean max_peers?')) throw new Error(said)
  await first.does('sed', '-i', '/^max_peer =/d', '/etc/undernet/agent.toml')
  await first.does('systemctl', 'start', UNIT)
  return said.split('\n').find((line) => line.includes('max_peer')) ?? ''
}

async function failures({ first }: Machines): Promise<string> {
  await first.does('mkdir', '-p', `/run/systemd/system/${UNIT}.d`)
  writeShared('quick.conf', '[Service]\nWatchdogSec=4s\n')
  await first.does('cp', '/mnt/quick.conf', `/run/systemd/system/${UNIT}.d/quick.conf`)
  await first.does('systemctl', 'daemon-reload')
  await first.does('systemctl', 'restart', UNIT)
  const took: string[] = []
  for (const [what, ...command] of [
    ['killed', 'systemctl', 'kill', '-s', 'KILL', UNIT],
    ['hanging', 'systemctl', 'kill', '-s', 'STOP', UNIT],
    ['without its socket', 'rm', '/run/undernet/agent.sock'],
  ] as const) {
    // The socket answers a moment before the start is over, and only then does the watchdog run.
    await first.does('systemctl', 'start', UNIT)
    const before = await property(first, 'MainPID')
    const startedMs = performance.now()
    await first.does(...command)
    await until(
      async () =>
        (await property(first, 'MainPID')) !== before && (await first.run('agent', 'status', '--json')).code === 0,
      { what: `${what}, it answers again`, ms: SOON_MS_MAX, everyMs: POLL_MS },
    )
    took.push(`${what} ${((performance.now() - startedMs) / 1_000).toFixed(1)} s`)
  }
  await first.does('rm', '-r', `/run/systemd/system/${UNIT}.d`)
  await first.does('systemctl', 'daemon-reload')
  await first.does('systemctl', 'restart', UNIT)
  return took.join(', ')
}

async function survivor({ second }: Machines): Promise<undefined> {
  const dropIns = `/run/systemd/system/${UNIT}.d`
  writeShared('spare.conf', '[Service]\nKillMode=process\nExecStartPost=setsid --fork sleep 1234\n')
  await second.does('install', '-Dm644', '/mnt/spare.conf', `${dropIns}/spare.conf`)
  await second.does('systemctl', 'daemon-reload')
  await second.does('systemctl', 'restart', UNIT)
  const isAlive = async () => (await second.run('pidof', 'sleep')).code === 0
  await until(isAlive, { what: 'it runs', ms: SOON_MS_MAX, everyMs: POLL_MS })
  await second.does('systemctl', 'stop', UNIT)
  await until(async () => !(await isAlive()), { what: 'it has ended', ms: SOON_MS_MAX, everyMs: POLL_MS })
  same(await property(second, 'Result'), 'success')
  await second.does('rm', '-r', dropIns)
  await second.does('systemctl', 'daemon-reload')
  await second.does('systemctl', 'start', UNIT)
}

async function programs({ first, second }: Machines): Promise<string> {
  await first.asks('network', 'create', 'home', '--as', 'first')
  writeShared('policy.toml', POLICY)
  await first.does('agent', 'policy', 'set', '/mnt/policy.toml', '--yes')
  writeShared('token', await first.does('agent', 'invite'))
  await second.does('agent', 'join', '--file', '/mnt/token', '--as', 'second')
  await second.does('sh', '-c', 'mkdir -p /etc/nix; printf "max-jobs = 2" >/etc/nix/nix.conf')
  await second.does(
    'sh',
    '-c',
    `mkdir -p ${dirname(OTHER_DNS)}; printf '[Resolve]\\nDNS=127.0.0.9\\nDNSSEC=yes' >${OTHER_DNS}`,
  )
  await second.does('systemctl', 'restart', 'systemd-resolved')
  const said = await second.does('agent', 'install', '--nix')
  if (!said.includes('+ extra-substituters = ')) throw new Error(said)
  await first.does('sh', '-c', 'head -c 3000000 /dev/urandom >/root/tool')
  const path = await first.does('nix-store', '--add', '/root/tool')
  await first.does('agent', 'network', 'share', 'home', 'store')
  await until(async () => (await second.run('nix-store', '--realise', path)).code === 0, {
    what: 'the path comes from the store of the other',
    ms: SOON_MS_MAX,
    everyMs: 1_000,
  })
  same(await second.does('sha256sum', path), await first.does('sha256sum', path))
  await first.does('systemd-run', '--unit=application', ...BROUGHT.slice(0, 1), '-e', APPLICATION)
  await first.does('agent', 'service', 'add', 'web', '8080')
  await until(async () => (await second.run('curl', '-sS', 'http://web.home.internal:8080/')).stdout === 'web', {
    what: 'the name leads to the service',
    ms: SOON_MS_MAX,
    everyMs: POLL_MS,
  })
  // bulk threads, and memory that is given back.
  const rssBytes = async () =>
    1_024 * Number(await first.does('sh', '-c', `ps -o rss= -p "$(systemctl show -P MainPID ${UNIT})"`))
  const before = await rssBytes()
  await first.does('sh', '-c', `head -c ${LARGE_BYTES} /dev/urandom >/root/large`)
  await first.asks<PublishResult>('publish', '/root/large', '--network', 'home')
  await until(async () => (await second.run('agent', 'get', 'large', '--to', '/root/got')).code === 0, {
    what: 'the large file comes',
    ms: SOON_MS_MAX,
    everyMs: POLL_MS,
  })
  const threads = await second.does('sh', '-c', `ps -L -o comm=,ni= -p "$(systemctl show -P MainPID ${UNIT})"`)
  if (!/^bulk +5$/m.test(threads)) throw new Error(`bulk threads do not give way:\n${threads}`)
  const says = async (event: string) =>
    (await first.run('journalctl', '-q', '-n', '1', `UNDERNET_EVENT=${event}`)).stdout !== ''
  const waiting = { ms: SOON_MS_MAX, everyMs: POLL_MS }
  await until(() => says('bulk.accepted'), { ...waiting, what: 'the first accepts a bulk connection' })
  // The transfer does not always make it grow enough for a trim.
  await until(async () => (await says('memory.returned')) || (await rssBytes()) - before < GROWN_BYTES_MIN, {
    ...waiting,
    what: 'the first gives memory back',
  })
  return path
}

async function lowPorts({ second }: Machines): Promise<string> {
  const page = () => second.does('curl', '-sS', '--max-time', '30', 'http://web.home.internal/')
  same(await page(), 'web')
  same(
    await second.does('grep', 'CapEff', `/proc/${await property(second, 'MainPID')}/status`),
    `CapEff:\t${'0'.repeat(16)}`,
  )
  const asks = (user: string) => second.run('runuser', '-u', user, '--', 'python3', '-c', ASKS_HELPER)
  same((await asks('undernet')).stdout.trim(), '13 13 13 0')
  same((await asks('nobody')).stderr.includes('PermissionError'), true)
  same((await second.does('resolvectl', 'dns', 'undernet-dns')).endsWith(' 127.0.0.1:454'), true)
  same((await second.does('agent', 'dns-conf', 'dnsmasq')).includes('server=/home.internal/127.0.0.1#454'), true)
  same(
    (await second.does('dig', '+short', '+tcp', '-p454', '@127.0.0.1', 'web.home.internal')).startsWith('127.'),
    true,
  )
  same(
    (await second.run('runuser', '-u', 'nobody', '--', ...BROUGHT.slice(0, 1), '-e', SHARES)).stderr.includes('EACCES'),
    true,
  )
  await second.does('sh', '-c', 'seq -f a%g.internal 500 >/run/undernet/dns-zones && systemctl restart undernet-dns')
  same((await second.does('resolvectl', 'domain', 'undernet-dns')).includes('~a1.internal'), true)
  await second.does('systemctl', 'stop', 'undernet.socket')
  same((await second.run('systemctl', 'is-active', 'undernet-resolver.socket')).stdout.trim(), 'inactive')
  await second.powerOff()
  await second.boot()
  await until(async () => (await page().catch(() => '')) === 'web', {
    what: 'the name answers after a reboot',
    ms: SOON_MS_MAX,
    everyMs: POLL_MS,
  })
  same((await second.does('dig', '+short', '-p', '7453', '@127.0.0.1', 'web.home.internal')).startsWith('127.'), true)
  const helper = () => second.does('systemctl', 'show', '-P', 'ActiveState', 'undernet-low-ports.service')
  await until(async () => (await helper()) === 'inactive', {
    what: 'the idle helper exits',
    ms: SOON_MS_MAX,
    everyMs: 1_000,
  })
  // Both helpers start while /tmp is full.
  await second.does('systemctl', 'stop', 'undernet-dns-filter.service')
  await second.does('mount', '-t', 'tmpfs', '-o', 'nr_inodes=1', 'full', '/tmp')
  same((await asks('undernet')).stdout.trim(), '13 13 13 0')
  same((await second.does('dig', '+short', '-p454', '@127.0.0.1', 'web.home.internal')).startsWith('127.'), true)
  await second.does('umount', '/tmp')
  const filter = await second.does('systemctl', 'show', '-P', 'MainPID', 'undernet-dns-filter.service')
  same(await second.does('stat', '-c', '%U', `/proc/${filter}`), 'undernet-dns')
  const judged = await second.does('systemd-analyze', 'security', '--no-pager', 'undernet-low-ports.service')
  return /Overall exposure.*: [\d.]+/.exec(judged)?.[0] ?? ''
}

async function containers({ second }: Machines): Promise<string> {
  const atTerminal = async (answer: string) =>
    await second.does('sh', '-c', `(sleep 2; echo ${answer}) | script -qec 'agent install' /dev/null`)
  await atTerminal('n')
  await second.does('test', '!', '-e', '/etc/containers/registries.conf.d/undernet.conf')
  const said = await atTerminal('y')
  if (!/\+ location = "127.0.0.1:7478"[\s\S]*Continue\?/.test(said)) throw new Error(said)
  const conf = await second.does('cat', '/etc/containers/registries.conf.d/undernet.conf')
  if (!conf.includes('location = "127.0.0.1:7478"')) throw new Error(conf)
  const again = await second.does('agent', 'install')
  if (!again.includes('Nothing to change')) throw new Error(again)
  await second.does('agent', 'uninstall', '--containers')
  await second.does('test', '!', '-e', '/etc/containers/registries.conf.d/undernet.conf')
  return /Images.*\?/.exec(said)?.[0] ?? ''
}

async function upgrade({ first }: Machines, known: Known): Promise<string> {
  const before = await property(first, 'MainPID')
  await first.does('sh', '-c', 'cp -r /mnt/program /root/newer && echo "// newer" >>/root/newer/dist/main.js')
  // An intruder leaves too little room for the reload that a changed unit needs.
  const fill = 'fallocate -l $(($(df --output=avail /run | tail -1) - 8000))K /run/undernet/junk'
  await first.does('sh', '-ec', `touch /etc/systemd/system/${UNIT}; mount -o remount,size=200M /run; ${fill}`)
  same((await first.run('systemctl', 'daemon-reload')).code, 1)
  const said = await first.does('/root/newer/bin/node', '/root/newer/dist/main.js', 'install')
  same(await property(first, 'NeedDaemonReload'), 'no')
  if (before === (await property(first, 'MainPID'))) throw new Error(`it is not started anew:\n${said}`)
  same((await first.does('ls', '/usr/local/lib/undernet')).split('\n').length, 2)
  same((await statusOf(first)).peerId, known.peerId)
  await first.does('rm', '-r', '/root/newer')
  return said.split('\n')[1] ?? ''
}

async function uninstall({ first, second }: Machines, known: Known): Promise<string> {
  await second.does('sh', '-c', 'echo "cores = 1" >>/etc/nix/nix.conf')
  await second.does('sh', '-c', 'agent dns-conf dnsmasq | install -Dm644 /dev/stdin /etc/dnsmasq.d/undernet.conf')
  same((await second.does('sh', '-c', 'agent uninstall 2>&1')).includes('undernet.conf may still point'), true)
  same(await second.does('cat', '/etc/nix/nix.conf'), 'max-jobs = 2\ncores = 1')
  const said = await first.does('agent', 'uninstall')
  // It has a line more since.
  if (!said.includes('left     /etc/undernet/agent.toml (modified since installation)')) throw new Error(said)
  await first.does('test', '-e', '/var/lib/undernet/node.key')
  same((await first.run('systemctl', 'status', UNIT)).code, 4)
  await first.does(...BROUGHT, 'install')
  same((await statusOf(first)).peerId, known.peerId)
  return said.split('\n').at(-2) ?? ''
}

async function purge({ first }: Machines, known: Known): Promise<string> {
  await first.does('agent', 'uninstall', '--purge', '--yes')
  await first.does('rm', '-r', '/root/large', '/root/tool', '/etc/credstore')
  // Nix makes its own.
  await first.does('sh', '-c', 'rm -rf /nix/store/*-tool /nix/var /root/.nix* /etc/nix')
  return await nothingLeft(first, known)
}

async function nothingLeft(machine: Machine, known: Known): Promise<string> {
  same(await machine.does('cat', ...ACCOUNTS), known.accounts)
  const paths = machine.writtenPaths().filter((path) => !(known.paths.includes(path) || OF_THE_SYSTEM.test(path)))
  const left = paths.filter((path) => !machine.isDirectoryOfRoot(path) && !/^\/(nix|home)(\/|$)/.test(path))
  if (left.length > 0) throw new Error(`left behind: ${left.join(' ')}`)
  return `${paths.length} paths looked at`
}

async function property(machine: Machine, name: string): Promise<string> {
  return await machine.does('systemctl', 'show', '-P', name, UNIT)
}

async function statusOf(machine: Machine): Promise<Status> {
  return await machine.asks<Status>('status')
}

function same(seen: unknown, expected: unknown): void {
  const [a, b] = [JSON.stringify(seen), JSON.stringify(expected)]
  if (a !== b) throw new Error(`${a} where ${b} was expected`)
}

const shared = mkdtempSync(join(tmpdir(), 'undernet-install-'))
function writeShared(name: string, text: string): void {
  writeFileSync(join(shared, name), text, { mode: 0o600 })
}

const startedMs = performance.now()
const seconds = (ms: number) => `${(ms / 1_000).toFixed(1).padStart(6)} s`
const print = (line: string) => process.stdout.write(`${line}\n`)
const tooLong = setTimeout(() => {
  print(styleText('red', `not over after ${MS_MAX / 60_000} minutes`))
  process.exit(1)
}, MS_MAX)

try {
  await using stack = new AsyncDisposableStack()
  stack.defer(() => rmSync(shared, { recursive: true, force: true }))
  await bundle(dirname(BUNDLE))
  const program = runningProgram(BUNDLE)
  copyProgram(program, new Root(shared), '/program')
  // For users who are nobody, too.
  chmodSync(shared, 0o755)
  const root = await machineRoot(print)
  const hosts = stack.use(makeHosts(2))
  // A machine that can run containers has cgroup v2.
  const start = (name: string, nth: number) =>
    Machine.start({ name, root, namespace: hosts.namespace(nth), shared, runsContainers: nth === 1 })
  const first = stack.use(await start('first', 0))
  const second = stack.use(await start('second', 1))
  const known: Known = { paths: [], accounts: '', peerId: '' }
  for (const [what, does] of STEPS) {
    const stepMs = performance.now()
    const remark = await does({ first, second }, known).catch((error: unknown) => {
      print(`${seconds(performance.now() - stepMs)}  ${styleText('red', 'failed')}  ${what}`)
      throw error
    })
    print(
      `${seconds(performance.now() - stepMs)}  ${styleText('green', 'ok    ')}  ${what}${remark ? ` (${remark})` : ''}`,
    )
  }
} catch (error) {
  print(error instanceof Error ? error.message : String(error))
  process.exitCode = 1
}
print(`${seconds(performance.now() - startedMs)}  in all`)
clearTimeout(tooLong)
process.exit()

/** Members of `home` in network namespaces, each with an agent that has no privileges and a real helper for the VPN. */
import { type ChildProcess, execFileSync, spawn } from 'node:child_process'
import { once } from 'node:events'
import { appendFileSync, chmodSync, chownSync, mkdirSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import type { PeerView, VpnStatus } from '../../agent/features/vpn/schemas.ts'
import { RUN_USER } from '../../agent/linux/run-user.ts'
import { connectNet } from '../../agent/system/helpers/vpn/client.ts'
import { allSee, invite, joinWith, Lab } from '../cluster/members.ts'
import { type Outcome, type RealAgent, run, until } from '../support/agents.ts'
import { PODMAN_UID, type TestPodman } from '../support/podman.ts'
import { soon } from '../support/waiting.ts'

const AGENT_UID = 65_533
const DNS_PORT = 7453
/** Greets with its name and the client's address, and then sends a dot ten times a second, besides an echo. */
const SERVER = `for (const port of process.argv.slice(2)) net.createServer((socket) => {
  const timer = setInterval(() => socket.write('.'), 100)
  socket.pipe(socket).on('error', () => {}).on('close', () => clearInterval(timer)).write(process.argv[1] + ' ' + socket.remoteAddress.replace('::ffff:', '') + '\\n')
}).listen(Number(port), () => console.log('ready'))`
const ECHO_CLIENT = `const socket = net.connect(Number(process.argv[2]), process.argv[1])
socket.on('data', (bytes) => bytes.includes('!') && process.exit()).on('close', () => process.exit(1))
socket.write('!'.padStart(500_000))`

export type VpnLab<Name extends string> = Awaited<ReturnType<typeof openVpnLab<Name>>>

/** `namespaces` has each member's. The first manages the network, and all must be able to reach it. `engines` has those that run apps. */
export async function openVpnLab<Name extends string>(
  namespaces: Record<Name, string>,
  engines: Partial<Record<Name, TestPodman>> = {},
) {
  await using stack = new AsyncDisposableStack()
  const names = Object.keys(namespaces) as Name[]
  const lab = stack.use(await Lab.open())
  // access(2) ignores the capability that lets the agents in.
  chmodSync(lab.path('.'), 0o711)
  const used = new Set<string>(Object.values(namespaces))
  // wireguard-go outlives its helper.
  stack.defer(() => used.forEach(killAllIn))
  const pathOf = (name: Name, file: string) => join(lab.path(name), file)

  /** With a /run/wireguard of its own, where wireguard-go puts its socket. */
  function start(namespace: string, ...command: string[]): ChildProcess {
    used.add(namespace)
    const directory = lab.path(`wireguard-${namespace}`)
    mkdirSync(directory, { recursive: true })
    const script = 'mkdir -p /run/wireguard && mount --bind "$0" /run/wireguard && exec "$@"'
    const words = [
      'netns',
      'exec',
      namespace,
      'setpriv',
      '--pdeathsig',
      'KILL',
      'sh',
      '-c',
      script,
      directory,
      ...command,
    ]
    return spawn('ip', words, { stdio: ['ignore', 'pipe', 'inherit'] })
  }

  const helpers = {} as Record<Name, ChildProcess>
  async function startHelper(name: Name): Promise<void> {
    const socket = pathOf(name, 'net.sock')
    mkdirSync(lab.path(name), { recursive: true })
    // The helper takes the socket's owner for the agent's user.
    await run('rm', ['-f', socket])
    writeFileSync(socket, '')
    chownSync(socket, AGENT_UID, 0)
    const words = ['serve-vpn', lab.path(name), lab.path(name), pathOf(name, 'vpn.allow'), socket]
    // It looks up Podman's user by name.
    writeFileSync(pathOf(name, 'passwd'), `${RUN_USER}:x:${PODMAN_UID}:${PODMAN_UID}::/:/bin/false\n`)
    writeFileSync(pathOf(name, 'subuid'), `${RUN_USER}:2000000:65536\n`)
    const binding = 'mount --bind "$0/passwd" /etc/passwd && mount --bind "$0/subuid" /etc/subuid && exec "$@"'
    const withUser = ['sh', '-c', binding, lab.path(name)]
    helpers[name] = start(namespaces[name], ...(engines[name] ? withUser : []), ...lab.command, ...words)
    const answers = () =>
      connectNet(socket, soon())
        .status()
        .catch(() => undefined)
    await until(answers, { what: `the helper of ${name} answers` })
    // As systemd does. The helper has replaced the file.
    chownSync(socket, AGENT_UID, 0)
  }

  const started = names.map(async (name) => {
    await startHelper(name)
    const state = pathOf(name, 'agent')
    mkdirSync(state, { mode: 0o700 })
    chownSync(state, AGENT_UID, 0)
    const podman = engines[name]?.flags ?? ['--podman', 'off']
    const flags = ['--no-open', ...podman, '--log-level', 'debug', '--vpn-helper', pathOf(name, 'net.sock')]
    const listen = ['/ip4/0.0.0.0/tcp/7477', '/ip4/0.0.0.0/udp/7477/quic-v1']
    const own = { namespace: namespaces[name], uid: AGENT_UID, loopback: { dns: `127.0.0.1:${DNS_PORT}` } }
    return [name, await lab.start({ name, state, flags, listen, logLinesMax: 2_000, ...own })] as const
  })
  const agents = Object.fromEntries(await Promise.all(started)) as Record<Name, RealAgent>
  const [first, ...others] = Object.values<RealAgent>(agents) as [RealAgent, ...RealAgent[]]
  await first.json('network', 'create', 'home', '--as', first.name)
  const token = await invite(first, '--uses', String(others.length))
  await Promise.all(others.map((one) => joinWith(one, token, '--as', one.name)))
  await allSee([first, ...others], names)
  const owned = stack.move()

  const namespaceOf = (where: string) => namespaces[where as Name] ?? where
  /** `where` is a member or a namespace. */
  const shell = (where: string, script: string): Promise<Outcome> =>
    run('ip', ['netns', 'exec', namespaceOf(where), 'bash', '-c', script])
  const status = (name: Name) => agents[name].client.get<VpnStatus>('vpn')
  const peer = async (on: Name, name: Name) => (await status(on)).networks[0]?.peers.find((one) => one.name === name)
  const logs = () => names.flatMap((name) => agents[name].log.filter((line) => line.includes('"vpn.')).slice(-5))

  return {
    lab,
    agents,
    helpers,
    startHelper,
    shell,
    status,
    /** Like `shell`, for programs that need wireguard-go's socket. */
    async output(where: string, script: string): Promise<string> {
      const child = start(namespaceOf(where), 'bash', '-c', script)
      const [chunks] = await Promise.all([child.stdout?.toArray(), once(child, 'exit')])
      return Buffer.concat(chunks ?? []).toString()
    },
    /** From now on, a member's WireGuard exchanges nothing with this address. It also forwards nothing, as with Docker. */
    async block(name: Name, address: string): Promise<void> {
      const rules = `table ip blocked {
        chain arriving { type filter hook input priority 0; ip saddr ${address} udp dport 7480 drop; }
        chain leaving { type filter hook output priority 0; ip daddr ${address} udp sport 7480 drop; }
        chain forwarded { type filter hook forward priority 0; policy drop; }
      }`
      await shell(name, `echo '${rules}' | nft -f -`)
    },
    /** Of TCP, in Mbit/s, by iperf3. */
    async throughput(from: Name, to: Name, address: string, seconds = 2): Promise<number> {
      const server = start(namespaces[to], 'iperf3', '--server', '--one-off', '--forceflush')
      const ended = once(server, 'exit')
      await once(server.stdout as NonNullable<typeof server.stdout>, 'data')
      const { stdout } = await shell(from, `iperf3 --client ${address} --time ${seconds} --json`)
      const { error, end } = JSON.parse(stdout) as {
        error?: string
        end: { sum_received: { bits_per_second: number } }
      }
      if (error !== undefined) throw new Error(`iperf3: ${error}`)
      await ended
      return end.sum_received.bits_per_second / 1e6
    },
    socketOf: (name: Name) => pathOf(name, 'net.sock'),
    up: (...some: Name[]) =>
      Promise.all((some.length > 0 ? some : names).map((one) => agents[one].client.post('vpn', {}))),
    /** As root does. */
    allow: (name: Name, line: string) => appendFileSync(pathOf(name, 'vpn.allow'), `${line}\n`),
    async addressOf(name: Name): Promise<{ address: string; ipv4: string }> {
      return await until(async () => (await status(name)).networks[0], { what: `${name} is in the VPN` })
    },
    async resolve(on: Name, name: string, type: string): Promise<string> {
      return (await shell(on, `dig +short -p ${DNS_PORT} @127.0.0.1 ${name} ${type}`)).stdout.trim()
    },
    /** Resolves once both ends report such a path. */
    async whenPath(from: Name, to: Name, condition: PeerView['path'] | ((peer: PeerView) => boolean)) {
      let seen: (PeerView | undefined)[] = []
      const fits = (one: PeerView | undefined) =>
        one !== undefined && (typeof condition === 'string' ? one.path === condition : condition(one))
      const both = async () => {
        seen = await Promise.all([peer(from, to), peer(to, from)])
        return seen.every(fits) && seen[0]
      }
      const what = () => `${from} to ${to} is ${String(condition)}: ${JSON.stringify(seen)}\n${logs().join('\n')}`
      return await until(both, { what, everyMs: 200 })
    },
    async pings(from: string, address: string, flags = ''): Promise<boolean> {
      return (await shell(from, `ping -c 1 -W 1 ${flags} ${address}`)).code === 0
    },
    /** Starts SERVER. */
    async serve(where: string, name: string, ...ports: number[]): Promise<void> {
      const { stdout } = start(namespaceOf(where), process.execPath, '-e', SERVER, name, ...ports.map(String))
      await once(stdout as NonNullable<typeof stdout>, 'data')
    },
    /** What SERVER says, or else the error: `Permission denied`, or `timeout`. */
    async greeting(from: string, address: string, port: number): Promise<string> {
      const { stdout, stderr } = await shell(from, `timeout 2 bash -c 'head -1 </dev/tcp/${address}/${port}'`)
      return stdout.trim() || (stderr.trim().split(': ').at(-1) ?? '') || 'timeout'
    },
    /** Whether SERVER returns a few hundred full packets within ten seconds. */
    async echoes(from: string, address: string, port: number): Promise<boolean> {
      const words = ['netns', 'exec', namespaceOf(from), 'timeout', '10', process.execPath, '-e', ECHO_CLIENT]
      return (await run('ip', [...words, address, String(port)])).code === 0
    },
    /** Stays connected to SERVER. */
    watch(from: string, address: string, port: number) {
      const child = start(namespaceOf(from), 'bash', '-c', `exec cat </dev/tcp/${address}/${port}`)
      const watching = {
        dots: 0,
        lastMs: performance.now(),
        longestGapMs: 0,
        /** Resolves when more has arrived than can have been under way. */
        async goesOn(): Promise<void> {
          const before = watching.dots
          const unless = () => child.exitCode !== null && 'the connection has ended'
          await until(() => watching.dots > before + 5, { what: () => `data arrives\n${logs().join('\n')}`, unless })
        },
        [Symbol.dispose]: () => void child.kill(),
      }
      child.stdout?.on('data', () => {
        if (watching.dots++ > 0)
          watching.longestGapMs = Math.max(watching.longestGapMs, performance.now() - watching.lastMs)
        watching.lastMs = performance.now()
      })
      return watching
    },
    /** Everything of a machine's network that the VPN might change. */
    async networkOf(name: Name): Promise<string> {
      const lists =
        'ip -brief link; ip rule; ip -6 rule; nft list ruleset; ip route show table 30062; ip -6 route show table 30062'
      return (await shell(name, `${lists}; grep . /proc/sys/net/ipv4/conf/*/forwarding`)).stdout
    },
    [Symbol.asyncDispose]: () => owned.disposeAsync(),
  }
}

/** The namespace belongs to the lab, and so does every process in it. */
function killAllIn(namespace: string): void {
  for (const pid of execFileSync('ip', ['netns', 'pids', namespace]).toString().split('\n').filter(Boolean))
    try {
      process.kill(Number(pid), 'SIGKILL')
    } catch {
      // It has just ended.
    }
}

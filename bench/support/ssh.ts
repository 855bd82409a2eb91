/** A server and clients of OpenSSH with keys of their own, for as long as they are in use. */
import { type ChildProcess, execFileSync, spawn } from 'node:child_process'
import { chmodSync, chownSync, existsSync, mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir, userInfo } from 'node:os'
import { join } from 'node:path'
import { freePort, until } from '../../test/support/agents.ts'
import { answers, type LanHost } from './lan.ts'

const SSHD = process.env.SSHD ?? '/usr/sbin/sshd'
const SSH = '/usr/bin/ssh'
const NOBODY = 65_534
const START_MS_MAX = 10_000

type Place = { near: LanHost; far: LanHost }

export class SshServer implements Disposable {
  /** `ssh` with its options. The address follows. */
  readonly client: readonly string[]
  readonly address: string
  readonly process: ChildProcess
  readonly #directory: string

  private constructor(client: readonly string[], address: string, process: ChildProcess, directory: string) {
    this.client = client
    this.address = address
    this.process = process
    this.#directory = directory
  }

  /**
   * On a host, or else on loopback. Undefined where OpenSSH is not installed. Under root it runs as nobody, who has no
   * shell, unless it `runsCommands`.
   */
  static async start(place: Place | undefined, { runsCommands = false } = {}): Promise<SshServer | undefined> {
    if (!existsSync(SSHD) || !existsSync(SSH)) return undefined
    const directory = mkdtempSync(join(tmpdir(), 'undernet-ssh-'))
    const file = (name: string) => join(directory, name)
    for (const key of ['host', 'user']) execFileSync('ssh-keygen', ['-q', '-t', 'ed25519', '-N', '', '-f', file(key)])
    writeFileSync(file('authorized'), readFileSync(file('user.pub')))
    const isRoot = userInfo().uid === 0
    const isNobody = isRoot && !runsCommands
    if (isNobody) {
      chmodSync(directory, 0o755)
      for (const name of ['host', 'authorized']) chownSync(file(name), NOBODY, NOBODY)
    } else if (isRoot) mkdirSync('/run/sshd', { recursive: true })
    const port = await freePort()
    const address = place?.far.address ?? '127.0.0.1'
    const config = [
      `Port ${port}`,
      `ListenAddress ${address}`,
      `HostKey ${file('host')}`,
      `AuthorizedKeysFile ${file('authorized')}`,
      'KbdInteractiveAuthentication no',
      'PasswordAuthentication no',
      'StrictModes no',
      // Without it an account that has no password counts as locked.
      'UsePAM yes',
      'PidFile none',
    ]
    writeFileSync(file('config'), `${config.join('\n')}\n`)
    const as = isNobody ? ['setpriv', `--reuid=${NOBODY}`, `--regid=${NOBODY}`, '--clear-groups'] : []
    const child = spawnWithin(place?.far, [...as, SSHD, '-D', '-f', file('config')])
    await until(() => answers(place?.near, address, port), { what: 'sshd listens', ms: START_MS_MAX })
    const user = isNobody ? 'nobody' : userInfo().username
    const options = ['StrictHostKeyChecking=no', `UserKnownHostsFile=${file('known')}`, 'LogLevel=ERROR']
    const client = [SSH, '-F', 'none', '-i', file('user'), '-p', String(port), '-l', user]
    return new SshServer([...client, ...options.flatMap((one) => ['-o', one])], address, child, directory)
  }

  [Symbol.dispose](): void {
    this.process.kill()
    rmSync(this.#directory, { recursive: true, force: true })
  }
}

/** `ssh -L`. */
export class SshForward implements Disposable {
  /** Local ports, in the order of the far ones. */
  readonly ports: readonly number[]
  readonly #server: SshServer
  readonly #client: ChildProcess

  private constructor(ports: readonly number[], server: SshServer, client: ChildProcess) {
    this.ports = ports
    this.#server = server
    this.#client = client
  }

  /** As SshServer.start. */
  static async start(farPorts: readonly number[], place?: Place): Promise<SshForward | undefined> {
    const server = await SshServer.start(place)
    if (server === undefined) return undefined
    const ports = await Promise.all(farPorts.map(() => freePort()))
    const forwards = ports.flatMap((local, at) => ['-L', `127.0.0.1:${local}:127.0.0.1:${farPorts[at]}`])
    const client = spawnWithin(place?.near, [...server.client, '-N', ...forwards, server.address])
    const forward = new SshForward(ports, server, client)
    await until(() => answers(place?.near, '127.0.0.1', ports[0] ?? 0), { what: 'ssh forwards', ms: START_MS_MAX })
    return forward
  }

  /** Both sides; a server forks for each connection, and again for the user. */
  get pids(): number[] {
    return [this.#client, this.#server.process].map(({ pid }) => pid ?? 0)
  }

  [Symbol.dispose](): void {
    this.#client.kill()
    this.#server[Symbol.dispose]()
  }
}

function spawnWithin(host: LanHost | undefined, command: readonly string[]): ChildProcess {
  const [program = '', ...args] = [...(host === undefined ? [] : ['ip', 'netns', 'exec', host.namespace]), ...command]
  return spawn(program, args, { stdio: ['ignore', 'ignore', 'inherit'] })
}

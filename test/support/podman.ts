/**
 * A real rootless Podman for tests, as `agent install --run` sets one up, but without systemd and without touching the machine: its user exists
 * only in a mount namespace, and all its processes end with its PID namespace.
 */
import { type ChildProcess, spawn } from 'node:child_process'
import { once } from 'node:events'
import {
  chmodSync,
  chownSync,
  copyFileSync,
  existsSync,
  mkdirSync,
  mkdtempSync,
  readdirSync,
  readFileSync,
  rmSync,
  symlinkSync,
  writeFileSync,
} from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { CONTAINERS_CONF, LOOPBACK_HOOK, PODMAN_CONFIG } from '../../agent/features/apps/install/podman-units.ts'
import { Podman } from '../../agent/features/apps/podman/podman.ts'
import { RUN_USER } from '../../agent/linux/run-user.ts'
import { type Outcome, type RealAgent, run, until } from './agents.ts'
import { copy, imageAt } from './images.ts'

export const PODMAN_UID = 41_999
/** To Podman, a registry on another machine. It is 127.0.0.1, on any port, with plain HTTP. */
export const REGISTRY_HOST = 'registry.test'
const BUSYBOX = '/bin/busybox'

/** `$1` is the engine's directory, and `$2` the prefix of its programs, if any. The service is started again if it is killed, as its socket unit would. */
const ENTER = `set -e
mount --bind $1/passwd /etc/passwd; mount --bind $1/subuid /etc/subuid; mount --bind $1/subgid /etc/subgid
mount --bind $1/hosts /etc/hosts
mount -t tmpfs tmpfs /dev/net; mknod -m 666 /dev/net/tun c 10 200
mount -t tmpfs -o mode=1777 tmpfs /dev/shm
# Another user was first. Podman must work all the same.
echo taken >/dev/shm/libpod_rootless_lock_${PODMAN_UID}
mount -t tmpfs -o mode=700,uid=${PODMAN_UID},gid=${PODMAN_UID} tmpfs $1/run
# Podman 6 and crun refuse a machine that mixes cgroup v1 and v2.
[ -z "$2" ] || mount -t cgroup2 none /sys/fs/cgroup
mount --make-rshared /; cd $1
while :; do
  setpriv --reuid ${PODMAN_UID} --regid ${PODMAN_UID} --clear-groups env -i PATH=\${2:+$2/bin:}/usr/bin:/usr/sbin HOME=$1/home XDG_RUNTIME_DIR=$1/run \\
    CONTAINERS_CONF=$1/containers.conf CONTAINERS_STORAGE_CONF=$1/storage.conf podman system service -t 0 unix://$1/podman.sock || sleep 0.1
done`

export class TestPodman implements AsyncDisposable {
  readonly directory = mkdtempSync(join(tmpdir(), 'undernet-podman-'))
  readonly socket = join(this.directory, 'podman.sock')
  /** Where it looks for the volume driver `undernet`. */
  readonly driverSocket = join(this.directory, 'driver.sock')
  readonly api = new Podman(this.socket)
  #process: ChildProcess | undefined
  #namespace: string | undefined
  #prefix = ''
  #log = ''

  /**
   * `namespace` is the network namespace of its agent, if that has one. `firstId` is its user's first subordinate id. `prefix` has the `bin` and
   * `lib/podman` of another Podman than the machine's, so PODMAN_PREFIX runs any test on that one.
   */
  static async start(namespace?: string, firstId?: number, prefix = process.env.PODMAN_PREFIX): Promise<TestPodman> {
    const podman = new TestPodman()
    podman.#namespace = namespace
    podman.#prefix = prefix ?? ''
    const { directory } = podman
    const write = (name: string, text: string) => writeFileSync(join(directory, name), text, { mode: 0o644 })
    chmodSync(directory, 0o755)
    // Podman 5.4 uses this one, whatever storage.conf says. As the unit does, the test creates `tmp` there.
    const storage = 'home/.local/share/containers/storage'
    for (const name of ['home/.config/containers', `${storage}/tmp`, 'run', 'gateways', 'hooks'])
      mkdirSync(join(directory, name), { recursive: true })
    for (const name of ['..', '.', ...readdirSync(join(directory, 'home'), { recursive: true, encoding: 'utf8' })])
      chownSync(join(directory, 'home', name), PODMAN_UID, PODMAN_UID)
    write('hosts', `${readFileSync('/etc/hosts', 'utf8')}\n127.0.0.1 ${REGISTRY_HOST}\n`)
    write('home/.config/containers/registries.conf', `[[registry]]\nlocation = "${REGISTRY_HOST}"\ninsecure = true\n`)
    writePodmanUser(directory, firstId)
    write('hooks/loopback.json', LOOPBACK_HOOK.join('\n'))
    const installed = CONTAINERS_CONF.filter((line) => /^(?:hooks_dir|image_copy_tmp_dir|lock_type) /.test(line))
    const paths = installed.join('\n').replace(PODMAN_CONFIG, directory)
    const runtime = prefix && existsSync(`${prefix}/bin/crun`) ? `${prefix}/bin/crun` : 'runc'
    const engine = `[engine]\nruntime = "${runtime}"\ncgroup_manager = "cgroupfs"\nevents_logger = "file"\n`
    const helpers = ['bin', 'lib/podman', 'libexec/podman'].map((name) => `${prefix}/${name}`)
    const own = prefix
      ? `conmon_path = ["${prefix}/bin/conmon"]\nhelper_binaries_dir = ${JSON.stringify([...helpers, '/usr/bin'])}\n`
      : ''
    write('containers.conf', `${engine}${own}${paths}\n[engine.volume_plugins]\nundernet = "${podman.driverSocket}"\n`)
    write(
      'storage.conf',
      `[storage]\ndriver = "overlay"\ngraphroot = "${directory}/${storage}"\nrunroot = "${directory}/run/storage"\n`,
    )
    await podman.powerOn()
    return podman
  }

  /** For an agent that runs its containers here. */
  get flags(): string[] {
    return ['--podman', this.socket, '--run-sockets', join(this.directory, 'gateways')]
  }

  /** With an empty runtime directory, as after a reboot. */
  async powerOn(): Promise<void> {
    // As a slave, it sees the volumes that are mounted later.
    const namespaces = ['unshare', '--mount', '--propagation=slave', '--pid', '--fork', '--kill-child', '--mount-proc']
    const args = [
      '--pdeathsig',
      'KILL',
      ...within(this.#namespace),
      ...namespaces,
      'bash',
      '-c',
      ENTER,
      'bash',
      this.directory,
      this.#prefix,
    ]
    this.#process = spawn('setpriv', args, { stdio: ['ignore', 'ignore', 'pipe'] })
    this.#process.stderr?.on('data', (chunk: Buffer) => {
      this.#log = (this.#log + chunk.toString()).slice(-4_000)
    })
    const answers = () => this.api.call('GET', '/version').catch(() => undefined)
    await until(answers, { what: () => `Podman answers:\n${this.#log}`, ms: 60_000, everyMs: 100 })
  }

  /** Kills Podman and all its containers. */
  async powerOff(): Promise<void> {
    const child = this.#process
    this.#process = undefined
    if (child === undefined || child.exitCode !== null) return
    // Its output closes when the last process of the namespace has gone.
    child.kill('SIGKILL')
    await once(child, 'close')
  }

  /** Signals the processes of this engine's service, but not its containers. */
  signalService(signal: NodeJS.Signals): void {
    for (const pid of readdirSync('/proc').map(Number).filter(Boolean)) {
      try {
        if (readFileSync(`/proc/${pid}/cmdline`, 'utf8').endsWith(`\0unix://${this.socket}\0`))
          process.kill(pid, signal)
      } catch {
        // It has ended.
      }
    }
  }

  /** As `podman login` does. `login` is `user:password`. */
  logIn(host: string, login: string): void {
    const auths = { [host]: { auth: btoa(login) } }
    writeFileSync(join(this.directory, 'home/.config/containers/auth.json'), JSON.stringify({ auths }), { mode: 0o644 })
  }

  /** Runs the command `podman`. */
  run(...args: string[]): Promise<Outcome> {
    return run('podman', ['--url', `unix://${this.socket}`, ...args])
  }

  /** All containers but the one that keeps the logs. `Pid` counts within the engine's PID namespace. */
  async containers(): Promise<Listed[]> {
    const all = await this.api.call<Listed[]>('GET', '/containers/json', { query: { all: true } })
    return all.filter(({ Names }) => !Names[0]?.endsWith('_logs'))
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.powerOff()
    rmSync(this.directory, { recursive: true, force: true, maxRetries: 10 })
  }
}

/** Writes `passwd`, `subuid` and `subgid` with the user PODMAN_UID, to be mounted over those of the machine. */
export function writePodmanUser(directory: string, firstId = 2_000_000): void {
  const user = `${RUN_USER}:x:${PODMAN_UID}:${PODMAN_UID}::${directory}/home:/bin/false\n`
  const ids = `${RUN_USER}:${firstId}:65536\n`
  for (const [name, text] of Object.entries({
    passwd: user + readFileSync('/etc/passwd', 'utf8'),
    subuid: ids,
    subgid: ids,
  }))
    writeFileSync(join(directory, name), text, { mode: 0o644 })
}

/**
 * Pushes an image of busybox to an agent, as `home/team/app:1`. It serves /www on port 8080 and stops at once when asked; `files` are added by
 * their absolute paths.
 */
export async function pushBusybox(
  agent: RealAgent,
  reference: string,
  {
    files = {},
    config = {},
    architecture = process.arch === 'x64' ? 'amd64' : process.arch,
    namespace,
  }: ImageContents = {},
): Promise<void> {
  const directory = mkdtempSync(join(tmpdir(), 'undernet-image-'))
  try {
    const root = join(directory, 'root')
    for (const path of ['bin', 'www', 'tmp', 'etc']) mkdirSync(join(root, path), { recursive: true })
    chmodSync(join(root, 'tmp'), 0o1777)
    copyFileSync(BUSYBOX, join(root, BUSYBOX))
    for (const applet of (await run(BUSYBOX, ['--list'])).stdout.split('\n'))
      if (applet !== '' && applet !== 'busybox') symlinkSync('busybox', join(root, 'bin', applet))
    for (const [path, text] of Object.entries({ '/www/index.html': reference, ...files }))
      writeFileSync(join(root, path), text, { mode: 0o755 })
    await run('tar', ['-C', root, '-cf', join(directory, 'layer.tar'), '.'])
    const layer = (await run('sha256sum', [join(directory, 'layer.tar')])).stdout.slice(0, 64)
    const Cmd = ['sh', '-c', 'trap exit TERM; httpd -f -v -p 8080 -h /www & wait']
    const rootfs = { type: 'layers', diff_ids: [`sha256:${layer}`] }
    const image = { architecture, os: 'linux', rootfs, history: [{}], config: { Cmd, Env: ['PATH=/bin'], ...config } }
    writeFileSync(join(directory, 'config.json'), JSON.stringify(image))
    writeFileSync(join(directory, 'manifest.json'), JSON.stringify([{ Config: 'config.json', Layers: ['layer.tar'] }]))
    await run('tar', [
      '-C',
      directory,
      '-cf',
      join(directory, 'image.tar'),
      'layer.tar',
      'config.json',
      'manifest.json',
    ])
    const { url } = await agent.client.get<{ url: string }>('oci-conf/podman')
    const [from, to] = [`docker-archive:${join(directory, 'image.tar')}`, imageAt(url, reference)]
    if (namespace === undefined) return await copy(from, to)
    const skopeo = ['skopeo', '--insecure-policy', 'copy', '--dest-tls-verify=false', from, to]
    const { code, stderr } = await run('ip', ['netns', 'exec', namespace, ...skopeo])
    if (code !== 0) throw new Error(`skopeo copy: ${stderr}`)
  } finally {
    rmSync(directory, { recursive: true, force: true })
  }
}

/** Unlike `ip netns exec`, this leaves /sys and its cgroups as they are. */
function within(namespace: string | undefined): string[] {
  return namespace === undefined ? [] : ['nsenter', `--net=/run/netns/${namespace}`]
}

type Listed = { Names: string[]; State: string; Pid: number }
type ImageContents = {
  files?: Record<string, string>
  config?: object
  architecture?: string
  /** The agent's network namespace. */
  namespace?: string
}

/**
 * What `agent doctor` says about running containers. The agent does the checks, because only its user can reach Podman. Each repair is the first
 * command in backticks; `npm run soak -- run` types them on a machine that boots.
 */

import { accessSync, constants, existsSync, globSync, readFileSync } from 'node:fs'
import { withTimeout } from '../../base/abort.ts'
import { findUser } from '../../linux/account-files.ts'
import { RUN_HOME, RUN_USER } from '../../linux/run-user.ts'
import { packageAdvice } from '../../system/install/machine.ts'
import type { Check } from '../../tools/api/schemas.ts'
import { isService } from '../../tools/config/paths.ts'
import { type GpuMachine, gpuDevices, unreadableGpuFiles } from './host/gpu.ts'
import { unlockAdvice } from './host/locked.ts'
import { ID_FILES, missingIds, missingPackages, sharedId } from './install/podman-needs.ts'
import { GATEWAY_SOCKETS, LINGER_FILE, PODMAN_CONFIG, PODMAN_SOCKET, PODMAN_UNIT } from './install/podman-units.ts'
import { type Info, isSupported, type Podman } from './podman/podman.ts'

/** Podman needs a second or two to start on a small machine. */
const ANSWER_MS_MAX = 15_000
const CONTROLLERS = ['cpu', 'memory', 'pids']
const OWN_PODMAN =
  'To let it use your own Podman, run `systemctl --user enable --now podman.socket`, set `podman` in the configuration to the path that `systemctl --user status podman.socket` shows, and restart the agent.'

type RunMachine = Pick<GpuMachine, 'list'> & {
  /** Whether the agent is the system service. */
  isService: boolean
  exists: (path: string) => boolean
  isWritable(path: string): boolean
  /** Empty if the file is missing. */
  read(path: string): string
}

type Engine = Pick<Podman, 'socket' | 'call'>
/** The Podman of `agent install --run`, or of the NixOS module. */
type Setup = { uid: string; repair: string }

const thisMachine: RunMachine = {
  isService: isService(process.env),
  list: globSync,
  exists: existsSync,
  isWritable: (path) => orElse(() => accessSync(path, constants.W_OK) === undefined, false),
  read: (path) => orElse(() => readFileSync(path, 'latin1'), ''),
}

/** Empty if running containers is turned off. */
export async function checkRunning(podman: Engine, signal: AbortSignal, machine = thisMachine): Promise<Check[]> {
  if (podman.socket === undefined) return []
  const isNixos = machine.exists('/etc/NIXOS')
  const repair = isNixos
    ? 'Set services.undernet.run.enable = true, and rebuild the system.'
    : 'Run `sudo agent install --run`.'
  let setup: Setup | undefined
  if (podman.socket === PODMAN_SOCKET) {
    if (!machine.isService || !machine.exists(`/etc/systemd/user/${PODMAN_UNIT}.socket`)) {
      const next = machine.isService ? repair : OWN_PODMAN
      return [finding('optional', 'not-configured', 'this agent is not set up to run containers', next)]
    }
    const uid = String(findUser(RUN_USER, machine.read('/etc/passwd'))?.uid ?? '')
    setup = { uid, repair }
  }
  const info = await podman
    .call<Info>('GET', '/info', { signal: withTimeout(ANSWER_MS_MAX, signal) })
    .catch((error: Error) => error)
  const version = info instanceof Error ? undefined : info.version.Version
  const found = setup === undefined ? [] : checkSetup(setup, machine, version)
  // These explain most of what Podman would report.
  if (found.some(({ state }) => state === 'failed')) return found
  if (info instanceof Error) return [...found, checkSilence(podman.socket, info, setup)]
  found.push(...checkEngine(info, machine, setup))
  const ok: Check = { id: 'run', name: 'run', state: 'ok', message: `rootless Podman ${version} runs containers` }
  return found.some(({ state }) => state !== 'optional') ? found : [ok, ...found]
}

function checkSetup({ repair }: Setup, machine: RunMachine, version: string | undefined): Check[] {
  const found: Check[] = []
  const missing = machine.exists('/etc/NIXOS') ? [] : missingPackages(machine.exists, version)
  if (missing.length > 0) {
    const message = `running containers needs these packages: ${missing.join(', ')}`
    found.push(finding('failed', 'packages-missing', message, packageAdvice(missing, machine.exists)))
  }
  for (const file of ID_FILES)
    if (missingIds(machine.read(file)) !== undefined)
      return [...found, finding('failed', 'ids-missing', `${RUN_USER} lacks subordinate ids in ${file}`, repair)]
  for (const [file, accounts] of [
    ['/etc/subuid', '/etc/passwd'],
    ['/etc/subgid', '/etc/group'],
  ] as const) {
    const id = sharedId(
      machine.read(file),
      machine.read(accounts),
      findUser(RUN_USER, machine.read('/etc/passwd'))?.uid,
    )
    if (id === undefined) continue
    const message = `containers can act as the account with the id ${id} in ${accounts}: ${RUN_USER} has it in ${file}`
    const next = `Give that account an id outside the ranges in ${file}, with \`usermod\` or \`groupmod\`.`
    found.push(finding('warning', 'ids-shared', message, next))
  }
  if (!machine.exists(LINGER_FILE))
    found.push(
      finding(
        'warning',
        'linger-missing',
        `containers will not start after a reboot: linger is off for ${RUN_USER}`,
        repair,
      ),
    )
  if (!machine.isWritable(GATEWAY_SOCKETS)) {
    const message = `containers cannot use services: the agent cannot write to ${GATEWAY_SOCKETS}`
    const next = machine.exists('/etc/NIXOS')
      ? repair
      : 'Run `sudo agent install --run && sudo systemctl restart undernet`.'
    found.push(finding('warning', 'gateways-unwritable', message, next))
  }
  return found
}

function checkSilence(socket: string, error: Error, setup: Setup | undefined): Check {
  const { code = '' } = (error.cause ?? {}) as NodeJS.ErrnoException
  if (setup === undefined) {
    const next = 'Start that Podman, or correct `podman` in the configuration and restart the agent.'
    return finding('failed', 'podman-stopped', `Podman does not answer on ${socket} (${code || error.message})`, next)
  }
  if (['ENOENT', 'ECONNREFUSED', 'EACCES'].includes(code))
    return finding('failed', 'podman-stopped', `Podman is not listening on ${socket} (${code})`, setup.repair)
  const why = error.name === 'TimeoutError' ? `it does not answer within ${ANSWER_MS_MAX / 1_000} s` : error.message
  const next = `First ${unlockAdvice({ socket })}, which leaves containers running. If that does not help, run ${restart(setup)}, or see \`sudo journalctl -e _UID=${setup.uid}\`.`
  return finding('failed', 'podman-failing', `Podman is not working: ${why}`, next)
}

function checkEngine(info: Info, machine: RunMachine, setup: Setup | undefined): Check[] {
  const { host, store, version } = info
  if (!isSupported(version.Version))
    return [finding('failed', 'podman-old', `Podman ${version.Version} is too old`, 'Install Podman 4.3 or later.')]
  if (!host.security.rootless) {
    const message = 'the configured Podman runs as root: whoever controls the agent’s user can take over the machine'
    const next =
      'Close its socket to that user, remove `podman` from the configuration, and run `sudo agent install --run`.'
    return [finding('failed', 'podman-rootful', message, next)]
  }
  const found = checkControllers(info, machine, setup)
  const unreadable = unreadableGpuFiles(version.Version, machine)
  if (unreadable.length > 0 && gpuDevices(version.Version, machine).length === 0) {
    const message = `apps get no GPU: Podman ${version.Version} cannot read ${unreadable.join(', ')}`
    const next = `Run \`sudo nvidia-ctk cdi generate --feature-flag no-additional-gids-for-device-nodes --output /etc/cdi/nvidia.yaml\`, or install Podman 5.1 or later.`
    found.push(finding('warning', 'gpu-unreadable', message, next))
  }
  if (setup === undefined) return found
  if ((host.idMappings.uidmap?.length ?? 0) < 2) {
    const message = 'Podman started before its user had subordinate ids'
    found.push(finding('failed', 'ids-unused', message, `Run ${restart(setup)}.`))
  }
  if (!store.runRoot.startsWith(`/run/user/${setup.uid}/`)) {
    const message = `Podman first ran outside its session, and still keeps its runtime files in ${store.runRoot}`
    const next = `Run \`sudo agent uninstall --run --purge && sudo agent install --run\`. That deletes all volumes, so first copy what you need from ${RUN_HOME}/.local/share/containers/storage/volumes.`
    found.push(finding('warning', 'runtime-moved', message, next))
  }
  const file = `${PODMAN_CONFIG}/containers.conf`
  const changed = [
    ['log_driver', host.logDriver, 'k8s-file'],
    ['events_logger', host.eventLogger, 'file'],
    ['network_backend', host.networkBackend, 'netavark'],
  ].flatMap(([key, value, wanted]) => (value === wanted ? [] : `${key} is "${value}" instead of "${wanted}"`))
  if (changed.length > 0) {
    const next = `Run \`sudo rm -f ${file} && sudo agent install --run\`, or correct that file.`
    found.push(finding('warning', 'settings-changed', `Podman’s ${changed.join(', and its ')}`, next))
  }
  return found
}

function checkControllers({ host }: Info, machine: RunMachine, setup: Setup | undefined): Check[] {
  if (host.cgroupVersion !== 'v2') {
    const next = 'Add systemd.unified_cgroup_hierarchy=1 to the kernel’s command line, and reboot.'
    return [finding('optional', 'cgroup-v1', '--memory and --cpu need cgroup v2, and this machine uses v1', next)]
  }
  const missing = CONTROLLERS.filter((name) => !host.cgroupControllers?.includes(name))
  if (missing.length === 0) return []
  const message = `containers cannot be limited: Podman lacks the cgroup controllers ${missing.join(', ')}`
  const offered = machine.read('/sys/fs/cgroup/cgroup.controllers').split(/\s+/)
  if (!missing.some((name) => offered.includes(name))) {
    const memory = 'On a Raspberry Pi, add cgroup_enable=memory to /boot/firmware/cmdline.txt, and reboot.'
    const pids = `Containers start only with pids_limit = 0 under [containers] in /etc/containers/containers.conf.`
    const next = `The kernel does not offer them. ${missing.includes('pids') ? pids : memory}`
    return [finding('optional', 'controllers-absent', message, next)]
  }
  const next =
    setup === undefined || machine.exists('/etc/NIXOS')
      ? `Set Delegate=${CONTROLLERS.join(' ')} for user@.service, and reboot.`
      : `Run \`sudo agent install --run && sudo systemctl restart user@${setup.uid}\`, which restarts all containers.`
  return [finding('warning', 'controllers-undelegated', message, next)]
}

function orElse<T>(get: () => T, otherwise: T): T {
  try {
    return get()
  } catch {
    return otherwise
  }
}

function restart({ uid }: Setup): string {
  return `\`sudo systemctl restart user@${uid}\`, which restarts all containers`
}

function finding(state: Check['state'], problem: string, message: string, next: string): Check {
  return { id: `run.${problem}`, name: 'run', state, message, next }
}

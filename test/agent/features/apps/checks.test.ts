/** What `agent doctor` says about Podman. `npm run soak -- run` causes most of these faults for real, and types the repairs. */
import { describe, expect, it } from 'vitest'
import { checkRunning } from '../../../../agent/features/apps/checks.ts'
import { PODMAN_SOCKET } from '../../../../agent/features/apps/install/podman-units.ts'
import { type Info, Podman } from '../../../../agent/features/apps/podman/podman.ts'

const FILES: Record<string, string> = {
  '/etc/passwd': 'root:x:0:0::/:\nundernet-run:x:985:985::/var/lib/undernet-run:\n',
  '/etc/subuid': 'undernet-run:100000:65536\n',
  '/etc/subgid': 'undernet-run:100000:65536\n',
  '/sys/fs/cgroup/cgroup.controllers': 'cpu io memory pids\n',
}
const HOST: Info['host'] = {
  arch: 'amd64',
  cgroupVersion: 'v2',
  cgroupControllers: ['cpu', 'memory', 'pids'],
  security: { rootless: true },
  idMappings: { uidmap: [{ host_id: 985 }, { host_id: 100_000 }] },
  logDriver: 'k8s-file',
  eventLogger: 'file',
  networkBackend: 'netavark',
}

type Fault = {
  absent?: RegExp
  files?: Record<string, string>
  host?: Partial<Info['host']>
  version?: string
  runRoot?: string
  isService?: boolean
  call?: Podman['call']
}

function findings({ absent = /NIXOS/, files, host, version = '4.3.1', runRoot, isService = true, call }: Fault) {
  const store = { runRoot: runRoot ?? '/run/user/985/containers' }
  const info = { host: { ...HOST, ...host }, store, version: { Version: version } }
  const podman = { socket: PODMAN_SOCKET, call: call ?? (async <Reply>() => info as Reply) }
  const exists = (path: string) => !absent.test(path)
  const read = (path: string) => ({ ...FILES, ...files })[path] ?? ''
  return checkRunning(podman, new AbortController().signal, {
    isService,
    list: () => Object.keys(files ?? {}),
    exists,
    isWritable: exists,
    read,
  })
}

describe('doctor', () => {
  const nobody = new Podman('/nonexistent/podman.sock')

  it('is content with a good setup, and silent if running is turned off', async () => {
    expect(await findings({})).toMatchObject([{ id: 'run', state: 'ok' }])
    expect(await checkRunning(new Podman(undefined), new AbortController().signal)).toEqual([])
  })

  it.each<[string, string, Fault, RegExp]>([
    ['not-configured', 'optional', { absent: /NIXOS|podman/ }, /sudo agent install --run/],
    ['not-configured', 'optional', { absent: /podman/ }, /services.undernet.run.enable/],
    ['not-configured', 'optional', { isService: false }, /systemctl --user/],
    ['packages-missing', 'failed', { absent: /NIXOS|iptables|aardvark|pasta/ }, /apt install aardvark-dns iptables`/],
    ['ids-missing', 'failed', { files: { '/etc/subgid': '' } }, /install --run/],
    [
      'ids-shared',
      'warning',
      { files: { '/etc/subgid': 'undernet-run:100000:65536', '/etc/group': 'a:x:100500:' } },
      /groupmod/,
    ],
    ['ids-shared', 'warning', { files: { '/etc/subuid': 'undernet-run:100000:65536\n985:900:100' } }, /usermod/],
    ['ids-unused', 'failed', { host: { idMappings: { uidmap: [{ host_id: 985 }] } } }, /restart user@985/],
    ['linger-missing', 'warning', { absent: /NIXOS|linger/ }, /install --run/],
    ['gateways-unwritable', 'warning', { absent: /NIXOS|gateways/ }, /install --run/],
    ['podman-stopped', 'failed', { call: nobody.call.bind(nobody) }, /install --run/],
    ['podman-failing', 'failed', { call: () => Promise.reject(new Error('no')) }, /journalctl -e _UID=985/],
    [
      'podman-failing',
      'failed',
      { call: () => Promise.reject(new DOMException('late', 'TimeoutError')) },
      /^[^`]*`sudo systemctl --user -M undernet-run@ restart undernet-podman.service`.*restart user@985/,
    ],
    ['gpu-unreadable', 'warning', { files: { '/etc/cdi/a.yaml': 'nvidia.com/gpu additionalGids' } }, /nvidia-ctk cdi/],
    ['podman-old', 'failed', { version: '4.2.9' }, /4\.3/],
    ['podman-rootful', 'failed', { host: { security: { rootless: false } } }, /remove `podman`/],
    ['settings-changed', 'warning', { host: { logDriver: 'journald' } }, /containers\.conf/],
    ['runtime-moved', 'warning', { runRoot: '/tmp/storage-run-985/containers' }, /deletes all volumes/],
    ['controllers-undelegated', 'warning', { host: { cgroupControllers: ['pids'] } }, /restart user@985/],
    ['cgroup-v1', 'optional', { host: { cgroupVersion: 'v1' } }, /unified_cgroup_hierarchy/],
    [
      'controllers-absent',
      'optional',
      { host: { cgroupControllers: ['cpu', 'pids'] }, files: { '/sys/fs/cgroup/cgroup.controllers': 'cpu pids' } },
      /cgroup_enable=memory/,
    ],
  ])('finds %s (%s)', async (id, state, fault, next) => {
    const found = (await findings(fault)).filter((one) => one.state !== 'ok')
    expect(found).toMatchObject([{ id: `run.${id}`, state, next: expect.stringMatching(next) }])
  })
})

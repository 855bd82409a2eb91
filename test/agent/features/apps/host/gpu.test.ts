/** Which devices `--gpu` hands over. */
import { matchesGlob } from 'node:path'
import { expect, it } from 'vitest'
import { gpuDevices } from '../../../../../agent/features/apps/host/gpu.ts'

const PLAIN = 'cdiVersion: 0.5.0\nkind: nvidia.com/gpu\n'
const NEWER = 'cdiVersion: 0.7.0\nkind: nvidia.com/gpu\ndevices: [{ containerEdits: { additionalGids: [44] } }]\n'
const NVIDIA = ['nvidia.com/gpu=all']

it.each<[string, Record<string, string>, string[]]>([
  ['5.4.2', {}, []],
  ['4.3.1', { '/sys/class/drm/renderD128': '', '/etc/cdi/other.yaml': 'kind: example.org/card' }, ['/dev/dri']],
  ['4.3.1', { '/sys/class/drm/renderD128': '', '/sys/class/kfd/kfd': '' }, ['/dev/kfd', '/dev/dri']],
  ['4.9.3', { '/var/run/cdi/nvidia-container-toolkit.json': '{"kind":"nvidia.com/gpu"}' }, NVIDIA],
  ['4.9.3', { '/var/run/cdi/nvidia.yaml': NEWER }, []],
  ['4.9.3', { '/var/run/cdi/nvidia.yaml': NEWER, '/etc/cdi/nvidia.yaml': PLAIN }, NVIDIA],
  ['5.1.0', { '/var/run/cdi/nvidia.yaml': NEWER }, NVIDIA],
])('Podman %s with %j gets %j', (version, files, devices) => {
  const machine = {
    list: (pattern: string) => Object.keys(files).filter((file) => matchesGlob(file, pattern)),
    exists: (path: string) => path in files,
    read: (path: string) => files[path] ?? '',
  }
  expect(gpuDevices(version, machine)).toEqual(devices)
})

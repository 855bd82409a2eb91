/** Finds this machine's GPU. The agent's sandbox hides /dev, so other files have to show it. */
import { existsSync, globSync } from 'node:fs'
import { readSettings } from '../../../linux/files/read-settings.ts'

/** Where Podman looks for the descriptions of devices (the Container Device Interface). NVIDIA's toolkit writes one. */
const CDI_FILES = '{/etc,/var/run}/cdi/*.{yaml,json}'
const NVIDIA = 'nvidia.com/gpu'
/** AMD's, then any other. */
const OTHERS = [
  { sign: '/sys/class/kfd/kfd', devices: ['/dev/kfd', '/dev/dri'] },
  { sign: '/sys/class/drm/renderD128', devices: ['/dev/dri'] },
]

export type GpuMachine = { list(pattern: string): string[]; exists(path: string): boolean; read(path: string): string }

const thisMachine: GpuMachine = { list: globSync, exists: existsSync, read: (path) => readSettings(path) ?? '' }

/** What Podman hands over; empty if there is no GPU that this version of it can use. */
export function gpuDevices(version: string, machine = thisMachine): string[] {
  const files = nvidiaFiles(machine)
  if (files.length > 0) return files.length > unreadableGpuFiles(version, machine).length ? [`${NVIDIA}=all`] : []
  return OTHERS.find(({ sign }) => machine.exists(sign))?.devices ?? []
}

/** Podman before 5.1 ignores a description with a field that NVIDIA's toolkit writes since 1.19. */
export function unreadableGpuFiles(version: string, machine = thisMachine): string[] {
  if (!/^(?:4|5\.0)\./.test(version)) return []
  return nvidiaFiles(machine).filter((file) => machine.read(file).includes('additionalGids'))
}

/** Whether the device usually belongs to the group `render`. */
export function isRenderDevice(path: string): boolean {
  return /^\/dev\/(?:dri|kfd)\b/.test(path)
}

function nvidiaFiles(machine: GpuMachine): string[] {
  return machine.list(CDI_FILES).filter((file) => machine.read(file).includes(NVIDIA))
}

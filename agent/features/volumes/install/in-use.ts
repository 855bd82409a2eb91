/** Finds containers that have a volume. Their mounts do not keep the host's from being unmounted, and they would go on writing. */
import { readdirSync, readlinkSync } from 'node:fs'
import { mountLines } from '../../../linux/files/mount-table.ts'

/** One process of each mount namespace that has a volume below `top` mounted at another path too. */
export function processesWithVolumes(top: string): string[] {
  const parse = (line: string) => {
    const [, , device = '', , path = ''] = line.split(' ')
    return { device, isBelow: path.startsWith(`${top}/`) }
  }
  const volumes = mountLines().map(parse)
  const devices = new Set(volumes.filter(({ isBelow }) => isBelow).map(({ device }) => device))
  const seen = new Set<string>()
  return readdirSync('/proc').filter((pid) => {
    try {
      if (devices.size === 0 || !/^\d+$/.test(pid)) return false
      const namespace = readlinkSync(`/proc/${pid}/ns/mnt`, 'latin1')
      if (seen.has(namespace)) return false
      seen.add(namespace)
      const mounts = mountLines(`/proc/${pid}/mountinfo`).map(parse)
      return mounts.some(({ device, isBelow }) => devices.has(device) && !isBelow)
    } catch {
      // The process has ended.
      return false
    }
  })
}

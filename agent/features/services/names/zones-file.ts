/** Lists the service's DNS zones in a file whenever it joins or leaves a network. services/names/install/dns-unit.ts passes them on to systemd-resolved. */
import { closeSync, constants, openSync, renameSync, writeFileSync, writeSync } from 'node:fs'
import { join } from 'node:path'
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { OPEN_NETWORK_NAME } from '../../../engine/networks/admission-control.ts'
import type { Part } from '../../../feature.ts'
import { ZONES_FIFO, ZONES_NAME } from '../../../tools/config/paths.ts'
import { domainOf } from '../internal-names.ts'
import type { LoopbackNames } from './names.ts'

/** `directory` is the runtime directory, which only the service has. */
export function startZonesFile(
  directory: string | undefined,
  names: Pick<LoopbackNames, 'reverseZone'>,
  log: Log,
): Part {
  if (directory === undefined) return {}
  const file = join(directory, ZONES_NAME)
  const domains = new Set<string>()
  // Networks also come and go when the agent restarts, and their names must not leak to other DNS servers meanwhile.
  let isOpen = false
  const write = () => {
    if (!isOpen) return
    try {
      writeFileSync(`${file}.part`, [...domains, names.reverseZone ?? ''].join('\n'))
      renameSync(`${file}.part`, file)
      notifyResolver()
    } catch (error) {
      log.warn({ reason: reasonOf(error) }, 'names.zones_write_failed')
    }
  }
  return {
    join({ name }, stack) {
      if (name === OPEN_NETWORK_NAME) return
      domains.add(domainOf(name))
      write()
      stack.defer(() => {
        domains.delete(domainOf(name))
        write()
      })
    },
    open(stack) {
      isOpen = true
      write()
      stack.defer(() => {
        isOpen = false
      })
    },
  }
}

function notifyResolver(): void {
  let fd: number | undefined
  try {
    fd = openSync(ZONES_FIFO, constants.O_WRONLY | constants.O_NONBLOCK)
    writeSync(fd, '\n')
  } catch (error) {
    // Names are not set up, or a notice is already waiting. Either way, the list is read later.
    if (!['ENOENT', 'ENXIO', 'EAGAIN'].includes((error as NodeJS.ErrnoException).code ?? '')) throw error
  } finally {
    if (fd !== undefined) closeSync(fd)
  }
}

/** Lists the service's DNS zones in a file whenever it joins or leaves a network. systemd/dns-unit.ts passes them on to systemd-resolved. */
import { renameSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { ZONES_CHANGED_NAME, ZONES_NAME } from '../config/paths.ts'
import { reasonOf } from '../error.ts'
import type { Log } from '../log.ts'
import { OPEN_NETWORK_NAME } from '../networks/admission-control.ts'
import type { Part } from '../part.ts'
import { domainOf } from '../routing/internal-names.ts'
import type { LoopbackNames } from './names.ts'

/** `directories` are the runtime directories as systemd lists them. Only the service has any. */
export function startZonesFile(
  directories: string | undefined,
  names: Pick<LoopbackNames, 'reverseZone'>,
  log: Log,
): Part {
  const [directory, watched] = directories?.split(':') ?? []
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
      if (watched !== undefined) writeFileSync(join(watched, ZONES_CHANGED_NAME), '')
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

/** Services for tests of discovery: instances on loopback, as they are set. */
import { Directory } from '../../../../../agent/features/services/discovery/directory.ts'
import type { Resolved } from '../../../../../agent/features/services/services.ts'
import { FakeServices } from '../fake-services.ts'

export function fakeDirectory(zone?: string) {
  const services = new FakeServices()
  const held = new Set<string>()
  const listed = { leftOut: [] as Resolved[] }
  const directory = new Directory({
    services,
    lastingName: (name) => name,
    hold: async (name) => {
      held.add(name)
      const port = services.resolve(name)?.instances[0]?.port
      return name.startsWith('taken.') || port === undefined ? undefined : { address: '127.0.0.1', port }
    },
    zoneIn: () => zone,
    onListed: (leftOut) => void Object.assign(listed, { leftOut }),
  })
  return { services, directory, held, listed }
}

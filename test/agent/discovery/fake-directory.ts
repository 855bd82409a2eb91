/** Services for tests of discovery: instances on loopback, as they are set. */
import { Directory } from '../../../agent/discovery/directory.ts'
import { FakeServices } from '../routing/fake-services.ts'

export function fakeDirectory(zone?: string): { services: FakeServices; directory: Directory; held: Set<string> } {
  const services = new FakeServices()
  const held = new Set<string>()
  const directory = new Directory({
    services,
    lastingName: (name) => name,
    hold: async (name) => {
      held.add(name)
      const port = services.resolve(name)?.instances[0]?.port
      return name.startsWith('taken.') || port === undefined ? undefined : { address: '127.0.0.1', port }
    },
    zoneIn: () => zone,
  })
  return { services, directory, held }
}

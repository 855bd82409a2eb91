/** Resolves the host names in peers' addresses one at a time, so that a member's silent names cannot block the agent's other lookups. */
import type { Transport } from '@libp2p/interface'
import { addressesOf, dialBy, LookupQueue } from '../../../base/lookups.ts'

/** The user's hosts do not wait for those that peers name. */
export function withQueuedLookups<Components>(
  factory: (components: Components) => Transport,
  isUsersHost: (host: string) => boolean,
): (components: Components) => Transport {
  const queue = new LookupQueue()
  return (components) => {
    const transport = factory(components)
    const dial = transport.dial.bind(transport)
    transport.dial = (address, options) => {
      const byName = dialBy((host) => (isUsersHost(host) ? addressesOf(host) : queue.addressesOf(host, options.signal)))
      // The library passes its options on to net.connect.
      return dial(address, { ...options, ...byName })
    }
    return transport
  }
}

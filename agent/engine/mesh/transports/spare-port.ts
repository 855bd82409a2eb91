/** Moves a TCP listener to a free port if its own is taken. Peers learn the new address as they learn any other. */
import type { Transport } from '@libp2p/interface'
import { multiaddr } from '@multiformats/multiaddr'
import { holderOf } from '../../../linux/sockets/bound-sockets.ts'
import type { TakenPorts } from '../../../linux/sockets/taken-ports.ts'

export function withSparePort<Components>(
  factory: (components: Components) => Transport,
  taken: TakenPorts | undefined,
): (components: Components) => Transport {
  if (!taken?.isTolerated) return factory
  return (components) => {
    const transport = factory(components)
    const create = transport.createListener.bind(transport)
    transport.createListener = (options) => {
      const listener = create(options)
      const listen = listener.listen.bind(listener)
      listener.listen = (address) =>
        listen(address).catch(async (error: NodeJS.ErrnoException & { address: string; port?: number }) => {
          if (error.code !== 'EADDRINUSE') throw error
          const { address: host, port = 0 } = error
          const fault = `${holderOf('tcp', { host, port })} had the port of ${address.toString()} when the agent started`
          // A user can take all free ports, too.
          const outcome = await listen(multiaddr(address.toString().replace(/\/tcp\/\d+/, '/tcp/0'))).then(
            () => 'peers must use another port, which a firewall may block',
            () => 'peers cannot connect there',
          )
          taken.note('listen', port, `${fault}: ${outcome}`)
        })
      return listener
    }
    return transport
  }
}

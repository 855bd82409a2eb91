/** The mesh, assembled: the libp2p host, streams within closed networks, and NAT traversal. */

import { VERSION } from '../../base/version.ts'
import type { TakenPorts } from '../../linux/sockets/taken-ports.ts'
import type { Context } from '../context.ts'
import type { Gate } from './admission/gate.ts'
import type { HostOptions } from './host.ts'
import { Host } from './host.ts'
import type { MeshConfig } from './keys.ts'
import { Traversal } from './nat/traversal.ts'
import { NetworkStreams } from './network-streams.ts'
import { PeerBook } from './peering/peer-book.ts'

/** Members whose last known addresses the host is given when it starts. */
const MEMBERS_SEEN_MAX = 256

export type Mesh = { host: Host; streams: NetworkStreams; traversal: Traversal; book: PeerBook }

export async function startMesh(
  { config, db, key, log, stack }: Context<MeshConfig & { open: boolean }>,
  { gate, taken, metrics }: { gate: Gate; taken: TakenPorts; metrics: NonNullable<HostOptions['metrics']> },
): Promise<Mesh> {
  const { listen, mdns, open, maxPeers, relay, reflectPort, punch } = config
  const book = new PeerBook(db)
  const seen = book.recent(MEMBERS_SEEN_MAX).filter(({ isMember }) => isMember)
  const version = VERSION
  const host = stack.use(
    await Host.start({ key, listen, taken, mdns, gate, open, maxPeers, seen, version, metrics, log }),
  )
  const streams = stack.use(await NetworkStreams.start({ host, gate, log }))
  const traversal = stack.use(await Traversal.start({ host, gate, listen, relay, reflectPort, punch, log }))
  return { host, streams, traversal, book }
}

/** Asks peers for records that the user is waiting for. Gossip may be slow, and a full open network refuses most newcomers' records. */
import { untilAborted, withTimeout } from '../../base/abort.ts'
import { OPEN_NETWORK_ID } from '../../engine/content/publication-key.ts'
import { publisherOf } from '../../engine/credentials/keys/peer-id.ts'
import type { Network } from '../../engine/networks/network.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import type { Artifact } from './artifacts.ts'
import type { Catalogs } from './catalogs.ts'

/** For finding and dialling it. Its own records come first in the sync, which continues afterwards. */
const WAIT_MS_MAX = 10_000
/** Members that are asked for a name that is unknown here. In a larger network, one of them will have heard of it. */
const ASKED_MAX = 4
/** A member that was switched off still counts as connected for a while. */
const MEMBERS_MS_MAX = 3_000

/** Does nothing unless `ref` is `PEER-ID/NAME` in the open network, and unknown here. `network` is an id. */
export async function askPublisher(
  { ref, network }: { ref: string; network: string | undefined },
  { catalogs, networks }: { catalogs: Pick<Catalogs, 'has'>; networks: Pick<RunningNetworks, 'get' | 'isAlone'> },
  signal: AbortSignal,
): Promise<void> {
  const [, peerId = '', name] = /^([^/]+)\/([^@]+)/.exec(ref) ?? []
  const isOpen = network === undefined ? networks.isAlone() : network === OPEN_NETWORK_ID
  const open = isOpen ? networks.get(OPEN_NETWORK_ID) : undefined
  if (open === undefined || publisherOf(peerId) === undefined || peerId === open.self) return
  if (catalogs.has(`${peerId}/${name}`, open.id)) return
  await untilAborted(open.syncNow(peerId), withTimeout(WAIT_MS_MAX, signal)).catch(() => signal.throwIfAborted())
}

/** Fetches the latest records of a member that is connected. */
export async function catchUpWith(
  { peerId, network }: Artifact,
  networks: Pick<RunningNetworks, 'get'>,
  signal: AbortSignal,
): Promise<void> {
  await askMembers(networks.get(network), signal, (one) => one === peerId)
}

/** Syncs with some connected members. Does nothing in the open network. */
export async function askMembers(
  network: Network | undefined,
  signal: AbortSignal,
  isMeant: (peerId: string) => boolean = () => true,
): Promise<void> {
  if (network === undefined || network.id === OPEN_NETWORK_ID) return
  const asked = network.connected().filter(isMeant).slice(0, ASKED_MAX)
  const syncs = Promise.all(asked.map((peerId) => network.syncNow(peerId)))
  await untilAborted(syncs, withTimeout(MEMBERS_MS_MAX, signal)).catch(() => signal.throwIfAborted())
}

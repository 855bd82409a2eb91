/** A full open network refuses most newcomers' records, so a publisher that the user names by its peer id is asked itself. */
import { untilAborted, withTimeout } from '../abort.ts'
import { OPEN_NETWORK_ID } from '../content/publication-key.ts'
import { publisherOf } from '../identity/peer-id.ts'
import type { RunningNetworks } from '../networks/networks.ts'
import type { Catalogs } from './catalogs.ts'

/** For finding and dialling it. Its own records come first in the sync, which continues afterwards. */
const WAIT_MS_MAX = 10_000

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

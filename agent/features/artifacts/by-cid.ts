/**
 * What a request by CID means. Anybody who may publish can list any CID, with any type, so records neither choose the network nor say what the
 * content is. They only name it.
 */
import type { CID } from 'multiformats/cid'
import { AgentError } from '../../base/error.ts'
import { OPEN_NETWORK_ID } from '../../engine/content/publication-key.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import type { Catalogs } from './catalogs.ts'
import { type LocalCopies, networksOfCopy } from './local-copies.ts'

type Deps = {
  catalogs: Pick<Catalogs, 'sharing' | 'holders'>
  content: LocalCopies
  networks: Pick<RunningNetworks, 'closed' | 'byDefault' | 'isAlone' | 'localName'>
}

/**
 * The network to fetch from when the user names none: where this node publishes the CID, has pinned it or has it from, else the default one.
 *
 * @throws {AgentError} `usage` if asking one network could tell it what belongs to another
 */
export function networkForCid(cid: CID, { catalogs, content, networks }: Deps): string {
  const byDefault = networks.byDefault()?.id
  if (networks.isAlone()) return OPEN_NETWORK_ID
  if (byDefault === undefined)
    throw new AgentError('usage', 'this machine has not joined its network yet', {
      next: '`agent status` shows why. To ask strangers, add --network open.',
    })
  const text = cid.toString()
  const best = (ids: string[]) => (ids.includes(byDefault) ? byDefault : ids.find((id) => id !== OPEN_NETWORK_ID))
  const own = catalogs.sharing(text)
  if (own.length > 0) return best(own) ?? OPEN_NETWORK_ID
  const pinned = best(content.pins.find(text).flatMap((one) => (one.cid === text ? one.network : [])))
  if (pinned !== undefined) return pinned

  const doubt = (message: string, other: string) =>
    new AgentError('usage', message, {
      next: `Add --network ${networks.localName(other)} to fetch it there, or --network ${networks.localName(byDefault)} if you know that it belongs there.`,
    })
  const copies = networksOfCopy(content, cid)
  const listing = networks.closed().flatMap(({ id }) => (catalogs.holders(text, id).length > 0 ? id : []))
  const isListed = listing.includes(byDefault)
  // Strangers can have planted it to be asked for its parts, or to name private ones, even if it was passed on in a closed network.
  if (copies.includes(OPEN_NETWORK_ID))
    throw doubt(`this machine has ${text} from the open network, where anybody can publish`, OPEN_NETWORK_ID)
  const copy = copies.find((id) => id !== byDefault)
  if (copy !== undefined && (isListed || copies.length > 1))
    throw doubt(`this machine has ${text} from ${networks.localName(copy)}, but another network has it too`, copy)
  if (copies.length > 0) return copy ?? byDefault
  const [other] = listing
  if (other === undefined || isListed) return byDefault
  throw doubt(`${networks.localName(byDefault)} does not list ${text}, but ${networks.localName(other)} does`, other)
}

/** Artifacts in each network: the index of what everyone publishes, and this node's own publications. The Nix cache builds on it. */

import { setImmediate as nextTurn } from 'node:timers/promises'
import type { CID } from 'multiformats/cid'
import type { Sources } from '../../engine/content/content.ts'
import type { Content } from '../../engine/content/start.ts'
import type { Context } from '../../engine/context.ts'
import { ClosedNetwork, publishersOf } from '../../engine/networks/closed-network.ts'
import { findMember } from '../../engine/networks/member-named.ts'
import { PerNetwork, WITHDRAWN_MAX } from '../../engine/networks/network.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import { emptiedMsOf } from '../../engine/state/repair.ts'
import type { Part } from '../../feature.ts'
import { ARTIFACT_KIND, ARTIFACT_LEASE_MS, Artifacts, type ArtifactsOptions } from './artifacts.ts'
import { Bases } from './bases.ts'
import { Catalogs } from './catalogs.ts'
import { Publications, type PublicationsDeps } from './publications.ts'
import { EarlierBlobs } from './versions.ts'

type CatalogDeps = {
  networks: RunningNetworks
  content: Pick<Content, 'blobs' | 'isFileIn'>
  paths: PublicationsDeps['paths']
}

/** More records of one CID than this are a crowd, whose ranking is reused for this long. */
const CROWD = 32
const CROWD_MS_MAX = 5_000

export type Catalog = ReturnType<typeof startCatalog>

export function startCatalog(context: Context, { networks, content, paths }: CatalogDeps) {
  const earlier = new EarlierBlobs(context.db, content.blobs.index)
  const catalogs = new Catalogs(networks)
  const artifacts = new PerNetwork<Artifacts>()
  const publications = new PerNetwork<Publications>()
  const part: Part = {
    index(network, stack) {
      const { id, db, records, names, providers } = network
      const members = network instanceof ClosedNetwork ? membersOf(network) : networks
      const index = stack.use(new Artifacts({ db, records, nodes: names, members, ...publishersOf(network) }))
      artifacts.set(network, index)
      const deps = {
        network: id,
        artifacts: index,
        pins: content.blobs,
        paths,
        earlier,
        mayLackRecords: emptiedMsOf(db) !== undefined,
        ...(providers && { providers }),
      }
      publications.set(network, new Publications(deps))
    },
    join(network, stack) {
      stack.use(network.renew(ARTIFACT_KIND, ARTIFACT_LEASE_MS))
      catalogs.add(network.name, artifacts.of(network))
      stack.defer(() => catalogs.remove(network.id))
    },
    forget: (id) => earlier.forget(id),
    withdraw(network) {
      catalogs.remove(network.id)
      const own = artifacts.of(network).ownNames().slice(0, WITHDRAWN_MAX)
      for (const name of own) publications.of(network).withdraw(name)
      return own.length
    },
  }
  /** Peers of a network that may hold an artifact, best first. `chosen` is the publisher that the user named. */
  function sources(cid: CID | string, id: string, signal: AbortSignal, chosen?: string): Sources {
    const leads = { chosen: chosen === undefined ? [] : [chosen], claimed: () => claimants(cid.toString(), id) }
    return networks.get(id)?.sources(cid.toString(), leads, signal) ?? []
  }
  let crowded = { atMs: 0, lists: new Map<string, Promise<string[]>>() }
  let ranking: Promise<unknown> = Promise.resolve()
  /**
   * Asked for each blob of an artifact, and strangers can list its CID thousands of times. The best of such a crowd are chosen only now and then, and
   * for one CID in each turn of the event loop.
   */
  function claimants(cid: string, id: string): string[] | Promise<string[]> {
    if (performance.now() - crowded.atMs > CROWD_MS_MAX) crowded = { atMs: performance.now(), lists: new Map() }
    const known = crowded.lists.get(`${id} ${cid}`)
    if (known !== undefined) return known
    const network = networks.get(id)
    if (network === undefined || !artifacts.get(network)?.isListedMore(cid, CROWD)) return catalogs.holders(cid, id)
    const best = ranking.then(() => nextTurn()).then(() => network.ranked(catalogs.holders(cid, id)))
    ranking = best.catch(() => undefined)
    crowded.lists.set(`${id} ${cid}`, best)
    return best
  }
  return { catalogs, artifacts, publications, earlier, sources, bases: new Bases(content, catalogs), part }
}

function membersOf(network: ClosedNetwork): ArtifactsOptions['members'] {
  return {
    memberCalled: (name) => findMember(network, name)?.peerId,
    nameOf: (peerId) => network.names.nameOf(peerId) ?? null,
  }
}

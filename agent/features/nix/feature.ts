/** The Nix binary cache: trusted keys, the substituter that answers the local Nix, upstream caches, pushes, and sharing the local store. */

import type { FastifyInstance } from 'fastify'
import type { Digest, NixArtifactBody } from '../../../protocols/artifact/artifact.ts'
import { sameBytes } from '../../../protocols/membership/statement.ts'
import { FILTER_KIND } from '../../../protocols/records/filter.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import { counter, gauge, type MetricTable, meter } from '../../base/metric.ts'
import { sideOf } from '../../engine/content/open-and-closed.ts'
import { networkOfPin, OPEN_NETWORK_ID, PUBLICATION_PIN, publicationKey } from '../../engine/content/publication-key.ts'
import type { Content } from '../../engine/content/start.ts'
import type { Context } from '../../engine/context.ts'
import { peerIdOf } from '../../engine/credentials/keys/peer-id.ts'
import type { Host } from '../../engine/mesh/host.ts'
import { ClosedNetwork, publishersOf } from '../../engine/networks/closed-network.ts'
import { type Network, PerNetwork } from '../../engine/networks/network.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import { sharingChecks } from '../../engine/networks/upstream-sharing.ts'
import type { Part } from '../../feature.ts'
import { NIX_DAEMON_DIRECTORY } from '../../system/systemd/unit.ts'
import type { Route } from '../../tools/api/route.ts'
import { isService } from '../../tools/config/paths.ts'
import type { Loopback } from '../../tools/http/loopback.ts'
import type { Artifact } from '../artifacts/artifacts.ts'
import type { Catalog } from '../artifacts/catalog.ts'
import { networkToPush } from '../artifacts/destination.ts'
import type { PublishRequest } from '../artifacts/schemas.ts'
import { nixRoutes } from './api.ts'
import { nixConf } from './client-conf.ts'
import { Closures, hashPartOf } from './closures.ts'
import { digestOfNarFile, type Narinfo } from './formats/narinfo.ts'
import { parsePublicKey } from './formats/signing.ts'
import type { NixConfig } from './keys.ts'
import { publishStorePath } from './publish.ts'
import { keepOldPushes } from './push/old-pushes.ts'
import { registerPushRoutes } from './push/push-routes.ts'
import { Pushes } from './push/pushes.ts'
import type { ShareView } from './schemas.ts'
import { openNarBlob } from './serve/nar-blobs.ts'
import type { Candidate } from './serve/path-faults.ts'
import type { Choice } from './serve/peer-offers.ts'
import { registerNixRoutes } from './serve/routes.ts'
import { SideFiles } from './serve/side-files.ts'
import { Substituter } from './serve/substituter.ts'
import { Filters } from './store/filters.ts'
import type { PathInfo } from './store/nix-store.ts'
import type { SharedStore } from './store/shared-store.ts'
import { StorePeers } from './store/store-peers.ts'
import { AnnouncedKeys } from './trust/announced-keys.ts'
import { HeldSigners } from './trust/held-signers.ts'
import { KeyOwners } from './trust/key-owners.ts'
import { MemberSigners } from './trust/member-signers.ts'
import { ownRefusal } from './trust/own-closures.ts'
import type { TrustedKeys } from './trust/trust.ts'
import { TrustedNetworks } from './trust/trusted-networks.ts'
import { Netrc } from './upstream/netrc.ts'
import { Upstreams } from './upstream/upstreams.ts'
import { daemonWarnings, FetchWarnings, missingPathWarnings, pushWarnings, upstreamWarnings } from './warnings.ts'

/** Where Nix keeps its build logs. */
const LOG_DIRECTORY = '/nix/var/log/nix'
/** For `agent show` to judge one of this node's own closures. */
const SHOWN_MS_MAX = 10_000

type NixDeps = {
  host: Pick<Host, 'isMember' | 'wasOfUse' | 'peerId' | 'isConnected' | 'onPeer'>
  networks: RunningNetworks
  loopback: Loopback
  content: Content
  catalog: Catalog
  nixStore: SharedStore
}

type Cache = ReturnType<typeof startCache>
export type Nix = ReturnType<typeof startNix>

export const METRICS: MetricTable<{ nixStore: SharedStore; substituter: Substituter }> = {
  undernet_nix_paths_shared: gauge('Store paths that this node shares.', [], ({ nixStore }) => nixStore.sharedCount),
  undernet_nix_narinfo_requests_total: counter('Path lookups by the local Nix.', ['result'], ({ substituter }) => [
    [substituter.counts.hits, 'hit'],
    [substituter.counts.misses, 'miss'],
  ]),
}

export function startNix(context: Context<NixConfig>, deps: NixDeps) {
  const { content, nixStore } = deps
  const cache = startCache(context, deps)
  const { trust, filters, announced, misses, upstreams, substituter } = cache
  const pushes = startPushes(context, deps, cache)
  let upstreamUrls = context.config.upstreams
  content.register({
    describe: (digest) => substituter.pathOf(digest),
    // A node that does not know of the login would serve the NAR to all its users.
    verbs: (digest, network, use) =>
      use && !use.private && upstreams.isPrivate(digest) && !isSharedOnPurpose(digest, network, deps) ? [] : undefined,
  })
  const part: Part<NixConfig> = {
    routes: routesOf(context, deps, cache),
    http: (app) => registerHttp(app, context, { ...deps, substituter, pushes }),
    metrics: meter(METRICS, { nixStore, substituter }),
    warnings: () => [
      ...(nixStore.store.refusal ? [] : missingPathWarnings(nixStore.published.missingPaths())),
      ...misses.list(),
      ...pushWarnings(pushes.failures()),
      ...pushes.untrusted.list(),
      ...upstreamWarnings(upstreams),
      ...(cache.netrc?.warnings() ?? []),
      ...nixStore.warnings(),
      ...(isService(process.env) && !nixStore.store.refusal ? daemonWarnings(NIX_DAEMON_DIRECTORY) : []),
    ],
    checks: () => nixStore.checks(),
    probes: async () => sharingChecks('upstreams', await upstreams.sharing(), deps.networks),
    index(network, stack) {
      const { records, nodes } = network
      filters.set(network, stack.use(new Filters({ records, nodes, peers: deps.host, ...publishersOf(network) })))
    },
    join(network, stack) {
      if (network.records.isClosed) announced.set(network, stack.use(announceKeys(network, deps)))
      if (network instanceof ClosedNetwork) cache.owners.set(network, stack.use(new KeyOwners(network, trust)))
      return nixStore.join(network, stack, content.blobs)
    },
    withdraw({ records }) {
      const own = records.own(FILTER_KIND)
      for (const { kind, name } of own) records.remove(kind, name)
      return own.length
    },
    storedFor: () => nixStore.shares.networks(),
    forget: (id) => nixStore.shares.set(id, 'published'),
    open(stack) {
      stack.use(pushes).resume()
      const { log } = context
      const stopping = new AbortController()
      const keeping = keepOldPushes(
        { published: nixStore.published, blobs: content.blobs, log },
        stopping.signal,
      ).catch((error: unknown) => log.warn({ reason: reasonOf(error) }, 'push.keep_failed'))
      stack.defer(() => keeping)
      stack.defer(() => stopping.abort())
    },
    validate(next) {
      for (const key of next.trustedKeys) parsePublicKey(key)
    },
    configure(next, before) {
      trust.configure(next.trustedKeys, next.requireSignatures)
      cache.forNix.ids = next.trustedNetworks
      upstreamUrls = next.upstreams
      if (String(next.upstreams) !== String(before.upstreams)) upstreams.configure(next.upstreams)
      if (String(next.privatePaths) !== String(before.privatePaths)) nixStore.configure(next.privatePaths)
    },
  }
  return { substituter, upstreams, upstreamCount: () => upstreamUrls.length, ...closureArtifacts(deps, cache), part }
}

function startCache({ config, db, log, stack }: Context<NixConfig>, deps: NixDeps) {
  const { host, networks, content, catalog, nixStore } = deps
  const { blobs, fetcher, passThrough, shared } = content
  const { store, cacheKey, trust, published, held, paths } = nixStore
  const filters = new PerNetwork<Filters>()
  const announced = new PerNetwork<AnnouncedKeys>()
  const owners = new PerNetwork<KeyOwners>()
  const misses = new FetchWarnings()
  const signers = new MemberSigners(networks, (network) =>
    announced.of(network).signers([...catalog.artifacts.of(network).signers(), ...filters.of(network).signers()]),
  )
  const signersIn = (network: string) => signers.in(network)
  const forNix = new TrustedNetworks(networks, signersIn, config.trustedNetworks)
  const heldSigners = new HeldSigners({ db, networks, trust, signersIn, isTrusted: (id) => forNix.has(id) })
  const networkOf = (name: string | undefined) => sharedIn(name, networks, log)
  const [urls, storeDirectory] = [config.upstreams, store.directory]
  const netrc = config.netrcFile === undefined ? undefined : new Netrc(config.netrcFile, log)
  // Pushed paths are pinned; any other may have come with a login.
  held.classifyOld((digest) => netrc !== undefined && blobs.index.pins(digest).length === 0)
  const membersOf = (id: string) => [
    ...(networks
      .closed()
      .find((one) => one.id === id)
      ?.connected() ?? []),
  ]
  const upstreams = stack.use(
    new Upstreams({
      urls,
      netrc,
      blobs,
      guardFile: content.guardFile,
      held,
      trust,
      storeDirectory,
      networkOf,
      membersOf,
      paths,
      shared,
      log,
    }),
  )
  const closures = stack.use(new Closures({ blobs, fetcher, passThrough, isFileIn: content.isFileIn }))
  const mayAsk = askingRule(deps, trust)
  const substituter = stack.use(
    new Substituter({
      caughtUp: (signal) => networks.caughtUp(signal),
      store,
      published,
      closures,
      key: cacheKey,
      trust,
      blobs,
      held,
      fetcher,
      passThrough,
      named: (digest, path) => blobs.index.notes.name(digest, path),
      upstreams,
      signersIn,
      forNix,
      // No member's key got a path cached, so none keeps it trusted.
      judgeHeld: (info) => (held.pushed(info.path) ? heldSigners.judge(info) : trust.judge(info, info.signatures)),
      mayAsk,
      candidates: (...wanted) => catalog.catalogs.candidates(...wanted).filter(({ peerId }) => peerId !== host.peerId),
      isConnected: (peerId) => host.isConnected(peerId),
      stores: new StorePeers({
        holders: (hashPart, side) =>
          networks
            .list()
            .filter(({ id }) => sideOf(id) === side)
            .flatMap((network) => filters.of(network).holders(hashPart)),
        mayAsk,
        paths,
        isConnected: (peerId) => host.isConnected(peerId),
        isKnown: (peerId) => host.isMember(peerId) || host.wasOfUse(peerId),
        isTrusted: (signer) => trust.has(signer),
      }),
      sources: catalog.sources,
      ranked: (network, claimed) => networks.get(network)?.ranked(claimed) ?? [],
      onFault: ({ peerId, path, reason, next, isResolved }) =>
        content.noteFault(peerId, path, reason, next, isResolved),
      onFetched(path, side, failure) {
        if (failure === undefined) return misses.clear(path)
        const wasHere = isHere(path, deps)
        misses.add(path, side, networks.withNames(failure), () => !wasHere && isHere(path, deps))
      },
      log,
    }),
  )
  return {
    trust,
    filters,
    announced,
    owners,
    misses,
    signersIn,
    forNix,
    heldSigners,
    closures,
    upstreams,
    substituter,
    netrc,
  }
}

function announceKeys(network: Network, { catalog, nixStore }: NixDeps): AnnouncedKeys {
  const { records, log } = network
  const publishers = catalog.artifacts.of(network).signers()
  const hasArtifacts = publishers.some(({ publisher }) => sameBytes(publisher, records.publisher))
  return new AnnouncedKeys({ records, signer: nixStore.cacheKey.publicKey.text, hasArtifacts, log })
}

/** A member of a closed network asks a stranger only if the user trusts the stranger's key, or shares the store with strangers anyway. */
function askingRule({ networks, nixStore }: NixDeps, trust: TrustedKeys) {
  return ({ network, signer }: { network: string; signer: string }) =>
    network !== OPEN_NETWORK_ID ||
    networks.isAlone() ||
    trust.isChosen(signer) ||
    nixStore.shares.modeOf(OPEN_NETWORK_ID) === 'store'
}

/** Whether the user has also published a NAR in a network, or shares the store there, or shares its cache with everybody. */
function isSharedOnPurpose(digest: Digest, network: string, { content, nixStore }: NixDeps): boolean {
  const publications = content.blobs.index.pins(digest).filter((pin) => pin.startsWith(PUBLICATION_PIN))
  const fromStore = [...nixStore.published.networksOf(digest), ...nixStore.source.networksOf(digest)]
  return [OPEN_NETWORK_ID, ...publications.map(networkOfPin), ...fromStore].includes(network)
}

/** Whether a store path has arrived by any means: Nix may build what the agent could not fetch. */
function isHere(path: string, { content: { blobs }, nixStore: { store } }: NixDeps): boolean {
  try {
    return store.info(path) !== undefined || blobs.index.notes.named(path).some((nar) => blobs.has(nar))
  } catch (error) {
    // An unreadable Nix database must not break `agent status`.
    if (error instanceof AgentError) return false
    throw error
  }
}

function startPushes({ log }: Context, deps: NixDeps, { trust, substituter, signersIn, heldSigners }: Cache): Pushes {
  const { networks, content, catalog, nixStore } = deps
  return new Pushes({
    blobs: content.blobs,
    held: nixStore.held,
    store: nixStore.store,
    key: nixStore.cacheKey,
    trust,
    signersIn,
    heldSigners,
    find: async (hashPart, signal) => {
      const { narinfo } = await substituter.narinfo(hashPart, { mayPush: true, signal })
      return narinfo && pathInfoOf(narinfo)
    },
    fetch: (info, signal) => substituter.fetch(info, { mayPush: true, signal }),
    place: (reference) => {
      const network = networkToPush(networks, reference)
      const own = catalog.publications.of(network)
      return { id: network.id, name: network.name, publish: own.publish.bind(own), withdraw: own.withdraw.bind(own) }
    },
    log,
  })
}

/** What `agent publish`, `show` and `get` need for Nix closures. */
function closureArtifacts(
  { host, content: { blobs }, networks, nixStore }: NixDeps,
  { trust, signersIn, forNix, heldSigners, closures, substituter }: Cache,
) {
  const { store, cacheKey: key } = nixStore
  const own = { closures, heldSigners, nixStore }
  return {
    /** See `PeerOffers.vouch`. For this node's own closures, see own-closures.ts. */
    async vouch(candidate: Candidate, signal: AbortSignal, choice?: Choice) {
      if (candidate.peerId !== host.peerId) return await substituter.offers.vouch(candidate, signal, choice)
      const refused = await ownRefusal(candidate, own, signal)
      if (refused === undefined) return [candidate.body.signatures]
      throw new AgentError('not-allowed', `${candidate.body.root} is refused: ${refused}`, {
        next: `Build that path again. Then run \`agent unpublish ${candidate.name}\`, and push the whole closure with \`--refresh\`.`,
      })
    },
    async pack({ storePath, name, description }: PublishRequest, pin: string, signal: AbortSignal) {
      const made = await publishStorePath(
        storePath,
        { name, description, pin, signal },
        { store, key, blobs, trusted: trust.list() },
      )
      return { ...made, blobs: [made.blobs.manifest, made.blobs.signatures] }
    },
    async trustIn(entry: Artifact & { body: NixArtifactBody }) {
      const { signer } = entry.body
      const signerTrusted = trust.has(signer) || signersIn(entry.network).some(({ text }) => text === signer)
      if (entry.isOwn) {
        const refused = await ownRefusal(entry, own, AbortSignal.timeout(SHOWN_MS_MAX)).catch(() => undefined)
        return { signer, signerTrusted, ...(refused && { refused }) }
      }
      const { member, ...found } = await substituter.offers.inspect(entry)
      const peerId = member && peerIdOf(Buffer.from(member, 'hex'))
      const byMember = peerId && {
        signedBy: `a key that the member ${networks.nameOf(peerId, entry.network) ?? peerId} vouches for`,
      }
      const nixAdvice =
        (member !== undefined || found.refused !== undefined) &&
        forNix.adviceOn({ network: entry.network, peerId: peerId || entry.peerId })
      return { signer, signerTrusted, ...found, ...byMember, ...(nixAdvice && { nixAdvice }) }
    },
  }
}

function routesOf(
  { log }: Context,
  { networks, loopback, nixStore }: NixDeps,
  { trust, forNix, owners }: Cache,
): readonly Route[] {
  const shareIn = (network: Network): ShareView => {
    const view = {
      network: network.name,
      id: network.id,
      share: nixStore.shares.modeOf(network.id),
      paths: null,
      hasStore: nixStore.store.isInstalled,
    }
    if (view.share !== 'store') return view
    const { refusal } = nixStore.store
    const unseen = refusal ? { why: refusal.message, next: refusal.next } : network.refusal('content:publish')
    return { ...view, paths: nixStore.pathCount ?? null, ...(unseen && { unseen }) }
  }
  return nixRoutes({
    trustedKeys: () => [...trust.list(), ...forNix.list()],
    trust(key) {
      const added = trust.add(key)
      for (const network of networks.closed()) owners.get(network)?.review()
      return added
    },
    distrust: (key) => trust.remove(key),
    nixConf() {
      if (loopback.url !== undefined) return nixConf(`${loopback.url}/nix`, nixStore.cacheKey.publicKey.text)
      throw new AgentError('failed', 'the binary cache is off (http = off), so Nix has nothing to use', {
        next: 'Set http = "127.0.0.1:7478" in the configuration (or with --http), and restart the agent.',
      })
    },
    share: (reference) => shareIn(networks.find(reference)),
    setShare({ network: reference, share }) {
      const network = networks.find(reference)
      nixStore.shares.set(network.id, share)
      log.info({ network: network.name, share }, 'network.share_changed')
      return shareIn(network)
    },
  })
}

function registerHttp(
  app: FastifyInstance,
  { db, log }: Context,
  deps: NixDeps & { substituter: Substituter; pushes: Pushes },
): void {
  const { content, nixStore, loopback, substituter, pushes } = deps
  const { blobs } = content
  const { held } = nixStore
  const storeDirectory = nixStore.store.directory
  const logDirectory = () => (nixStore.store.isInstalled ? (process.env.NIX_LOG_DIR ?? LOG_DIRECTORY) : undefined)
  const sideFiles = new SideFiles({ db, blobs, logDirectory })
  registerNixRoutes(app, { substituter, sideFiles, refusal: loopback.refusal, storeDirectory, log })
  registerPushRoutes(app, {
    pushes,
    sideFiles,
    local: (hashPart, network) => {
      const known = substituter.local(hashPart)
      // Nix uploads only what is missing here, and a path that is served from the store would not survive its garbage collector.
      if (known === undefined || held.pushed(known.path)?.narHash !== known.narHash) return undefined
      // A cached copy does not count: any local user can bring one here, and evict it again.
      return isPublished(known, network, deps) && blobs.has(known.narHash) ? known : undefined
    },
    sizeHere: async (file) => {
      const digest = digestOfNarFile(file)
      const nar = digest === undefined ? undefined : await openNarBlob(blobs, digest, new AbortController().signal)
      await nar?.close?.()
      return nar?.sizeBytes
    },
    refusal: loopback.refusal,
    storeDirectory,
    log,
  })
}

/** Whether one of this node's artifacts in the network lists the path and pins its NAR. A pin alone may be for another path with the same contents. */
function isPublished({ path, narHash }: Narinfo, network: string, { host, content, catalog }: NixDeps): boolean {
  const pins = new Set(content.blobs.index.pins(narHash))
  return catalog.catalogs
    .candidates(hashPartOf(path), sideOf(network), (claim) => claim.network === network)
    .some(({ peerId, name }) => peerId === host.peerId && pins.has(PUBLICATION_PIN + publicationKey(network, name)))
}

function pathInfoOf({ path, narHash, narSize, references, signatures, ca }: Narinfo): PathInfo {
  const lists = { references: [...references], signatures: [...signatures] }
  return { path, narHash, narSize, ...lists, ca, deriver: undefined, ultimate: false }
}

/** The network in which content from an upstream cache is shared: the named one, or the only closed one. */
function sharedIn(name: string | undefined, networks: RunningNetworks, log: Log): string | undefined {
  try {
    return networks.idOf(name) ?? networks.forUpstreams()?.id
  } catch (error) {
    log.warn({ network: name, reason: reasonOf(error) }, 'upstream.share_failed')
    return undefined
  }
}

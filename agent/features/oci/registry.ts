/** The image registry, assembled: this node's repositories, those of its networks and of upstream registries, and who may pull what. */
import { join } from 'node:path'
import { type Digest, fileCid } from '../../../protocols/artifact/artifact.ts'
import { hexOf } from '../../../protocols/hex.ts'
import { implies } from '../../../protocols/membership/policy.ts'
import { OCI_TAG_KIND } from '../../../protocols/oci-tag/oci-tag.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import { Backlog } from '../../engine/catalog/paced-work.ts'
import type { Holders } from '../../engine/content/holders.ts'
import { OPEN_NETWORK_ID } from '../../engine/content/publication-key.ts'
import type { Content } from '../../engine/content/start.ts'
import type { Context } from '../../engine/context.ts'
import { publisherOf } from '../../engine/credentials/keys/peer-id.ts'
import { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import type { Network } from '../../engine/networks/network.ts'
import { PerNetwork } from '../../engine/networks/network.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import { OciError } from './errors.ts'
import type { OciConfig } from './keys.ts'
import { registryPrefix } from './keys.ts'
import {
  canonicalRegistry,
  type OciDigest,
  parsePath,
  parseReference,
  type Reference,
  type RepositoryPath,
  type Tag,
} from './names.ts'
import { Uploads } from './push/uploads.ts'
import { FetchedManifests } from './repositories/fetched-manifests.ts'
import { LocalRepositories } from './repositories/local-repositories.ts'
import { ManifestWalk } from './repositories/manifest-walk.ts'
import { type ImageNetwork, NetworkRepositories } from './repositories/network-repositories.ts'
import { Parts, type Place } from './repositories/parts.ts'
import type { Repositories, RepositoryName } from './repositories/repositories.ts'
import { DOCKER_PREFIX, ImagePlaces, imageRepositories } from './serve/image-places.ts'
import type { ImageTags } from './tags/image-tags.ts'
import { OCI_TAG_LEASE_MS } from './tags/image-tags.ts'
import type { MovedTo } from './tags/last-moves.ts'
import { BlobGrants } from './trust/blob-grants.ts'
import { Arrivals } from './upstream/arrivals.ts'
import { UpstreamRegistry } from './upstream/registry.ts'
import { authFiles, RegistryAuth } from './upstream/registry-auth.ts'
import { type Upstream, UpstreamRepositories } from './upstream/repositories.ts'
import { prefixOf, upstreamSpace } from './upstream/spaces.ts'
import { TagCache } from './upstream/tag-cache.ts'

export type RegistryDeps = { content: Content; networks: RunningNetworks; holders: Pick<Holders, 'of'> }

type RegistryOf = Pick<Upstream, 'registry' | 'anonymous'> & { network: string | undefined }

export class Registry {
  readonly local: LocalRepositories
  readonly repositories: Repositories
  readonly upstreams: UpstreamRepositories
  readonly places: ImagePlaces
  readonly arrivals: Arrivals
  readonly parts: Parts
  readonly grants: BlobGrants
  readonly auth: RegistryAuth
  /** Blob pushes in progress. */
  readonly uploads: Uploads
  readonly tags = new PerNetwork<ImageTags>()
  readonly #deps: RegistryDeps & { log: Log }
  readonly #inNetworks: NetworkRepositories
  #config: OciConfig
  #registries: readonly RegistryOf[]

  constructor({ config, db, state, key: { peerId: self }, log, stack }: Context<OciConfig>, deps: RegistryDeps) {
    const { blobs, holdings, passThrough, uploads, shared, minimumRate, mayFetch } = deps.content
    this.#deps = { ...deps, log }
    this.#config = config
    const peers = {
      haveTagged: ({ space, path }: Place, digest: OciDigest) =>
        this.network(space)?.tags.isTaggedByPeer(path, digest) ?? false,
      isKept: (blob: Digest, network: string) =>
        this.grants.isFetchedFile(blob, network) ||
        this.parts.placesOf(blob, this.#mirrorsIn(network)).some(({ isExpected }) => !isExpected),
      keepServing: (blob: Digest, network: string) => {
        using _guard = this.grants.guard(blob, network)
        blobs.index.addFetched(blob, network)
      },
    }
    const isPrivate = (place: Place) => this.#isPrivate(place)
    const local = stack.use(new LocalRepositories({ db, blobs, peers, isPrivate }))
    this.local = local
    this.uploads = stack.use(
      Uploads.open({ directory: join(state.file('blobs'), 'uploads'), db, blobs, repositories: this.local, log }),
    )
    const parts = new Parts(db)
    this.parts = parts
    this.auth = new RegistryAuth(authFiles(config.registryAuthFile), log)
    this.#registries = registriesOf(config, parts, this.auth, log)
    const mirrorsIn = (network: string) => this.#mirrorsIn(network)
    const inPlace = holdings.except(blobs)
    const grants = new BlobGrants({ db, index: blobs.index, inPlace, parts, mirrorsIn, isPrivate })
    this.grants = grants
    const guarded = grants.guarding(deps.content.fetcher, blobs)
    const fetched = new FetchedManifests({ local, parts, ...guarded })
    this.arrivals = stack.use(new Arrivals({ self, blobs, holdings, shared, minimumRate, mayFetch, uploads, log }))
    const networkOf = (space: string) => this.network(space)
    const networks = new NetworkRepositories({ local, parts, fetched, ...guarded, passThrough, networkOf })
    this.upstreams = new UpstreamRepositories({
      self,
      local,
      parts,
      fetched,
      answers: new TagCache(db),
      arrivals: {
        open: (wanted, signal) =>
          this.arrivals.open(
            { ...wanted, guard: (network) => grants.guard(wanted.digest, network, wanted.repository) },
            signal,
          ),
      },
      ...guarded,
      passThrough,
      upstreamOf: (prefix) => this.#upstreamOf(prefix),
      isPrivate,
      freshMs: () => this.#config.registryFreshMs,
      log,
    })
    this.#inNetworks = networks
    this.repositories = imageRepositories(networks, this.upstreams, isPrivate)
    this.places = new ImagePlaces({
      networkNamed: (name) => (this.isHidden(name) ? undefined : this.#idOf(name)),
      isJoining: () => deps.networks.isJoining(),
      upstreamNamed: (name) => this.#registryNamed(name),
      pushFault: (space, repository) => this.#pushFault(space, repository),
      isPrivate,
    })
  }

  configure(next: OciConfig): void {
    if (String(next.registries) !== String(this.#config.registries))
      this.#registries = registriesOf(next, this.parts, this.auth, this.#deps.log)
    this.#config = next
  }

  async join(network: Network, stack: AsyncDisposableStack): Promise<void> {
    const { id, streams, providers } = network
    const tags = this.tags.of(network)
    stack.use(network.renew(OCI_TAG_KIND, OCI_TAG_LEASE_MS))
    if (providers !== undefined) for (const { body } of tags.own()) providers.provide(cidText(hexOf(body.blob)))
    // Deferred, so that it does not run in the middle of the change.
    const backlog = stack.use(new Backlog(network instanceof ClosedNetwork))
    stack.defer(
      tags.onChange((repository, reference) =>
        backlog.add(`${repository} ${reference}`, () => this.#settle(id, repository, reference)),
      ),
    )
    if (network instanceof ClosedNetwork) stack.use(await this.arrivals.serve(id, streams))
  }

  /** Finishes the deletions that a stop interrupted. */
  resume(): void {
    for (const network of this.#deps.networks.closed()) {
      const tags = this.tags.of(network)
      for (const { repository, tag } of [...tags.ownDeletions(), ...tags.lostMoves()])
        this.#settle(network.id, repository, tag)
      for (const { repository, digest } of tags.manifestDeletions()) this.#settle(network.id, repository, digest)
    }
  }

  /** Fetches an image from the members, and pushes it here under the tag. @throws {AgentError} `not-allowed`, `not-found`, `failed` */
  async adopt(space: string, repository: string, tag: string, manifest: MovedTo, signal: AbortSignal): Promise<void> {
    const name = {
      space,
      path: repository as RepositoryPath,
      text: `${this.#deps.networks.localName(space)}/${repository}`,
    }
    const fault = this.places.writeFault(name)
    if (fault !== undefined) throw new AgentError('not-allowed', fault)
    try {
      await this.#inNetworks.adopt(name, tag as Tag, manifest, signal)
    } catch (cause) {
      if (!(cause instanceof OciError)) throw cause
      throw new AgentError('failed', `no member that is online could provide all of it: ${cause.message}`, { cause })
    }
  }

  /** Upstream registries, in configuration order. */
  registries(): { prefix: string; url: string; network: string | undefined; outage: string | undefined }[] {
    return this.#registries.map(({ registry: { prefix, url, outage }, anonymous, network }) => ({
      prefix,
      url,
      network,
      outage: outage ?? anonymous.outage,
    }))
  }

  /** Whether a mirror's prefix hides the network of that name. An inviter chooses the name, so only this node's first network may keep it. */
  isHidden(name: string): boolean {
    const id = this.#registryNamed(name) && this.#idOf(name)
    return id !== undefined && !this.#deps.networks.wasFirst(id)
  }

  /** Whether this agent knows a login for a registry that is not mirrored, and does not get the image without. Podman may know more logins. */
  async needsLogin(prefix: string, path: RepositoryPath, reference: Reference, signal: AbortSignal): Promise<boolean> {
    const { log } = this.#deps
    const host = prefix === 'docker.io' ? 'registry-1.docker.io' : prefix
    if ((await this.auth.find(prefix, path)) === undefined) return false
    const anonymous = new UpstreamRegistry({ url: `https://${host}`, prefix, auth: undefined, log })
    return (await anonymous.head(path, reference, signal).catch(() => signal.throwIfAborted())) === undefined
  }

  /** What a registry that is not mirrored has under a reference. Over plain HTTP, no login is sent. */
  async digestAt(prefix: string, path: RepositoryPath, reference: Reference, signal: AbortSignal, scheme = 'https') {
    const { log } = this.#deps
    const url = `${scheme}://${prefix === 'docker.io' ? 'registry-1.docker.io' : prefix}`
    const auth = scheme === 'https' ? this.auth : undefined
    return (await new UpstreamRegistry({ url, prefix, auth, log, pauseMs: 0 }).head(path, reference, signal))?.digest
  }

  /** The id of the network in which an upstream's images are shared. */
  networkOfUpstream(prefix: string): string | undefined {
    return this.#upstreamOf(prefix)?.network?.id
  }

  /**
   * The repositories stored here, and those of closed networks that this node may pull, in ASCII order after `last`.
   * Strangers' announcements are left out, since anyone can make any number of them.
   */
  *catalog(last: string): Generator<RepositoryName> {
    const { networks } = this.#deps
    const spaces = [
      ...networks.list().map(({ id }) => id),
      ...this.registries().map(({ prefix }) => upstreamSpace(prefix)),
    ]
    const stored = new Set(
      spaces.flatMap((space) =>
        this.local.pathsIn(space).map((path) => `${prefixOf(space) ?? networks.localName(space)}/${path}`),
      ),
    )
    const announced = new Map<string, { network: ClosedNetwork; repository: string }>()
    for (const network of networks.closed()) {
      for (const repository of this.tags.of(network).repositories()) {
        const [prefix = '', below] = repository.split('/')
        const isMirrored = below !== undefined && this.networkOfUpstream(prefix) === network.id
        const text = isMirrored ? repository : `${networks.localName(network.id)}/${repository}`
        announced.set(text, { network, repository })
      }
    }
    for (const text of [...new Set([...stored, ...announced.keys()])].filter((one) => one > last).sort()) {
      const path = parsePath(text)
      const name = path && this.places.locate(path, undefined)
      if (name === undefined) continue
      const remote = stored.has(text) ? undefined : announced.get(text)
      const refusal = remote?.network.refusal(
        `image:${this.#isPrivate(name) ? 'private' : 'pull'} ${remote.repository}`,
      )
      if (refusal === undefined) yield name
    }
  }

  /** Identifies a repository however a client named it. A mirrored one that is read through a network has several such names. */
  canonicalNames({ space, path }: Place): string[] {
    const prefix = prefixOf(space)
    if (prefix !== undefined) return this.#upstreamNamesOf(prefix, path)
    const tags = this.network(space)?.tags
    // A rule must not end while its network does not run.
    const said = tags?.placeOfOwn(path).said ?? path
    const mirrored = this.#mirroredAs(said)
    return [
      `${space}/${tags?.callOf(path) ?? path}`,
      ...(mirrored ? this.#upstreamNamesOf(mirrored.prefix, mirrored.path) : []),
      ...this.#hubNamesOf(space, path),
    ]
  }

  /** Docker asks for Hub's `NAME/app` and a network's alike, and the inviter of a further network may have chosen its name for that. */
  #hubNamesOf(space: string, path: string): string[] {
    const { networks } = this.#deps
    const hub = this.#registryNamed(DOCKER_PREFIX)
    const network = networks.joined().find(({ id }) => id === space && id !== OPEN_NETWORK_ID)
    if (hub === undefined || network === undefined || networks.wasFirst(space)) return []
    return this.#upstreamNamesOf(hub.prefix, `${network.name}/${path}`)
  }

  /** Under the mirror's prefix and its host, and on Docker Hub with and without `library/`. These depend only on the configuration. */
  #upstreamNamesOf(prefix: string, path: string): string[] {
    const host = this.#registryNamed(prefix)?.host ?? prefix
    const registries = [prefix, host].map((one) => canonicalRegistry(one).replace(':', '-'))
    const word = /^(?:library\/)?([^/]+)$/.exec(path)?.[1]
    const paths = word && registries.includes(DOCKER_PREFIX) ? [word, `library/${word}`] : [path]
    return registries.flatMap((registry) => paths.map((one) => `${upstreamSpace(registry)}/${one}`))
  }

  /** How much of an image is on this node. One that is too large to examine counts as partial. */
  async hereOf(
    name: RepositoryName,
    digest: OciDigest,
    signal: AbortSignal,
    walk = new ManifestWalk(),
  ): Promise<'all' | 'part' | 'none'> {
    const held = await this.local.resolve(name, { digest })
    if (held === undefined) return 'none'
    const manifest = (await walk.read(held, signal))?.manifest
    if (manifest === undefined) return 'part'
    const isHere = async (part: OciDigest) =>
      this.#deps.networks.get(name.space)
        ? await this.#inNetworks.isHere(name, part)
        : this.local.blobNamed(part) !== undefined
    for (const part of new Set(manifest.blobs.flatMap((one) => (one.isForeign ? [] : one.digest))))
      if (!(await isHere(part))) return 'part'
    for (const { digest: child } of manifest.manifests)
      if (walk.isNew(child) && (await this.hereOf(name, child, signal, walk)) !== 'all') return 'part'
    return 'all'
  }

  /** A running network, as repositories use it. */
  network(id: string): ImageNetwork | undefined {
    const network = this.#deps.networks.get(id)
    if (network === undefined) return undefined
    const mayPush = (peerId: string, repository: string) => {
      const key = publisherOf(peerId)
      return network instanceof ClosedNetwork && key !== undefined && network.allows(key, `image:push ${repository}`)
    }
    return {
      id,
      tags: this.tags.of(network),
      sources: (near, blob, signal, chosen = []) =>
        network.sources(cidText(blob), { chosen, claimed: () => [...near, ...network.connected()] }, signal),
      isHeld: async (publishers, blob, signal) => {
        const peers = network.ranked(network.connected(), publishers)
        return (await this.#deps.holders.of([blob], { network: id, peers, isOneEnough: true }, signal)).has(blob)
      },
      provide: (blob) => network.providers?.provide(cidText(blob)),
      mayPush,
      pushers: (repository) => [...network.connected()].filter((peerId) => mayPush(peerId, repository)),
      mayBorrow: (repository, other) => {
        if (!(network instanceof ClosedNetwork)) return true
        // By the policy alone, since a member can hide.
        const grants = network.membership.policy?.statement.grants ?? []
        return ['image:pull', 'image:push'].every((verb) =>
          implies(grants, `${verb} ${repository}`, `image:pull ${other}`),
        )
      },
      mirrorName: ({ space, path }) =>
        network instanceof ClosedNetwork && this.#mirrorsIn(id).includes(space)
          ? `${prefixOf(space)}/${path}`
          : undefined,
      pullRefusal: (repository) => network.refusal(`image:pull ${repository}`)?.why,
      // The open network has no members, so private images are never shared there.
      sharesPrivate: (repository) =>
        network instanceof ClosedNetwork &&
        network.members
          .list()
          .some(({ peerId, key }) => peerId !== network.self && network.allows(key, `image:private ${repository}`)),
    }
  }

  /** By the exact local name: an id prefix could be the name of a repository. */
  #idOf(name: string): string | undefined {
    return this.#deps.networks.joined().find((network) => network.name === name)?.id
  }

  /** Never throws: after a failure, the tag or manifest is reconciled at its next change. */
  #settle(network: string, repository: string, text: string): void {
    const [path, reference] = [parsePath(repository), parseReference(text)]
    if (path === undefined || reference === undefined || this.network(network) === undefined) return
    const name = { space: network, path, text: `${this.#deps.networks.localName(network)}/${path}` }
    const settle = async () => {
      const mirrored = this.#mirroredAs(path)
      if (mirrored && reference.tag !== undefined) this.upstreams.settle(mirrored, reference.tag)
      await this.#inNetworks.settle(name, reference)
    }
    settle().catch((error: unknown) =>
      this.#deps.log.warn({ image: name.text, ...reference, reason: reasonOf(error) }, 'image.reconcile_failed'),
    )
  }

  #mirrorsIn(network: string): string[] {
    return this.#registries
      .filter(({ registry }) => this.#upstreamOf(registry.prefix)?.network?.id === network)
      .map(({ registry }) => upstreamSpace(registry.prefix))
  }

  /** The upstream repository that has this name within a network. */
  #mirroredAs(repository: string): { prefix: string; path: RepositoryPath } | undefined {
    const prefix = this.registries().find((one) => repository.startsWith(`${one.prefix}/`))?.prefix
    if (prefix === undefined) return undefined
    const path = parsePath(repository.slice(prefix.length + 1))
    return path && { prefix, path }
  }

  #registryNamed(nameOrHost: string): UpstreamRegistry | undefined {
    const all = this.#registries.map(({ registry }) => registry)
    const name = canonicalRegistry(nameOrHost)
    return (
      all.find(({ prefix }) => prefix === nameOrHost) ??
      all.find(({ prefix }) => canonicalRegistry(prefix) === name) ??
      all.find(({ host }) => canonicalRegistry(host) === name)
    )
  }

  #upstreamOf(prefix: string): Upstream | undefined {
    const found = this.#registries.find(({ registry }) => registry.prefix === prefix)
    if (found === undefined) return undefined
    const id = found.network === undefined ? this.#deps.networks.forUpstreams()?.id : this.#idOf(found.network)
    const { registry, anonymous } = found
    return { registry, anonymous, network: id === undefined ? undefined : this.network(id) }
  }

  /** A mirrored repository has a second name in its network, `called`, and either may have been marked. */
  markPublic(place: Place, network: string, called: string): void {
    const path = called as RepositoryPath
    const mirrored = this.#mirroredAs(path)
    for (const one of [place, { space: network, path }]) this.parts.markPublic(one)
    if (mirrored !== undefined) this.parts.markPublic({ ...mirrored, space: upstreamSpace(mirrored.prefix) })
  }

  #isPrivate(place: Place): boolean {
    if (this.parts.isPrivate(place)) return true
    const { space, path } = place
    const prefix = prefixOf(space)
    if (prefix !== undefined) return this.#upstreamOf(prefix)?.network?.tags.isPrivate(`${prefix}/${path}`) ?? false
    const tags = this.network(space)?.tags
    if (tags === undefined) return false
    if (tags.isPrivate(tags.callOf(path))) return true
    // A mirrored repository can also be pulled by its name in the network.
    const mirrored = this.#mirroredAs(path)
    return mirrored !== undefined && this.parts.isPrivate({ ...mirrored, space: upstreamSpace(mirrored.prefix) })
  }

  #pushFault(space: string, repository: string): string | undefined {
    const network = this.#deps.networks.get(space)
    if (network === undefined) return 'the network is not running on this node: `agent status` shows why'
    if (network instanceof ClosedNetwork) return network.refusal(`image:push ${repository}`)?.why
    const tags = this.tags.of(network)
    if (tags.callOf(repository) === tags.placeOfOwn(repository).named) return undefined
    return `${repository} belongs to another node: in the open network only its publisher can change a repository`
  }
}

function cidText(blob: Digest): string {
  return fileCid(blob).toString()
}

function registriesOf(config: OciConfig, parts: Parts, auth: RegistryAuth, log: Log): RegistryOf[] {
  return config.registries.map((configured) => {
    const url = new URL(configured)
    const network = url.searchParams.get('network') ?? undefined
    const prefix = registryPrefix(url)
    url.search = ''
    const onPrivate = (path: RepositoryPath) => parts.markPrivate({ space: upstreamSpace(prefix), path })
    const init = { url: url.href, prefix, log, onPrivate }
    const anonymous = new UpstreamRegistry({ ...init, auth: undefined })
    return { registry: new UpstreamRegistry({ ...init, auth }), anonymous, network }
  })
}

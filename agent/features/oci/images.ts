/** Handles the local API's requests about images: what networks and upstreams have, how much is stored locally, holders and signatures. */

import { setImmediate as nextTurn } from 'node:timers/promises'
import { hexOf } from '../../../protocols/hex.ts'
import { withTimeout } from '../../base/abort.ts'
import { AgentError } from '../../base/error.ts'
import { readInTurns } from '../../engine/catalog/paced-work.ts'
import type { Holders } from '../../engine/content/holders.ts'
import { OPEN_NETWORK_ID } from '../../engine/content/publication-key.ts'
import { peerIdOf } from '../../engine/credentials/keys/peer-id.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import type { Loopback } from '../../tools/http/loopback.ts'
import { ociConf } from './client-conf.ts'
import { type OciDigest, parseDigest, parsePath, parseTag, type RepositoryPath, type Tag } from './names.ts'
import type { Registry } from './registry.ts'
import { ManifestWalk } from './repositories/manifest-walk.ts'
import { descriptorOf } from './repositories/referrers.ts'
import type { RepositoryName } from './repositories/repositories.ts'
import type {
  ImageDetail,
  ImageForgotten,
  ImageHistory,
  ImageList,
  ImageMadePublic,
  ImageRemoved,
  ImageSignature,
  ImageView,
  OciConf,
} from './schemas.ts'
import type { ImageTag, ListedTag } from './tags/image-tags.ts'
import {
  type FoundSignature,
  SIGNATURES_MAX,
  type Signatures,
  signatureTag,
  uncheckedSignatures,
} from './trust/signatures.ts'
import { prefixOf, upstreamSpace } from './upstream/spaces.ts'

/** Deadline for fetching signatures. The user is waiting, and sees those that arrived in time. */
const SIGNATURES_MS_MAX = 3_000
/** Of manifests that a listing reads for a stranger's image. An index of twenty platforms has half as much. */
const LISTED_BYTES_MAX = 128 * 1024
/** The history includes moves that do not count, whose times can be anything. RFC 3339 ends with this year. */
const SHOWN_TIME_MS_MAX = Date.UTC(9999, 11, 31)

export type ImagesDeps = {
  registry: Registry
  holders: Pick<Holders, 'of'>
  signatures: Pick<Signatures, 'of' | 'hasKeys'>
  networks: Pick<RunningNetworks, 'list' | 'get' | 'idOf' | 'localName'>
  /** A peer's name in the network with this id. */
  nameOf: (peerId: string, network: string) => string | null
  self: string
  loopback: Pick<Loopback, 'url'>
}

/** `isNamed`: the user asked for this very image. */
type Found = { name: RepositoryName; tag: Tag; image: ImageTag; isNamed?: true }

export class Images {
  readonly #deps: ImagesDeps

  constructor(deps: ImagesDeps) {
    this.#deps = deps
  }

  /** @param after the previous page's `next`, which holds a position for each network */
  async list(
    words: string,
    limit: number,
    network: string | undefined,
    signal: AbortSignal,
    after = '',
  ): Promise<ImageList> {
    const { registry, networks } = this.#deps
    const ids = network === undefined ? networks.list().map(({ id }) => id) : [networks.idOf(network)]
    const positions = after.split('.').map(Number)
    const results = ids.map((id, nth) => registry.network(id)?.tags.search(words, limit, positions[nth]) ?? NOTHING)
    const all = results.flatMap(({ images }) => images)
    if (words === '') all.sort((a, b) => Number(isFromStranger(a)) - Number(isFromStranger(b)) || b.moved - a.moved)
    const page = all.slice(0, limit)
    const opened = await readInTurns(page, (one) => registry.network(one.network)?.tags.open(one), signal)
    const found = opened.flatMap((image) => this.#found(image) ?? [])
    const truncated = all.length > limit || results.some((result) => result.truncated)
    const next = ids.map((id, nth) => page.findLast((image) => image.network === id)?.position ?? positions[nth] ?? 0)
    return { images: await this.#views(found, signal), truncated, ...(truncated && { next: next.join('.') }) }
  }

  async show(ref: string, signal: AbortSignal): Promise<ImageDetail> {
    const found = this.#resolve(this.#byTag(ref))
    const [view] = await this.#views([found], signal)
    if (view === undefined) throw this.#unknown(ref)
    const heldBy = await this.#holdersOf([found], signal)
    const connected = new Set(this.#deps.networks.get(found.image.network)?.connected())
    const peers = [...(heldBy.get(manifestKey(found)) ?? [])]
    return {
      ...view,
      private: this.#deps.registry.places.isPrivate(found.name),
      heldBy: peers.map((peerId) => ({
        peerId,
        name: this.#deps.nameOf(peerId, found.image.network),
        connected: connected.has(peerId) || peerId === this.#deps.self,
      })),
    }
  }

  history(ref: string, limit: number): ImageHistory {
    const { name, tag, network, called } = this.#located(ref)
    const moves = this.#deps.registry.network(network)?.tags.history(called, tag, limit) ?? []
    if (moves.length === 0) throw this.#unknown(ref)
    return {
      name: `${name.text}:${tag}`,
      moves: moves.map(({ moved, digest, peerId, counts }) => ({
        moved: new Date(Math.min(moved, SHOWN_TIME_MS_MAX)).toISOString(),
        digest: digest ?? null,
        publisher: { peerId, name: this.#deps.nameOf(peerId, network) },
        counts,
      })),
    }
  }

  async remove(ref: string, signal: AbortSignal): Promise<ImageRemoved> {
    const { registry } = this.#deps
    const { name, tag } = this.#located(ref)
    if (prefixOf(name.space) !== undefined) {
      throw new AgentError('usage', `${ref} belongs to an upstream registry and cannot be deleted here`, {
        next: this.#inFull(ref) ?? 'The cached copy is evicted when space is needed, or by `agent gc --all`.',
      })
    }
    const tags = registry.network(name.space)?.tags
    const lapse = tags?.lapseOf(name.path, tag)
    const digest = lapse?.manifest?.digest ?? this.#resolve(ref).image.body.digest
    const fault = registry.places.writeFault(name)
    if (fault !== undefined)
      throw new AgentError('not-allowed', `${ref}: ${fault}`, { next: 'Check the policy with `agent policy show`.' })
    await registry.repositories.deleteTag(name, tag, signal)
    if (lapse) tags?.forgetMove(lapse)
    return { name: `${name.text}:${tag}`, digest }
  }

  /** Explains a tag that went with the member that moved it last. */
  lapseOf({ space, path, text }: RepositoryName, tag: string): { why: string; next: string } | undefined {
    const lapse = this.#deps.registry.network(space)?.tags.lapseOf(path, tag)
    if (lapse === undefined) return undefined
    const network = this.#deps.networks.localName(space)
    return {
      why: `${text}:${tag} was last pushed by a machine that has left the network, was revoked or has long been away`,
      next: `Push it again. If you trust that image: \`agent member adopt ${peerIdOf(lapse.publisher)} ${path}:${tag} --network ${network}\`.`,
    }
  }

  /** Lets the name of a repository that is gone mean Docker Hub's again, on this node. */
  forget(ref: string): ImageForgotten {
    const { name, called } = this.#located(ref)
    const tags = this.#deps.registry.network(name.space)?.tags
    const standing = tags?.standingOf(called) ?? 'unknown'
    if (standing === 'unknown')
      throw new AgentError('not-found', `this machine does not remember a repository ${name.text}`, {
        next: this.#inFull(ref) ?? 'Use NETWORK/REPOSITORY, for example home/team/app.',
      })
    if (standing === 'tagged')
      throw new AgentError('usage', `${name.text} still has tags`, {
        next: '`agent image ls` lists them, and `agent image rm` deletes one.',
      })
    tags?.forget(called)
    return { name: name.text }
  }

  /** Withdraws this node's word that a repository is private. Any member that may push there can have caused that, and it outlasts the member. */
  makePublic(ref: string): ImageMadePublic {
    const { registry, nameOf } = this.#deps
    const { name, network, called } = this.#located(ref)
    if (!registry.places.isPrivate(name))
      throw new AgentError('not-found', `this machine has no private repository ${name.text}`, {
        next:
          this.#inFull(ref) ??
          'Use NETWORK/REPOSITORY, for example home/team/app, or a name such as docker.io/library/nginx.',
      })
    registry.markPublic(name, network, called)
    const others = registry.network(network)?.tags.makePublic(called) ?? []
    return { name: name.text, privateAt: others.map((peerId) => ({ peerId, name: nameOf(peerId, network) })) }
  }

  conf(program: OciConf['program']): OciConf {
    const { registry, loopback } = this.#deps
    if (loopback.url === undefined) {
      throw new AgentError('failed', 'the registry is off (http = off), so there is nothing to pull from', {
        next: 'Set http = "127.0.0.1:7478" in the configuration (or with --http), and restart the agent.',
      })
    }
    const registries = registry.registries().map(({ prefix, url }) => ({ prefix, url }))
    return ociConf(program, loopback.url, registries)
  }

  async #views(found: readonly Found[], signal: AbortSignal): Promise<ImageView[]> {
    // An image may have thousands of tags, and is examined once.
    const distinct = [...new Map(found.map((one) => [manifestKey(one), one])).values()]
    const [holders, signatures] = await Promise.all([
      this.#holdersOf(distinct, signal),
      this.#signaturesOf(distinct, signal),
    ])
    const here = new Map(
      await readInTurns(distinct, async (one) => [manifestKey(one), await this.#hereOf(one, signal)] as const, signal),
    )
    return await readInTurns(
      found,
      async (one): Promise<ImageView> => {
        const { name, tag, image } = one
        const { body, network, peerId, isOwn, moved, repository } = image
        return {
          name: `${name.text}:${tag}`,
          network: this.#deps.networks.localName(network),
          repository,
          tag,
          digest: body.digest,
          mediaType: body.mediaType,
          ...(body.artifactType !== undefined && { artifactType: body.artifactType }),
          platforms: body.platforms,
          sizeBytes: body.imageBytes,
          labels: body.labels,
          publisher: { peerId, name: this.#deps.nameOf(peerId, network) },
          own: isOwn,
          updated: new Date(moved).toISOString(),
          holders: holders.get(manifestKey(one))?.size ?? 0,
          signatures: signatures.get(manifestKey(one)) ?? [],
          here: here.get(manifestKey(one)) ?? 'none',
          ...this.#upstreamOf(one),
        }
      },
      signal,
    )
  }

  /** This node's repositories in the open network have two names, and an image is stored under the one it was pushed to. */
  #placesOf({ name, image }: Found): RepositoryName[] {
    const own = image.isOwn ? this.#deps.registry.network(name.space)?.tags.placeOfOwn(name.path) : undefined
    return [...new Set(own ? [own.said, own.named] : [name.path])].map((path) => ({
      ...name,
      path: path as RepositoryPath,
    }))
  }

  async #hereOf(found: Found, signal: AbortSignal): Promise<ImageView['here']> {
    const { image, isNamed } = found
    for (const name of this.#placesOf(found)) {
      const here = await this.#deps.registry.hereOf(
        name,
        image.body.digest as OciDigest,
        signal,
        new ManifestWalk(!isNamed && isFromStranger(image) ? LISTED_BYTES_MAX : undefined),
      )
      if (here !== 'none') return here
    }
    return 'none'
  }

  #upstreamOf({ name, tag, image }: Found): Pick<ImageView, 'upstream'> {
    const registry = prefixOf(name.space)
    if (registry === undefined) return {}
    const known = this.#deps.registry.upstreams.known(name, tag)
    return {
      upstream: {
        registry,
        checked: new Date(Math.max(known?.checkedMs ?? 0, image.moved)).toISOString(),
        fresh: known?.isFresh ?? false,
        ...(known?.reason !== undefined && { reason: known.reason }),
      },
    }
  }

  /** Peers that announce an image or confirm it when asked, by `manifestKey`. */
  async #holdersOf(found: readonly Found[], signal: AbortSignal): Promise<Map<string, Set<string>>> {
    const { registry, holders, networks, self } = this.#deps
    const all = new Map<string, Set<string>>()
    for (const [network, ones] of Map.groupBy(found, ({ image }) => image.network)) {
      const tags = registry.network(network)?.tags
      // Asking about a search's matches would tell strangers its words.
      const askable = ones.filter(({ isNamed }) => isNamed || network !== OPEN_NETWORK_ID)
      const blobs = [...new Set(askable.map(({ image }) => hexOf(image.body.blob)))]
      const running = networks.get(network)
      const asked = await holders.of(blobs, { network, peers: running?.ranked(running.connected()) ?? [] }, signal)
      const holdersOf = async (one: Found) => {
        const { image } = one
        const { digest } = image.body
        const blob = hexOf(image.body.blob)
        const held = this.#placesOf(one).map((name) => registry.local.resolve(name, { digest: digest as OciDigest }))
        const isHere = (await Promise.all(held)).some((manifest) => manifest !== undefined)
        // This node's record of a tag outlasts its copy.
        const said = (tags?.holders(image.repository, digest) ?? []).filter((one) => one !== self)
        return {
          key: manifestKey(one),
          peers: new Set([...said, ...(asked.get(blob) ?? []), ...(isHere ? [self] : [])]),
        }
      }
      for (const { key, peers } of await readInTurns(ones, holdersOf, signal)) all.set(key, peers)
    }
    return all
  }

  async #signaturesOf(found: readonly Found[], signal: AbortSignal): Promise<Map<string, ImageSignature[]>> {
    const limited = withTimeout(SIGNATURES_MS_MAX, signal)
    const all = new Map<string, ImageSignature[]>()
    const note = (one: Found, list: FoundSignature[]) =>
      all.set(
        manifestKey(one),
        list.map((each) => this.#signature(one, each)),
      )
    const isChecked = ({ image, isNamed }: Found) =>
      !isFromStranger(image) || (isNamed && this.#deps.signatures.hasKeys)
    await Promise.all(
      found.filter(isChecked).map(async (one) => {
        const digest = one.image.body.digest as OciDigest
        note(one, await this.#deps.signatures.of(one.name, digest, limited).catch(() => []))
      }),
    )
    for (const one of found.filter((each) => !isChecked(each))) {
      await nextTurn()
      signal.throwIfAborted()
      note(one, await this.#uncheckedOf(one.image, signal))
    }
    signal.throwIfAborted()
    return all
  }

  /** A listing fetches nothing that a stranger has published, and reads only the newest of an image's referrers. */
  async #uncheckedOf({ network, repository, body }: ImageTag, signal: AbortSignal): Promise<FoundSignature[]> {
    const tags = this.#deps.registry.network(network)?.tags
    const tagged = tags?.get(repository, signatureTag(body.digest as OciDigest) ?? '')
    const referrers = (await tags?.referrers(repository, body.digest, signal, SIGNATURES_MAX)) ?? []
    return uncheckedSignatures(parseDigest(tagged?.body.digest ?? ''), referrers.map(descriptorOf))
  }

  #signature({ image }: Found, { digest, artifactType, verified, key }: FoundSignature): ImageSignature {
    const peerId = this.#deps.registry.network(image.network)?.tags.announcer(image.repository, digest)
    const publisher = peerId === undefined ? '' : (this.#deps.nameOf(peerId, image.network) ?? peerId)
    return { digest, artifactType, publisher, verified: verified ?? null, ...(key !== undefined && { key }) }
  }

  /** Adds the name that local clients use for the image. */
  #found(image: ImageTag): Found | undefined {
    const tag = parseTag(image.tag ?? '')
    const path = parsePath(image.repository)
    if (tag === undefined || path === undefined) return undefined
    const { registry } = this.#deps
    if (image.body.upstream === true) {
      const [prefix = '', ...rest] = path.split('/')
      if (rest.length > 0 && registry.networkOfUpstream(prefix) === image.network)
        return {
          name: { space: upstreamSpace(prefix), path: rest.join('/') as RepositoryPath, text: path },
          tag,
          image,
        }
    }
    return {
      name: { space: image.network, path, text: `${this.#deps.networks.localName(image.network)}/${path}` },
      tag,
      image,
    }
  }

  /** Replaces a digest, as `agent build` prints it, with a tag that points to it. @throws {AgentError} `not-found`, `usage` */
  #byTag(ref: string): string {
    const [, named = '', digest] = /^([^@]*)@(.*)$/.exec(ref) ?? []
    if (digest === undefined || parseDigest(digest) === undefined) return ref
    const { name, tag, network, called } = this.#located(named)
    const tags = this.#deps.registry.network(network)?.tags
    const current = tags?.get(called, tag)?.body.digest === digest ? tag : tags?.tagOf(called, digest)
    if (current !== undefined) return `${name.text}:${current}`
    throw new AgentError('not-found', `no tag of ${name.text} points to ${digest}`, {
      next: `\`agent image history ${name.text}:${tag}\` shows the earlier digests of a tag.`,
    })
  }

  /** @throws {AgentError} `not-found`, `usage` */
  #resolve(ref: string): Found {
    const { name, tag, network, called } = this.#located(ref)
    const image = this.#deps.registry.network(network)?.tags.get(called, tag)
    if (image !== undefined) return { name, tag, image, isNamed: true }
    const lapse = this.lapseOf(name, tag)
    if (lapse) throw new AgentError('not-found', lapse.why, { next: lapse.next })
    if (!this.#deps.registry.network(network)?.tags.tags(called, '', 1).length) throw this.#unknown(ref)
    throw new AgentError('not-found', `no image ${name.text}:${tag} is known here`, {
      next: `\`agent image ls ${name.path}\` lists the tags of that repository.`,
    })
  }

  /** `called` is the repository's name in the network. @throws {AgentError} `usage`, `not-found` */
  #located(ref: string): { name: RepositoryName; tag: Tag; network: string; called: string } {
    const [, text = '', tagText = 'latest'] =
      /^(?:127\.0\.0\.1:\d+\/|localhost:\d+\/)?([^:@]*)(?::([^:@]*))?$/.exec(ref) ?? []
    const [path, tag] = [parsePath(text), parseTag(tagText)]
    if (path === undefined || tag === undefined || parseDigest(ref) !== undefined) {
      throw new AgentError('usage', `${JSON.stringify(ref)} is not a valid image reference`, {
        next: `Use NETWORK/REPOSITORY:TAG${ref.includes('@') ? ' without a digest' : ''}, for example home/team/app:1.`,
      })
    }
    const { registry } = this.#deps
    const name = registry.places.locate(path, undefined)
    if (name === undefined) throw this.#unknown(ref)
    const prefix = prefixOf(name.space)
    const network = prefix === undefined ? name.space : (registry.networkOfUpstream(prefix) ?? '')
    const called =
      prefix === undefined
        ? (registry.network(name.space)?.tags.callOf(name.path) ?? name.path)
        : `${prefix}/${name.path}`
    return { name, tag, network, called }
  }

  #unknown(ref: string): AgentError {
    return new AgentError('not-found', `no image ${ref} is known here`, {
      next:
        this.#inFull(ref) ??
        '`agent image ls` lists the known images. Images of upstream registries appear once they have been pulled.',
    })
  }

  /** Advice for a name without its network, as `agent run` takes it. Never suggests the open network, where strangers choose the names. */
  #inFull(ref: string): string | undefined {
    const { registry, networks } = this.#deps
    const [repository = ''] = ref.split(':')
    const names = networks
      .list()
      .filter(({ id }) => id !== OPEN_NETWORK_ID)
      .filter(({ id }) => (registry.network(id)?.tags.standingOf(repository) ?? 'unknown') !== 'unknown')
      .map(({ id }) => `${networks.localName(id)}/${ref}`)
    return names.length === 0 ? undefined : `Did you mean ${names.join(' or ')}?`
  }
}

const NOTHING: { images: ListedTag[]; truncated: boolean } = { images: [], truncated: false }

function manifestKey({ name, image }: Found): string {
  return `${image.network} ${name.text}@${image.body.digest}`
}

/** Strangers' tags sort last, since anyone can publish any number of them. */
function isFromStranger({ network, isOwn }: Pick<ImageTag, 'network' | 'isOwn'>): boolean {
  return network === OPEN_NETWORK_ID && !isOwn
}

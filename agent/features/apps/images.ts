/**
 * The image of an app. The asking node pins a tag to a digest, and the running node has Podman pull that from the agent's own registry, which gets
 * the layers from peers. An image of a registry that the network does not mirror keeps its tag, and Podman pulls it from there:
 * first without a login, and with one only under `image:private`. What needed the login is private, whatever its name.
 */
import { createHash, hash } from 'node:crypto'
import { type Image, imageText } from '../../../protocols/run/app.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import { every } from '../../base/loop.ts'
import { OPEN_NETWORK_ID } from '../../engine/content/publication-key.ts'
import type { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import { showSize } from '../../tools/cli/measures.ts'
import { intended } from '../../tools/config/nearest.ts'
import type { Loopback } from '../../tools/http/loopback.ts'
import { algorithmOf, canonicalRegistry, digestHex, type OciDigest, parsePath, parseReference } from '../oci/names.ts'
import type { Registry } from '../oci/registry.ts'
import type { Held, Repositories, RepositoryName } from '../oci/repositories/repositories.ts'
import type { Passes } from '../oci/serve/passes.ts'
import { factsOf } from '../oci/tags/image-facts.ts'
import type { SignedImages } from '../oci/trust/signed-tags.ts'
import { prefixOf } from '../oci/upstream/spaces.ts'
import { imageVolumesOf } from './host/image-volumes.ts'
import { PROGRESS_MS } from './host/progress.ts'
import type { Supply, Work } from './host/supply.ts'
import type { Unused } from './host/unused.ts'
import { expectNoTriggers, expectPlain, type Metadata, partsOf, refusal } from './image-checks.ts'
import type { HealthConfig } from './podman/containers.ts'
import { CONFIG_BYTES_MAX, exportedConfig } from './podman/image-config.ts'
import { noLoginAt, type Podman, podmanError } from './podman/podman.ts'

const DOCKER_HUB = 'docker.io'
/** Through these, an asker could read the images of this node's other networks. */
const LOOPBACK = /^(?:localhost|.*\.localhost|127\.[\d.]+|0[\d.x]*|\d+)\.?(?::\d+)?$/
/** How Podman says that it could not reach a registry. */
const NETWORK_FAILURE = /\bdial (?:tcp|udp)\b|i\/o timeout|TLS handshake timeout/
/** A first component that names a registry: it has a dot or a port, or is localhost. */
const HOST = /^(?=localhost$|.*[.:])[a-z0-9][a-z0-9.-]*(?::\d+)?$/i
const REFERENCE = /^(?<path>[^@]+?)(?::(?<tag>[^:/@]+))?(?:@(?<digest>.+))?$/

export type AppImagesDeps = {
  network: Pick<ClosedNetwork, 'id' | 'name'>
  networks: Pick<RunningNetworks, 'joined'>
  registry: Pick<Registry, 'places' | 'network' | 'networkOfUpstream' | 'needsLogin' | 'digestAt'>
  repositories: Pick<Repositories, 'resolve' | 'blob'>
  loopback: Pick<Loopback, 'url'>
  passes: Pick<Passes, 'issue'>
  signed: Pick<SignedImages, 'expect' | 'covers' | 'ruleFor'>
  podman: Podman
  owner: string
  unused: Unused
}
/** `public`: it was pulled without any login. */
type Access = 'public' | 'any'
type Inspected = Metadata & {
  Id: string
  ManifestType: string
  RepoTags: string[] | null
  RepoDigests: string[] | null
  Healthcheck?: HealthConfig
  Config?: { Volumes?: Record<string, unknown> | null }
}

export class AppImages implements Supply {
  readonly #deps: AppImagesDeps

  constructor(deps: AppImagesDeps) {
    this.#deps = deps
  }

  /**
   * What a person means by `team/app:1`: the network's image if it has such a repository, and Docker Hub's if this node has never known one.
   * `onHub` may refuse that. With `isFresh`, a mirror asks its registry even if it has lately.
   *
   * @throws {AgentError} `usage`, `not-found`
   */
  async pin(
    text: string,
    note: (text: string) => void,
    signal: AbortSignal,
    onHub?: (image: Image) => Promise<void>,
    isFresh = false,
  ): Promise<Image> {
    const { network, registry } = this.#deps
    const { image: said, isOurs } = parseImage(text, network.name)
    const isShort = said.registry === undefined && !isOurs
    const tags = registry.network(network.id)?.tags
    const standing = isShort ? tags?.standingOf(said.repository) : undefined
    // A digest needs no tag.
    const inNetwork = isOurs || standing === 'tagged' || (standing === 'gone' && said.digest !== undefined)
    const image = inNetwork ? said : onRegistry(said)
    if (isShort && !inNetwork) {
      const [first = '', ...rest] = said.repository.split('/')
      if (
        rest.length > 0 &&
        this.#deps.networks.joined().some(({ id, name }) => id !== OPEN_NETWORK_ID && name === first)
      )
        throw otherNetworkError(network.name, first, said)
      await onHub?.(image)
      if (standing === 'gone') throw goneError(network.name, said)
      // Docker Hub gives the names without a slash to nobody but its own library.
      const meant = rest.length > 0 ? intended(said.repository, tags?.repositories() ?? []) : undefined
      if (meant !== undefined)
        throw new AgentError('not-found', `${network.name} has no image ${said.repository}`, {
          next: `Did you mean ${meant}? If you mean Docker Hub’s, which may be a stranger’s, write ${imageText(image)}.`,
        })
      note(`${network.name} has no image ${said.repository}, so this means ${imageText(image)}`)
    }
    const name = this.#nameOf(image)
    if (name !== undefined) {
      const { digest, warning } = await this.#manifestOf({ ...name, ...(isFresh && { isFresh }) }, image, signal)
      if (isFresh && warning !== undefined) throw pullError(image, warning.replace(/; serving .*/, ''))
      return { ...image, digest }
    }
    if (image.digest === undefined)
      note(`${image.registry} is not in \`registries\`, so each machine downloads ${imageText(image)} by itself`)
    return image
  }

  /** As far as this node's registry knows. Call it after `pin` and any pull, which is when a registry asks for credentials. */
  isPrivate(image: Image): boolean {
    const name = this.#nameOf(image) ?? this.#mirrorOf(image)
    return name !== undefined && this.#deps.registry.places.isPrivate(name)
  }

  /** What the image needs today. Where only a pull can show whether it is private, `mayBePrivate` assumes so. */
  verbsFor(image: Image, { mayBePrivate = false } = {}): string[] {
    const name = this.#nameOf(image)
    const isPrivate = this.isPrivate(image) || (mayBePrivate && this.#isUnproven(image))
    if (name === undefined) return isPrivate ? [this.#loginVerbOf(image)] : []
    const repository = image.registry === undefined ? name.path : `${prefixOf(name.space)}/${name.path}`
    return [`image:pull ${repository}`, ...(isPrivate ? [`image:private ${repository}`] : [])]
  }

  check: NonNullable<Supply['check']> = async ({ app: { image }, asker }, signal) => {
    if (image === undefined) return
    expectQualified(image)
    const { repositories, podman, signed } = this.#deps
    const name = this.#nameOf(image)
    if (name === undefined) {
      const verb = this.#loginVerbOf(image)
      if (!asker.may(verb) && (await this.#seemsPrivate(image, signal))) asker.expect(verb)
      const mirror = this.#mirrorOf(image)
      const isCovered = this.#repositoriesOf(image).some((one) => signed.covers(one))
      if (!isCovered && (mirror === undefined || signed.ruleFor(mirror) === undefined)) return
      throw new AgentError('not-allowed', `signed_images requires a signature for ${imageText(image)}`, {
        next: `Its agent can check the signature only if \`registries\` on that machine lists ${image.registry}, with \`?network=${this.#deps.network.name}\` if it is in several networks.`,
      })
    }
    for (const verb of this.verbsFor(image)) asker.expect(verb)
    const held = await this.#manifestOf(name, image, signal)
    // Fetching the manifest may have shown that the image is private.
    for (const verb of this.verbsFor(image)) asker.expect(verb)
    await signed.expect(name, held.digest, imageText(image), signal)
    const { platforms } = await factsOf(await bytesOf(held, signal), held.mediaType, async (digest, bytesMax) => {
      // An index names the platforms of its manifests, so only a config is ever needed.
      const config = held.mediaType.includes('manifest.v') ? await repositories.blob(name, digest, signal) : undefined
      return config && config.sizeBytes <= bytesMax ? await bytesOf(config, signal) : undefined
    })
    const { architecture } = await podman.engine()
    if (platforms.length > 0 && !platforms.some((one) => `${one}/`.startsWith(`linux/${architecture}/`)))
      throw new AgentError('failed', `${imageText(image)} is for ${platforms.join(', ')}, not ${architecture}`, {
        next: 'Build it for that architecture, or choose another machine with --node.',
      })
  }

  prepare: NonNullable<Supply['prepare']> = async (instance, spec, signal) => {
    const { image } = instance.app
    if (image === undefined) return
    // Its mirror may come or go during the pull.
    const [before, loginVerb] = [this.verbsFor(image), this.#loginVerbOf(image)]
    const newest = await this.pull(image, instance.step, signal, () => instance.expect(loginVerb))
    instance.imageVerbs.push(...before, ...this.verbsFor(image), ...(newest.usedLogin ? [loginVerb] : []))
    const found = (instance.imageId && (await this.#inspect(this.#tagOfId(instance.imageId)))) || newest
    spec.image = found.Id
    if (found.Healthcheck) spec.healthconfig ??= found.Healthcheck
    const volumes = imageVolumesOf(instance, Object.keys(found.Config?.Volumes ?? {}))
    // It is never updated, so its image's volumes stay anonymous and go with its container.
    if (instance.unnamed) return
    Object.assign(spec, { image_volume_mode: 'ignore' })
    instance.imageVolumes.push(...volumes)
  }

  /** Another pull of the same config can replace the image's manifest between the check and the container's creation. */
  fill: NonNullable<Supply['fill']> = async ({ app: { image }, container }) => {
    if (image === undefined) return
    const { Config } = await this.#deps.podman.call<{ Config: Metadata }>('GET', `/containers/${container}/json`)
    // Podman adds annotations of the other kinds itself, and containers.conf may add this one.
    const forRuntime = Object.entries(Config.Annotations ?? {}).filter(
      ([key]) => /^(?:run\.oci|module\.wasm)\./.test(key) && key !== 'run.oci.keep_original_groups',
    )
    expectPlain(imageText(image), { Annotations: Object.fromEntries(forRuntime) })
  }

  sweep: NonNullable<Supply['sweep']> = async (instances) => {
    const { podman, owner, unused } = this.#deps
    const all = await podman.call<{ RepoTags: string[] | null }[]>('GET', '/images/json', { fields: ['RepoTags'] })
    const ours = all.flatMap(({ RepoTags }) => RepoTags ?? []).filter((tag) => tag.startsWith(`localhost/${owner}:`))
    const apps = () => instances().flatMap(({ app, earlier }) => [app, earlier])
    const ids = () => instances().flatMap(({ imageId, earlierImageId }) => [imageId ?? [], earlierImageId ?? []].flat())
    const needed = () => [
      ...apps().flatMap((app) => (app?.image ? [this.#tagOf(app.image), this.#tagOf(app.image, 'public')] : [])),
      ...ids().map((id) => this.#tagOfId(id)),
    ]
    return await unused.sweep(ours, needed, (tag) => this.#remove(tag))
  }

  /**
   * Brings an image into Podman, unless it is there. It stays for as long as an instance needs it, and for a while longer. `onLogin` may refuse
   * the use of Podman's login, or of what was pulled with it.
   */
  async pull(image: Image, step: (text: string) => void, signal: AbortSignal, onLogin?: () => void, isFresh = false) {
    const access = this.#isUnproven(image) ? 'public' : 'any'
    let usedLogin = false
    const found = await this.#pull(image, access, isFresh, step, signal).catch((error: unknown) => {
      if (access === 'any' || signal.aborted || !(error instanceof AgentError) || error.code === 'limit') throw error
      try {
        onLogin?.()
      } catch (cause) {
        if (!(cause instanceof AgentError)) throw cause
        // No grant would help.
        if (NETWORK_FAILURE.test(error.message))
          throw new AgentError(cause.code, error.message, { cause, ...(error.next && { next: error.next }) })
        const next = `${error.next ?? ''} ${cause.next ?? ''}`.trim()
        throw new AgentError(cause.code, `${cause.message}, and without a login: ${error.message}`, { cause, next })
      }
      usedLogin = true
      return this.#pull(image, 'any', isFresh, step, signal)
    })
    // Containers are created by id, which may lead to another manifest than the name does.
    expectPlain(imageText(image), (await this.#inspect(found.Id)) ?? found)
    return { ...found, usedLogin }
  }

  /** Pulls a tag again, for the containers that are created from now on. Resolves with the image's id. */
  async pullAgain(image: Image, { asker, step, signal }: Work): Promise<string> {
    const { Id, usedLogin } = await this.pull(image, step, signal, () => asker.expect(this.#loginVerbOf(image)), true)
    // It would be preferred.
    if (usedLogin) await this.#remove(this.#tagOf(image, 'public'))
    return Id
  }

  /** Whether the tag names another image by now. `id` is that of the image in Podman, if the app has no digest. Downloads no layer. */
  async hasNewer({ digest, ...image }: Image, id: string | undefined, signal: AbortSignal): Promise<boolean> {
    const { podman, registry: own } = this.#deps
    const name = this.#nameOf(image)
    const here = id === undefined ? undefined : await this.#inspect(id)
    const known = digest === undefined ? here?.RepoDigests?.map((one) => one.replace(/.*@/, '')) : [digest]
    const { registry = DOCKER_HUB, repository, tag = 'latest' } = canonical(image)
    const [path, reference] = [parsePath(repository), parseReference(tag)]
    if (!known?.length || path === undefined || reference === undefined) return false
    const newest = name
      ? (await this.#manifestOf(name, image, signal)).digest
      : await own.digestAt(registry, path, reference, signal).catch(async (error: unknown) => {
          if (!(await isInsecure(podman, registry, signal))) throw error
          return await own.digestAt(registry, path, reference, signal, 'http')
        })
    return newest !== undefined && !known.includes(newest)
  }

  /** Like `pull`, for a build, which only this node's own users and admins can ask for. */
  async pullBase(image: Image, step: (text: string) => void, signal: AbortSignal) {
    const { repositories, podman } = this.#deps
    const found = await this.pull(image, step, signal)
    const name = this.#nameOf(image)
    const held = name && (await repositories.blob(name, `sha256:${found.Id}` as OciDigest, signal))
    const config =
      held && held.sizeBytes <= CONFIG_BYTES_MAX
        ? await bytesOf(held, signal)
        : await exportedConfig(podman, found, signal)
    if (config === undefined) throw refusal(imageText(image), 'its config cannot be read')
    expectNoTriggers(imageText(image), config)
    return { id: found.Id, usedLogin: found.usedLogin }
  }

  async #pull(
    image: Image,
    access: Access,
    isFresh: boolean,
    step: (text: string) => void,
    signal: AbortSignal,
  ): Promise<Inspected> {
    const { podman, passes, unused } = this.#deps
    const own = this.#tagOf(image, access)
    const name = this.#nameOf(image)
    expectQualified(image)
    unused.used(own)
    const here = await this.#inspect(own)
    if (here !== undefined && !isFresh) return here
    // Instances may run it, or return to it.
    if (here !== undefined) await this.#tag(here, this.#tagOfId(here.Id))
    step(`pulling ${imageText(image)}`)
    // A public manifest must not lead to the layers of a private image.
    const isPrivate = access === 'any' && this.isPrivate(image)
    const source = name && { ...name, ...(isPrivate ? { isForApp: true as const } : { isForAnyone: true as const }) }
    using pass = source && passes.issue(source)
    let fetchedBytes = 0
    let reportedBytes = 0
    const report = () => {
      const bytes = Math.max(fetchedBytes, pass?.sentBytes() ?? 0)
      const stalled = pass?.sentBytes() ? 'unpacking' : 'still pulling'
      step(bytes > reportedBytes ? `pulled ${showSize(bytes)}` : stalled)
      reportedBytes = bytes
    }
    using _reporting = every(PROGRESS_MS, report)
    const onBytes = (count: number) => {
      fetchedBytes += count
    }
    const digest = source ? await this.#expectWhole(source, image, onBytes, signal) : image.digest
    const version = digest === undefined ? `:${image.tag ?? 'latest'}` : `@${digest}`
    const reference = `${pass ? `${this.address()}/${pass.path}` : `${image.registry}/${image.repository}`}${version}`
    // Podman's store may have the image from somebody else's pull, so the registry must always answer.
    // Without a transport, Podman would take a registry like dir:1 for one.
    const query = {
      reference: `docker://${reference}`,
      policy: 'always',
      quiet: true,
      ...(pass && { tlsVerify: false }),
    }
    const call = {
      query,
      signal,
      ...(access === 'public' && { headers: noLoginAt(reference.slice(0, reference.indexOf('/'))) }),
    }
    let pulledId: string | undefined
    try {
      for await (const { error, id } of podman.lines<{ error?: string; id?: string }>('POST', '/images/pull', call)) {
        if (error) throw podmanError(error)
        pulledId = id ?? pulledId
      }
    } catch (error) {
      // Podman 6 reports an early failure by its status, and earlier versions by a line.
      const [, reason] = (error instanceof AgentError && /^Podman: (.*)/s.exec(error.message)) || []
      if (reason === undefined) throw error
      throw pullError(image, pass ? reason.replaceAll(pass.path, image.repository) : reason)
    }
    const found = await this.#inspect(reference)
    // The name may lead to another image, such as one that was pulled with the login meanwhile.
    if (found === undefined || found.Id !== pulledId) throw pullError(image, 'Podman does not have it after pulling it')
    await this.#tag(found, own)
    return found
  }

  async #tag({ Id }: Inspected, name: string): Promise<void> {
    const [repo, tag] = name.split(':')
    this.#deps.unused.used(name)
    await this.#deps.podman.call('POST', `/images/${Id}/tag`, { query: { repo, tag } })
  }

  /**
   * Podman does not ask for a layer that it has, from whatever network. So the repository must prove that it has each one. Resolves with the digest
   * of what was checked.
   */
  async #expectWhole(name: RepositoryName, image: Image, onBytes: (count: number) => void, signal: AbortSignal) {
    const { repositories, podman, signed } = this.#deps
    const text = imageText(image)
    const { architecture } = await podman.engine()
    const read = async (one: Image) => {
      const held = await this.#manifestOf(name, one, signal)
      return { ...held, ...partsOf(text, { ...held, bytes: await bytesOf(held, signal) }, architecture) }
    }
    const top = await read(image)
    // The tag may have moved since `check`, and the registry does not guard those that look like a signature's.
    if (image.digest === undefined) await signed.expect(name, top.digest, text, signal)
    const blobs = new Set(top.blobs)
    for (const digest of top.manifests) {
      const child = await read({ ...image, digest })
      if (child.manifests.length > 0) throw refusal(text, 'its index lists another index')
      for (const blob of child.blobs) blobs.add(blob)
    }
    for (const digest of blobs) {
      const held = await repositories.blob(name, digest, signal)
      if (held === undefined) throw pullError(image, `its repository does not have ${digest}`)
      if (!held.isClaimed) continue
      // Only the bytes prove a claim.
      try {
        const source = await held.open(signal)
        await using reading = new AsyncDisposableStack()
        reading.defer(async () => await source.close?.())
        const sum = createHash(algorithmOf(digest))
        for await (const chunk of source.read(0, source.sizeBytes, signal)) {
          sum.update(chunk)
          onBytes(chunk.byteLength)
        }
        if (sum.digest('hex') !== digestHex(digest)) throw new Error(`what arrived is not ${digest}`)
      } catch (error) {
        signal.throwIfAborted()
        throw pullError(image, reasonOf(error))
      }
    }
    return top.digest
  }

  #inspect(reference: string): Promise<Inspected | undefined> {
    return this.#deps.podman.find<Inspected>('GET', `/images/${encodeURIComponent(reference)}/json`)
  }

  /** Marks the images that this node has pulled for this network. */
  #tagOf({ registry = '', repository, tag, digest }: Image, access: Access = 'any'): string {
    const mark = access === 'public' ? 'public-' : ''
    return `localhost/${this.#deps.owner}:${mark}${hash('sha256', `${registry}/${repository} ${digest ?? tag}`)}`
  }

  /** Marks an image whose tag has been pulled again. */
  #tagOfId(id: string): string {
    return `localhost/${this.#deps.owner}:id-${id}`
  }

  /** Only takes the tag away if the image has another, for another network perhaps. */
  async #remove(tag: string): Promise<void> {
    const { podman } = this.#deps
    const image = await this.#inspect(tag)
    if (image === undefined) return
    const isShared = image.RepoTags?.some((one) => one !== tag && one.startsWith('localhost/'))
    // Podman refuses to remove an image with several names.
    if (!isShared) await podman.find('POST', `/images/${image.Id}/untag`)
    await podman.find('DELETE', `/images/${encodeURIComponent(isShared ? tag : image.Id)}`).catch((error: unknown) => {
      if (!(error instanceof AgentError && error.code === 'taken')) throw error
    })
  }

  /** Where this node's registry has the image; undefined if Podman must fetch it itself. @throws {AgentError} `usage` */
  #nameOf(image: Image): RepositoryName | undefined {
    const { registry, network } = this.#deps
    if (image.registry === undefined) return this.#inNetwork(image)
    if (LOOPBACK.test(image.registry))
      throw new AgentError('usage', `${imageText(image)} exists on one machine only`, {
        next: `Push it to the network: \`podman push ${imageText(image)} ${this.address()}/${network.name}/${image.repository}\`.`,
      })
    const name = this.#mirrorOf(image)
    const prefix = name && prefixOf(name.space)
    if (name === undefined || prefix === undefined || registry.networkOfUpstream(prefix) !== network.id)
      return undefined
    return { ...name, text: `${prefix}/${name.path}` }
  }

  /** Its mirror on this node, whichever network that is shared in. */
  #mirrorOf(image: Image): RepositoryName | undefined {
    const { registry, repository } = canonical(image)
    const path = parsePath(repository)
    return path && this.#deps.registry.places.locate(path, registry)
  }

  /** The names in grants and `signed_images` of an image that Podman fetches itself. That of its mirror comes first. A port follows a hyphen, as in a mirror's default prefix. */
  #repositoriesOf(image: Image): string[] {
    const [mirror, { registry, repository }] = [this.#mirrorOf(image), canonical(image)]
    const prefix = mirror && prefixOf(mirror.space)
    return [...(mirror && prefix ? [`${prefix}/${mirror.path}`] : []), `${registry?.replace(':', '-')}/${repository}`]
  }

  /** Whether Podman's login may supply it: now, or under the same tag before its registry was mirrored. */
  #isUnproven(image: Image): boolean {
    return this.#nameOf(image) === undefined || (image.registry !== undefined && image.digest === undefined)
  }

  #loginVerbOf(image: Image): string {
    return `image:private ${this.#repositoriesOf(image)[0]}`
  }

  /** Only for an early refusal, so that another node is chosen. The pull decides. */
  async #seemsPrivate(image: Image, signal: AbortSignal): Promise<boolean> {
    if (this.isPrivate(image)) return true
    const { registry = DOCKER_HUB, repository } = canonical(image)
    const [path, reference] = [parsePath(repository), parseReference(image.digest ?? image.tag ?? 'latest')]
    if (path === undefined || reference === undefined) throw notAnImage(repository)
    return await this.#deps.registry.needsLogin(registry, path, reference, signal)
  }

  #inNetwork({ repository }: Image): RepositoryName {
    const { id, name } = this.#deps.network
    const path = parsePath(repository)
    if (path === undefined) throw notAnImage(repository)
    return { space: id, path, text: `${name}/${path}` }
  }

  async #manifestOf(name: RepositoryName, image: Image, signal: AbortSignal) {
    const reference = parseReference(image.digest ?? image.tag ?? 'latest')
    const { repositories, registry } = this.#deps
    const explain = (cause: unknown): never => {
      const isMissing = cause instanceof AgentError && cause.code === 'not-found' && image.registry === undefined
      if (!isMissing || !registry.places.isPrivate(name)) throw cause
      throw new AgentError('not-found', `${imageText(image)} is private, and no member that is online gave it out`, {
        cause,
        next: `To let a member use it: \`agent allow MEMBER image:private ${name.path}\`.`,
      })
    }
    const held = reference && (await repositories.resolve(name, reference, signal).catch(explain))
    if (held !== undefined) return held
    throw new AgentError('not-found', `nobody has the image ${imageText(image)}`, {
      next: '`agent image ls` lists the images of your networks, and who has them.',
    })
  }

  /** Of the agent's registry. @throws {AgentError} `failed` if it is off */
  address(): string {
    const { url } = this.#deps.loopback
    if (url !== undefined) return new URL(url).host
    throw new AgentError('failed', 'the registry is off (http = "off"), so Podman cannot pull the image', {
      next: 'Remove `http` from that machine’s configuration, and restart its agent.',
    })
  }
}

/** `isOurs` if the text names the network, as in `home/app` or `127.0.0.1:7478/home/app`. @throws {AgentError} `usage` */
export function parseImage(text: string, network: string): { image: Image; isOurs: boolean } {
  const { path, tag, digest } = (text.length > 1_024 ? undefined : REFERENCE.exec(text)?.groups) ?? {}
  const parts = path?.split('/') ?? []
  let registry = parts.length > 1 && HOST.test(parts[0] ?? '') ? parts.shift()?.toLowerCase() : undefined
  const isOurs = parts.length > 1 && parts[0] === network && (registry === undefined || LOOPBACK.test(registry))
  if (isOurs) [registry] = [undefined, parts.shift()]
  const repository = parsePath(parts.join('/'))
  const isValid = [tag, digest].every((one) => one === undefined || parseReference(one) !== undefined)
  if (repository === undefined || !isValid || digest?.startsWith('sha256:') === false) throw notAnImage(text)
  const version = digest === undefined ? { tag: tag ?? 'latest' } : { digest, ...(tag && { tag }) }
  return { image: { ...(registry && { registry }), repository, ...version }, isOurs }
}

/** Whether both name the same tag, and no digest. */
export function isSameTag(a: Image | undefined, b: Image | undefined): boolean {
  if (a === undefined || b === undefined || a.digest !== undefined || b.digest !== undefined) return false
  return a.registry === b.registry && a.repository === b.repository && a.tag === b.tag
}

/** Whether the `source` of an instance is an image of its network. An environment's has neither a tag nor a digest. */
export function isNetworkImage(source: string): boolean {
  const [first = '', ...rest] = source.split('/')
  return /[:@]/.test(source) && !(rest.length > 0 && HOST.test(first))
}

/** Podman would take any other registry for part of a short name, and match that against the images in its store. @throws {AgentError} `usage` */
function expectQualified(image: Image): void {
  if (image.registry !== undefined && !HOST.test(image.registry)) throw notAnImage(imageText(image))
}

/** Whether the machine's registries.conf lets Podman use plain HTTP for it. */
async function isInsecure(podman: Podman, registry: string, signal: AbortSignal): Promise<boolean> {
  type Info = { registries: Record<string, { Insecure?: boolean }> | null }
  const { registries } = await podman.call<Info>('GET', '/info', { signal })
  return [registry, registry.replace(/:\d+$/, '')].some((one) => registries?.[one]?.Insecure === true)
}

function onRegistry({ registry = DOCKER_HUB, repository, ...version }: Image): Image {
  const isOfficial = registry === DOCKER_HUB && !repository.includes('/')
  return { registry, repository: isOfficial ? `library/${repository}` : repository, ...version }
}

/** For grants, `signed_images` and mirrors. Podman gets the name as it was written, since it finds its logins by that. */
function canonical(image: Image): Image {
  return onRegistry({ ...image, registry: canonicalRegistry(image.registry ?? DOCKER_HUB) })
}

export async function bytesOf(held: Held, signal: AbortSignal): Promise<Uint8Array> {
  const source = await held.open(signal)
  try {
    return Buffer.concat(await Array.fromAsync(source.read(0, source.sizeBytes, signal)))
  } finally {
    await source.close?.()
  }
}

function notAnImage(text: string): AgentError {
  return new AgentError('usage', `${JSON.stringify(text)} is not the name of an image`, {
    next: 'Write it like team/app:1 or docker.io/library/nginx:1, in lower case.',
  })
}

function goneError(network: string, image: Image): AgentError {
  const [ours, theirs] = [`${network}/${image.repository}`, imageText(onRegistry(image))]
  return new AgentError(
    'not-found',
    `${image.repository} was an image of ${network}, which has no tag of it now; ${theirs} may be a stranger’s`,
    {
      next: `If you mean yours, push or build ${ours} again. If you mean Docker Hub’s, write ${theirs}, or run \`agent image forget ${ours}\` to give it the short name.`,
    },
  )
}

function otherNetworkError(network: string, other: string, image: Image): AgentError {
  const theirs = imageText(onRegistry(image))
  return new AgentError('usage', `${imageText(image)} names an image of ${other}, but this command is for ${network}`, {
    next: `Use \`--network ${other}\`, or push the image to ${network}. If you mean Docker Hub’s, write ${theirs}.`,
  })
}

function pullError(image: Image, reason: string): AgentError {
  const cause = podmanError(reason)
  if (cause.code === 'limit') return cause
  return new AgentError('failed', `cannot pull ${imageText(image)}: ${reason.trim()}`, {
    cause,
    next:
      image.registry === undefined
        ? `\`agent image show ${imageText(image)}\` shows who has it.`
        : `Check the name, and that the machine can reach ${image.registry}. \`agent image ls\` lists your own images.`,
  })
}

/**
 * Builds an image with Podman, and pushes it to the network under the tag `build-HASH`, where the hash covers all that went in: the context, the
 * arguments, the digests of the base images and the architecture.
 *
 * Nothing proves that such a tag came from those inputs. So a node uses another member's only if the policy gives that member `content:sign`, as
 * for Nix builds.
 */
import { hash, randomUUID } from 'node:crypto'
import { type Image, imageText } from '../../../../protocols/run/app.ts'
import { AgentError } from '../../../base/error.ts'
import { TEMPORARY_PIN } from '../../../engine/content/content.ts'
import type { Content } from '../../../engine/content/start.ts'
import { type OciDigest, parsePath, parseTag, type Tag } from '../../oci/names.ts'
import type { Registry } from '../../oci/registry.ts'
import type { RepositoryName } from '../../oci/repositories/repositories.ts'
import type { Passes } from '../../oci/serve/passes.ts'
import { bytesOf, parseImage } from '../images.ts'
import { type Podman, podmanError } from '../podman/podman.ts'
import type { RunSite } from '../requests.ts'
import type { BorrowedBuilds } from './borrowed.ts'
import { BUILD_ELSEWHERE } from './elsewhere.ts'
import type { BuildRequest, Built, ContextReply } from './schemas.ts'
import type { StepCache } from './step-cache.ts'
import { runSteps } from './steps.ts'

/** Podman's layer cache is pruned of what is older. */
const CACHE_AGE_MAX = '168h'
const ARCHITECTURE = process.arch === 'x64' ? 'amd64' : process.arch

export type BuilderDeps = {
  podman: Podman
  runSockets: string
  siteOf(network: string | undefined): RunSite
  content: Pick<Content, 'blobs'>
  registry: Pick<Registry, 'parts' | 'places' | 'repositories' | 'tags'>
  passes: Pick<Passes, 'issue'>
  borrowed: Pick<BorrowedBuilds, 'note'>
  cache: StepCache
}
type Job = { request: BuildRequest; site: RunSite; say: (text: string) => void; signal: AbortSignal }

export class Builder {
  readonly #deps: BuilderDeps

  constructor(deps: BuilderDeps) {
    this.#deps = deps
  }

  /** The blob is in no network, so no peer gets it. The build removes it; otherwise it is evicted like any other. */
  async store(tar: AsyncIterable<Uint8Array>, signal: AbortSignal): Promise<ContextReply> {
    return { context: (await this.#deps.content.blobs.write(undefined, tar, signal, { isLate: true })).digest }
  }

  async build(request: BuildRequest, say: (text: string) => void, signal: AbortSignal): Promise<Built> {
    const { blobs } = this.#deps.content
    const pin = `${TEMPORARY_PIN}${randomUUID()}`
    for (const digest of [request.context, ...Object.values(request.contexts ?? {})]) blobs.pin(digest, pin)
    try {
      return await this.#build({ request, site: this.#deps.siteOf(request.network), say, signal })
    } finally {
      blobs.setPins(pin, [])
    }
  }

  async #build(job: Job): Promise<Built> {
    const { request, site, say, signal } = job
    const { repositories, tags } = this.#deps.registry
    const { name, tag } = destinationOf(request.name, site)
    using _building = this.#deps.cache.building()
    const bases = new Map<string, Image>()
    for (const [written, text] of Object.entries(request.bases)) {
      const image = bases.get(text) ?? (await site.images.pin(text, (note) => say(`Note: ${note}.`), signal))
      // Podman looks up FROM as it is written, and COPY --from as it is meant.
      bases.set(written, image).set(text, image)
    }
    const filed = parseTag(`build-${hashOf(request, bases)}`) as Tag
    const found = request.rebuild ? undefined : this.#find(name, filed, job)
    const made = found === undefined ? await this.#make(bases, name, job) : undefined
    this.#inheritPrivacy(made?.withLogin ?? [...bases.values()].find((one) => site.images.isPrivate(one)), name, job)
    const digest = made === undefined ? found?.digest : await this.#push(made.id, name, filed, job)
    // By digest, since another member may have moved the tag meanwhile.
    const held = digest && (await repositories.resolve(name, { digest }, signal))
    if (held === undefined)
      throw new AgentError('not-found', `no member that is online has ${name.text}:${filed}`, {
        next: 'Add --rebuild to build it here.',
      })
    if (found?.builder) this.#deps.borrowed.note(name, tag ?? filed, held.digest, found.builder)
    if (tag !== undefined && tags.of(site.network).get(name.path, tag)?.body.digest !== held.digest) {
      this.#expectWritable(name)
      const push = { tags: [tag], bytes: await bytesOf(held, signal), mediaType: held.mediaType }
      await repositories.putManifest(name, push, signal)
    }
    return { image: `${name.text}${tag ? `:${tag}` : ''}@${held.digest}`, foundOn: found?.node ?? null }
  }

  #find({ path }: RepositoryName, filed: Tag, { site: { network }, say }: Job) {
    const known = this.#deps.registry.tags.of(network).get(path, filed)
    // A mirrored registry can make up any tag.
    if (known === undefined || known.body.upstream) return undefined
    if (!known.isOwn && known.body.private && network.refusal(`image:private ${path}`)) return undefined
    const node = known.nodeName ?? known.peerId
    if (known.isOwn || network.allows(known.publisher, 'content:sign'))
      return { node, digest: known.body.digest as OciDigest, builder: known.isOwn ? undefined : known.publisher }
    say(`Note: ${node} has built this, but the policy does not trust its builds (content:sign).`)
    return undefined
  }

  /** Resolves with the image's id, and with a base that needed Podman's login, if any did. */
  async #make(bases: ReadonlyMap<string, Image>, name: RepositoryName, job: Job) {
    const { podman } = this.#deps
    const { request, site, say, signal } = job
    this.#expectWritable(name)
    const engine = await podman.engine().catch((cause: unknown) => {
      if (!(cause instanceof AgentError)) throw cause
      const next = `${cause.next ?? ''} Or build on another member: \`${BUILD_ELSEWHERE}\`.`.trim()
      throw new AgentError(cause.code, `cannot build ${name.path} here: ${cause.message}`, { cause, next })
    })
    await podman
      .call('POST', '/images/prune', { query: { filters: { until: [CACHE_AGE_MAX] } } })
      .catch(() => undefined)
    const images = new Map<string, string>()
    let withLogin: Image | undefined
    for (const [text, image] of bases) {
      const base = await site.images.pullBase(image, say, signal)
      images.set(text, base.id)
      if (base.usedLogin) withLogin = image
    }
    return {
      id: await runSteps(this.#deps, { ...job, engine, images, inputs: hashOf(request, bases), path: name.path }),
      withLogin,
    }
  }

  /** The result holds the files of its private base, perhaps under other digests. */
  #inheritPrivacy(base: Image | undefined, name: RepositoryName, { say }: Job): void {
    if (base === undefined) return
    this.#deps.registry.parts.markPrivate(name)
    say(
      `Note: ${imageText(base)} is private, so all of ${name.text} is too. To let a member use it: \`agent allow MEMBER image:private ${name.path}\`.`,
    )
  }

  async #push(id: string, name: RepositoryName, tag: Tag, { site, say, signal }: Job): Promise<OciDigest> {
    const { podman, passes } = this.#deps
    say(`pushing to ${name.text}`)
    using pass = passes.issue(name, { mayWrite: true })
    const query = { destination: `${site.images.address()}/${pass.path}:${tag}`, tlsVerify: false, quiet: false }
    for await (const { error } of podman.lines<{ error?: string }>('POST', `/images/${id}/push`, { query, signal }))
      if (error) throw podmanError(error.replaceAll(pass.path, name.text))
    const digest = pass.pushed()
    if (digest === undefined) throw new AgentError('failed', 'Podman ended the push without a manifest')
    return digest
  }

  #expectWritable(name: RepositoryName): void {
    const fault = this.#deps.registry.places.writeFault(name)
    if (fault !== undefined) throw new AgentError('not-allowed', fault)
  }
}

/** @throws {AgentError} `usage` */
function destinationOf(text: string, { network }: RunSite): { name: RepositoryName; tag: Tag | undefined } {
  const { image } = parseImage(text, network.name)
  const path = parsePath(image.repository)
  if (path === undefined || image.registry !== undefined || image.digest !== undefined)
    throw new AgentError('usage', `${text} is not a name in ${network.name}`, { next: 'Write it like team/app:1.' })
  const tag = text.endsWith(`:${image.tag}`) ? parseTag(image.tag ?? '') : undefined
  return { name: { space: network.id, path, text: `${network.name}/${path}` }, tag }
}

function hashOf(request: BuildRequest, bases: ReadonlyMap<string, Image>): string {
  const { context, file, target = '', args = {}, contexts = {}, secrets = {} } = request
  const sorted = (entries: [string, string][]) => entries.sort(([a], [b]) => (a < b ? -1 : 1))
  const pinned = [...bases].map(([text, image]): [string, string] => [text, image.digest ?? imageText(image)])
  const inputs = [sorted(Object.entries(args)), sorted(pinned), sorted(Object.entries(contexts))]
  return hash('sha256', JSON.stringify([ARCHITECTURE, context, file, target, ...inputs, Object.keys(secrets).sort()]))
}

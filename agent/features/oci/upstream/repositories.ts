/**
 * A pull-through cache of upstream registries: content is downloaded once per network, then fetched from members.
 *
 * Tag lookups are cached for the configured time, including those of members that may push to the repository. If the
 * registry is unreachable, the last result is served with a warning. Within the network, and in grants, a repository is
 * named `<prefix>/<path>`. Content fetched with credentials is served only under an `image:private` grant.
 *
 * A registry can claim any digest. So a repository holds a blob only once its registry, or a member that was asked for that repository, has
 * delivered all of it and the hash is right. Only the public repositories of one registry use each other's copies.
 */

import { hash } from 'node:crypto'
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { BoundedMap } from '../../../../protocols/bounded-map.ts'
import { hexOf } from '../../../../protocols/hex.ts'
import { withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import type { BlobFetcher, BlobSource, BlobStore, FetchOptions } from '../../../engine/content/content.ts'
import type { PassThrough } from '../../../engine/content/fetch/pass-through.ts'
import { OciError } from '../errors.ts'
import {
  algorithmOf,
  digestHex,
  type OciDigest,
  ofSha256,
  parseDigest,
  parseTag,
  type Reference,
  type RepositoryPath,
  type Tag,
} from '../names.ts'
import { type FetchedManifests, opened } from '../repositories/fetched-manifests.ts'
import type { LocalRepositories } from '../repositories/local-repositories.ts'
import { ImageSearch, SEARCHED_TAGS_MAX } from '../repositories/manifest-walk.ts'
import { announcementOf, type ImageNetwork } from '../repositories/network-repositories.ts'
import { imagePurpose, type Part, type Parts, type Place } from '../repositories/parts.ts'
import { onLastByte } from '../repositories/read-hooks.ts'
import { descriptorOf, matching, mergeReferrers } from '../repositories/referrers.ts'
import type {
  Held,
  HeldManifest,
  ReferrerPage,
  ReferrerQuery,
  Repositories,
  RepositoryName,
  TagPage,
} from '../repositories/repositories.ts'
import type { ImageTag } from '../tags/image-tags.ts'
import { withPrivacy } from '../trust/privacy.ts'
import type { Arrivals, WantedBlob } from './arrivals.ts'
import { type ReferrerList, referrersIn, type UpstreamRegistry } from './registry.ts'
import { prefixOf } from './spaces.ts'
import type { Answer, TagCache } from './tag-cache.ts'

/** How long the registry may take to confirm a digest, before members are asked regardless. */
const CONFIRM_MS_MAX = 3_000
/** Listed referrers that are remembered. A client fetches one right after the listing. */
const CONFIRMED_MAX = 10_000

/** A registry's authenticated and anonymous clients, and the network in which its content is shared. */
export type Upstream = {
  registry: UpstreamRegistry
  anonymous: UpstreamRegistry
  network: ImageNetwork | undefined
}

export type UpstreamRepositoriesInit = {
  /** This node's peer id. */
  self: string
  local: LocalRepositories
  parts: Parts
  fetched: FetchedManifests
  answers: TagCache
  arrivals: Pick<Arrivals, 'open'>
  blobs: Pick<BlobStore, 'sizeOf' | 'open'>
  fetcher: Pick<BlobFetcher, 'fetch' | 'open'>
  /** Used when there is no space to store a blob. */
  passThrough: Pick<PassThrough, 'open' | 'openFrom'>
  upstreamOf: (prefix: string) => Upstream | undefined
  isPrivate: (place: Place) => boolean
  /** How long a tag lookup is cached. */
  freshMs: () => number
  log: Log
  now?: () => number
}

/** Cache state of an upstream tag. `reason` explains why a stale result is being served. */
export type UpstreamTag = Answer & { isFresh: boolean; reason: string | undefined }

type Target = {
  name: RepositoryName
  path: RepositoryPath
  /** The anonymous client if the user is unprivileged. */
  registry: UpstreamRegistry
  network: ImageNetwork | undefined
}

export class UpstreamRepositories implements Pick<Repositories, 'exists' | 'resolve' | 'blob' | 'tags' | 'referrers'> {
  readonly #init: UpstreamRepositoriesInit
  readonly #now: () => number
  /** Tag lookups in flight. */
  readonly #asking = new Map<string, Promise<HeldManifest | undefined>>()
  /** Why each stale tag could not be refreshed. */
  readonly #stale = new Map<string, string>()
  /** The referrers that registries have listed lately, as `space/path@digest`. */
  readonly #confirmed = new BoundedMap<string, true>(CONFIRMED_MAX)
  readonly #search: ImageSearch

  constructor(init: UpstreamRepositoriesInit) {
    this.#init = init
    this.#search = new ImageSearch({ repositories: this, fetched: init.fetched })
    this.#now = init.now ?? Date.now
  }

  /** The cached state of a tag. */
  known(name: RepositoryName, tag: Tag): UpstreamTag | undefined {
    const { registry, path } = this.#targetOf(name)
    const answer = this.#init.answers.get(registry.prefix, path, tag)
    if (answer === undefined) return undefined
    return { ...answer, isFresh: this.#isFresh(answer), reason: this.#stale.get(`${name.space}/${path}:${tag}`) }
  }

  /** Called when a record changes. Drops the cached lookup if a member has reported the mirrored tag as deleted. */
  settle({ prefix, path }: { prefix: string; path: RepositoryPath }, tag: Tag): void {
    const { upstreamOf, answers } = this.#init
    if (upstreamOf(prefix)?.network?.tags.isGoneUpstream(`${prefix}/${path}`, tag)) answers.drop(prefix, path, tag)
  }

  async exists(name: RepositoryName, signal: AbortSignal): Promise<boolean> {
    return (
      (await this.#init.local.exists(name)) || (await this.tags(name, { n: 1, last: undefined }, signal)) !== undefined
    )
  }

  async resolve(name: RepositoryName, reference: Reference, signal: AbortSignal): Promise<HeldManifest | undefined> {
    const target = this.#targetOf(name)
    if (reference.tag !== undefined) return await this.#tagged(target, reference.tag, signal)
    const { digest } = reference
    const held = await this.#init.fetched.held(name, { digest, isMirrored: true }, signal)
    if (held) return held
    const { registry, path, network } = target
    const called = `${registry.prefix}/${path}`
    const remote = network?.tags.announcement(called, digest)
    const isListed =
      remote !== undefined ||
      this.#init.parts.find(name, digest) !== undefined ||
      network?.tags.wasTagged(called, digest)
    // Members may supply private content, so first check that the registry serves it anonymously.
    try {
      if (name.isForAnyone && (await registry.head(path, reference, signal)) === undefined) return undefined
    } catch (error) {
      if (!isListed || !this.#membersStandIn(target, error)) throw error
    }
    const isKnown = name.isForAnyone || network === undefined || isListed
    const status = isKnown ? 'present' : await this.#confirm(target, digest, signal)
    if (status === 'absent') return undefined
    const exists = status === 'present'
    const blob = remote ? hexOf(remote.body.blob) : sha256Of(digest)
    const near = network?.tags.holders(called, digest) ?? []
    const isHearsay = Boolean(isListed) && !this.#confirmed.has(`${name.space}/${path}@${digest}`)
    const standing = { isHearsay, isUnlisted: !exists, needsLogin: status === 'denied' }
    const found = await this.#fetch(
      target,
      { digest, blob, near, sizeBytes: remote?.body.sizeBytes, ...standing },
      signal,
    )
    // A registry may keep a manifest that it no longer lists, so only its list undoes a deletion.
    if (exists && !isListed && !network?.tags.isDeleted(called, digest))
      await this.#shareReferrer(target, digest, signal)
    return found
  }

  async blob(name: RepositoryName, digest: OciDigest, signal: AbortSignal): Promise<Held | undefined> {
    const { local, parts, blobs } = this.#init
    const held = await local.blob(name, digest)
    if (held) return held
    const target = this.#targetOf(name)
    const part = parts.find(name, digest)
    const blob = algorithmOf(digest) === 'sha256' ? digestHex(digest) : part?.blob
    // Upstream registries identify blobs by SHA-256.
    if (blob === undefined) return undefined
    // A manifest may reference blobs outside its repository, such as a private image's. For unprivileged users, check with the registry.
    const copyBytes = this.#mayUseCopy(name, blob) ? blobs.sizeOf(blob) : undefined
    let sizeBytes = part && (copyBytes ?? (part.isDisputed ? undefined : part.sizeBytes))
    try {
      if (name.isForAnyone || sizeBytes === undefined) {
        const remote = await target.registry.headBlob(target.path, digest, signal)
        if (remote === undefined) return undefined
        sizeBytes = remote.sizeBytes ?? sizeBytes
      }
    } catch (error) {
      if (part?.isDisputed && !name.isForAnyone && target.network)
        return await this.#fromMembers(target, target.network, { ...part, blob }, signal)
      if (!target.network || !this.#membersStandIn(target, error)) throw error
      const images = target.network.tags.newest(`${target.registry.prefix}/${target.path}`, SEARCHED_TAGS_MAX)
      const known = await this.#search.until(name, images, () => parts.find(name, digest), signal)
      if (known === undefined) throw error
      return await this.#fromMembers(target, target.network, { ...known, blob }, signal)
    }
    if (sizeBytes === undefined) return undefined
    if (copyBytes !== undefined) return { digest, sizeBytes: copyBytes, open: (until) => opened(blobs, blob, until) }
    const open = (until: AbortSignal) => this.#open(target, { digest, blob, sizeBytes }, until)
    return { digest, sizeBytes, isClaimed: true, open }
  }

  async tags(
    name: RepositoryName,
    page: { n: number; last: string | undefined },
    signal: AbortSignal,
  ): Promise<TagPage | undefined> {
    const target = this.#targetOf(name)
    const { registry, path, network } = target
    const { n, last } = page
    try {
      return await registry.tags(path, page, signal)
    } catch (error) {
      signal.throwIfAborted()
      const announced = network?.tags.tags(`${registry.prefix}/${path}`).flatMap((tag) => parseTag(tag) ?? []) ?? []
      const known = [...new Set([...this.#init.answers.tags(registry.prefix, path), ...announced])].sort()
      const isServed = (tag: Tag) => this.#answers(target, tag).length > 0
      if (!known.some(isServed)) throw error
      const following = known.values().filter((tag) => tag > (last ?? '') && isServed(tag))
      const all = following.take(n + 1).toArray()
      return { tags: all.slice(0, n), hasMore: all.length > n }
    }
  }

  async referrers(
    name: RepositoryName,
    digest: OciDigest,
    query: ReferrerQuery,
    signal: AbortSignal,
  ): Promise<ReferrerPage> {
    const target = this.#targetOf(name)
    const { registry, path, network } = target
    let remote: ReferrerList | undefined
    try {
      // Where the referrers API is missing, clients keep the same list under a tag.
      const tag = `${algorithmOf(digest)}-${digestHex(digest).slice(0, 64)}` as Tag
      remote =
        (await registry.referrers(path, digest, signal)) ??
        (await registry.manifest(path, { tag }, signal).then((index) => index && referrersIn(index.bytes)))
      // Some registries answer 404 to a client that lacks the login.
      if (!this.#init.parts.isPrivate(name) && !network?.tags.isPrivate(`${registry.prefix}/${path}`))
        remote ??= { descriptors: [], isComplete: true }
    } catch (error) {
      // Fall back to the cached referrers. An error would stop clients that list referrers as part of a pull.
      signal.throwIfAborted()
      this.#init.log.debug({ registry: registry.prefix, reason: reasonOf(error) }, 'registry.referrers_failed')
      if (error instanceof AgentError && error.code === 'failed') {
        const cached = await this.#cachedReferrers(target, digest, query, signal)
        return { ...cached, warning: `${error.message}; only the referrers that were fetched earlier are known` }
      }
    }
    if (remote === undefined) return await this.#cachedReferrers(target, digest, query, signal)
    for (const one of remote.descriptors) this.#confirmed.set(`${name.space}/${path}@${one.digest}`, true)
    // A referrer that is missing from a partial list may still exist.
    if (remote.isComplete)
      await this.#settleReferrers(target, digest, new Set(remote.descriptors.map((one) => one.digest)), signal)
    const all = new Map(matching(remote.descriptors, query).map((one) => [one.digest, one]))
    return { descriptors: [...all.values()].sort((a, b) => (a.digest < b.digest ? -1 : 1)), hasMore: false }
  }

  /** The referrers that this node or a member has fetched from the registry. */
  async #cachedReferrers(
    { name, registry, path, network }: Target,
    subject: OciDigest,
    query: ReferrerQuery,
    signal: AbortSignal,
  ): Promise<ReferrerPage> {
    const page = await this.#init.local.referrers(name, subject, query)
    if (network === undefined) return page
    const called = `${registry.prefix}/${path}`
    const announced = (await network.tags.referrers(called, subject, signal)).filter(
      ({ body }) => body.upstream && !(body.private && name.isForAnyone),
    )
    return mergeReferrers(page, matching(announced.map(descriptorOf), query), (one) =>
      network.tags.isDeleted(called, one),
    )
  }

  /** Makes the cached referrers follow the registry's list, or a withdrawn signature would count during the next outage. */
  async #settleReferrers(
    target: Target,
    subject: OciDigest,
    listed: ReadonlySet<string>,
    signal: AbortSignal,
  ): Promise<void> {
    const { name, registry, path, network } = target
    const { local, log } = this.#init
    const called = `${registry.prefix}/${path}`
    const { descriptors } = await local.referrers(name, subject, { artifactType: undefined, last: undefined })
    for (const { digest } of descriptors) {
      if (listed.has(digest)) await this.#shareReferrer(target, digest, signal)
      else await local.deleteManifest(name, digest)
    }
    // Only those that a member has announced can be hearsay.
    const unconfirmed = listed.difference(new Set(descriptors.map(({ digest }) => digest)))
    for (const digest of unconfirmed)
      if (network?.tags.announcement(called, digest))
        await this.#init.fetched.confirm(name, digest as OciDigest, signal)
    const announced = await network?.tags.referrers(network.tags.callOf(called), subject, signal)
    try {
      for (const { body, tag } of announced ?? []) {
        if (!body.upstream || tag !== undefined || listed.has(body.digest)) continue
        if (!network?.tags.isDeleted(called, body.digest))
          network?.tags.removeManifest(called, body.digest, { isMirrored: true })
      }
    } catch (error) {
      log.warn({ image: `${called}@${subject}`, reason: reasonOf(error) }, 'image.announce_failed')
    }
  }

  /** Announces a manifest that the registry has just confirmed, if it is a referrer that members do not know. */
  async #shareReferrer(target: Target, digest: OciDigest, signal: AbortSignal): Promise<void> {
    const { name, registry, path, network } = target
    const { local, parts } = this.#init
    if (network === undefined) return
    const called = network.tags.callOf(`${registry.prefix}/${path}`)
    if (network.tags.announcement(called, digest) && !network.tags.isDeleted(called, digest)) return
    const held = await local.resolve(name, { digest })
    const blob = local.blobNamed(digest)
    if (held === undefined || blob === undefined) return
    await this.#share(
      target,
      undefined,
      held,
      { blob, isPrivate: parts.isPrivate(name), checkedMs: this.#now() },
      signal,
    )
  }

  /** What the registry says about a manifest that no record places in the repository. */
  async #confirm(
    { registry, path }: Target,
    digest: OciDigest,
    signal: AbortSignal,
  ): Promise<'present' | 'absent' | 'denied' | 'unknown'> {
    try {
      return (await registry.head(path, { digest }, withTimeout(CONFIRM_MS_MAX, signal))) ? 'present' : 'absent'
    } catch (error) {
      signal.throwIfAborted()
      this.#init.log.debug({ digest, reason: reasonOf(error) }, 'image.confirm_failed')
      return error instanceof AgentError && error.code === 'not-allowed' ? 'denied' : 'unknown'
    }
  }

  /** Whether the error is an outage, and members have announced the repository as public. */
  #membersStandIn({ registry, path, network }: Target, error: unknown): boolean {
    const called = `${registry.prefix}/${path}`
    const isOutage = error instanceof AgentError && error.code === 'failed'
    return isOutage && network?.tags.has(called) === true && !network.tags.isPrivate(called)
  }

  /** Whether the repository holds the blob, or a public one of the same registry does. */
  #mayUseCopy({ space, path }: RepositoryName, blob: Digest): boolean {
    const { parts, isPrivate } = this.#init
    return parts
      .placesOf(blob)
      .some((one) => !one.isExpected && one.space === space && (one.path === path || !isPrivate(one)))
  }

  /** Ignores a copy on disk, which may belong to a private repository. */
  async #fromMembers(
    { registry, path, name }: Target,
    network: ImageNetwork,
    { digest, blob, sizeBytes, isDisputed }: Part & { blob: Digest },
    signal: AbortSignal,
  ): Promise<Held> {
    const { local, parts, fetcher, blobs } = this.#init
    const repository = `${registry.prefix}/${path}`
    const wanted = { name, repository, network }
    const options = (until: AbortSignal) => {
      const sources = network.sources(network.tags.claimants(repository), blob, until)
      return { purpose: imagePurpose(repository), sources, signal: until, evenIfHere: true }
    }
    local.expectBlob(name, blob)
    const open = (until: AbortSignal) =>
      withPrivacy(parts, wanted, (terms) =>
        this.#fromHolder(name, blob, () => ({ ...terms, ...options(until), sizeBytes })),
      )
    if (!isDisputed) return { digest, sizeBytes, isClaimed: true, open }
    // Only the blob itself shows which manifest is right about its size.
    await withPrivacy(parts, wanted, (terms) =>
      fetcher.fetch(blob, { ...terms, ...options(signal), sizeBytesMax: sizeBytes }),
    )
    local.addBlob(name, blob, false)
    return { digest, sizeBytes: blobs.sizeOf(blob) ?? sizeBytes, open: (until) => opened(blobs, blob, until) }
  }

  async #tagged(target: Target, tag: Tag, signal: AbortSignal): Promise<HeldManifest | undefined> {
    const { registry, path, name } = target
    const key = `${name.space}/${path}:${tag}${name.isForAnyone ? ' for anyone' : ''}`
    const known = this.#answers(target, tag)
    for (const one of known.filter((answer) => !name.isFresh && this.#isFresh(answer))) {
      const held = await this.#held(target, one, signal)
      if (held) return held
    }
    try {
      // Concurrent clients share one lookup, and any of them may disconnect.
      const running = this.#asking.get(key)
      if (running === undefined) {
        const asking = this.#ask(target, tag, signal).finally(() => this.#asking.delete(key))
        this.#asking.set(key, asking)
        return await asking
      }
      const held = await running.catch((error: unknown) => {
        if (error instanceof AgentError && error.code === 'cancelled') return undefined
        throw error
      })
      return held ?? (await this.#ask(target, tag, signal))
    } catch (error) {
      signal.throwIfAborted()
      if (!(error instanceof AgentError) || (error.code !== 'failed' && error.code !== 'not-allowed')) throw error
      for (const last of known) {
        const held = await this.#held(target, last, signal)
        if (held === undefined) continue
        if (this.#stale.size > 1_000) this.#stale.clear()
        this.#stale.set(`${name.space}/${path}:${tag}`, error.message)
        const since = new Date(last.checkedMs).toISOString()
        this.#init.log.warn({ image: `${registry.prefix}/${path}:${tag}`, since, reason: error.message }, 'image.stale')
        return { ...held, warning: `${error.message}; serving the response cached from ${registry.prefix} at ${since}` }
      }
      throw error
    }
  }

  /** Resolves the tag upstream and fetches its manifest, from members if possible. */
  async #ask(target: Target, tag: Tag, signal: AbortSignal): Promise<HeldManifest | undefined> {
    const { registry, path, name, network } = target
    const { answers } = this.#init
    const remote = await registry.head(path, { tag }, signal)
    if (remote === undefined) {
      // The tag has turned out to be private while this request waited, so the 404 may only mean that it lacks the login.
      if (name.isForAnyone && answers.get(registry.prefix, path, tag)?.isPrivate) return undefined
      this.#withdraw(target, tag)
      answers.drop(registry.prefix, path, tag)
      return undefined
    }
    const { isPrivate } = remote
    const held = remote.digest
      ? await this.#fetch(
          target,
          {
            ...remote,
            digest: remote.digest,
            blob: sha256Of(remote.digest),
            near: network?.tags.holders(`${registry.prefix}/${path}`, remote.digest) ?? [],
            tag,
          },
          signal,
        )
      : await this.#download(target, { tag }, signal)
    if (held === undefined) return undefined
    const blob = this.#init.local.blobNamed(held.digest) ?? sha256Of(held.digest)
    if (blob === undefined) return held
    const { digest, sizeBytes, mediaType } = held
    const answer = { digest, blob, sizeBytes, mediaType, checkedMs: this.#now(), isPrivate }
    answers.put(registry.prefix, path, tag, answer)
    this.#stale.delete(`${name.space}/${path}:${tag}`)
    await this.#share(target, tag, held, answer, signal)
    return held
  }

  /** Announces a tag's lookup result or an untagged referrer to the network, if it may be shared. */
  async #share(
    target: Target,
    tag: Tag | undefined,
    held: HeldManifest,
    answer: Pick<Answer, 'blob' | 'isPrivate' | 'checkedMs'>,
    signal: AbortSignal,
  ): Promise<void> {
    const { network, registry, path } = target
    const { fetched, local, log } = this.#init
    const called = `${registry.prefix}/${path}`
    if (network === undefined || this.#sharedIn(target, answer.isPrivate) === undefined) return
    try {
      const { longDigests, ...facts } = await fetched.facts(target.name, held, signal)
      const manifest = announcementOf(held, answer.blob, facts, longDigests, (digest) => local.blobNamed(digest))
      // Every member can read the record, so it omits a private image's labels.
      const marks = { upstream: true as const, ...(answer.isPrivate && { private: true as const, labels: {} }) }
      if (tag !== undefined) network.tags.move(called, tag, { ...manifest, ...marks }, answer.checkedMs)
      else if (manifest.subject !== undefined) network.tags.addManifest(called, { ...manifest, ...marks })
    } catch (error) {
      // The pull succeeds regardless.
      signal.throwIfAborted()
      log.warn(
        { image: tag === undefined ? `${called}@${held.digest}` : `${called}:${tag}`, reason: reasonOf(error) },
        'image.announce_failed',
      )
    }
  }

  /** Tells the network that the registry no longer has the tag, or members would serve it during the next outage. */
  #withdraw({ network, registry, path, name }: Target, tag: Tag): void {
    const { answers, log } = this.#init
    const called = `${registry.prefix}/${path}`
    const announced = network?.tags.get(network.tags.callOf(called), tag)?.body
    if (!announced?.upstream) return
    // Some registries answer 404 to a client that lacks the login.
    if (announced.private && (name.isForAnyone || !answers.get(registry.prefix, path, tag)?.isPrivate)) return
    try {
      network?.tags.remove(called, tag)
    } catch (error) {
      log.warn({ image: `${called}:${tag}`, reason: reasonOf(error) }, 'image.announce_failed')
    }
  }

  /** Cached lookups of this node and of members, newest first. */
  #answers({ registry, path, network, name }: Target, tag: Tag): Answer[] {
    const own = this.#init.answers.get(registry.prefix, path, tag)
    const remote = network?.tags.get(`${registry.prefix}/${path}`, tag)
    const theirs = remote && !remote.isOwn ? answerOf(remote) : undefined
    return [own, theirs]
      .filter((one) => one !== undefined)
      .filter(({ isPrivate }) => !(isPrivate && name.isForAnyone))
      .sort((a, b) => b.checkedMs - a.checkedMs)
  }

  /** The manifest that a lookup points to; undefined if unavailable. */
  async #held(target: Target, answer: Answer, signal: AbortSignal): Promise<HeldManifest | undefined> {
    try {
      const near = target.network?.tags.holders(`${target.registry.prefix}/${target.path}`, answer.digest) ?? []
      return await this.#fetch(target, { ...answer, near, isHearsay: true }, signal)
    } catch (error) {
      signal.throwIfAborted()
      this.#init.log.debug({ digest: answer.digest, reason: reasonOf(error) }, 'image.manifest_fetch_failed')
      return undefined
    }
  }

  /** From members, or from the registry. */
  async #fetch(
    target: Target,
    wanted: {
      digest: OciDigest
      blob: Digest | undefined
      near: string[]
      sizeBytes?: number | undefined
      isPrivate?: boolean
      isUnlisted?: boolean
      isHearsay?: boolean
      needsLogin?: boolean
      tag?: Tag
    },
    signal: AbortSignal,
  ): Promise<HeldManifest | undefined> {
    const { name, network, registry, path } = target
    const { parts, fetched } = this.#init
    const {
      digest,
      blob,
      near,
      sizeBytes,
      isPrivate,
      isUnlisted = false,
      isHearsay = false,
      needsLogin = false,
    } = wanted
    const repository = `${registry.prefix}/${path}`
    if (isPrivate || network?.tags.isPrivate(repository)) parts.markPrivate(name)
    const held = await fetched.held(name, { digest, isMirrored: true }, signal)
    if (held) return held
    if (network !== undefined && blob !== undefined) {
      const hasUpstream = async (until: AbortSignal) => (await registry.head(path, { digest }, until)) !== undefined
      try {
        return await withPrivacy(parts, { name, repository, network, needsLogin }, (terms) => {
          const from = { ...terms, sources: network.sources(near, blob, signal), evenIfHere: true, hasUpstream }
          return fetched.fetch(name, { digest, blob, sizeBytes, isUnlisted, isHearsay, isMirrored: true }, from, signal)
        })
      } catch (error) {
        signal.throwIfAborted()
        this.#init.log.debug({ digest, reason: reasonOf(error) }, 'image.peer_fetch_failed')
      }
    }
    return await this.#download(target, { digest }, signal)
  }

  async #download(target: Target, reference: Reference, signal: AbortSignal): Promise<HeldManifest | undefined> {
    const { registry, path, name } = target
    const found = await registry.manifest(path, reference, signal)
    if (found === undefined) return undefined
    const digest = reference.digest ?? found.digest ?? ofSha256(hash('sha256', found.bytes, 'hex'))
    const { bytes, mediaType, isPrivate } = found
    return await this.#init.fetched.put(name, { bytes, digest, mediaType }, this.#sharedIn(target, isPrivate), signal)
  }

  async #open(
    target: Target,
    { digest, blob, sizeBytes }: { digest: OciDigest; blob: Digest; sizeBytes: number },
    signal: AbortSignal,
  ): Promise<BlobSource> {
    const { registry, path, name, network } = target
    const { local, parts, arrivals } = this.#init
    const isPrivate = parts.isPrivate(name)
    local.expectBlob(name, blob)
    // Private content may be fetched from a member that announces it. Grants still decide who can get it from this node.
    const called = `${registry.prefix}/${path}`
    const isAnnounced = network?.tags.claimants(called).some((peerId) => peerId !== this.#init.self) ?? false
    const shared = isAnnounced ? network?.id : this.#sharedIn(target, isPrivate)
    // A holder that withholds the blob needs no answer: the registry is asked next.
    const use = { repository: called, isPrivate: isPrivate && !name.isForAnyone }
    const wanted: WantedBlob = {
      digest: blob,
      sizeBytes,
      network: shared,
      ...use,
      audience: `${isPrivate ? called : registry.prefix}${name.isForAnyone ? ' for anyone' : ''}`,
      mayUseCopy: () => this.#mayUseCopy(name, blob),
      onStored: () => local.addBlob(name, blob, false),
      fromOutside: (from, until) => registry.blob(path, digest, from, until),
      fromHolder: (peerId, terms) =>
        this.#fromHolder(name, blob, () => {
          const sources = network?.sources([peerId], blob, terms.signal) ?? []
          return {
            network: shared ?? '',
            ...use,
            purpose: imagePurpose(called),
            sources,
            ...terms,
            sizeBytes,
            evenIfHere: true,
          }
        }),
    }
    try {
      return await arrivals.open(wanted, signal)
    } catch (error) {
      signal.throwIfAborted()
      if (!isLimit(error)) throw error
      return await this.#init.passThrough.openFrom(wanted, wanted.fromOutside, signal)
    }
  }

  async #fromHolder(name: RepositoryName, blob: Digest, options: () => FetchOptions): Promise<BlobSource> {
    const { local, fetcher, passThrough } = this.#init
    try {
      return onLastByte(await fetcher.open(blob, options()), () => local.addBlob(name, blob, false))
    } catch (error) {
      if (!isLimit(error)) throw error
      return await passThrough.open(blob, options())
    }
  }

  /** The network in which the content may be shared. */
  #sharedIn({ network, registry, path }: Target, isPrivate: boolean): string | undefined {
    return network && (!isPrivate || network.sharesPrivate(`${registry.prefix}/${path}`)) ? network.id : undefined
  }

  #isFresh({ checkedMs }: Answer): boolean {
    const age = this.#now() - checkedMs
    return age < this.#init.freshMs()
  }

  #targetOf(name: RepositoryName): Target {
    const upstream = this.#init.upstreamOf(prefixOf(name.space) ?? '')
    if (upstream) {
      const { registry, anonymous, network } = upstream
      return { registry: name.isForAnyone ? anonymous : registry, network, name, path: name.path }
    }
    throw new OciError('NAME_UNKNOWN', `no upstream registry is configured for ${name.text}`)
  }
}

/** Whether the error means that there is no space. */
function isLimit(error: unknown): boolean {
  return error instanceof AgentError && error.code === 'limit'
}

/** The upstream lookup that a member's record reports. Ignores tags that the member pushed itself. */
function answerOf({ body, moved }: ImageTag): Answer | undefined {
  const digest = parseDigest(body.digest)
  if (body.upstream !== true || digest === undefined) return undefined
  const { sizeBytes, mediaType } = body
  return { digest, blob: hexOf(body.blob), sizeBytes, mediaType, checkedMs: moved, isPrivate: body.private ?? false }
}

function sha256Of(digest: OciDigest): Digest | undefined {
  return algorithmOf(digest) === 'sha256' ? digestHex(digest) : undefined
}

/**
 * The interface between the `/v2/` routes and repositories. `LocalRepositories` implements it from local content. The
 * network and upstream implementations wrap it, and delegate whatever they do not handle.
 *
 * Names and references are already parsed: no method takes raw client input.
 */
import type { BlobSource } from '../../../engine/content/content.ts'
import type { OciDigest, Reference, RepositoryPath, Tag } from '../names.ts'

/**
 * Identifies a repository. `space` is a hex network id or an upstream registry's key, `path` the name within that
 * space, and `text` the name as the client wrote it, for responses and messages.
 */
export type RepositoryName = {
  readonly space: string
  readonly path: RepositoryPath
  readonly text: string
  /** The client's user is unprivileged and gets only public content: the owner's credentials are never used for it. */
  readonly isForAnyone?: true
  /** It is `isForAnyone` because of that user, and not because an app may have only public content. */
  readonly isUnprivileged?: true
  /** The content goes to a member's app, so a copy that is on disk for something else does not count. */
  readonly isForApp?: true
  /** A mirror asks its registry about a tag, however lately it has. */
  readonly isFresh?: true
  /** No client has named the content: it is fetched only to describe or verify an image. */
  readonly isUnasked?: true
}

/** A handle to content. It holds no file descriptor until opened. */
export type Held = {
  readonly digest: OciDigest
  readonly sizeBytes: number
  /** The caller closes it. @throws {AgentError} `not-found` if it has since been removed */
  readonly open: (signal: AbortSignal) => Promise<BlobSource>
  /** Present if the content, or a manifest's layers, may have to come from a peer: asks whether any has it. */
  readonly isAvailable?: (signal: AbortSignal) => Promise<boolean>
  /** Only a manifest or a registry's HEAD says that the repository has it. */
  readonly isClaimed?: true
}

export type HeldManifest = Held & {
  readonly mediaType: string
  /** Why the response may be stale (the upstream is down). Sent as a Warning header. */
  readonly warning?: string
}

/** A page of tags in ASCII order; `hasMore` when others come after it. */
export type TagPage = { readonly tags: readonly Tag[]; readonly hasMore: boolean }

/** An index entry: the subset of the image specification's descriptor used here. */
export type Descriptor = {
  readonly mediaType: string
  readonly digest: OciDigest
  readonly size: number
  readonly artifactType?: string
  readonly annotations?: Readonly<Record<string, string>>
}

export type ReferrerPage = {
  readonly descriptors: readonly Descriptor[]
  readonly hasMore: boolean
  /** Present if the descriptors after this many were only mirrored from an upstream registry. */
  readonly pushedCount?: number
  /** Why the list may be incomplete (the upstream is down). Sent as a Warning header. */
  readonly warning?: string
}

export type ReferrerQuery = {
  artifactType: string | undefined
  last: string | undefined
  /** Fetches other nodes' referrers if possible, since their records have room for only some annotations. */
  withAllAnnotations?: boolean
}

/** A manifest PUT request. */
export type ManifestPush = {
  /** Set if the reference is a digest. The repository verifies it. */
  readonly digest?: OciDigest
  readonly tags: readonly Tag[]
  readonly bytes: Uint8Array
  /** As the client sent it, without parameters; undefined when it sent none. */
  readonly mediaType: string | undefined
}

export type PushedManifest = { readonly digest: OciDigest; readonly subject: OciDigest | undefined }

/** All methods throw OciError with the specification's codes, or AgentError (`limit` for a full disk). */
export type Repositories = {
  /** Whether the repository is known. Distinguishes NAME_UNKNOWN from an empty list. */
  exists(name: RepositoryName, signal: AbortSignal): Promise<boolean>
  resolve(name: RepositoryName, reference: Reference, signal: AbortSignal): Promise<HeldManifest | undefined>
  blob(name: RepositoryName, digest: OciDigest, signal: AbortSignal): Promise<Held | undefined>
  /** Undefined when the repository is not known. */
  tags(
    name: RepositoryName,
    page: { n: number; last: string | undefined },
    signal: AbortSignal,
  ): Promise<TagPage | undefined>
  /** Manifests with this subject, starting after `last`: pushed ones by digest, then mirrored ones by digest. An empty page is not an error. */
  referrers(name: RepositoryName, digest: OciDigest, query: ReferrerQuery, signal: AbortSignal): Promise<ReferrerPage>
  /** Resolves once the manifest is durable and, if tagged, pinned. */
  putManifest(name: RepositoryName, push: ManifestPush, signal: AbortSignal): Promise<PushedManifest>
  /** The delete methods return false if there was nothing to delete. */
  deleteTag(name: RepositoryName, tag: Tag, signal: AbortSignal): Promise<boolean>
  deleteManifest(name: RepositoryName, digest: OciDigest, signal: AbortSignal): Promise<boolean>
  deleteBlob(name: RepositoryName, digest: OciDigest, signal: AbortSignal): Promise<boolean>
  /** Adds a blob from another repository; false if it is not there. Without `from`, searches the whole space. */
  mount(
    name: RepositoryName,
    digest: OciDigest,
    from: RepositoryName | undefined,
    signal: AbortSignal,
  ): Promise<boolean>
}

/** Resolves repository names. Implemented elsewhere, by code that knows the networks and upstreams. */
export type Places = {
  /**
   * Resolves `<network>/<repository>`, or a path in the upstream registry `ns` (containerd mirrors). Undefined if there
   * is no such network or upstream.
   */
  locate(path: RepositoryPath, ns: string | undefined): RepositoryName | undefined
  /** Whether a name may belong to a network that this node has yet to join. */
  isJoining(): boolean
  /** Why the repository is read-only (it is a mirror, or a grant is missing); undefined if it is writable. */
  writeFault(name: RepositoryName): string | undefined
  /** Whether any of its content was fetched with credentials, by this node or reportedly by a member. */
  isPrivate(name: RepositoryName): boolean
}

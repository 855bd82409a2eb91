/**
 * The images of one network, as a view of its `oci-tag` records. Publishes and withdraws this node's records, and resolves
 * conflicts between records for the same tag (protocols/oci-tag/spec.md).
 *
 * In a closed network, repositories belong to the network: any member that may push can move a tag, and the latest move wins.
 * The open network has no authority, so a repository belongs to its publisher and is named `<publisher>/<repository>`.
 * Any local user can cause an upstream lookup, so its result never replaces or deletes what was pushed under the same name.
 */

import { base36 } from 'multiformats/bases/base36'
import { CID } from 'multiformats/cid'
import { identity } from 'multiformats/hashes/identity'
import { fromHex, hexOf } from '../../../../protocols/hex.ts'
import {
  compareMoves,
  countsBy,
  deletedBy,
  OCI_TAG_KIND,
  type OciManifestBody,
  type OciTagBody,
  ociTagBody,
  ociTagName,
} from '../../../../protocols/oci-tag/oci-tag.ts'
import type { SignedRecord } from '../../../../protocols/records/record.ts'
import { parseAs, safeParseAs } from '../../../../protocols/schema.ts'
import { Listeners } from '../../../base/listeners.ts'
import type { Names } from '../../../engine/catalog/nodes.ts'
import { gradually, readInTurns } from '../../../engine/catalog/paced-work.ts'
import type { Change, Records } from '../../../engine/catalog/records.ts'
import { withFewRepeats } from '../../../engine/catalog/search-query.ts'
import { peerIdOf } from '../../../engine/credentials/keys/peer-id.ts'
import { type Database, transaction } from '../../../engine/state/database.ts'
import { parsePath } from '../names.ts'
import { ImageIndex, type ImageKey, type ImageRow } from './image-index.ts'
import { KnownNames } from './known-names.ts'
import { type LastMove, LastMoves } from './last-moves.ts'

/** Renewer renews a tag's record halfway through its lease. */
export const OCI_TAG_LEASE_MS = 30 * 24 * 3_600_000
/** Time for absent nodes to learn of a deleted manifest. Keeping deletions forever would use up the record quota. */
const DELETION_MS_MIN = 30 * 24 * 3_600_000
/** Holders named besides those whose records count. Anyone can announce any manifest, and a listing asks this for each image. */
const OTHER_HOLDERS_MAX = 32
/** Full pages and their successors all rank the same matches, so that they fit together. */
const FULL_PAGE = 1_000
const PAGED_MATCHES_MAX = 150_000
const UPSTREAM = { upstream: true } as const
const LIBP2P_KEY = 0x72
/** See ownerName. */
const OWNER_PATTERN = /^k51[0-9a-z]{59}\//

/** A current or superseded tag record. */
export type ImageTag = {
  /** The network-wide name. */
  repository: string
  tag: string | undefined
  body: OciManifestBody
  peerId: string
  publisher: Uint8Array
  /** The publisher's name in this network. */
  nodeName: string | undefined
  isOwn: boolean
  moved: number
  issued: number
  expires: number
  /** The network id in hex. */
  network: string
}

/** A tag as the index describes it. `open` reads its record. */
export type ListedTag = ImageRow & Pick<ImageTag, 'isOwn' | 'network'> & { position: number }

/** A tag update. `digest` is undefined for a deletion; `counts` is whether the current policy lets its publisher push there. */
export type TagMove = {
  peerId: string
  nodeName: string | undefined
  moved: number
  digest: string | undefined
  counts: boolean
}

/** A manifest's record body without the repository, tag and time, which ImageTags adds. */
export type AnnouncedManifest = Omit<OciManifestBody, 'repository' | 'tag' | 'moved' | 'gone'>

export type ImageTagsOptions = {
  db: Database
  records: Pick<
    Records,
    | 'network'
    | 'publisher'
    | 'tierOf'
    | 'now'
    | 'put'
    | 'putOptional'
    | 'remove'
    | 'get'
    | 'addIndex'
    | 'dropLost'
    | 'noteUse'
    | 'onChange'
  >
  /** Resolves publisher names. */
  nodes: Pick<Names, 'nameOf'>
  /** Whether a publisher may tag in a repository. Checked on every query, because policies change. If absent, repositories belong to their publishers. */
  mayPush?: (publisher: Uint8Array, repository: string) => boolean
  /** With `mayPush`. A former member's records are dropped only gradually. */
  isMember?: (publisher: Uint8Array) => boolean
}

export class ImageTags implements Disposable {
  /** The network id in hex. */
  readonly network: string
  readonly #records: ImageTagsOptions['records']
  readonly #nodes: ImageTagsOptions['nodes']
  readonly #index: ImageIndex
  /** Only in a closed network. */
  readonly #names: KnownNames | undefined
  readonly #lastMoves: LastMoves | undefined
  readonly #mayPush: ImageTagsOptions['mayPush']
  readonly #isMember: (publisher: Uint8Array) => boolean
  readonly #listeners = new Listeners<[repository: string, reference: string]>()
  readonly #stopFilling: () => void
  readonly #stop: () => void
  #stopNaming: (() => void) | undefined
  #stopNoting: (() => void) | undefined

  constructor({ db, records, nodes, mayPush, isMember = () => true }: ImageTagsOptions) {
    this.network = hexOf(records.network)
    this.#records = records
    this.#nodes = nodes
    this.#mayPush = mayPush
    this.#isMember = isMember
    this.#index = new ImageIndex(
      db,
      records.publisher,
      (publisher, repository) => this.#isAuthorized(publisher, repository),
      (publisher) => records.tierOf(publisher),
      { isOpen: mayPush === undefined },
    )
    this.#names = mayPush && new KnownNames(db)
    this.#lastMoves = mayPush && new LastMoves(db)
    this.#index.fillFlags(({ publisher, name }) => {
      const record = records.get(publisher, OCI_TAG_KIND, name)
      return record && bodyOf(record)
    })
    this.#stopFilling = gradually(this.#index.missing(), (key) => {
      const record = records.get(key.publisher, OCI_TAG_KIND, key.name)
      try {
        if (record && bodyOf(record)) transaction(db, () => this.#apply({ ...record, record }))
      } catch {
        // Probably a full disk. The next start tries again.
      }
    })
    records.addIndex((change) => this.#apply(change))
    records.dropLost(this.#index.lost())
    this.#stop = records.onChange((changes) => {
      for (const { kind, record, publisher, name } of changes) {
        if (kind !== OCI_TAG_KIND) continue
        const body = record && bodyOf(record)
        const lost = body ? undefined : this.#lastMoves?.at({ publisher, name })
        const repository = body ? this.#placeOf(publisher, body) : lost?.repository
        const reference = body ? (body.tag ?? deletedBy(body)) : lost?.tag
        if (repository && reference) this.#listeners.emit(repository, reference)
      }
    })
    this.noteMoves()
  }

  [Symbol.dispose](): void {
    this.#stopFilling()
    this.#stopNaming?.()
    this.#stopNoting?.()
    this.#stop()
  }

  /** The network-wide name of one of this node's repositories, and the name used in its records. */
  placeOfOwn(repository: string): { named: string; said: string } {
    if (this.#mayPush !== undefined) return { named: repository, said: repository }
    const own = `${ownerName(this.#records.publisher)}/`
    const said = repository.startsWith(own) ? repository.slice(own.length) : repository
    return { named: own + said, said }
  }

  /** Qualifies a client's repository name. In the open network it defaults to this node's namespace. */
  callOf(repository: string): string {
    const isAnothers = this.#mayPush === undefined && OWNER_PATTERN.test(repository)
    return isAnothers ? repository : this.placeOfOwn(repository).named
  }

  /** Resolves a tag; undefined if it does not exist. */
  get(repository: string, tag: string): ImageTag | undefined {
    const rows = this.#index.tagged(repository, tag, this.#records.now())
    const row = this.#first(rows)
    return row && !this.#lostOver(row, rows) ? this.open(row) : undefined
  }

  /** The tag's last move, if its record is gone and nothing has taken its place. */
  lapseOf(repository: string, tag: string): LastMove | undefined {
    const last = this.#lastMoves?.get(repository, tag)
    const rows = this.#index.tagged(repository, tag, this.#records.now())
    return last?.manifest && this.#isLost(last, rows) && !this.get(repository, tag) ? last : undefined
  }

  /** The moves by a present or former member on which a tag depends, or only that of one `repository:tag`. */
  lastMovedBy(publisher: Uint8Array, only?: string): LastMove[] {
    const [repository = '', tag = ''] = only?.split(':') ?? []
    const moves = only === undefined ? this.#lastMoves?.by(publisher) : this.#lastMoves?.get(repository, tag)
    return [moves ?? []].flat().filter((move) => {
      if (Buffer.compare(move.publisher, publisher) !== 0) return false
      const rows = this.#index.tagged(move.repository, move.tag, this.#records.now())
      const next = this.#first(rows.filter((row) => Buffer.compare(row.publisher, publisher) !== 0))
      return next?.digest !== move.manifest?.digest
    })
  }

  /** The tags whose last move has lost its record. */
  lostMoves(): LastMove[] {
    return this.#lastMoves?.lost() ?? []
  }

  /** Stops offering a tag that `lapseOf` reports for adoption. */
  forgetMove(move: LastMove): void {
    this.#lastMoves?.forget(move)
  }

  /** Call when the policy or labels may have changed. Remembers the moves whose publishers got the right to push after their records arrived. */
  noteMoves(): void {
    this.#stopNoting?.()
    this.#stopNoting = gradually(this.#lastMoves?.unnoted() ?? [].values(), (key) => {
      const record = this.#records.get(key.publisher, OCI_TAG_KIND, key.name)
      const body = record && bodyOf(record)
      try {
        if (body && this.#counts({ ...key, ...body })) this.#lastMoves?.note(key, body)
      } catch {
        // Probably a full disk. The next change tries again.
      }
    })
  }

  /** Call after fetching an image, so that strangers cannot crowd out its publisher. */
  noteUse({ peerId }: ImageTag): void {
    this.#records.noteUse(peerId)
  }

  /** Whether the tag's winning record deletes what was mirrored. Deleting a pushed tag says nothing about the upstream's. */
  isGoneUpstream(repository: string, tag: string): boolean {
    const first = this.#first(this.#index.tagged(repository, tag, this.#records.now()))
    return first?.digest === null && !isByPusher(first)
  }

  /** A repository's current tags that follow `after`, in ASCII order. */
  tags(repository: string, after = '', limit = Number.POSITIVE_INFINITY): string[] {
    const tags: string[] = []
    let first: ImageRow | undefined
    for (const row of this.#index.tagsAfter(repository, after, this.#records.now())) {
      if (!this.#counts(row)) continue
      if (first?.tag && first.digest && first.tag !== row.tag) tags.push(first.tag)
      if (tags.length >= limit) return tags
      first = first?.tag === row.tag ? later(first, row) : row
    }
    return first?.tag && first.digest ? [...tags, first.tag] : tags
  }

  /** The repositories in which a valid record announces a manifest. */
  repositories(): string[] {
    const rows = this.#index.repositories(this.#records.now()).filter((row) => this.#counts(row))
    return [...new Set(rows.map(({ repository }) => repository))]
  }

  /** Whether the repository has any valid record. */
  has(repository: string): boolean {
    return this.#index.has(repository, this.#records.now())
  }

  /** `gone` if this node has seen the repository in a closed network, and it has no tags now. */
  standingOf(repository: string): 'tagged' | 'gone' | 'unknown' {
    if (this.tags(repository, '', 1).length > 0) return 'tagged'
    return this.#names?.has(repository) ? 'gone' : 'unknown'
  }

  /** Call when grants may have changed. Remembers the repositories whose publishers got the right to push after their records arrived. */
  noteGrants(): void {
    this.#stopNaming?.()
    this.#stopNaming = gradually(this.#index.named(), ({ repository, publisher }) => {
      try {
        if (this.#names?.has(repository) !== false || !this.#isAuthorized(publisher, repository)) return
        // One without tags may have been forgotten on purpose.
        if (this.standingOf(repository) === 'tagged') this.#names.add(repository, publisher)
      } catch {
        // Probably a full disk. The next change tries again.
      }
    })
  }

  /** Makes a repository that is `gone` unknown. */
  forget(repository: string): void {
    this.#names?.forget(repository)
  }

  /** Takes `private` out of this node's records of the repository. Returns the peer ids of the members that still say it. */
  makePublic(repository: string): string[] {
    for (const { body } of this.own()) {
      const { private: isPrivate, ...rest } = body
      if (isPrivate && body.repository === repository) this.#publish(rest)
    }
    return this.#index.privacyPublishers(repository, this.#records.now()).map(peerIdOf)
  }

  /** Whether any valid record says that the repository required credentials. In the open network, only this node's own count. */
  isPrivate(repository: string): boolean {
    if (this.placeOfOwn(repository).named !== repository) return false
    return this.#index.hasPrivate(repository, this.#records.now())
  }

  /** The repository's newest valid record of a manifest. Other records say nothing about it, except who may hold it. */
  announcement(repository: string, digest: string): ImageTag | undefined {
    const [row] = this.#index.withDigest(repository, digest, this.#records.now())
    return row && this.open(row)
  }

  /** The peer id of the publisher of `announcement`, without reading the record. */
  announcer(repository: string, digest: string): string | undefined {
    const [row] = this.#index.withDigest(repository, digest, this.#records.now())
    return row && peerIdOf(row.publisher)
  }

  /** Whether a valid record announces the manifest in another repository. In the open network, it must have the same owner. */
  isElsewhere(repository: string, digest: string): boolean {
    const now = this.#records.now()
    const holders = this.#mayPush ? [...this.#index.announcers(digest)] : ownersOf(repository)
    return holders.some((publisher) =>
      this.#index.heldBy(publisher, digest, now).some((row) => row.repository !== repository && this.#counts(row)),
    )
  }

  /** Whether this node has seen one of the repository's tags point to the manifest. History does not say what was private, so it applies only while the repository has records. */
  wasTagged(repository: string, digest: string): boolean {
    return this.has(repository) && this.#index.wasTagged(repository, digest)
  }

  /** Whether a current tag that another node has set points to the manifest. */
  isTaggedByPeer(repository: string, digest: string): boolean {
    return this.#index
      .announcing(repository, digest, this.#records.now(), 'newest')
      .some((row) => row.tag !== null && !this.#isOwn(row.publisher) && this.#isMeant(row))
  }

  /** A current tag that points to the manifest. */
  tagOf(repository: string, digest: string): string | undefined {
    const rows = this.#index.announcing(repository, digest, this.#records.now(), 'newest')
    return rows.find((row) => row.tag !== null && this.#isMeant(row))?.tag ?? undefined
  }

  /** The repository's most recently tagged manifests. */
  newest(repository: string, limit: number): ImageTag[] {
    return this.#index.newestTagged(repository, limit, this.#records.now()).flatMap((row) => this.open(row) ?? [])
  }

  /** The distinct manifests that have this subject. `limit` selects the newest records of each publisher. */
  async referrers(repository: string, subject: string, signal: AbortSignal, limit?: number): Promise<ImageTag[]> {
    const rows = this.#index.withSubject(repository, subject, this.#records.now(), limit)
    const meant = await readInTurns(rows, (row) => (this.#isMeant(row) ? row : undefined), signal)
    const each = new Map(meant.map((row) => [row.digest, row]))
    const opened = await readInTurns([...each.values()], (row) => this.open(row), signal)
    // A record may have been replaced between the turns.
    return opened.filter(({ body }) => body.subject === subject)
  }

  /** Peer ids of the publishers whose records count in the repository, newest first. */
  publishers(repository: string): string[] {
    return this.#index.publishers(repository, this.#records.now()).map(peerIdOf)
  }

  /** As `publishers`, followed by some whose records do not count. They may have mirrored the repository all the same. */
  claimants(repository: string): string[] {
    const others = this.#index.claimants(repository).take(OTHER_HOLDERS_MAX).map(peerIdOf)
    return [...new Set([...this.publishers(repository), ...others])]
  }

  /** Ids of the peers that announce the manifest, starting with those whose records count in the repository. */
  holders(repository: string, digest: string): string[] {
    const now = this.#records.now()
    const valid = this.#index.withDigest(repository, digest, now).map(({ publisher }) => publisher)
    return [...new Set([...valid, ...this.#index.holders(digest, now, OTHER_HOLDERS_MAX)].map(peerIdOf))]
  }

  /** Current tags, best match first. An empty query lists all of them, newest first. To continue, pass the last one's `position`. */
  search(words: string, limit: number, after = 0): { images: ListedTag[]; truncated: boolean } {
    const images: ListedTag[] = []
    // Strangers can publish any number of tags.
    const first = this.#mayPush === undefined ? this.#records.publisher : undefined
    const wanted = after > 0 || limit >= FULL_PAGE ? PAGED_MATCHES_MAX : limit
    const rows = this.#index.search(words, { wanted, after, now: this.#records.now(), first })
    let position = after
    for (const row of rows) {
      images.push({ ...row, isOwn: this.#isOwn(row.publisher), network: this.network, position: ++position })
      if (images.length > limit) return { images: images.slice(0, limit), truncated: true }
    }
    return { images, truncated: false }
  }

  /** Reads a record; undefined if it has since been removed, or replaced by one that does not count yet. */
  open({ publisher, name, moved }: ImageKey & { moved?: number }): ImageTag | undefined {
    const record = this.#records.get(publisher, OCI_TAG_KIND, name)
    const body = record && bodyOf(record)
    if (!record || !body || body.gone === true) return undefined
    if (moved !== undefined && body.moved !== moved && !countsBy(body, this.#records.now())) return undefined
    const peerId = peerIdOf(publisher)
    return {
      repository: this.#placeOf(publisher, body),
      tag: body.tag,
      body,
      peerId,
      publisher,
      nodeName: this.#nodes.nameOf(peerId),
      isOwn: this.#isOwn(publisher),
      moved: body.moved,
      issued: record.issued,
      expires: record.expires,
      network: this.network,
    }
  }

  /** A tag's history as seen by this node, newest first. Unauthorized updates are included if the limit allows. */
  history(repository: string, tag: string, limit: number): TagMove[] {
    const rows = this.#index.history(repository, tag)
    const byPublisher = Map.groupBy(rows, ({ publisher }) => hexOf(publisher))
    const moves = [...byPublisher].flatMap(([key, own]) => {
      const publisher = fromHex(key)
      const peerId = peerIdOf(publisher)
      const nodeName = this.#nodes.nameOf(peerId)
      const counts = this.#mayPush?.(publisher, repository) ?? true
      return own.map(({ moved, digest }) => ({ peerId, nodeName, moved, digest: digest ?? undefined, counts }))
    })
    const newestFirst = (a: TagMove, b: TagMove) => b.moved - a.moved
    const chosen = moves.sort((a, b) => Number(b.counts) - Number(a.counts) || newestFirst(a, b)).slice(0, limit)
    return chosen.sort(newestFirst)
  }

  /**
   * Points a tag at this manifest, whoever set it before. Pass `moved` only if the change was observed at another time.
   * @throws {AgentError} `limit` if the node exceeds its record quota.
   */
  move(repository: string, tag: string, manifest: AnnouncedManifest, moved?: number): void {
    const { said, named } = this.placeOfOwn(repository)
    if (manifest.upstream && this.#first(this.#index.tagged(named, tag, this.#records.now()))?.upstream === 0) return
    this.#publish({ ...manifest, repository: said, tag, moved: moved ?? this.#nextMove(named, tag) })
  }

  /** Announces an untagged manifest. @throws {AgentError} `limit` */
  addManifest(repository: string, manifest: AnnouncedManifest): void {
    const { said, named } = this.placeOfOwn(repository)
    if (manifest.upstream && this.#about(named, manifest.digest).some(isByPusher)) return
    this.#publish({ ...manifest, repository: said, moved: this.#nextStatement(named, manifest.digest) })
  }

  /** Announces an untagged manifest for one lease, unless the repository has a record of it or room is short. */
  mentionManifest(repository: string, manifest: AnnouncedManifest): void {
    const { said, named } = this.placeOfOwn(repository)
    if (this.#about(named, manifest.digest).length > 0) return
    this.#publish({ ...manifest, repository: said, moved: this.#records.now() }, { isOptional: true })
  }

  /** Deletes a manifest and its tags, whoever pushed them; with `isMirrored`, only if nobody did. @throws {AgentError} `limit` */
  removeManifest(repository: string, digest: string, { isMirrored = false } = {}): void {
    const { said, named } = this.placeOfOwn(repository)
    if (isMirrored && this.#about(named, digest).some(isByPusher)) return
    const moved = this.#nextStatement(named, digest)
    for (const { tag } of this.#index.announcing(named, digest, this.#records.now(), 'all').toArray())
      if (tag !== null && this.get(named, tag)?.body.digest === digest)
        this.remove(repository, tag, { keepsLookups: !isMirrored })
    for (const old of this.#index.ownManifestDeletions(this.#records.now() - DELETION_MS_MIN))
      this.#records.remove(OCI_TAG_KIND, old)
    this.#publish({ repository: said, digest, moved, gone: true, ...(isMirrored && UPSTREAM) })
  }

  /** Whether the manifest was deleted from the repository, and not pushed again since. */
  isDeleted(repository: string, digest: string): boolean {
    // Usually there is no deletion, and the manifest's tags need not be read.
    if (this.#index.deletionsOf(repository, digest, this.#records.now()).length === 0) return false
    const all = this.#about(repository, digest)
    const rows = all.some(isByPusher) ? all.filter(isByPusher) : all
    return rows.some((row) => row.digest === null && row.moved === rows[0]?.moved)
  }

  /** Like `isDeleted`, but not if it has only vanished upstream: a pushed index may include it. */
  isDeletedByPusher(repository: string, digest: string): boolean {
    return this.isDeleted(repository, digest) && this.#about(repository, digest).some(isByPusher)
  }

  /** Whether a record says that a member has pushed the manifest. */
  isPushed(repository: string, digest: string): boolean {
    return this.#index.isPushed(repository, digest, this.#records.now())
  }

  /** Whether this node has a record of the manifest, in any repository. */
  announces(digest: string): boolean {
    return this.#index.heldBy(this.#records.publisher, digest, this.#records.now()).length > 0
  }

  /** If the manifest is deleted, withdraws this node's announcements of it and returns true. */
  settleManifest(repository: string, digest: string): boolean {
    if (!this.isDeleted(repository, digest)) return false
    for (const row of this.#index.ownAnnouncing(repository, digest, this.#records.now())) {
      // Merely withdrawing a current tag could bring back another member's older one.
      if (row.tag !== null && this.#isMeant(row)) this.remove(repository, row.tag)
      else this.#records.remove(OCI_TAG_KIND, row.name)
    }
    return true
  }

  /** Deletions of manifests, by all nodes that may push there. */
  manifestDeletions(): { repository: string; digest: string }[] {
    const rows = this.#index.manifestDeletions(this.#records.now())
    return rows.flatMap(({ repository, subject }) => (subject === null ? [] : [{ repository, digest: subject }]))
  }

  /** Deletes a tag, whoever set it. False if it does not exist. With `keepsLookups`, mirrors do not take it for gone upstream even if nobody pushed it. */
  remove(repository: string, tag: string, { keepsLookups = false } = {}): boolean {
    const { said, named } = this.placeOfOwn(repository)
    const rows = this.#index.tagged(named, tag, this.#records.now()).filter((row) => this.#counts(row))
    if (!this.#first(rows)?.digest) return false
    const marks = keepsLookups || rows.some(isByPusher) ? {} : UPSTREAM
    if (rows.every(({ publisher }) => this.#isOwn(publisher)))
      this.#records.remove(OCI_TAG_KIND, ociTagName({ repository: said, tag }))
    else this.#publish({ repository: said, tag, moved: this.#nextMove(named, tag), gone: true, ...marks })
    return true
  }

  /**
   * Withdraws this node's record if it is obsolete: a tag that another node deleted, or a deletion that no record
   * contradicts any longer. True if this node was still announcing the deleted tag, and need not keep its image.
   * Also tells the network if the tag has lost its last move.
   */
  settle(repository: string, tag: string): boolean {
    const rows = this.#index.tagged(repository, tag, this.#records.now())
    const own = rows.find(({ publisher }) => this.#isOwn(publisher))
    const first = this.#first(rows)
    const lost = first && this.#lostOver(first, rows)
    if (first && lost) {
      this.#publish({ repository, tag, moved: Math.max(lost.moved - 1, first.moved + 1), gone: true, lapsed: true })
      return false
    }
    if (own === undefined || first === undefined) return false
    const isDeleted = first.digest === null
    const isContradicted = rows.some(({ digest }) => digest !== null)
    const isMoot = (isDeleted && (own.digest !== null || !isContradicted)) || (own !== first && this.#isLapse(own))
    const dropsImage = isDeleted && own.digest !== null && !this.#isLapse(first)
    if (isMoot) this.#records.remove(OCI_TAG_KIND, own.name)
    return dropsImage
  }

  /** This node's deletion records. */
  ownDeletions(): { repository: string; tag: string }[] {
    const rows = this.#index.tagDeletions(this.#records.publisher, this.#records.now())
    return rows.flatMap(({ repository, tag }) => (tag !== null ? [{ repository, tag }] : []))
  }

  /** Withdraws up to `limit` of this node's records, and returns how many. */
  withdrawAll(limit: number): number {
    const rows = this.#index.ofPublisher(this.#records.publisher, this.#records.now()).slice(0, limit)
    for (const { name } of rows) this.#records.remove(OCI_TAG_KIND, name)
    return rows.length
  }

  /** The images that this node announces. */
  own(): ImageTag[] {
    const rows = this.#index.ofPublisher(this.#records.publisher, this.#records.now())
    return rows.flatMap((row) => (row.digest === null ? [] : (this.open(row) ?? [])))
  }

  /** Reports each tag whose record changes, and the digest of each deleted manifest. Returns a function that unsubscribes. */
  onChange(listener: (repository: string, reference: string) => void): () => void {
    return this.#listeners.add(listener)
  }

  #publish(body: OciTagBody, { isOptional = false } = {}): void {
    const name = ociTagName(body)
    const put = { kind: OCI_TAG_KIND, name, body: parseAs(ociTagBody, body), leaseMs: OCI_TAG_LEASE_MS }
    // Any local user can have a tag mirrored, and other members can look it up for themselves.
    if (isOptional || body.upstream) this.#records.putOptional(put, { isOwed: body.gone === true })
    else this.#records.put(put)
  }

  /** A timestamp later than that of the winning record. */
  #nextMove(repository: string, tag: string): number {
    const now = this.#records.now()
    const first = this.#first(this.#index.tagged(repository, tag, now))
    return Math.max(now, (first?.moved ?? 0) + 1, (this.#lastMoves?.get(repository, tag)?.moved ?? 0) + 1)
  }

  /** The lost move that `first`, the winner among the tag's `rows`, would undo. */
  #lostOver(first: ImageRow, rows: readonly ImageRow[]): LastMove | undefined {
    if (first.tag === null || first.digest === null || !isByPusher(first)) return undefined
    const last = this.#lastMoves?.get(first.repository, first.tag)
    const isUndone = last !== undefined && last.moved > first.moved && last.manifest?.digest !== first.digest
    return isUndone && this.#isLost(last, rows) ? last : undefined
  }

  #isLost({ publisher }: LastMove, rows: readonly ImageRow[]): boolean {
    if (this.#isOwn(publisher)) return false
    return !this.#isMember(publisher) || rows.every((row) => Buffer.compare(row.publisher, publisher) !== 0)
  }

  #isLapse({ publisher, name, digest }: ImageRow): boolean {
    const record = digest === null ? this.#records.get(publisher, OCI_TAG_KIND, name) : undefined
    const body = record && bodyOf(record)
    return body !== undefined && 'lapsed' in body && body.lapsed === true
  }

  /** A timestamp later than that of every record about the manifest. */
  #nextStatement(repository: string, digest: string): number {
    return Math.max(this.#records.now(), (this.#about(repository, digest)[0]?.moved ?? 0) + 1)
  }

  /** The latest valid records that announce or delete a manifest, newest first. */
  #about(repository: string, digest: string): ImageRow[] {
    return this.#index.about(repository, digest, this.#records.now())
  }

  /** The winner among the records for one tag. */
  #first(rows: readonly ImageRow[]): ImageRow | undefined {
    return rows.filter((row) => this.#counts(row)).reduce<ImageRow | undefined>(later, undefined)
  }

  /** Whether the row wins for its tag and is not a deletion. */
  #isMeant(row: ImageRow): boolean {
    if (row.digest === null || !this.#counts(row)) return false
    if (row.tag === null) return true
    const first = this.#first(this.#index.tagged(row.repository, row.tag, this.#records.now()))
    return first?.name === row.name && Buffer.compare(first.publisher, row.publisher) === 0
  }

  #counts(row: Pick<ImageRow, 'publisher' | 'repository' | 'moved'>): boolean {
    return countsBy(row, this.#records.now()) && this.#isAuthorized(row.publisher, row.repository)
  }

  #isAuthorized(publisher: Uint8Array, repository: string): boolean {
    return this.#mayPush === undefined || this.#isOwn(publisher) || this.#mayPush(publisher, repository)
  }

  #isOwn(publisher: Uint8Array): boolean {
    return Buffer.compare(publisher, this.#records.publisher) === 0
  }

  #placeOf(publisher: Uint8Array, { repository }: OciTagBody): string {
    return this.#mayPush === undefined ? `${ownerName(publisher)}/${repository}` : repository
  }

  /** Runs inside the record's transaction. */
  #apply({ publisher, kind, name, record }: Omit<Change, 'cause'>): void {
    if (kind !== OCI_TAG_KIND) return
    const body = record && bodyOf(record)
    // With its owner in front, a name can be too long to pull, and would only fill the pages of searches.
    const repository = body && parsePath(this.#placeOf(publisher, body))
    if (!record || !body || !repository) {
      this.#index.delete({ publisher, name })
      // A publisher deletes a tag that only it has set by deleting its record.
      const last = record?.deleted ? this.#lastMoves?.at({ publisher, name }) : undefined
      if (last && !this.#index.tagged(last.repository, last.tag, this.#records.now()).some(isByPusher))
        this.#lastMoves?.forget(last)
      return
    }
    const peerId = peerIdOf(publisher)
    const words = `${peerId} ${withFewRepeats(this.#nodes.nameOf(peerId) ?? '')}`
    this.#index.set({ publisher, name, repository, expires: record.expires }, body, words)
    if (this.#counts({ publisher, repository, moved: body.moved })) this.#lastMoves?.note({ publisher, name }, body)
    if (body.gone !== true && !body.upstream && this.#isAuthorized(publisher, repository))
      this.#names?.add(repository, publisher)
  }
}

/** A publisher as the first component of a repository: its peer id as a CID in base 36, which has no capitals. */
export function ownerName(publisher: Uint8Array): string {
  // The protobuf of an Ed25519 key, as libp2p hashes it.
  const key = Buffer.concat([Buffer.from('08011220', 'hex'), publisher])
  return CID.createV1(LIBP2P_KEY, identity.digest(key)).toString(base36)
}

/** The key that the repository's first component names, if any. */
function ownersOf(repository: string): Uint8Array[] {
  const [name] = /^k51[0-9a-z]{59}(?=\/)/.exec(repository) ?? []
  const key = name && base36.decode(name).subarray(-32)
  return key && ownerName(key) === name ? [key] : []
}

function bodyOf(record: SignedRecord): OciTagBody | undefined {
  const body = record.deleted ? undefined : safeParseAs(ociTagBody, record.body).data
  if (body === undefined) return undefined
  return record.name === ociTagName(body) ? body : undefined
}

function isByPusher({ upstream }: ImageRow): boolean {
  return upstream === 0
}

function later(best: ImageRow | undefined, row: ImageRow): ImageRow {
  return best === undefined || compareMoves(row, best) > 0 ? row : best
}

/**
 * The artifacts of one network, as a view of its artifact records. Announces and withdraws this node's artifacts, and
 * finds those of all publishers that the policy allows. catalogs.ts combines the networks.
 *
 * Records that this agent cannot parse are still stored and replicated, but are left out of the view.
 */

import { CID } from 'multiformats/cid'
import {
  type ArtifactBody,
  artifactBody,
  NAME_LENGTH_MAX,
  NAME_PATTERN,
  type NixArtifactBody,
  pathPrefix,
} from '../../../protocols/artifact/artifact.ts'
import { fromHex, hexOf } from '../../../protocols/hex.ts'
import type { SignedRecord } from '../../../protocols/records/record.ts'
import { safeParseAs } from '../../../protocols/schema.ts'
import { AgentError } from '../../base/error.ts'
import { Loop } from '../../base/loop.ts'
import type { Names } from '../../engine/catalog/nodes.ts'
import { PacedWork, STEP_BYTES } from '../../engine/catalog/paced-work.ts'
import type { Change, Records } from '../../engine/catalog/records.ts'
import { OPEN_NETWORK_ID } from '../../engine/content/publication-key.ts'
import { peerIdOf, publisherOf } from '../../engine/credentials/keys/peer-id.ts'
import { type Database, transaction } from '../../engine/state/database.ts'
import { showShortDuration } from '../../tools/cli/measures.ts'
import {
  ArtifactIndex,
  type ArtifactKey,
  type ArtifactRow,
  type PathRow,
  type PublisherFilter,
  ROWS_MAX,
} from './artifact-index.ts'
import { cidOf } from './cid-text.ts'
import { isDigest, isMistakable } from './mistakable.ts'

export const ARTIFACT_KIND = 'artifact'
/** Renewer renews a record halfway through its lease. A publisher that never returns is forgotten when it expires. */
export const ARTIFACT_LEASE_MS = 30 * 24 * 3_600_000
/** Candidates listed for an ambiguous name. */
const LISTED_MAX = 5
/** Names suggested for an unknown one. */
const SUGGESTED_MAX = 3
/** Strangers choose their own names. Only one that is safe to paste into a shell, and too short to pass for a peer id, is suggested. */
const PLAIN_NAME = /^\w[\w.-]{0,39}$/
/** Beyond this many results, the user should refine the query. */
const SEARCH_LIMIT_MAX = 1_000
/** Cached candidates, about 1.5 kB each. */
const CACHED_MAX = 8_192
/** With SHA-256, in any base. Shorter names are not parsed, since a failure is slow. */
const CID_LENGTH_MIN = 46
/** Strangers' records read for one store path: twice as many as a lookup tries. */
const STRANGERS_CANDIDATES_MAX = 32
/** Artifacts whose publisher's name is updated in one go. */
const RENAMED_MAX = 200

export type Artifact = {
  cid: string
  name: string
  body: ArtifactBody
  peerId: string
  /** The publisher's name in this network. */
  nodeName: string | undefined
  isOwn: boolean
  issued: number
  expires: number
  /** The network id in hex. */
  network: string
}

/** A Nix artifact's record without its path list. */
type NixSummary = Pick<NixArtifactBody, 'type' | 'cid' | 'root' | 'signatures' | 'signer'>
export type Candidate = { peerId: string; name: string; body: NixSummary; network: string; tier?: number }

/** What the index says of a candidate, without its record. */
export type Claim = { network: string; cid: string; signer: string }

/** One match for a reference or a search, as the index describes it. `open` reads its record. */
export type Meaning = Pick<Artifact, 'cid' | 'name' | 'nodeName' | 'isOwn' | 'issued' | 'network'> & {
  publisher: Uint8Array
}

/** What several matches must have in common. Anyone can copy a record's CID, and then choose its earlier and later versions. */
export type SettledBy = 'content' | 'publisher'

export type ArtifactsOptions = {
  db: Database
  records: Pick<
    Records,
    | 'network'
    | 'publisher'
    | 'now'
    | 'put'
    | 'remove'
    | 'writeFor'
    | 'get'
    | 'own'
    | 'ownAt'
    | 'ownNames'
    | 'addIndex'
    | 'dropLost'
    | 'isClosed'
    | 'isFavoured'
    | 'isMember'
    | 'wasOfUse'
    | 'tierOf'
  >
  /** Resolves publisher names. */
  nodes: Names
  /** Members' names come first, also in the open network. `memberCalled` throws if a name could mean more than one, or a former member. */
  members?: { memberCalled(name: string): string | undefined; nameOf(peerId: string): string | null } | undefined
  /** Whether another publisher's artifacts are visible. Checked on every query, because policies change. */
  mayPublish?: PublisherFilter
}

export class Artifacts implements Disposable {
  /** The network id in hex. */
  readonly network: string
  readonly #records: ArtifactsOptions['records']
  readonly #nodes: ArtifactsOptions['nodes']
  readonly #members: ArtifactsOptions['members']
  readonly #db: Database
  readonly #index: ArtifactIndex
  /** Nix requests a closure's thousand paths in turn, and each would otherwise reread and parse the record. */
  readonly #candidates = new Map<string, Candidate>()
  /** Publishers of stored artifacts whose name changed since the last search, by peer id: renames cost little until somebody searches. */
  readonly #renamed = new Map<string, { publisher: Uint8Array; after: string }>()
  readonly #renaming: PacedWork
  readonly #stop: () => void
  readonly #renamer = new Loop(() => this.#updateNames())

  constructor({ db, records, nodes, members, mayPublish }: ArtifactsOptions) {
    this.network = hexOf(records.network)
    this.#db = db
    this.#records = records
    this.#nodes = nodes
    this.#members = members
    this.#index = new ArtifactIndex(
      db,
      (publisher) => records.isFavoured(publisher),
      (publisher) => records.tierOf(publisher),
      mayPublish && ((publisher) => this.#isOwn(publisher) || mayPublish(publisher)),
    )
    this.#index.addMissingPaths((key) => this.#entry(key)[0]?.body)
    this.#renaming = new PacedWork(records.isClosed)
    this.#indexOwn()
    records.addIndex((change) => this.#apply(change))
    records.dropLost(this.#index.lost())
    this.#stop = nodes.onRename((publisher) => {
      const peerId = peerIdOf(publisher)
      // It goes to the back, or one that is renamed often would keep the others waiting.
      this.#renamed.delete(peerId)
      if (this.#index.has(publisher)) this.#renamed.set(peerId, { publisher, after: '' })
    })
  }

  [Symbol.dispose](): void {
    this.#stop()
    this.#renamer[Symbol.dispose]()
  }

  /**
   * Announces an artifact, replacing this node's previous one of that name.
   * @throws {AgentError} `usage` for an invalid name or description, `limit` if the node exceeds its record quota.
   */
  announce(name: string, body: ArtifactBody): Artifact {
    if (!NAME_PATTERN.test(name) || name.length > NAME_LENGTH_MAX) {
      throw new AgentError('usage', `"${name}" is not a valid artifact name`, {
        next: `Choose another with --name: at most ${NAME_LENGTH_MAX} of a-z, A-Z, digits and + - . _ ? =, not starting with a dot.`,
      })
    }
    if (isMisnamed(name, body))
      throw new AgentError('usage', `"${name}" is the CID of other content`, {
        next: 'Choose another name with --name.',
      })
    const { error } = safeParseAs(artifactBody, body)
    if (error) throw new AgentError('usage', `${error.issues[0]?.path.join('.')}: ${error.issues[0]?.message}`)
    return this.#view(this.#records.put({ kind: ARTIFACT_KIND, name, body, leaseMs: ARTIFACT_LEASE_MS }), body)
  }

  /**
   * Withdraws and returns this node's artifacts with this name or CID, including those announced from another state
   * directory with the same key.
   * @throws {AgentError} `not-found`
   */
  withdraw(ref: string): Artifact[] {
    const { publisher } = this.#records
    const find = (name: string) => this.latestNamed(name)
    const named = find(ref)
    const meant = named ? [named] : this.#index.namesOf(publisher, cidOf(ref) ?? '').flatMap((name) => find(name) ?? [])
    if (meant.length === 0) {
      throw new AgentError('not-found', `this node shares nothing called ${ref}`, {
        next: 'Use the name or CID that `agent publish` printed.',
      })
    }
    for (const { name } of meant) this.#records.remove(ARTIFACT_KIND, name)
    return meant
  }

  /** The names of what this node shares. */
  ownNames(): string[] {
    return this.#records.ownNames(ARTIFACT_KIND)
  }

  ownNamed(name: string): Artifact | undefined {
    const record = this.#records.ownAt(ARTIFACT_KIND, name)
    return record && this.#viewOf(record)[0]
  }

  /** Like `ownNamed`, but also what peers have handed back since a restore. */
  latestNamed(name: string): Artifact | undefined {
    return this.ownNamed(name) ?? this.#entry({ publisher: this.#records.publisher, name })[0]
  }

  /** Whether this node shares the content under any name. */
  shares(cid: string): boolean {
    return this.#index.namesOf(this.#records.publisher, cid).some((name) => this.ownNamed(name))
  }

  /** What this node shares. Reads every record, so it is slow for a large publisher. */
  own(): Artifact[] {
    return this.#records.own(ARTIFACT_KIND).flatMap((record) => this.#viewOf(record))
  }

  /** Best match first; an empty query lists everything, newest first. Artifacts with the same name and content appear once. */
  search(words: string, limit: number): { artifacts: Meaning[]; truncated: boolean } {
    this.#updateNames()
    const wanted = Math.min(limit, SEARCH_LIMIT_MAX)
    const { publisher: preferred } = this.#records
    const rows = this.#index.search(words, {
      limit: wanted + 1,
      now: this.#records.now(),
      preferred,
      isFirst: !this.#records.isClosed,
    })
    return { artifacts: rows.slice(0, wanted).map((row) => this.#meaningOf(row)), truncated: rows.length > wanted }
  }

  /**
   * Resolves a CID, a name or `publisher/name`, where the publisher is a peer id or node name. Among matches with the
   * same content, prefers this node's, then a member's, then the newest.
   * @throws {AgentError} `not-found`; `usage` if the name is ambiguous.
   */
  resolve(ref: string, by: SettledBy = 'content'): Artifact {
    const { members = [], others = [] } = Object.groupBy(this.meanings(ref), ({ publisher }) =>
      this.#records.isMember(publisher) ? 'members' : 'others',
    )
    const meant = theOne(ref, [...members, ...others], by)
    const artifact = meant && this.open(meant)
    if (artifact) return artifact
    throw unknownArtifact(ref)
  }

  /** All matches for a reference (see `resolve`), newest first. */
  meanings(ref: string): Meaning[] {
    return this.#rowsOf(ref).map((row) => this.#meaningOf(row))
  }

  /** Those of this node, without reading any others. */
  ownMeanings(ref: string): Meaning[] {
    const own = this.#records.publisher
    const [cid, slash] = [cidOf(ref), ref.lastIndexOf('/')]
    if (slash >= 0 && !this.isPublisher(ref.slice(0, slash), peerIdOf(own))) return []
    return (cid ? this.#index.namesOf(own, cid) : [ref.slice(slash + 1)])
      .flatMap((name) => this.#index.namedBy(own, name, this.#records.now()))
      .map((row) => this.#meaningOf(row))
  }

  /** Loads the full artifact; undefined if it has since been removed. */
  open(meaning: Meaning): Artifact | undefined {
    return this.#entry(meaning)[0]
  }

  /** Whether the first part of `publisher/name` means this peer, whatever it publishes now. @throws {AgentError} as `memberCalled` does */
  isPublisher(typed: string, peerId: string): boolean {
    const key = this.#keyOf(typed)
    if (key !== undefined) return peerIdOf(key) === peerId
    return this.network === OPEN_NETWORK_ID && this.#announces(peerId, typed)
  }

  /** Ids of the peers that announce this content. */
  holders(cid: string): string[] {
    return this.#index.publishersOf(cid, this.#records.now()).map(peerIdOf)
  }

  /** Whether using an artifact counts in its publisher's favour. Not if the reference could mean a copy of its record, which must earn nothing. */
  isCredited(ref: string, { peerId, name, cid }: Artifact): boolean {
    if (ref.startsWith(`${peerId}/`)) return true
    const latest = cidOf(ref) === undefined ? ref.slice(0, ref.lastIndexOf('/') + 1) + name : cid
    const same = this.meanings(latest).filter((one) => one.cid === cid)
    return same.every(({ publisher }) => peerIdOf(publisher) === peerId)
  }

  /** Whether more records than that list this content, so that `holders` takes long. */
  isListedMore(cid: string, count: number): boolean {
    return this.#index.hasMoreRows(cid, count)
  }

  /** Nix artifacts that may have the path with this hash part (the 32 characters before its name). */
  candidates(hashPart: string, isMeant: (claim: Claim) => boolean = () => true, rowsMax?: number): Candidate[] {
    const { network } = this
    const rows = this.#index
      .withPath(pathPrefix(hashPart), this.#records.now(), rowsMax)
      .filter(({ cid, signer }) => isMeant({ network, cid, signer }))
    if (network !== OPEN_NETWORK_ID) return rows.flatMap(({ key }) => this.#candidate(key) ?? [])
    return inTurns(rows, this.#records)
      .slice(0, STRANGERS_CANDIDATES_MAX)
      .flatMap(({ key, tier }) => {
        const candidate = this.#candidate(key)
        return candidate ? { ...candidate, ...(tier > 0 && { tier }) } : []
      })
  }

  /** The distinct signing keys that each publisher claims. The caller must validate them. */
  signers(): { publisher: Uint8Array; signers: string[] }[] {
    return this.#index.signers()
  }

  /** How many artifact records are live. */
  count(): { own: number; known: number } {
    return this.#index.counts(this.#records.publisher, this.#records.now())
  }

  #isOwn(publisher: Uint8Array): boolean {
    return Buffer.compare(publisher, this.#records.publisher) === 0
  }

  #nameOf(peerId: string): string | undefined {
    return (this.#members ?? this.#nodes).nameOf(peerId) ?? undefined
  }

  /** A stranger's name counts only if it may be shown. A member's always does, so that no stranger has it alone. */
  #announces(peerId: string, name: string): boolean {
    return this.#nodes.nameOf(peerId) === name && this.#nameOf(peerId) !== undefined
  }

  #keyOf(publisher: string): Uint8Array | undefined {
    return publisherOf(publisher) ?? publisherOf(this.#members?.memberCalled(publisher) ?? '')
  }

  /** Whoever mistypes a CID must not get what a stranger has published under that mistake. @throws {AgentError} `usage` */
  #ownAmong(rows: ArtifactRow[], name: string): ArtifactRow[] {
    const own = rows.filter((row) => this.#isOwn(row.publisher))
    if (own.length > 0 || rows.length === 0) return own
    throw mistaken(name, name)
  }

  #rowsOf(ref: string): ArtifactRow[] {
    const now = this.#records.now()
    const cid = cidOf(ref)
    const own = this.#records.publisher
    // There may be too many newer rows for this node's own to be among them.
    const withOwn = (rows: ArtifactRow[], names: string[]) =>
      [
        ...rows.filter((row) => !this.#isOwn(row.publisher)),
        ...names.flatMap((one) => this.#index.namedBy(own, one, now)),
      ].sort((a, b) => b.issued - a.issued)
    if (cid) return withOwn(this.#index.withCid(cid, now), this.#index.namesOf(own, cid))
    const slash = ref.lastIndexOf('/')
    const name = ref.slice(slash + 1)
    if (slash < 0) {
      const rows = withOwn(this.#index.named(name, now), [name])
      return this.network === OPEN_NETWORK_ID && isMistakable(name) ? this.#ownAmong(rows, name) : rows
    }
    const publisher = ref.slice(0, slash)
    const key = this.#keyOf(publisher)
    if (key !== undefined) {
      const rows = this.#index.namedBy(key, name, now)
      if (rows.length > 0 && publisherOf(publisher) === undefined) this.#expectNoRival(key, publisher, name)
      return rows
    }
    // A member's record can show a name that it does not go by.
    if (this.network !== OPEN_NETWORK_ID) return []
    const rows = this.#index.named(name, now)
    // A hash in base64 can contain a slash.
    if (rows.length > 0 && isDigest(ref)) throw mistaken(ref, name)
    // Another publisher with that node name may be among those that were left out.
    if (rows.length >= ROWS_MAX)
      throw new AgentError('usage', `${ref} is ambiguous: too many nodes publish ${name}`, {
        next: `Say which one you mean, for example \`PEER-ID/${name}\`.`,
      })
    const announcing = rows.filter((row) => this.#announces(peerIdOf(row.publisher), publisher))
    // Neither would be remembered, so a copycat could later have the name for itself. Different content is refused by the caller.
    if (announcing.length > 1 && announcing.every(({ cid }) => cid === announcing[0]?.cid))
      throw new AgentError('usage', `${ref} is ambiguous: ${announcing.length} nodes call themselves ${publisher}`, {
        next: `Use \`PEER-ID/${name}\`; \`agent search ${name} --network open\` shows the ids.`,
      })
    if (announcing[0] && announcing.length === 1) this.#expectNoNamesake(announcing[0], publisher)
    // A publisher has no name while it is offline, and anyone can take the one that the user knows it by.
    const isAway = (peerId: string) => this.#records.wasOfUse(peerId) && this.#nodes.nameOf(peerId) === undefined
    return announcing.length === 0
      ? []
      : rows.filter((row) => announcing.includes(row) || isAway(peerIdOf(row.publisher)))
  }

  /** The node that the user means may not list this artifact. A namesake cannot block a publisher that alone was of use. @throws {AgentError} `usage` */
  #expectNoNamesake({ publisher, name }: ArtifactRow, nodeName: string): void {
    const peerId = peerIdOf(publisher)
    const isKnown = this.#isOwn(publisher) || this.#records.wasOfUse(peerId)
    const others = this.#nodes.called?.(nodeName).filter((one) => one !== peerId) ?? []
    if (!others.some((one) => !isKnown || this.#records.wasOfUse(one))) return
    throw new AgentError(
      'usage',
      `${nodeName}/${name} is ambiguous: ${others.length + 1} nodes call themselves ${nodeName}`,
      {
        next: `Only ${peerId} publishes ${name}. If that is the one you mean, use its peer id instead of ${nodeName}.`,
      },
    )
  }

  /** A new member may have chosen the name by which the user knows a publisher in the open network. @throws {AgentError} `usage` */
  #expectNoRival(member: Uint8Array, nodeName: string, name: string): void {
    if (this.network !== OPEN_NETWORK_ID || this.#isOwn(member)) return
    const rival = this.#index
      .namedByKnown(name, this.#records.now())
      .map((row) => peerIdOf(row.publisher))
      .filter((peerId) => peerId !== peerIdOf(member) && this.#records.wasOfUse(peerId))
      .find((peerId) => (this.#nodes.nameOf(peerId) ?? this.#nameOf(peerId) ?? nodeName) === nodeName)
    if (rival === undefined) return
    throw new AgentError(
      'usage',
      `${nodeName}/${name} is ambiguous: you have also fetched from another publisher of ${name}`,
      {
        next: `Use ${peerIdOf(member)}/${name} for the member ${nodeName}, or ${rival}/${name} for the other.`,
      },
    )
  }

  #meaningOf({ publisher, name, cid, issued }: ArtifactRow): Meaning {
    const nodeName = this.#nameOf(peerIdOf(publisher))
    return { publisher, nodeName, name, cid, issued, isOwn: this.#isOwn(publisher), network: this.network }
  }

  #entry({ publisher, name }: ArtifactKey): Artifact[] {
    const record = this.#records.get(publisher, ARTIFACT_KIND, name)
    return record ? this.#viewOf(record) : []
  }

  #viewOf(record: SignedRecord): Artifact[] {
    const body = bodyOf(record)
    return body ? [this.#view(record, body)] : []
  }

  #view({ publisher, name, issued, expires }: SignedRecord, body: ArtifactBody): Artifact {
    const peerId = peerIdOf(publisher)
    const isOwn = this.#isOwn(publisher)
    return {
      cid: body.cid.toString(),
      name,
      body,
      peerId,
      nodeName: this.#nameOf(peerId),
      isOwn,
      issued,
      expires,
      network: this.network,
    }
  }

  #indexOwn(): void {
    const { publisher } = this.#records
    transaction(this.#db, () => {
      for (const name of this.#index.missing(publisher)) {
        const record = this.#records.ownAt(ARTIFACT_KIND, name)
        if (record) this.#apply({ publisher, kind: ARTIFACT_KIND, name, record, cause: 'put' })
      }
    })
  }

  /** Runs inside the record's transaction. */
  #apply({ publisher, kind, name, record }: Change): void {
    if (kind !== ARTIFACT_KIND) return
    this.#candidates.delete(`${hexOf(publisher)}/${name}`)
    const body = record && bodyOf(record)
    const isStrangers = !this.#records.isClosed && !this.#isOwn(publisher)
    if (record && body)
      this.#index.set(
        { ...record, cid: body.cid.toString() },
        body,
        this.#nodes.nameOf(peerIdOf(publisher)),
        isStrangers,
      )
    else this.#index.delete({ publisher, name })
    if (!body && this.#renamed.size > 0 && !this.#index.has(publisher)) this.#renamed.delete(peerIdOf(publisher))
  }

  #candidate(key: string): Candidate | undefined {
    const cached = this.#candidates.get(key)
    if (cached) return cached
    const [publisher = '', name = ''] = key.split('/')
    const [artifact] = this.#entry({ publisher: fromHex(publisher), name })
    if (artifact?.body.type !== 'nix') return undefined
    const candidate = { peerId: artifact.peerId, name, body: summaryOf(artifact.body), network: this.network }
    if (this.#candidates.size >= CACHED_MAX) this.#candidates.clear()
    this.#candidates.set(key, candidate)
    return candidate
  }

  /** Updates one slice now, and the rest in the background. */
  #updateNames(): void {
    this.#renamer.cancel()
    try {
      if (this.#renamed.size > 0 && this.#renaming.run(() => this.#renameSome()))
        this.#renamer.wake(this.#renaming.waitMs)
    } catch {
      // A full disk must not break search: use the old names until the update succeeds.
    }
  }

  /** One transaction for one publisher. Returns false if nothing is left. */
  #renameSome(): boolean {
    const left = { count: RENAMED_MAX, bytes: STEP_BYTES }
    for (const [peerId, progress] of this.#renamed.entries().take(1)) {
      const { publisher, after } = progress
      const name = this.#nodes.nameOf(peerId)
      // A rename costs a stranger one small record, so each of its artifacts keeps the first name until it is renewed.
      const isOnce = !this.#records.isClosed && !this.#isOwn(publisher)
      const rename = () =>
        isOnce && name === undefined ? undefined : this.#index.rename(publisher, name, { after, isOnce }, left)
      // If that is refused, searches know the old name until the artifacts are renewed.
      const last = this.#records.writeFor(publisher, () => transaction(this.#db, rename))
      if (last === undefined) this.#renamed.delete(peerId)
      else progress.after = last
    }
    return this.#renamed.size > 0
  }
}

/**
 * Picks this node's match for a reference, or else the first, if any. `networkOf` names a match's network, where they differ.
 * @throws {AgentError} `usage` if the matches differ in what they are settled by.
 */
export function theOne(
  ref: string,
  meanings: readonly Meaning[],
  by: SettledBy,
  networkOf?: (meaning: Meaning) => string | undefined,
): Meaning | undefined {
  const [first] = meanings
  if (first === undefined) return undefined
  const own = meanings.find(({ isOwn }) => isOwn)
  const isRival = ({ cid, publisher }: Meaning) =>
    cid !== first.cid || (by === 'publisher' && own === undefined && Buffer.compare(publisher, first.publisher) !== 0)
  if (!meanings.some(isRival)) return own ?? first
  const fullName = (one: Meaning) => {
    // One that is offline has no name, but may have had the same.
    const isShared = meanings.some(
      (other) => other !== one && other.network === one.network && [one.nodeName, undefined].includes(other.nodeName),
    )
    const isUsable = !isShared && PLAIN_NAME.test(one.nodeName ?? '')
    return `${isUsable ? one.nodeName : peerIdOf(one.publisher)}/${one.name}`
  }
  const listed = meanings.slice(0, LISTED_MAX).map((one) => {
    const age = showShortDuration(Math.max(0, Date.now() - one.issued) / 1_000)
    return `${fullName(one)} (${age} ago)${networkOf ? ` in ${networkOf(one)}` : ''}`
  })
  const more = meanings.length > LISTED_MAX ? `, and ${meanings.length - LISTED_MAX} more` : ''
  // Any publisher can make itself the newest, so none is recommended.
  const inOne = `${first.network === OPEN_NETWORK_ID ? 'PEER-ID' : 'PUBLISHER'}/${first.name}`
  const example = networkOf ? `${ref} --network NETWORK` : inOne
  throw new AgentError('usage', `${ref} is ambiguous: ${listed.join(', ')}${more}`, {
    next: `Say which one you mean, for example \`${example}\`.`,
  })
}

export function unknownArtifact(ref: string, similar: readonly string[] = []): AgentError {
  return new AgentError('not-found', `no artifact ${ref} is known here`, {
    next:
      similar.length > 0
        ? `Did you mean ${similar.slice(0, SUGGESTED_MAX).join(' or ')}?`
        : 'Look for it with `agent search`. For an image, use `agent image show`, and for a service, `agent service ls`. If it should be there, check `agent status`.',
  })
}

/** The first row of each publisher, then the second of each, and so on. In each turn, strangers come last. */
function inTurns(rows: readonly PathRow[], records: Pick<Records, 'tierOf'>): { key: string; tier: number }[] {
  return [...Map.groupBy(rows, ({ key }) => key.slice(0, key.indexOf('/')))]
    .map(([hex, own]) => ({ own, tier: records.tierOf(Buffer.from(hex, 'hex')) }))
    .sort((a, b) => b.tier - a.tier)
    .flatMap(({ own, tier }) => own.slice(0, STRANGERS_CANDIDATES_MAX).map(({ key }, turn) => ({ key, tier, turn })))
    .sort((a, b) => a.turn - b.turn)
}

/** Copies the fields, because parsed values are views that would retain the whole record. */
function summaryOf({ type, root, signer, cid, signatures }: NixArtifactBody): NixSummary {
  const copy = ({ bytes }: CID) => CID.decode(Uint8Array.from(bytes))
  return { type, root, signer, cid: copy(cid), signatures: copy(signatures) }
}

export function bodyOf(record: SignedRecord): ArtifactBody | undefined {
  if (record.deleted || !NAME_PATTERN.test(record.name)) return undefined
  const body = safeParseAs(artifactBody, record.body).data
  return body && !isMisnamed(record.name, body) ? body : undefined
}

function mistaken(ref: string, name: string): AgentError {
  return new AgentError('usage', `${ref} is not a valid CID, but a stranger uses it as a name`, {
    next: `Check what you pasted. If you do mean that name, use \`PEER-ID/${name}\`.`,
  })
}

/** Whoever typed such a name would get other content, and seem to have chosen that by its hash. */
function isMisnamed(name: string, body: ArtifactBody): boolean {
  const cid = name.length < CID_LENGTH_MIN ? undefined : cidOf(name)
  return cid !== undefined && cid !== body.cid.toString()
}

/**
 * One sync with a peer, initiated by this node. Afterwards both sides hold each other's records, up to the session
 * limits. Wire format: protocols/records/spec.md.
 *
 * A protocol violation ends the session with a WireError. Valid records that this store refuses (because of clock skew,
 * publisher limits or missing membership) are remembered for a while, so that the next session does not fetch them
 * again. A publisher's member record is transferred first, because its other records depend on it.
 */

import { randomInt } from 'node:crypto'
import { BoundedMap } from '../../../protocols/bounded-map.ts'
import { WireError } from '../../../protocols/error.ts'
import { hexOf } from '../../../protocols/hex.ts'
import {
  ASKED_MAX,
  BUCKETS,
  DIGEST_BYTES,
  offerPages,
  POSITIONS_MAX,
  type Position,
  type PublisherDigest,
  type RecordsAsker,
} from '../../../protocols/records/exchange.ts'
import { MEMBER_KIND, MEMBER_NAME } from '../../../protocols/records/member.ts'
import { compareRank, keyTag, type SignedRecord } from '../../../protocols/records/record.ts'
import { readable } from './record-tables.ts'
import type { Acceptance, Records } from './records.ts'

/** Limit per session and direction; the next session continues. */
const SESSION_BYTES_MAX = 64 * 1024 * 1024
/** Publishers per request. */
const PUBLISHERS_ASKED_MAX = 256
/** Slices per request: a few thousand positions. */
const SLICES_ASKED_MAX = 16
/** After transferring this many of a publisher's records in vain (a full store, a wrong clock), the rest can wait. */
const WASTED_MAX = 1_024
/** Records offered per session and priority, apart from slices. Their ids are held in memory, and a peer can claim to lack all of them. */
const OFFERS_MAX = 20_000
/** A peer is deaf once it has refused this many offers, since a few may just have expired, and this many for each that it accepted. */
const DEAF_REFUSED_MIN = 16
const DEAF_REFUSED_PER_ACCEPTED = 3
/** Time spent on one response before yielding to the event loop. */
const TURN_MS = 5
/** Records stored in one turn at most, since their listeners run after its time is up. */
const TURN_RECORDS = 48
/** Large records, added or displaced, end a turn sooner: indexing the paths of the largest closure takes 20 ms. */
const TURN_BYTES = 48 * 1024
/** Clock samples with a longer round trip are too imprecise. */
const CLOCK_RTT_MS_MAX = 5_000
/** How many refused ids are remembered, and for how long: a record refused for clock skew is worth retrying. */
const REFUSED_MAX = 20_000
const REFUSED_MS = 10 * 60_000
/** Crowded stores never agree, and listing all their publishers takes half a megabyte. So each sync compares only this many random buckets. */
const SAMPLED_BUCKETS = 16
/** Twice the average in a full store. A stranger can choose keys that all fall into one bucket. */
const USUAL_BUCKET_MAX = 80
/** Once a sync has spent this much on strangers' records that the store refuses, it asks for no more of theirs. */
const UNWANTED_BYTES_MAX = 256 * 1024
/** About what it takes to list a record. */
const POSITION_BYTES = 64
/** Strangers' records can make a sync last minutes, and hold up gossip for as long. So it returns to the two nodes' own records this often. */
const REFRESH_MS = 5_000

const MEMBER_TAG = keyTag(MEMBER_KIND, MEMBER_NAME)

export type SyncStore = Pick<
  Records,
  | 'network'
  | 'publisher'
  | 'now'
  | 'recount'
  | 'bucketDigests'
  | 'publishers'
  | 'isClosed'
  | 'isCrowded'
  | 'isFavoured'
  | 'isMember'
  | 'isNeighbour'
  | 'takes'
  | 'tierOf'
  | 'sliceDigests'
  | 'positions'
  | 'has'
  | 'get'
  | 'fetch'
  | 'acceptAll'
>

export type SyncResult = {
  /** New here. */
  received: number
  /** New to the peer. */
  accepted: number
  /** New to the peer, but refused. */
  refused: number
  /** The peer's clock minus ours, if it could be measured. */
  clockOffsetMs: number | undefined
}

export type SyncOptions = {
  /** The peer's key. */
  peer: Uint8Array | undefined
  refused: RefusedIds
  /** Called if the sync fails after it has stored records that `onReceived` was not told of. */
  onCutShort?: () => void
  /** If false, only this node's own and favoured records are offered, and in a closed network none. */
  isOffering: boolean
  /** Called with each page of new records. */
  onReceived: (records: Uint8Array[], turn: () => Promise<void>) => Promise<void> | void
  /** Resolves when the peer's input may be processed further. */
  turn: () => Promise<void>
  signal: AbortSignal
}

type Session = SyncOptions & {
  requester: RecordsAsker
  store: SyncStore
  result: SyncResult
  fetchedBytes: number
  offeredBytes: number
  /** What it may still spend on refused records. */
  spareBytes: number
  /** When `refresh` is next due, by `performance.now()`. */
  refreshMs: number
}

/** A stranger becomes favoured by connecting, so it comes after the other favoured keys. */
type Priorities = Record<'own' | 'peer' | 'known' | 'neighbours' | 'others', Uint8Array[]>

/** Ids of records that were fetched and refused. A refusal ends early if its publisher becomes favoured, since any peer can send a record while there is no room for it. */
export class RefusedIds {
  /** `stranger` is the publisher, unless it was favoured. */
  readonly #all = new BoundedMap<string, { untilMs: number; stranger: Uint8Array | undefined }>(REFUSED_MAX)
  /** Incremented by `forget`. */
  epoch = 0

  add({ id, publisher }: Pick<SignedRecord, 'id' | 'publisher'>, store: SyncStore): void {
    // A copy, or it would keep the whole record in memory.
    const stranger = store.isFavoured(publisher) ? undefined : Uint8Array.from(publisher)
    this.#all.set(hexOf(id), { untilMs: store.now() + REFUSED_MS, stranger })
  }

  /** Call when a stranger may have become a member. */
  forget(): void {
    this.#all.clear()
    this.epoch++
  }

  has(id: Uint8Array, store: SyncStore): boolean {
    const { untilMs = 0, stranger } = this.#all.get(hexOf(id)) ?? {}
    const now = store.now()
    return untilMs > now && untilMs <= now + REFUSED_MS && !(stranger && store.isFavoured(stranger))
  }
}

/**
 * 1. Compare 256 digests of buckets. 2. Of those that differ, compare digests of publishers. 3. Of those that differ, compare
 * positions; fetch what is newer there, offer what is newer here: first for this node and the peer, then for favoured publishers, then for the
 * rest. 4. Compare large publishers slice by slice, last, so that they delay nobody else.
 *
 * @throws {WireError} for what the peer did wrong.
 */
export async function syncWith(requester: RecordsAsker, store: SyncStore, options: SyncOptions): Promise<SyncResult> {
  const { signal } = options
  const asked = store.now()
  const summary = await requester.summary(store.network, asked, signal)
  const rttMs = store.now() - asked
  const isTelling = rttMs >= 0 && rttMs <= CLOCK_RTT_MS_MAX
  const clockOffsetMs = isTelling ? Math.round(summary.now - asked - rttMs / 2) : undefined
  const result: SyncResult = { received: 0, accepted: 0, refused: 0, clockOffsetMs }
  await recountInTurns(store, options.turn)
  const differing = differingDigests(store.bucketDigests(), summary.buckets)
  const ends = [store.publisher, options.peer].filter((key) => key !== undefined)
  const buckets = Uint8Array.from(store.isCrowded ? sampleOf(store, differing, ends) : differing)

  const session = {
    ...options,
    requester,
    store,
    result,
    fetchedBytes: 0,
    offeredBytes: 0,
    spareBytes: Number.POSITIVE_INFINITY,
    refreshMs: store.isClosed ? Number.POSITIVE_INFINITY : performance.now() + REFRESH_MS,
  }
  const unsampled = ends.filter(([bucket = 0]) => differing.includes(bucket) && !buckets.includes(bucket))
  await syncPublishers(session, unsampled, true)
  if (buckets.byteLength === 0) return result

  const reported = await requester.publishers(buckets, signal)
  const { own, peer, known, neighbours, others } = await byPriority(
    session,
    await differingPublishers(session, buckets, reported),
  )
  // Anyone can give this node records that the peer refuses. Those must not keep its own from the peer.
  for (const favoured of [own, peer, known, neighbours]) await syncPublishers(session, favoured, true)
  if (!store.isClosed) {
    session.spareBytes = UNWANTED_BYTES_MAX
    // Otherwise the same publishers would spend that each time.
    others.push(...others.splice(0, randomInt(others.length + 1)))
  }
  await syncPublishers(session, others, isHeard(session))
  for (const one of reported) if (store.isClosed && one.count > POSITIONS_MAX) await syncSlices(session, one)
  return result
}

/** Includes the buckets of these publishers, unless they are oversized. Such a bucket is picked as rarely as if all differed. */
function sampleOf(store: SyncStore, buckets: readonly number[], publishers: readonly Uint8Array[]): number[] {
  return buckets.filter((bucket) => {
    if (store.publishers(Uint8Array.of(bucket)).length > USUAL_BUCKET_MAX) return randomInt(BUCKETS) < SAMPLED_BUCKETS
    return publishers.some((key) => key[0] === bucket) || randomInt(buckets.length) < SAMPLED_BUCKETS
  })
}

/** Whether the peer refuses most offers, because its store is full or its clock is wrong. It can still fetch what it wants. */
export function isDeaf({ accepted, refused }: SyncResult): boolean {
  return refused >= DEAF_REFUSED_MIN && refused > DEAF_REFUSED_PER_ACCEPTED * accepted
}

/** Whether the peer is still offered everyone's records. */
function isHeard({ isOffering, result }: Session): boolean {
  return isOffering && !isDeaf(result)
}

function mayFetch({ fetchedBytes, spareBytes }: Session): boolean {
  return fetchedBytes < SESSION_BYTES_MAX && spareBytes > 0
}

async function syncPublishers(session: Session, publishers: Uint8Array[], isOffering: boolean): Promise<void> {
  const { requester, store, turn, signal } = session
  const offers: Uint8Array[] = []
  for (let at = 0; at < publishers.length && mayFetch(session);) {
    await refresh(session)
    const batch = publishers.slice(at, at + PUBLISHERS_ASKED_MAX)
    const lists = await requester.positions(batch, signal)
    const wanted: Uint8Array[] = []
    await eachInTurns(lists.entries(), turn, ([nth, theirs]) => {
      const hasRoom = isOffering && offers.length < OFFERS_MAX
      if (theirs.length === 0 && !hasRoom) return
      const { newer, older } = compare(store.positions(batch[nth] ?? new Uint8Array()), theirs)
      wanted.push(...newer)
      if (hasRoom) offers.push(...older)
    })
    at += lists.length
    await fetchAll(session, wanted)
  }
  await offerAll(session, offers)
}

/** Compares this node's and the peer's own records again, if that is due. */
async function refresh(session: Session): Promise<void> {
  if (performance.now() < session.refreshMs) return
  session.refreshMs = Number.POSITIVE_INFINITY
  const publishers = [session.store.publisher, session.peer].filter((key) => key !== undefined)
  await syncPublishers(session, publishers, true)
  session.refreshMs = performance.now() + REFRESH_MS
}

async function syncSlices(session: Session, { publisher, digest }: PublisherDigest): Promise<void> {
  const { requester, store, result, signal } = session
  if (session.fetchedBytes >= SESSION_BYTES_MAX || !store.get(publisher, MEMBER_KIND, MEMBER_NAME)) return
  await recountInTurns(store, session.turn)
  if (store.publishers(publisher.subarray(0, 1)).some((ours) => Buffer.compare(ours.digest, digest) === 0)) return
  const digests = await requester.sliceDigests(publisher, signal)
  const slices = differingDigests(store.sliceDigests(publisher), digests)
  // Concurrent syncs start at different slices, and so share the work.
  slices.push(...slices.splice(0, randomInt(slices.length + 1)))
  let wasted = 0
  while (slices.length > 0 && wasted < WASTED_MAX && session.fetchedBytes < SESSION_BYTES_MAX) {
    const lists = await requester.slicePositions(publisher, slices.slice(0, SLICES_ASKED_MAX), signal)
    const ours = slices.splice(0, lists.length).flatMap((slice) => store.positions(publisher, slice))
    const { newer, older } = compare(ours, lists.flat())
    const usefulBefore = result.received + result.accepted
    const transferred = (await fetchAll(session, newer)) + (isHeard(session) ? await offerAll(session, older) : 0)
    wasted += transferred - (result.received + result.accepted - usefulBefore)
  }
}

/** Stores a peer's records in batches, yielding between them. @throws {WireError} if one is invalid. */
export async function acceptInTurns(
  store: Pick<Records, 'acceptAll'>,
  list: readonly Uint8Array[],
  { turn, onCutShort }: Pick<SyncOptions, 'turn' | 'onCutShort'>,
): Promise<Acceptance[]> {
  const all: Acceptance[] = []
  try {
    while (all.length < list.length) {
      if (all.length > 0) await turn()
      const acceptances = store.acceptAll(oneTurn(list, all.length), { ms: TURN_MS, removedBytes: TURN_BYTES })
      all.push(...acceptances)
      const fault = acceptances.find(isFault)
      if (fault)
        throw new WireError(fault === 'refused:bad-signature' ? 'bad-signature' : 'malformed', `a record was ${fault}`)
    }
  } catch (error) {
    if (all.includes('new')) onCutShort?.()
    throw error
  }
  return all
}

export function recountInTurns(store: Pick<Records, 'recount'>, turn: () => Promise<void>): Promise<void> {
  return eachInTurns(store.recount(), turn, () => undefined)
}

/** For lists whose length or cost a peer decides. */
async function eachInTurns<T>(list: Iterable<T>, turn: () => Promise<void>, work: (one: T) => void): Promise<void> {
  let startedMs = performance.now()
  for (const one of list) {
    if (performance.now() - startedMs >= TURN_MS) {
      await turn()
      startedMs = performance.now()
    }
    work(one)
  }
}

function oneTurn(list: readonly Uint8Array[], from: number): Uint8Array[] {
  const batch: Uint8Array[] = []
  let sizeBytes = 0
  for (const bytes of list.slice(from, from + TURN_RECORDS)) {
    batch.push(bytes)
    sizeBytes += bytes.byteLength
    if (sizeBytes >= TURN_BYTES) break
  }
  return batch
}

/** Whether a peer that validates records could never have sent this one. */
export function isFault(acceptance: Acceptance): boolean {
  switch (acceptance) {
    case 'refused:malformed':
    case 'refused:too-large':
    case 'refused:bad-signature':
    case 'refused:network':
      return true
    default:
      return false
  }
}

/** Fetches and stores those that are missing, page by page. Returns how many it requested. */
async function fetchAll(session: Session, newer: Uint8Array[]): Promise<number> {
  const { requester, store, refused, signal } = session
  const turn = () => session.turn().then(() => refresh(session))
  const wanted: Uint8Array[] = []
  let skipped = 0
  await eachInTurns(newer, turn, (id) => {
    if (refused.has(id, store)) skipped++
    else if (!store.has(id)) wanted.push(id)
  })
  let at = 0
  while (at < wanted.length && mayFetch(session)) {
    await refresh(session)
    const ids = wanted.slice(at, at + ASKED_MAX)
    const answered = await requester.records(ids, signal)
    at += answered.length
    // The rest is asked for again, which a peer could make costly by answering one at a time.
    session.fetchedBytes += ids.slice(answered.length).reduce((sum, id) => sum + id.byteLength, 0)
    const records = answered.filter((bytes) => bytes !== null)
    const { epoch } = refused
    const acceptances = await acceptInTurns(store, records, { ...session, turn })
    for (const [nth, bytes] of records.entries())
      if (acceptances[nth]?.startsWith('refused:')) session.spareBytes -= bytes.byteLength
    const received = records.filter((_, nth) => acceptances[nth] === 'new')
    session.fetchedBytes += records.reduce((sum, bytes) => sum + bytes.byteLength, 0)
    session.result.received += received.length
    await session.onReceived(received, turn)
    const notTaken = records.filter((_, nth) => acceptances[nth] !== 'new')
    await eachInTurns(notTaken, turn, (bytes) => {
      // Records refused before a membership change may be acceptable now.
      if (refused.epoch !== epoch) return
      // By their own ids: a peer that answers with other records must not get the requested ones refused.
      for (const record of readable(bytes)) refused.add(record, store)
    })
  }
  session.spareBytes -= skipped * POSITION_BYTES
  return at
}

/** Stops after a page that leaves the peer deaf. Returns how many it sent. */
async function offerAll(session: Session, ids: Uint8Array[]): Promise<number> {
  const { requester, store, result, signal } = session
  let sent = 0
  const records = ids.values().flatMap((id) => [store.fetch(id)].filter((bytes) => bytes !== undefined))
  for (const page of offerPages(records)) {
    if (session.offeredBytes >= SESSION_BYTES_MAX) break
    await refresh(session)
    const { accepted, refused } = await requester.offer(page, signal)
    result.accepted += accepted
    result.refused += refused
    session.offeredBytes += page.reduce((sum, bytes) => sum + bytes.byteLength, 0)
    sent += page.length
    if (isDeaf(result)) break
  }
  return sent
}

/** The indices at which two lists of digests differ. */
function differingDigests(ours: Uint8Array, theirs: Uint8Array): number[] {
  const digest = (all: Uint8Array, nth: number) => all.subarray(nth * DIGEST_BYTES, (nth + 1) * DIGEST_BYTES)
  const differs = (nth: number) => Buffer.compare(digest(ours, nth), digest(theirs, nth)) !== 0
  return Array.from({ length: ours.byteLength / DIGEST_BYTES }, (_, nth) => nth).filter(differs)
}

async function differingPublishers(
  { store, turn }: Session,
  buckets: Uint8Array,
  theirs: PublisherDigest[],
): Promise<Uint8Array[]> {
  const ours = new Map<string, PublisherDigest>()
  await eachInTurns(store.publishers(buckets), turn, (one) => ours.set(hexOf(one.publisher), one))
  const differing = new Map<string, Uint8Array>()
  await eachInTurns(theirs, turn, ({ publisher, digest }) => {
    const name = hexOf(publisher)
    const mine = ours.get(name)
    const isDifferent = mine ? Buffer.compare(mine.digest, digest) !== 0 : store.takes(publisher)
    if (isDifferent) differing.set(name, publisher)
    ours.delete(name)
  })
  for (const [name, { publisher }] of ours) differing.set(name, publisher)
  return [...differing.values()]
}

/** In a closed network all publishers are members, and none goes first. The order shows whom this node knows, which a stranger must not learn. */
async function byPriority({ store, turn, peer }: Session, publishers: Uint8Array[]): Promise<Priorities> {
  const sorted: Priorities = { own: [], peer: [], known: [], neighbours: [], others: [] }
  if (store.isClosed) return { ...sorted, others: publishers }
  const isWithMember = peer !== undefined && store.isMember(peer)
  const priorityOf = (publisher: Uint8Array) => {
    if (Buffer.compare(publisher, store.publisher) === 0) return 'own'
    if (peer !== undefined && Buffer.compare(publisher, peer) === 0) return 'peer'
    if (isWithMember && store.tierOf(publisher) > 0) return 'known'
    return store.isNeighbour(publisher) ? 'neighbours' : 'others'
  }
  await eachInTurns(publishers, turn, (publisher) => sorted[priorityOf(publisher)].push(publisher))
  return sorted
}

/** Compares one publisher's records key by key: `newer` ids are ahead at the peer, `older` ones are ahead here. */
export function compare(ours: Position[], theirs: Position[]): { newer: Uint8Array[]; older: Uint8Array[] } {
  const shared = new Set([...repeatedTags(ours), ...repeatedTags(theirs)])
  // A publisher can make two keys share a tag. Their ranks then say nothing, so each side gets the records that it lacks.
  const keyOf = ({ tag, id }: Position) => hexOf(shared.size > 0 && shared.has(hexOf(tag)) ? id : tag)
  return { newer: ahead(theirs, ours, keyOf), older: ahead(ours, theirs, keyOf) }
}

function repeatedTags(positions: Position[]): string[] {
  return [...Map.groupBy(positions, ({ tag }) => hexOf(tag))].flatMap(([tag, all]) => (all.length > 1 ? tag : []))
}

function ahead(these: Position[], those: Position[], keyOf: (position: Position) => string): Uint8Array[] {
  const known = new Map(those.map((position) => [keyOf(position), position]))
  const found = these.filter((position) => {
    const other = known.get(keyOf(position))
    return !other || compareRank(position, other) > 0
  })
  const isMember = ({ tag }: Position) => Buffer.compare(tag, MEMBER_TAG) === 0
  return [...found.filter(isMember), ...found.filter((position) => !isMember(position))].map(({ id }) => id)
}

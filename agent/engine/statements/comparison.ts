/**
 * Drives one comparison with a member, after which both sides have all revocations and the newer policy. The ids and statements read are
 * capped to contain a dishonest member; any remainder waits for the next comparison.
 */
import { WireError } from '../../../protocols/error.ts'
import { hexOf } from '../../../protocols/hex.ts'
import {
  IDS_PAGE_MAX,
  type Offer,
  type PolicyPosition,
  STATEMENT_BUCKETS,
  STATEMENT_DIGEST_BYTES,
  STATEMENTS_ASKED_MAX,
  type Stated,
  type StatementHoldings,
  type StatementsAsker,
  statementPages,
} from '../../../protocols/membership/exchange.ts'

/** Pages of ids in one comparison: 262,144 ids, what sixteen delegates can revoke. */
const PAGES_MAX = 32
/** Rejected ids are remembered so that they are not requested again. */
const REFUSED_MAX = 65_536

/** The requester's view of the local statements. */
export type Compared = Omit<StatementHoldings, 'take'> & {
  has(id: Uint8Array): boolean
  /** Returns how many were new, and which were rejected through no fault of the peer. @throws {WireError} for dishonest data */
  takeAll(offer: Offer): Promise<{ taken: number; refused: number[] }>
}

export class RefusedStatements {
  readonly #ids = new Set<string>()

  has(id: Uint8Array): boolean {
    return this.#ids.has(hexOf(id))
  }

  add(id: Uint8Array): void {
    if (this.#ids.size >= REFUSED_MAX) this.#ids.clear()
    this.#ids.add(hexOf(id))
  }
}

/** Statement counts in each direction. */
export type CompareResult = { received: number; given: number }

/** Calls `signal` once per request. @throws {WireError} if the peer violates the protocol */
export async function compareWith(
  requester: StatementsAsker,
  ours: Compared,
  refused: RefusedStatements,
  signal: () => AbortSignal,
): Promise<CompareResult> {
  const theirs = await requester.summary(signal())
  const buckets = differing(theirs.digests, ours.digests())
  const result: CompareResult = { received: 0, given: 0 }
  let after: Uint8Array | undefined
  for (let pages = 0; buckets.byteLength > 0 && pages < PAGES_MAX; pages++) {
    const page = await requester.ids(buckets, after, signal())
    const isLast = page.length < IDS_PAGE_MAX
    const lacking = lackingThere(ours, buckets, { after, upTo: isLast ? undefined : page.at(-1), page })
    const wanted = page.filter((id) => !ours.has(id) && !refused.has(id))
    result.received += await fetchAll(requester, ours, { wanted, refused, signal })
    for (const statements of statementPages(lacking)) result.given += await requester.offer({ statements }, signal())
    if (isLast) break
    after = page.at(-1)
  }
  await agreeOnPolicy(requester, ours, { theirs: theirs.policy, result, signal })
  return result
}

async function fetchAll(
  requester: StatementsAsker,
  ours: Compared,
  { wanted, refused, signal }: { wanted: Uint8Array[]; refused: RefusedStatements; signal: () => AbortSignal },
): Promise<number> {
  let received = 0
  for (let at = 0; at < wanted.length;) {
    const batch = wanted.slice(at, at + STATEMENTS_ASKED_MAX)
    const statements = await requester.statements(batch, signal())
    at += statements.length
    const outcome = await ours.takeAll({ statements })
    received += outcome.taken
    for (const [nth, id] of batch.slice(0, statements.length).entries()) {
      if (outcome.refused.includes(nth)) refused.add(id)
      else if (!ours.has(id)) throw new WireError('mismatch', 'received a statement that was not requested')
    }
  }
  return received
}

type Range = { after: Uint8Array | undefined; upTo: Uint8Array | undefined; page: readonly Uint8Array[] }

/** Our statements in the range of ids that the peer's page covers, without those in the page. */
function* lackingThere(ours: Compared, buckets: Uint8Array, { after, upTo, page }: Range): Generator<Stated> {
  const there = new Set(page.map(hexOf))
  for (let from = after; ;) {
    const ids = ours.ids(buckets, from)
    for (const id of ids) {
      if (upTo !== undefined && Buffer.compare(id, upTo) > 0) return
      const one = there.has(hexOf(id)) ? undefined : ours.statement(id)
      if (one !== undefined) yield one
    }
    if (ids.length < IDS_PAGE_MAX) return
    from = ids.at(-1)
  }
}

/** Runs after the revocations, which may void a policy. */
async function agreeOnPolicy(
  requester: StatementsAsker,
  ours: Compared,
  { theirs, result, signal }: { theirs: PolicyPosition | null; result: CompareResult; signal: () => AbortSignal },
): Promise<void> {
  const held = ours.policy()
  if (held !== undefined && mayReplace(held.position, theirs))
    result.given += await requester.offer({ statements: [], policy: held.bytes }, signal())
  if (theirs === null || !mayReplace(theirs, held?.position ?? null)) return
  const policy = await requester.policy(signal())
  if (policy !== undefined) result.received += (await ours.takeAll({ statements: [], policy })).taken
}

/**
 * Whether a holder of policy `b` might accept `a`, following comparePolicies. If either position lacks `issued`, the policies themselves
 * must be compared.
 */
function mayReplace(a: PolicyPosition, b: PolicyPosition | null): boolean {
  if (b === null) return true
  const order = Buffer.compare(a.id, b.id)
  if (order === 0 || a.issued === undefined || b.issued === undefined) return order !== 0
  return (a.issued - b.issued || order) > 0
}

/** The buckets whose digests differ. */
function differing(a: Uint8Array, b: Uint8Array): Uint8Array {
  const digest = (list: Uint8Array, bucket: number) =>
    list.subarray(bucket * STATEMENT_DIGEST_BYTES, (bucket + 1) * STATEMENT_DIGEST_BYTES)
  const all = Array.from({ length: STATEMENT_BUCKETS }, (_, bucket) => bucket)
  return Uint8Array.from(all.filter((bucket) => Buffer.compare(digest(a, bucket), digest(b, bucket)) !== 0))
}

/**
 * Both sides of `/undernet/statements/1`, which synchronises revocations and the policy between two members over a network stream. See
 * spec.md.
 *
 * The opener sends one request frame at a time, and the stateless responder answers each with one frame. A comparison narrows from 256
 * bucket digests to ids to statements. New statements are offered directly, without a comparison.
 */
import { z } from 'zod'
import { decodeCbor, encodeCbor } from '../cbor.ts'
import { WireError } from '../error.ts'
import type { Frames } from '../frame.ts'
import { POLICY_BYTES_MAX } from './policy.ts'
import { REVOCATION_BYTES_MAX } from './revocation.ts'
import type { RevocationFields } from './revocation-fields.ts'
import { bytes32, STATEMENT_BYTES_MAX, timeMs } from './statement.ts'

export const STATEMENTS_PROTOCOL = '/undernet/statements/1'

/** One for each value of the first byte of an id. */
export const STATEMENT_BUCKETS = 256
/** Truncated SHA-256. With a simple sum, a delegate could craft statements that hide other revocations. */
export const STATEMENT_DIGEST_BYTES = 16
const STATEMENT_ID_BYTES = 32
/** 256 KiB per reply. A full page means that there may be more. */
export const IDS_PAGE_MAX = 8_192
/** Statements in one request or offer. */
export const STATEMENTS_ASKED_MAX = 1_024
/** Values of one message: five for each statement (a map of two fields), and room for fields of later versions. */
const MESSAGE_VALUES_MAX = 8 * STATEMENTS_ASKED_MAX
const ENDORSED_POLICY_BYTES_MAX = POLICY_BYTES_MAX + STATEMENT_BYTES_MAX + 16
/** Answers and offers stop growing here; with a policy and one more statement they still fit a frame. */
const PAGE_BYTES_MAX = 512 * 1024

/** Kinds of revocation. Early versions know only `revocation`: they skip other kinds but reject unknown fields. */
const REVOCATION = 'revocation'
const EXTENDED_REVOCATION = 'extended-revocation'
const CERTIFICATES_REVOCATION = 'certificates-revocation'
const LABEL_CHANGE = 'label-change'
const BOUND_LABEL_CHANGE = 'bound-label-change'
export const NAME_CHANGE = 'name-change'

/** Identifies a node's current policy. Early versions order by `version` and omit `issued`. */
export type PolicyPosition = { version: number; issued?: number | undefined; id: Uint8Array }
/** A statement tagged with its kind (see `kindOf`). Unknown kinds come from later versions. */
export type Stated = { kind: string; bytes: Uint8Array }
export type Offer = { statements: Stated[]; policy?: Uint8Array | undefined }

/** What the answering side needs of a store. */
export type StatementHoldings = {
  /** For each of 256 buckets the first 16 bytes of SHA-256 over its ids, in order. */
  digests(): Uint8Array
  /** Ids in these buckets, in order, above `after`: the first IDS_PAGE_MAX. */
  ids(buckets: Uint8Array, after: Uint8Array | undefined): Uint8Array[]
  statement(id: Uint8Array): Stated | undefined
  policy(): { position: PolicyPosition; bytes: Uint8Array } | undefined
  /** Returns how many were new. @throws {WireError} for data that an honest peer would not offer */
  take(offer: Offer): Promise<number>
}

function bytesUpTo(max: number) {
  return z.custom<Uint8Array>(
    (value) => value instanceof Uint8Array && value.byteLength <= max,
    `not bytes, or over ${max}`,
  )
}

function packed(entryBytes: number, entriesMax: number) {
  return bytesUpTo(entryBytes * entriesMax).refine(
    ({ byteLength }) => byteLength % entryBytes === 0,
    `not in entries of ${entryBytes} bytes`,
  )
}

const buckets = bytesUpTo(STATEMENT_BUCKETS)
  .refine(({ byteLength }) => byteLength > 0, 'no buckets')
  .refine((list) => list.every((one, nth) => nth === 0 || one > (list[nth - 1] ?? 255)), 'buckets out of order')
const stated = z.object({
  kind: z.string().regex(/^[a-z-]{1,32}$/, 'not a kind'),
  bytes: bytesUpTo(REVOCATION_BYTES_MAX),
})
const policy = bytesUpTo(ENDORSED_POLICY_BYTES_MAX)
const askedIds = packed(STATEMENT_ID_BYTES, STATEMENTS_ASKED_MAX).refine(({ byteLength }) => byteLength > 0, 'no ids')

const request = z.discriminatedUnion('ask', [
  z.object({ ask: z.literal('summary') }),
  z.object({ ask: z.literal('ids'), buckets, after: bytes32.optional() }),
  z.object({ ask: z.literal('statements'), ids: askedIds }),
  z.object({ ask: z.literal('policy') }),
  z.object({
    ask: z.literal('offer'),
    statements: z.array(stated).max(STATEMENTS_ASKED_MAX),
    policy: policy.optional(),
  }),
])
type Request = z.infer<typeof request>

const digests = packed(STATEMENT_DIGEST_BYTES, STATEMENT_BUCKETS).refine(
  ({ byteLength }) => byteLength === STATEMENT_BUCKETS * STATEMENT_DIGEST_BYTES,
  'not 256 digests',
)
const position = z.object({ version: timeMs.min(1), issued: timeMs.optional(), id: bytes32 })
const summaryAnswer = z.object({ digests, policy: position.nullable() })
const idsAnswer = z.object({ ids: packed(STATEMENT_ID_BYTES, IDS_PAGE_MAX) })
const statementsAnswer = z.object({ statements: z.array(stated).min(1).max(STATEMENTS_ASKED_MAX) })
const policyAnswer = z.object({ policy: policy.nullable() })
const offerAnswer = z.object({ taken: z.int().min(0) })
const errorAnswer = z.object({ error: z.string().regex(/^[a-z-]{1,64}$/) })

/** The requester. Each method is one round trip. @throws {WireError} */
export class StatementsAsker {
  readonly #frames: Frames

  constructor(frames: Frames) {
    this.#frames = frames
  }

  summary(signal: AbortSignal): Promise<z.infer<typeof summaryAnswer>> {
    return this.#ask({ ask: 'summary' }, summaryAnswer, signal)
  }

  /** Like `StatementHoldings.ids`. Rejects a reply that is out of order. */
  async ids(wanted: Uint8Array, after: Uint8Array | undefined, signal: AbortSignal): Promise<Uint8Array[]> {
    const question = { ask: 'ids', buckets: wanted, ...(after && { after }) } as const
    const list = split((await this.#ask(question, idsAnswer, signal)).ids)
    const asked = new Set(wanted)
    let before = after
    for (const id of list) {
      if (!asked.has(id[0] ?? 0) || (before && Buffer.compare(id, before) <= 0))
        throw new WireError('malformed', 'ids that were not asked for, or out of order')
      before = id
    }
    return list
  }

  /** Returns a non-empty prefix of the requested statements. */
  async statements(ids: readonly Uint8Array[], signal: AbortSignal): Promise<Stated[]> {
    const question = { ask: 'statements', ids: Buffer.concat(ids) } as const
    const { statements } = await this.#ask(question, statementsAnswer, signal)
    if (statements.length > ids.length) throw new WireError('malformed', 'more than was asked for')
    return statements
  }

  async policy(signal: AbortSignal): Promise<Uint8Array | undefined> {
    return (await this.#ask({ ask: 'policy' }, policyAnswer, signal)).policy ?? undefined
  }

  /** Sends one page from `statementPages` and returns how many statements were new to the peer. */
  async offer({ statements, policy: offered }: Offer, signal: AbortSignal): Promise<number> {
    const question = { ask: 'offer', statements, ...(offered && { policy: offered }) } as const
    return (await this.#ask(question, offerAnswer, signal)).taken
  }

  async #ask<T>(question: Request, schema: z.ZodType<T>, signal: AbortSignal): Promise<T> {
    await this.#frames.write(encodeCbor(question), signal)
    const frame = await this.#frames.read(signal)
    if (!frame) throw new WireError('closed', 'the peer closed the stream instead of answering')
    const answer = decodeCbor(frame, z.union([errorAnswer, schema]), MESSAGE_VALUES_MAX)
    if (isError(answer)) throw new WireError('refused', `the peer answered: ${answer.error}`)
    return answer as T
  }
}

export type StatementLimits = {
  requestsMax: number
  /** The deadline for one wait on the peer. */
  signal(): AbortSignal
}

/**
 * Serves requests until the peer ends the stream, and returns whether it requested a summary. An invalid request gets an error code and
 * ends the exchange.
 *
 * @throws {WireError} if the peer violates the protocol.
 */
export async function answerStatements(
  frames: Frames,
  holdings: StatementHoldings,
  limits: StatementLimits,
): Promise<{ isCompared: boolean }> {
  let isCompared = false
  for (let asked = 0; ; asked++) {
    const frame = await frames.read(limits.signal())
    if (!frame) return { isCompared }
    try {
      if (asked >= limits.requestsMax) throw new WireError('too-large', `over ${limits.requestsMax} requests`)
      const question = decodeCbor(frame, request, MESSAGE_VALUES_MAX)
      isCompared ||= question.ask === 'summary'
      await frames.write(encodeCbor(await answerTo(question, holdings)), limits.signal())
    } catch (error) {
      if (error instanceof WireError && error.code !== 'closed')
        await frames.write(encodeCbor({ error: error.code }), limits.signal())
      throw error
    }
  }
}

async function answerTo(asked: Request, holdings: StatementHoldings): Promise<unknown> {
  switch (asked.ask) {
    case 'summary':
      return { digests: holdings.digests(), policy: holdings.policy()?.position ?? null }
    case 'ids':
      return { ids: Buffer.concat(holdings.ids(asked.buckets, asked.after).slice(0, IDS_PAGE_MAX)) }
    case 'statements': {
      const asList = split(asked.ids).values()
      const [page = []] = statementPages(asList.map((id) => found(holdings, id)))
      return { statements: page }
    }
    case 'policy':
      return { policy: holdings.policy()?.bytes ?? null }
    case 'offer':
      return { taken: await holdings.take(asked) }
  }
}

/** Every advertised id is present, so a miss means that the requester did not get the id from us. */
function found(holdings: StatementHoldings, id: Uint8Array): Stated {
  const one = holdings.statement(id)
  if (one === undefined) throw new WireError('absent', 'a statement that is not here')
  return one
}

/** A revocation's kind on the wire. */
export function kindOf({ scope, issuedAfter, delegatedBefore, keeps, ends, delegated }: RevocationFields): string {
  if (ends !== undefined) return delegated === undefined ? LABEL_CHANGE : BOUND_LABEL_CHANGE
  if (scope === 'certificates') return CERTIFICATES_REVOCATION
  if (scope === 'names') return NAME_CHANGE
  const isPlain =
    scope !== 'labels' &&
    delegatedBefore === undefined &&
    keeps === undefined &&
    (scope === 'issuer' || issuedAfter === undefined)
  return isPlain ? REVOCATION : EXTENDED_REVOCATION
}

export function isRevocation(kind: string): boolean {
  return [
    REVOCATION,
    EXTENDED_REVOCATION,
    CERTIFICATES_REVOCATION,
    LABEL_CHANGE,
    BOUND_LABEL_CHANGE,
    NAME_CHANGE,
  ].includes(kind)
}

/** Cuts a list of statements into offers that fit a frame. */
export function* statementPages(statements: Iterable<Stated>): Generator<Stated[]> {
  let page: Stated[] = []
  let sizeBytes = 0
  for (const one of statements) {
    page.push(one)
    sizeBytes += one.bytes.byteLength
    if (sizeBytes < PAGE_BYTES_MAX && page.length < STATEMENTS_ASKED_MAX) continue
    yield page
    page = []
    sizeBytes = 0
  }
  if (page.length > 0) yield page
}

function split(list: Uint8Array): Uint8Array[] {
  return Array.from({ length: list.byteLength / STATEMENT_ID_BYTES }, (_, nth) =>
    list.subarray(nth * STATEMENT_ID_BYTES, (nth + 1) * STATEMENT_ID_BYTES),
  )
}

function isError(answer: unknown): answer is { error: string } {
  return typeof (answer as { error?: unknown }).error === 'string'
}

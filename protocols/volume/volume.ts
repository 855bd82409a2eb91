/** The body of a `volume` record: what one node has of one volume. See spec.md. Lists hold tuples, since a record has at most 1,024 values. */
import { z } from 'zod'
import { TIME_MS_MAX } from '../artifact/artifact.ts'
import { NAME_PATTERN } from '../membership/words.ts'
import { ordinal } from '../ordinal.ts'
import { peerId } from '../run/instance.ts'
import { safeParseAs } from '../schema.ts'
import { COPIES_MAX, SIZE_BYTES_MAX, SIZE_BYTES_MIN } from './limits.ts'

export const VOLUME_KIND = 'volume'
/** Each takes a record, a loop device and a timer. */
export const VOLUMES_PER_NODE_MAX = 128
export const WRITERS_MAX = 64
export const HOLDS_MAX = 112
export const DROPPED_MAX = 32
export const LABELS_MAX = 32
export const TROUBLE_LENGTH_MAX = 400

const WRITER_LENGTH = 16

/** `NAME.ID`, the name of the record. The id keeps apart two volumes that were given the same name. */
export const volumeKey = z
  .string()
  .refine((key) => /^[^.]+\.[0-9a-f]{16}$/.test(key) && NAME_PATTERN.test(nameOf(key)), 'not a volume')
const writerId = z.string().regex(/^[0-9a-f]{16}$/, 'not a writer')
/** `WRITER-COUNT`. A writer goes on from the highest count that any user lists, so a higher one must always exist. */
export const snapshotName = z
  .string()
  .regex(/^[0-9a-f]{16}-[1-9]\d{0,14}$/, { error: 'not a snapshot', abort: true })
  .refine((name) => safeParseAs(ordinal, countOf(name)).success, 'not a snapshot')
export const label = z.string().regex(NAME_PATTERN, 'must be lower-case letters, digits and dashes, at most 63')
export const takenMs = z.int().min(0).max(TIME_MS_MAX)
/** A writer's signature: see proof.ts. */
export const proof = z.string().regex(/^[\w-]{86}$/, 'not a signature')
const count = z.int().min(1)

const sizeBytes = z.int().min(SIZE_BYTES_MIN).max(SIZE_BYTES_MAX)
const copies = z.int().min(0).max(COPIES_MAX)
/** What people can change. */
export const settings = { sizeBytes: sizeBytes.exactOptional(), copies: copies.exactOptional() }

const body = z.object({
  sizeBytes,
  copies,
  store: z.enum(['image', 'streams']).optional(),
  writing: writerId.optional(),
  sealed: writerId.optional(),
  guest: z.literal(true).optional(),
  writers: z.array(z.tuple([writerId, ordinal, peerId, snapshotName.nullable()])).max(WRITERS_MAX),
  holds: z.array(z.tuple([snapshotName, takenMs, label.nullable()])).max(HOLDS_MAX),
  proofs: z
    .string()
    .transform((text) => text.split(','))
    .pipe(z.array(proof.or(z.literal(''))).max(WRITERS_MAX + HOLDS_MAX))
    .optional(),
  dropped: z.array(z.tuple([writerId, count, count])).max(DROPPED_MAX),
  unlabeled: z.array(snapshotName).max(LABELS_MAX),
  required: snapshotName.optional(),
  usedBytes: z.int().min(0).optional(),
  trouble: z.string().max(TROUBLE_LENGTH_MAX).optional(),
  shortage: z.string().max(TROUBLE_LENGTH_MAX).optional(),
  removed: z.literal(true).optional(),
})

export type Settings = { sizeBytes?: number; copies?: number }
/** One attachment of a volume. It went on `from` a snapshot, unless it created the volume. */
export type Writer = { id: string; epoch: number; node: string; from: string | undefined; proof?: string }
/** `takenMs` is for people and for thinning out old snapshots. It never decides which state is newer. */
export type Snapshot = { name: string; takenMs: number; label?: string | undefined; proof?: string }
/** The snapshots of a writer with these counts, inclusive. */
export type Span = { writer: string; first: number; last: number }

type Body = z.infer<typeof body>
export type Entry = Omit<Body, 'writers' | 'holds' | 'proofs' | 'dropped'> & {
  writers: readonly Writer[]
  holds: readonly Snapshot[]
  dropped: readonly Span[]
}

/** Undefined for an invalid body. */
export function entryIn(value: unknown): Entry | undefined {
  const { data } = safeParseAs(body, value)
  if (data === undefined) return undefined
  const { proofs = [], writers, holds, dropped, ...rest } = data
  const proofAt = (at: number) => (proofs[at] ? { proof: proofs[at] } : {})
  return {
    ...rest,
    writers: writers.map(([id, epoch, node, from], at) => ({
      id,
      epoch,
      node,
      from: from ?? undefined,
      ...proofAt(at),
    })),
    holds: holds.map(([name, taken, text], at) => ({
      name,
      takenMs: taken,
      ...(text !== null && { label: text }),
      ...proofAt(writers.length + at),
    })),
    dropped: dropped.map(([writer, first, last]) => ({ writer, first, last })),
  }
}

export function bodyOf({ writers, holds, dropped, ...rest }: Entry): unknown {
  const proofs = [...writers, ...holds].map((one) => one.proof ?? '')
  return {
    ...Object.fromEntries(Object.entries(rest).filter(([, value]) => value !== undefined)),
    writers: writers.map(({ id, epoch, node, from }) => [id, epoch, node, from ?? null]),
    holds: holds.map((one) => [one.name, one.takenMs, one.label ?? null]),
    ...(proofs.some(Boolean) && { proofs: proofs.join() }),
    dropped: dropped.map(({ writer, first, last }) => [writer, first, last]),
  }
}

/** The entry of a node that has nothing of the volume yet. */
export function emptyEntry({ sizeBytes, copies }: Pick<Entry, 'sizeBytes' | 'copies'>): Entry {
  return { sizeBytes, copies, writers: [], holds: [], dropped: [], unlabeled: [] }
}

export function nameOf(key: string): string {
  return key.slice(0, key.indexOf('.'))
}

export function writerOf(snapshot: string): string {
  return snapshot.slice(0, WRITER_LENGTH)
}

export function countOf(snapshot: string): number {
  return Number(snapshot.slice(WRITER_LENGTH + 1))
}

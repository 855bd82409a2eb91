/**
 * The history of one volume, as far as the records of its nodes tell it, and the four rules that keep writes from getting lost (spec.md):
 *
 * 1. Only a snapshot that a reachable node holds counts, and a node gives one up only for one that contains it.
 * 2. Snapshots are ordered by a version vector that counts by writer, never by a clock.
 * 3. A new writer starts from a held snapshot, with the next epoch.
 * 4. A writer that hears of a later one stops, and what it wrote stays as a branch.
 *
 * Histories fork but never merge, so a record states only where each writer began, and the vectors are derived from that.
 */
import {
  countOf,
  type Entry,
  LABELS_MAX,
  type Snapshot,
  type Span,
  WRITERS_MAX,
  type Writer,
  writerOf,
} from './volume.ts'

/** Branches that are copied. More would let a faulty member fill the holders. */
const HEADS_MAX = 8

export type Told = Pick<Entry, 'writers' | 'holds' | 'dropped' | 'unlabeled'>

export class History {
  readonly #entries: readonly Told[]
  /** Records may name different ancestors of one writer: see `lineageOf`. */
  readonly #writers = new Map<string, Writer[]>()
  /** By writer. */
  readonly #dropped: ReadonlyMap<string, readonly Span[]>
  readonly #unlabeled: ReadonlySet<string>
  /** Only the last one, since the vectors of all writers together grow with the square of their number. */
  #vector: { id: string; counts: ReadonlyMap<string, number> } | undefined

  constructor(entries: readonly Told[]) {
    this.#entries = entries
    const seen = new Set<string>()
    for (const writer of entries.flatMap(({ writers }) => writers)) {
      const known = this.#writers.get(writer.id)
      const link = `${writer.id} ${writer.from}`
      if (known === undefined) this.#writers.set(writer.id, [writer])
      else if (!seen.has(link)) known.push(writer)
      seen.add(link)
    }
    this.#dropped = Map.groupBy(
      entries.flatMap(({ dropped }) => dropped),
      ({ writer }) => writer,
    )
    this.#unlabeled = new Set(entries.flatMap(({ unlabeled }) => unlabeled))
  }

  writer(id: string): Writer | undefined {
    return this.#writers.get(id)?.[0]
  }

  /** The only writer that may write. */
  latestWriter(): Writer | undefined {
    let latest: Writer | undefined
    for (const [writer] of this.#writers.values())
      if (writer !== undefined && (latest === undefined || compareWriters(writer, latest) > 0)) latest = writer
    return latest
  }

  /** The writer that a node becomes by attaching the volume. */
  nextWriter(id: string, node: string, from: string | undefined): Writer {
    return { id, node, from, epoch: (this.latestWriter()?.epoch ?? 0) + 1 }
  }

  /** A name that no known snapshot has, and that no later writer contains. */
  nextSnapshot(writer: string): string {
    let last = 0
    const note = (name = '') => {
      if (name.startsWith(writer)) last = Math.max(last, countOf(name))
    }
    for (const { holds, writers } of this.#entries) {
      for (const { name } of holds) note(name)
      for (const { from } of writers) note(from)
    }
    return `${writer}-${last + 1}`
  }

  /** Whether `a` is `b`, or came after it. */
  contains(a: string, b: string): boolean {
    const [writer, other] = [writerOf(a), writerOf(b)]
    return (writer === other ? countOf(a) : (this.#vectorOf(writer).get(other) ?? 0)) >= countOf(b)
  }

  /** As `contains`, for many `a` and one `b`. It goes through the history only once. */
  containing(b: string): (a: string) => boolean {
    const heirs = new Set<string>()
    const contains = (a: string) => (writerOf(a) === writerOf(b) ? countOf(a) >= countOf(b) : heirs.has(writerOf(a)))
    const epochOf = (id: string) => this.writer(id)?.epoch ?? Number.POSITIVE_INFINITY
    for (const id of [...this.#writers.keys()].sort((one, other) => epochOf(one) - epochOf(other))) {
      const isHeir = ({ from }: Writer) => from !== undefined && epochOf(writerOf(from)) < epochOf(id) && contains(from)
      if (this.#writers.get(id)?.some(isHeir)) heirs.add(id)
    }
    return contains
  }

  /** What these nodes hold, each snapshot once, the latest first, without what has been dropped. */
  held(entries: readonly Pick<Told, 'holds'>[]): Snapshot[] {
    const all = new Map<string, Snapshot>()
    for (const { holds } of entries)
      for (const one of holds)
        if (!all.has(one.name) && this.isValid(one.name))
          all.set(one.name, this.#unlabeled.has(one.name) ? withoutLabel(one) : one)
    return [...all.values()].sort((a, b) => this.#compare(b.name, a.name))
  }

  /** Those of `held` that no other contains. The first is the volume's state, and the others are branches. */
  heads(entries: readonly Pick<Told, 'holds'>[]): Snapshot[] {
    const heads: Snapshot[] = []
    const counts = new Map<string, number>()
    for (const one of this.held(entries)) {
      if (isAmong(counts, one.name)) continue
      heads.push(one)
      this.#add(counts, one.name)
    }
    return heads
  }

  /** Whether a node has this snapshot or a later state of it. */
  covers(entry: Pick<Told, 'holds'>, snapshot: string): boolean {
    return this.coveredBy([entry])(snapshot)
  }

  /** As `covers` for any of these nodes. It goes through the history only once, for any number of snapshots. */
  coveredBy(entries: readonly Pick<Told, 'holds'>[]): (snapshot: string) => boolean {
    const names = entries.flatMap(({ holds }) => holds.map(({ name }) => name))
    const counts = this.#countsOf(names.filter((name) => this.isValid(name)))
    return (snapshot) => isAmong(counts, snapshot)
  }

  /** What `own` must fetch from the `others` to be a full copy: each head, then each labelled snapshot. */
  missing(own: Pick<Told, 'holds'>, others: readonly Pick<Told, 'holds'>[]): Snapshot[] {
    const heads = this.heads(others).slice(0, HEADS_MAX)
    const labelled = this.held(others).filter(({ label }) => label !== undefined)
    return [
      ...heads.filter(({ name }) => !this.covers(own, name)),
      ...labelled.slice(0, LABELS_MAX).filter((one) => !own.holds.some(({ name }) => name === one.name)),
    ]
  }

  /** What a node must not delete. */
  needed(own: Pick<Told, 'holds'>): Snapshot[] {
    const heads = this.heads([own])
    return this.held([own]).filter((one) => one.label !== undefined || heads.some(({ name }) => name === one.name))
  }

  /** The snapshots that only this head contains. */
  branchOf(head: string): Span[] {
    const others = this.#countsOf(this.heads(this.#entries).flatMap(({ name }) => (name === head ? [] : name)))
    return [...this.#countsOf([head])].flatMap(([writer, last]) => {
      const shared = others.get(writer) ?? 0
      return shared < last ? [{ writer, first: shared + 1, last }] : []
    })
  }

  /**
   * What a record must say about the writers, so that its readers can order the snapshots of these. If that is too much, the earliest ancestors
   * that nobody has a snapshot of are left out, and their successors name the ancestor before.
   */
  lineageOf(ids: readonly string[]): Writer[] {
    const ancestors = new Set(ids.flatMap((id) => [id, ...this.#vectorOf(id).keys()]))
    const all = [...ancestors].flatMap((id) => this.writer(id) ?? [])
    if (all.length <= WRITERS_MAX) return all.map((one) => this.#withNearest(one, ancestors))
    const inUse = new Set(this.#entries.flatMap(({ holds }) => holds.map(({ name }) => writerOf(name))))
    const need = ({ id }: Writer) => Number(ids.includes(id)) * 2 + Number(inUse.has(id))
    const kept = all.sort((a, b) => need(b) - need(a) || compareWriters(b, a)).slice(0, WRITERS_MAX)
    const keptIds = new Set(kept.map(({ id }) => id))
    return kept.map((one) => this.#withNearest(one, keptIds))
  }

  /** Whether the snapshot can be ordered, and has not been dropped. */
  isValid(snapshot: string): boolean {
    const [writer, count] = [writerOf(snapshot), countOf(snapshot)]
    return (
      this.#writers.has(writer) &&
      !this.#dropped.get(writer)?.some(({ first, last }) => first <= count && count <= last)
    )
  }

  #withNearest(writer: Writer, among: ReadonlySet<string>): Writer {
    const isUndisputed = this.#writers.get(writer.id)?.length === 1
    if (isUndisputed && (writer.from === undefined || among.has(writerOf(writer.from)))) return writer
    let from: string | undefined
    for (const [id, count] of this.#vectorOf(writer.id))
      if (among.has(id) && (from === undefined || this.#compare(`${id}-${count}`, from) > 0)) from = `${id}-${count}`
    return from === writer.from ? writer : { ...writer, from }
  }

  #compare(a: string, b: string): number {
    const [one, other] = [this.writer(writerOf(a)), this.writer(writerOf(b))]
    return (one && other ? compareWriters(one, other) : 0) || countOf(a) - countOf(b)
  }

  /** For each writer, the highest count that one of these snapshots contains. */
  #countsOf(snapshots: readonly string[]): Map<string, number> {
    const counts = new Map<string, number>()
    for (const snapshot of snapshots) this.#add(counts, snapshot)
    return counts
  }

  /** The counts of the earlier writers that this one contains. */
  #vectorOf(id: string): ReadonlyMap<string, number> {
    if (this.#vector?.id !== id) {
      const counts = this.#countsOf([`${id}-1`])
      counts.delete(id)
      this.#vector = { id, counts }
    }
    return this.#vector.counts
  }

  /** Adds all that the snapshot contains. A writer that is in `counts` has its ancestors there too, so each is visited only once. */
  #add(counts: Map<string, number>, snapshot: string): void {
    const ahead = [snapshot]
    for (const next of ahead) {
      const id = writerOf(next)
      const known = counts.get(id)
      counts.set(id, Math.max(known ?? 0, countOf(next)))
      if (known !== undefined) continue
      const epoch = this.writer(id)?.epoch ?? 0
      // Epochs only grow, so a record that claims a cycle is ignored here.
      for (const { from } of this.#writers.get(id) ?? [])
        if (from !== undefined && (this.writer(writerOf(from))?.epoch ?? epoch) < epoch) ahead.push(from)
    }
  }
}

export function withoutLabel({ label: _, ...rest }: Snapshot): Snapshot {
  return rest
}

export function isIn({ writer, first, last }: Span, snapshot: string): boolean {
  return writer === writerOf(snapshot) && first <= countOf(snapshot) && countOf(snapshot) <= last
}

function isAmong(counts: ReadonlyMap<string, number>, snapshot: string): boolean {
  return (counts.get(writerOf(snapshot)) ?? 0) >= countOf(snapshot)
}

/** Positive if `a` is the later one. Two sides of a partition can choose the same epoch. */
export function compareWriters(a: Writer, b: Writer): number {
  return a.epoch - b.epoch || Number(a.id > b.id) - Number(a.id < b.id)
}

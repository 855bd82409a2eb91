/**
 * Who is using which blob. A hold protects its blob from eviction, but that of a reader without rights lasts only until there is no
 * other room, or such readers hold too much: the reader is then cut off. A timeout would not do, because an attacker can read as slowly as an honest client.
 *
 * A file that is deleted or replaced takes disk space until it is closed. While such a reader has it open, it counts against the quota.
 */
import { fstatSync } from 'node:fs'
import type { Digest } from '../../../../protocols/artifact/artifact.ts'

/** Something that can go to make room. */
export type Room = { sizeBytes: number; free(): void; isStrangers?: boolean }
/** The descriptor that a reader has open, if any. */
export type FdOf = () => number | undefined

/** Marks a reader as a peer that is no member. */
export const STRANGER = 'stranger'

type Hold = {
  digest: Digest
  cut: (() => void) | undefined
  isStrangers: boolean
  fdOf: FdOf | undefined
  deletedInode?: bigint
}

const marks = new WeakMap<AbortSignal, { cut: () => void; isStranger: boolean }>()

/**
 * Marks the signal of a request from someone without rights. `cut` must end the request, so that it closes what it has opened.
 * Signals derived from this one are not marked.
 */
export function markWithoutRights(reader: AbortSignal, cut: () => void, who?: typeof STRANGER): void {
  marks.set(reader, { cut, isStranger: who === STRANGER })
}

export function isWithoutRights(reader: AbortSignal): boolean {
  return marks.has(reader)
}

export class Holds {
  readonly #byDigest = new Map<Digest, Set<Hold>>()
  /** By inode. Their holds no longer protect a blob. */
  readonly #deleted = new Map<bigint, { sizeBytes: number; holds: Set<Hold> }>()
  #deletedBytes = 0

  /** The size of the deleted files that readers without rights have open. */
  get deletedBytes(): number {
    return this.#deletedBytes
  }

  /** Returns an idempotent release function. */
  add(digest: Digest, reader?: AbortSignal, fdOf?: FdOf): () => void {
    const mark = reader && marks.get(reader)
    const hold = { digest, cut: mark?.cut, isStrangers: mark?.isStranger ?? false, fdOf }
    this.#byDigest.set(digest, (this.#byDigest.get(digest) ?? new Set<Hold>()).add(hold))
    this.#countIfDeleted(hold)
    return () => this.#release(hold)
  }

  has(digest: Digest): boolean {
    return this.#byDigest.has(digest)
  }

  /** Whether only readers without rights hold the blob. */
  mayCut(digest: Digest): boolean {
    return [...(this.#byDigest.get(digest) ?? [])].every(({ cut }) => cut !== undefined)
  }

  isOnlyStrangers(digest: Digest): boolean {
    return [...(this.#byDigest.get(digest) ?? [])].every(({ isStrangers }) => isStrangers)
  }

  /** Cuts off the blob's readers. Check `mayCut` first. */
  cut(digest: Digest): void {
    this.#cut(this.#byDigest.get(digest) ?? [])
  }

  /** Call after deleting or replacing a file of this blob. Returns the holds that had it open. */
  noteDeleted(digest: Digest): Hold[] {
    return [...(this.#byDigest.get(digest) ?? [])].filter((hold) => this.#countIfDeleted(hold))
  }

  /** Like `noteDeleted`, for a file that is of no more use to its readers. */
  cutDeleted(digest: Digest): void {
    this.#cut(this.noteDeleted(digest))
  }

  *deletedFiles(): Iterable<Room> {
    for (const { sizeBytes, holds } of this.#deleted.values())
      yield { sizeBytes, free: () => this.#cut(holds), isStrangers: [...holds].every((one) => one.isStrangers) }
  }

  #cut(holds: Iterable<Hold>): void {
    for (const hold of holds) {
      this.#release(hold)
      hold.cut?.()
    }
  }

  #countIfDeleted(hold: Hold): boolean {
    const fd = hold.cut && hold.fdOf?.()
    // A closed FileHandle has -1.
    if (fd === undefined || fd < 0) return false
    const { nlink, ino, size } = fstatSync(fd, { bigint: true })
    if (nlink > 0n) return false
    this.#release(hold)
    const file = this.#deleted.get(ino) ?? { sizeBytes: Number(size), holds: new Set() }
    if (file.holds.size === 0) this.#deletedBytes += file.sizeBytes
    file.holds.add(hold)
    this.#deleted.set(ino, file)
    hold.deletedInode = ino
    return true
  }

  #release(hold: Hold): void {
    const holds = this.#byDigest.get(hold.digest)
    if (holds?.delete(hold) && holds.size === 0) this.#byDigest.delete(hold.digest)
    if (hold.deletedInode === undefined) return
    const file = this.#deleted.get(hold.deletedInode)
    if (!file?.holds.delete(hold) || file.holds.size > 0) return
    this.#deleted.delete(hold.deletedInode)
    this.#deletedBytes -= file.sizeBytes
  }
}

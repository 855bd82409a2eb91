/**
 * An append-only file of lines, rotated by size, with a few old files kept. A reader holds a position and one chunk, and no open file. One that
 * falls behind rotation resumes at the oldest remaining line.
 */
import { closeSync, existsSync, fchmodSync, fstatSync, openSync, readSync, renameSync, writeSync } from 'node:fs'
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'

/** In addition to the current file. */
const OLD_FILES_MAX = 4
/** The size of one read. */
const CHUNK_BYTES = 64 * 1024
/** The agent never writes longer lines, so they are skipped. */
const LINE_BYTES_MAX = 16 * 1024
const NEWLINE = 0x0a

export type Cursor = {
  /** How many of the latest lines were found, if it starts with those. */
  readonly behind: number
  /** Undefined at the end, until another line is written. */
  next(): string | undefined
}

/** `file` is a sequence number that increases with each rotation. */
type Place = { file: number; offset: number }

export class RotatedLines {
  readonly #path: string
  readonly #fileBytesMax: number
  readonly #log: Log
  /** The current file's number. It starts above zero to leave room for files rotated earlier. */
  #present = OLD_FILES_MAX
  #fd: number | undefined
  #sizeBytes = 0
  #writes = 0
  #isFailing = false

  constructor(path: string, fileBytesMax: number, log: Log) {
    this.#path = path
    this.#fileBytesMax = fileBytesMax
    this.#log = log
  }

  /** Never throws: a failure is reported in the agent's log. */
  append(text: string): void {
    try {
      const line = Buffer.from(`${text}\n`)
      if (this.#fd !== undefined && this.#sizeBytes + line.byteLength > this.#fileBytesMax) this.#rotate()
      this.#fd ??= this.#open()
      this.#sizeBytes += line.byteLength
      if (writeSync(this.#fd, line) < line.byteLength) throw new Error('only a part of the line was written')
      this.#isFailing = false
      this.#writes++
    } catch (error) {
      this.close()
      if (!this.#isFailing) this.#log.error({ file: this.#path, reason: reasonOf(error) }, 'audit.write_failed')
      this.#isFailing = true
    }
  }

  /** Reads from the oldest line, or from the last `last` lines. */
  cursor(last?: number): Cursor {
    const { missing, ...place } = last === undefined ? { file: 0, offset: 0, missing: 0 } : this.#placeOfLast(last)
    let lines: string[] = []
    let endedAtWrites = -1
    const next = () => {
      while (lines.length === 0 && endedAtWrites !== this.#writes) {
        lines = this.#next(place).reverse()
        if (lines.length === 0 && !this.#advance(place)) endedAtWrites = this.#writes
      }
      return lines.pop()
    }
    return { behind: (last ?? 0) - missing, next }
  }

  /** The next line opens the file again. */
  close(): void {
    if (this.#fd !== undefined) closeSync(this.#fd)
    this.#fd = undefined
  }

  /** `age` is 0 for the current file. */
  #pathOf(age: number): string {
    return age === 0 ? this.#path : `${this.#path}.${age}`
  }

  #open(): number {
    const fd = openSync(this.#path, 'a+', 0o600)
    fchmodSync(fd, 0o600)
    this.#sizeBytes = fstatSync(fd).size
    // A power failure or full disk may have truncated the last line.
    const last = Buffer.alloc(1)
    if (this.#sizeBytes > 0 && readSync(fd, last, 0, 1, this.#sizeBytes - 1) === 1 && last[0] !== 0x0a)
      this.#sizeBytes += writeSync(fd, '\n')
    return fd
  }

  #rotate(): void {
    this.close()
    for (let age = OLD_FILES_MAX - 1; age >= 0; age--)
      if (existsSync(this.#pathOf(age))) renameSync(this.#pathOf(age), this.#pathOf(age + 1))
    this.#present++
  }

  /** Returns the complete lines in the next chunk and advances `place` past them. */
  #next(place: Place): string[] {
    const oldest = this.#present - OLD_FILES_MAX
    if (place.file < oldest) Object.assign(place, { file: oldest, offset: 0 })
    const chunk = this.#chunkAt(place)
    const end = chunk.lastIndexOf(NEWLINE) + 1
    // A chunk with no newline is part of an overlong line. Skip it; the caller discards the remainder as invalid.
    const taken = end === 0 && chunk.byteLength > LINE_BYTES_MAX ? chunk.byteLength : end
    place.offset += taken
    const lines = chunk.toString('utf8', 0, end).split('\n').slice(0, -1)
    return end === 0 && taken > 0 ? [''] : lines
  }

  #chunkAt({ file, offset }: Place): Buffer {
    const path = this.#pathOf(this.#present - file)
    if (!existsSync(path)) return Buffer.alloc(0)
    const fd = openSync(path, 'r')
    try {
      const chunk = Buffer.alloc(Math.max(0, Math.min(CHUNK_BYTES, fstatSync(fd).size - offset)))
      return chunk.subarray(0, readSync(fd, chunk, 0, chunk.byteLength, offset))
    } finally {
      closeSync(fd)
    }
  }

  /** Moves to the next file if this one has been rotated. */
  #advance(place: Place): boolean {
    if (place.file >= this.#present) return false
    Object.assign(place, { file: place.file + 1, offset: 0 })
    return true
  }

  /** Finds the start of the last `last` lines, and how many of them do not exist. */
  #placeOfLast(last: number): Place & { missing: number } {
    let missing = last
    for (let age = 0; age <= OLD_FILES_MAX; age++) {
      const file = this.#present - age
      if (missing === 0 && age === 0) return { file, offset: this.#sizeOf(file), missing }
      let offset = this.#sizeOf(file)
      while (offset > 0) {
        const from = Math.max(0, offset - CHUNK_BYTES)
        const chunk = this.#chunkAt({ file, offset: from }).subarray(0, offset - from)
        // A line starts after the previous newline, so look for one extra.
        for (let at = chunk.lastIndexOf(NEWLINE); at >= 0; at = at === 0 ? -1 : chunk.lastIndexOf(NEWLINE, at - 1)) {
          if (missing === 0) return { file, offset: from + at + 1, missing }
          missing--
        }
        offset = from
      }
      if (missing === 0) return { file, offset: 0, missing }
    }
    return { file: 0, offset: 0, missing }
  }

  #sizeOf(file: number): number {
    const path = this.#pathOf(this.#present - file)
    if (!existsSync(path)) return 0
    const fd = openSync(path, 'r')
    try {
      return fstatSync(fd).size
    } finally {
      closeSync(fd)
    }
  }
}

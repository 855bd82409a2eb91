/**
 * Records what `agent get` has put into a folder, which is how an update tells the publisher's files from the user's. An update is recorded
 * before it starts as well as after it ends, so both the old and the new files are recognised after a crash.
 *
 * Known gap: the records are in ~/.cache. Without them, an update no longer knows the publisher, and only says so.
 */
import { hash } from 'node:crypto'
import { lstatSync } from 'node:fs'
import type { TreeVersion } from '../../../../../protocols/artifact/blocks.ts'
import type { Entry, FileContent } from '../../../../../protocols/artifact/entry.ts'
import { type Saved, UNDECIDED } from '../../commands/origin.ts'
import { Notes } from './notes.ts'

/** Contents remembered per path across failed updates. One that is forgotten counts as the user's, and is kept. */
const PENDING_MAX = 16

/** `content` and `mode` are from the last complete update, and `pending` from unfinished ones. */
type Receipt = { content?: string; mode?: number; pending?: string[]; isAdopted?: true }

export type Content = { type: 'directory' } | { type: 'link'; target: string } | ({ type: 'file' } & FileContent)

/** `versions` are those of the trees that the receipts are for, each of which cuts large files in its own way. */
type Stored = Saved & { identity?: string | undefined; versions?: TreeVersion[]; receipts: [string, Receipt][] }

export class Receipts {
  readonly #notes: Notes<Stored>
  readonly #folder: string
  readonly #from: Saved
  #receipts = new Map<string, Receipt>()
  #versions = new Set<TreeVersion>()

  /** Starts empty. `from` identifies the publisher, so that one cannot delete what another has sent. */
  constructor(folder: string, from: Saved) {
    this.#notes = new Notes('received', folder)
    this.#folder = folder
    this.#from = from
  }

  /** `isReadOnly` loads another publisher's receipts too. */
  load({ isReadOnly = false } = {}): void {
    const saved = this.#notes.read()
    if (saved && (isReadOnly || [this.#from.origin, UNDECIDED].includes(saved.origin))) {
      this.#receipts = new Map(saved.receipts)
      this.#versions = new Set(saved.versions ?? [1])
    }
    // Another disk, or a restored copy: its files may be out of date rather than edited.
    if (saved?.identity !== undefined && saved.identity !== this.#identity())
      for (const receipt of this.#receipts.values()) receipt.pending ??= []
  }

  get versions(): ReadonlySet<TreeVersion> {
    return this.#versions
  }

  paths(): string[] {
    return [...this.#receipts.keys()]
  }

  has(path: string): boolean {
    return this.#receipts.has(path)
  }

  isPending(path: string): boolean {
    return this.#receipts.get(path)?.pending !== undefined
  }

  contentOf(path: string): string | undefined {
    return this.#receipts.get(path)?.content
  }

  modeOf(path: string): number | undefined {
    return this.#receipts.get(path)?.mode
  }

  /** Whether the publisher has left the entry's content alone since the last complete update. */
  isUnchanged(entry: Entry): boolean {
    const receipt = this.#receipts.get(entry.path)
    return receipt !== undefined && receipt.pending === undefined && receipt.content === idOf(entry)
  }

  /** Whether this content came from the publisher. `found` describes it for each of the `versions`. */
  covers(path: string, found: readonly Content[]): boolean {
    const { content, pending = [] } = this.#receipts.get(path) ?? {}
    return found.some((one) => [content, ...pending].includes(idOf(one)))
  }

  /** Notes that the user had a private file of their own here. The publisher may know no more of it than its hash, so it must not expose it. */
  adopt(path: string): void {
    this.#receipts.set(path, { ...this.#receipts.get(path), isAdopted: true })
  }

  isAdopted(path: string): boolean {
    return this.#receipts.get(path)?.isAdopted === true
  }

  forget(path: string): void {
    this.#receipts.delete(path)
  }

  begin(entries: readonly Entry[], version: TreeVersion): void {
    this.#versions.add(version)
    for (const entry of entries) {
      const receipt = this.#receipts.get(entry.path)
      const pending = [...new Set([idOf(entry), ...(receipt?.pending ?? [])])].slice(0, PENDING_MAX)
      this.#receipts.set(entry.path, { ...receipt, pending })
    }
    if (entries.length > 0) this.#save()
  }

  /** Returns false if the receipts could not be saved. The folder may still be at a `temporary` path. */
  finish(entries: readonly Entry[], version: TreeVersion, temporary?: string): boolean {
    this.#versions = new Set([version])
    this.#receipts = new Map(
      entries.map((entry) => [
        entry.path,
        {
          content: idOf(entry),
          ...('mode' in entry && { mode: entry.mode }),
          ...(this.isAdopted(entry.path) && { isAdopted: true }),
        },
      ]),
    )
    return this.#save(temporary)
  }

  #identity(path = this.#folder): string | undefined {
    const stats = lstatSync(path, { throwIfNoEntry: false })
    return stats && `${stats.ino} ${stats.birthtimeMs}`
  }

  #save(path?: string): boolean {
    const [identity, versions, receipts] = [this.#identity(path), [...this.#versions], [...this.#receipts]]
    return this.#notes.write({ ...this.#from, identity, versions, receipts })
  }
}

export function idOf(content: Content): string {
  if (content.type === 'directory') return content.type
  return hash('sha256', `${content.type} ${content.type === 'file' ? content.blocks : content.target}`, 'base64')
}

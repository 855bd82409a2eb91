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

/** `versions` are those of the trees that the receipts are for, each of which cuts large files in its own way. A later line overrides the earlier ones, and null deletes. */
type Stored = Saved & { identity?: string | undefined; versions?: TreeVersion[]; receipts: [string, Receipt | null][] }

export class Receipts {
  readonly #notes: Notes<Stored>
  readonly #folder: string
  readonly #from: Saved
  #receipts = new Map<string, Receipt>()
  #versions = new Set<TreeVersion>()
  /** The paths whose receipts have changed since they were saved. */
  readonly #unsaved = new Set<string>()
  /** From when this object last saved. */
  #saved: { stamp: string | undefined; identity: string | undefined } | undefined

  /** Starts empty. `from` identifies the publisher, so that one cannot delete what another has sent. */
  constructor(folder: string, from: Saved) {
    this.#notes = new Notes('received', folder)
    this.#folder = folder
    this.#from = from
  }

  /** `isReadOnly` loads another publisher's receipts too. */
  load({ isReadOnly = false } = {}): void {
    const lines = this.#notes.readAll()
    const saved = lines.at(-1)
    if (saved && (isReadOnly || [this.#from.origin, UNDECIDED].includes(saved.origin))) {
      for (const [path, receipt] of lines.flatMap(({ receipts }) => receipts))
        if (receipt) this.#receipts.set(path, receipt)
        else this.#receipts.delete(path)
      this.#versions = new Set(saved.versions ?? [1])
    }
    // Another disk, or a restored copy: its files may be out of date rather than edited.
    if (saved?.identity !== undefined && saved.identity !== this.#identity())
      for (const receipt of this.#receipts.values()) receipt.pending ??= []
  }

  /** Whether these are still the saved receipts of the same folder and publisher, so that they need not be loaded again. */
  areCurrent({ origin, network }: Saved): boolean {
    const { stamp, identity } = this.#saved ?? {}
    const isSame = origin === this.#from.origin && network === this.#from.network
    return isSame && stamp !== undefined && stamp === this.#notes.stamp() && identity === this.#identity()
  }

  get isEmpty(): boolean {
    return this.#receipts.size === 0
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
    this.#set(path, { ...this.#receipts.get(path), isAdopted: true })
  }

  isAdopted(path: string): boolean {
    return this.#receipts.get(path)?.isAdopted === true
  }

  forget(path: string): void {
    this.#receipts.delete(path)
    this.#unsaved.add(path)
  }

  begin(entries: readonly Entry[], version: TreeVersion): void {
    this.#versions.add(version)
    for (const entry of entries) {
      const receipt = this.#receipts.get(entry.path)
      const pending = [...new Set([idOf(entry), ...(receipt?.pending ?? [])])].slice(0, PENDING_MAX)
      this.#set(entry.path, { ...receipt, pending })
    }
    if (entries.length > 0) this.#save()
  }

  /**
   * `entries` are the whole tree, or with `removed` only its changes. The folder may still be at a `temporary` path.
   * Returns false if the receipts could not be saved.
   */
  finish(
    entries: readonly Entry[],
    version: TreeVersion,
    { removed, temporary }: { removed?: readonly string[] | undefined; temporary?: string } = {},
  ): boolean {
    const receipts = entries.map((entry): [string, Receipt] => {
      const mode = 'mode' in entry && { mode: entry.mode }
      return [entry.path, { content: idOf(entry), ...mode, ...(this.isAdopted(entry.path) && { isAdopted: true }) }]
    })
    this.#versions = new Set([version])
    if (removed) {
      for (const path of removed) this.forget(path)
      for (const [path, receipt] of receipts) this.#set(path, receipt)
    } else {
      this.#receipts = new Map(receipts)
      this.#saved = undefined
    }
    return this.#save(temporary)
  }

  #set(path: string, receipt: Receipt): void {
    this.#receipts.set(path, receipt)
    this.#unsaved.add(path)
  }

  #identity(path = this.#folder): string | undefined {
    const stats = lstatSync(path, { throwIfNoEntry: false })
    return stats && `${stats.ino} ${stats.birthtimeMs}`
  }

  #save(path?: string): boolean {
    const identity = this.#identity(path)
    const line = (receipts: Stored['receipts']) => ({
      ...this.#from,
      identity,
      versions: [...this.#versions],
      receipts,
    })
    // The first line is short, since finding a copy's origin reads it.
    const isSaved = this.#saved
      ? this.#notes.append(line(Array.from(this.#unsaved, (one) => [one, this.#receipts.get(one) ?? null])))
      : this.#notes.write(line([]), line([...this.#receipts]))
    this.#unsaved.clear()
    this.#saved = isSaved ? { stamp: this.#notes.stamp(), identity } : undefined
    return isSaved
  }
}

export function idOf(content: Content): string {
  if (content.type === 'directory') return content.type
  return hash('sha256', `${content.type} ${content.type === 'file' ? content.blocks : content.target}`, 'base64')
}

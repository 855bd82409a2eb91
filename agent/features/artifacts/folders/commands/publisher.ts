/**
 * `agent publish` for a folder. The command reads the files, because the agent may run as a user who cannot. The agent therefore needs a
 * copy, unless the command keeps running (--follow) and supplies blocks as peers request them.
 */

import { existsSync } from 'node:fs'
import { setTimeout as delay } from 'node:timers/promises'
import { pathText } from '../../../../../protocols/artifact/tree.ts'
import { WireError } from '../../../../../protocols/error.ts'
import { AgentError } from '../../../../base/error.ts'
import { printable } from '../../../../base/printable.ts'
import { agreed } from '../../../../tools/cli/agreement.ts'
import type { Session } from '../../../../tools/cli/command-line.ts'
import { Progress } from '../../../../tools/cli/progress.ts'
import type { CheckResult, FolderEvent, FolderResult } from '../schemas.ts'
import { Directory } from './directory.ts'
import { Hashes, type NewBlob } from './hashes.ts'
import { Exclusions, IGNORE_FILE } from './left-out.ts'
import { Mounts } from './mounts.ts'
import { Notes } from './notes.ts'
import { Retries } from './retries.ts'
import { type Listing, listChanges, listFolder } from './scan.ts'
import { framed, RECENT_BYTES_MAX, Supplier } from './supplier.ts'
import { Watcher } from './watcher.ts'

/** A file that changes during this many scans in a row is reported. */
const BUSY_SCANS = 3
/** A file that was written this recently may change again before a peer asks for it. */
const RECENT_MS = 60_000
/** For each reason. */
const LEFT_OUT_NAMED_MAX = 20

type Naming = { name: string; description?: string; network?: string }
type How = {
  /** Takes the new blobs while they are read, if the agent has room for the whole folder. */
  send?: (blobs: AsyncIterable<NewBlob>) => Promise<unknown>
  watcher?: Watcher
  /** What the watcher has seen since a scan that succeeded. Without it, the whole folder is listed. */
  since?: { listing: Listing; changed: ReadonlySet<string> } | undefined
}
type OnVersion = (result: FolderResult, isFirst: boolean) => void

export class Publisher {
  readonly #session: Session
  readonly #folder: string
  readonly #mounts: Mounts
  readonly #naming: Naming
  readonly #hashes: Hashes
  readonly #retries: Retries
  readonly #exclusions: Exclusions
  #leftOut = new Set<string>()
  #skipped = new Set<string>()
  #busyScans = new Map<string, number>()
  #published: string | undefined

  /** `folder` is absolute and contains no links. */
  constructor(
    session: Session,
    folder: string,
    naming: Naming,
    { withSecrets = false }: { withSecrets?: boolean | undefined },
  ) {
    this.#exclusions = new Exclusions({ withSecrets })
    this.#session = session
    this.#folder = folder
    this.#mounts = new Mounts(folder)
    this.#naming = { ...naming }
    this.#hashes = new Hashes(folder)
    this.#retries = new Retries(session.terminal)
  }

  /** Two folders called `photos` would replace each other in every mirror. Scripts, and users who chose the name, get only a warning. */
  async confirmName(isChosen: boolean): Promise<void> {
    const { name, network } = this.#naming
    const notes = new Notes<string>('named', `${network} ${name}`)
    const earlier = notes.read() ?? this.#folder
    const question = `You last published ${printable(earlier)} as ${name}; add --name to keep both. Replace it, also in its mirrors?`
    const isOther = earlier !== this.#folder && existsSync(earlier)
    const { terminal } = this.#session
    await agreed(this.#session, !isOther || isChosen, question)
    if (isOther && (isChosen || !terminal.canAsk))
      terminal.note(
        `Warning: this replaces ${printable(earlier)} as ${printable(name)}, also in its mirrors. Earlier versions stay available.`,
      )
    notes.write(this.#folder)
  }

  async copy(signal: AbortSignal): Promise<FolderResult> {
    const { client } = this.#session
    using supplier = new Supplier(this.#folder, signal)
    const source = await supplier.connect(client)
    const query = { source, name: this.#naming.name }
    const send = (blobs: AsyncIterable<NewBlob>) => client.upload('folders/copy', query, sent(blobs), supplier.closed)
    const { manifest, changing } = await this.#scan(supplier, { send })
    if (changing[0] !== undefined) {
      throw new AgentError('failed', `${pathText(changing[0])} changed while it was being read`, {
        next: 'Run the command again, or add --follow to keep publishing changes.',
      })
    }
    return await this.#publish({ source, manifest, inPlace: false }, supplier.closed)
  }

  /** Runs until interrupted, or until the name is unpublished or reused. Once started, it outlasts restarts of the agent. */
  async follow(onVersion: OnVersion, signal: AbortSignal): Promise<never> {
    for (;;) {
      try {
        await this.#serve(onVersion, signal)
      } catch (error) {
        const isOver = signal.aborted || (error instanceof AgentError && error.code === 'taken')
        if (isOver || this.#published === undefined) throw error
        await delay(this.#retries.failed(error), undefined, { signal })
      }
    }
  }

  /** Publishes every change while the connection lasts. If one cannot be published, the previous version is still served. */
  async #serve(onVersion: OnVersion, signal: AbortSignal): Promise<never> {
    using supplier = new Supplier(this.#folder, signal)
    const source = await supplier.connect(this.#session.client)
    using watcher = new Watcher()
    for (let served: string | undefined, since: How['since']; ;) {
      let retryMs: number | undefined
      let listing: Listing | undefined
      try {
        const { manifest, changing, ...scanned } = await this.#scan(supplier, { watcher, since })
        this.#reportBusy(changing)
        if (manifest !== served) {
          const result = await this.#publish({ source, manifest, inPlace: true }, supplier.closed)
          if (manifest !== this.#published) onVersion(result, this.#published === undefined)
          served = manifest
          this.#published = manifest
        }
        this.#retries.succeeded()
        listing = scanned.listing
      } catch (error) {
        supplier.closed.throwIfAborted()
        if (this.#published === undefined) throw error
        retryMs = this.#retries.failed(error)
      }
      const changed = await watcher.settled(supplier.closed, retryMs)
      since = listing && changed && { listing, changed }
    }
  }

  #reportBusy(changing: readonly string[]): void {
    this.#busyScans = new Map(changing.map((path) => [path, (this.#busyScans.get(path) ?? 0) + 1]))
    for (const [path, scans] of this.#busyScans)
      if (scans === BUSY_SCANS)
        this.#session.terminal.note(
          `${printable(pathText(path))} keeps changing, and will be published when it settles.`,
        )
  }

  /** Names each once. Secrets are few, and come first. */
  #reportLeftOut({ leftOut }: Listing): void {
    const fresh = leftOut.filter(({ path }) => !this.#leftOut.has(path))
    this.#leftOut = new Set(leftOut.map(({ path }) => path))
    const { terminal } = this.#session
    const sorted = fresh.toSorted((a, b) => Number(b.isSecret) - Number(a.isSecret))
    for (const [why, all] of Map.groupBy(sorted, (one) => one.why)) {
      const named = all.slice(0, LEFT_OUT_NAMED_MAX).map(({ path }) => pathText(path))
      const more = all.length > named.length ? ` and ${all.length - named.length} more` : ''
      terminal.note(printable(`Left out ${named.join(', ')}${more}: ${why}.`))
    }
    if (fresh.some(({ isSecret }) => isSecret))
      terminal.note(`To publish such files, add --with-secrets, or a line like !NAME to ${IGNORE_FILE}.`)
    if (fresh.some(({ why }) => why.includes('.gitignore')))
      terminal.note(
        `To publish what .gitignore lists, add a line such as !dist to ${IGNORE_FILE}, or !* for all of it.`,
      )
  }

  /** Offers the folder as it is now. */
  async #scan(supplier: Supplier, { send, watcher, since }: How) {
    const { client, terminal } = this.#session
    this.#mounts.check()
    using root = new Directory(this.#folder)
    const options = { watcher, exclusions: this.#exclusions }
    const patched = since && (await listChanges(root, since.listing, since.changed, options))
    if (!patched) watcher?.reset()
    const listing = patched ?? (await listFolder(root, { ...options, isNew: watcher && this.#hashes.newPaths() }))
    const sizeBytes = listing.found.reduce((sum, { stats }) => sum + (stats.isFile() ? stats.size : 0), 0)
    this.#reportLeftOut(listing)
    const device = root.stat('')?.dev
    this.#mounts.update(
      listing.found.filter(({ stats }) => stats.dev !== device && stats.isDirectory()).map(({ path }) => path),
    )
    for (const { path, why } of listing.skipped)
      if (!this.#skipped.has(path)) terminal.note(`Skipped ${printable(pathText(path))}: ${why}.`)
    this.#skipped = new Set(listing.skipped.map(({ path }) => path))
    let hasRoom = false
    if (this.#published === undefined) {
      const request = { ...this.#naming, copyBytes: watcher ? 0 : sizeBytes }
      const checked = await client.post<CheckResult>('folders/check', request)
      // Later versions go to the same network, even if the default changes.
      this.#naming.network = checked.network
      hasRoom = checked.hasRoom
    }
    using progress = new Progress(terminal.progressOutput, `Reading ${this.#naming.name}`)
    let doneBytes = 0
    const previous = this.#hashes.sections
    const blobs = this.#hashes.scan(root, listing, (bytes) => {
      supplier.closed.throwIfAborted()
      doneBytes += bytes
      progress.show(doneBytes, sizeBytes)
    })
    try {
      if (send && hasRoom) await send(blobs)
      const recent = await recentOf(blobs)
      const { sections } = this.#hashes
      // The agent has answered before the upload ended.
      if (sections === previous) throw new AgentError('failed', 'the agent stopped reading the folder')
      if (!patched) this.#hashes.save()
      return { listing, manifest: supplier.offer(sections, recent), changing: sections.flatMap((one) => one.changing) }
    } catch (cause) {
      if (!(cause instanceof WireError)) throw cause
      throw new AgentError('limit', `${this.#folder} cannot be published: ${cause.message}`, { cause })
    }
  }

  async #publish(what: { source: string; manifest: string; inPlace: boolean }, signal: AbortSignal) {
    const { client, terminal } = this.#session
    using progress = new Progress(terminal.progressOutput, `Copying ${this.#naming.name}`)
    for await (const event of client.events<FolderEvent>('folders', { ...this.#naming, ...what }, signal)) {
      if (event.type === 'progress') progress.show(event.doneBytes, event.totalBytes)
      else if (event.type === 'done') return event.result
    }
    throw new Error('unreachable: the client throws on a truncated response')
  }
}

async function* sent(blobs: AsyncIterable<NewBlob>): AsyncGenerator<Uint8Array> {
  // Sends the headers now: the agent would time out while unchanged files are read.
  yield new Uint8Array(0)
  for await (const { bytes } of blobs) yield* framed(bytes)
}

async function recentOf(blobs: AsyncIterable<NewBlob>): Promise<Map<string, Uint8Array>> {
  const recent = new Map<string, Uint8Array>()
  let recentBytes = 0
  for await (const { digest, bytes, mtimeMs } of blobs) {
    if (Date.now() - mtimeMs >= RECENT_MS || recentBytes + bytes.byteLength > RECENT_BYTES_MAX) continue
    recentBytes += bytes.byteLength
    recent.set(digest, new Uint8Array(bytes))
  }
  return recent
}

/**
 * Artifacts that the user has pinned: all their blobs are kept regardless of the quota. A pin is local and grants no
 * access; that depends on where the content was published or fetched.
 *
 * A pin is identified by network, CID, name and version. Pins of the same content in a network share the pins of its blobs, which go
 * with the last of them.
 *
 * A folder may have a million blobs, so their pins take many transactions. The artifact's row is written after them and deleted before
 * them: a listed artifact is always fully pinned, and pins that a crash leaves without a row are removed at the next start.
 */
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { AgentError } from '../../../base/error.ts'
import { eachInSlices } from '../../../base/slices.ts'
import { Turns } from '../../../base/turns.ts'
import { type Database, migrate } from '../../state/database.ts'
import type { BlobIndex } from './blob-index.ts'
import type { PinCounts } from './pin-totals.ts'

/** The prefix of blob pins that belong to pinned artifacts. */
const ARTIFACT_PIN = 'pin:'
const ARTIFACT_PIN_PATTERN = /^pin:([^/]+)\/(.+)$/

const SCHEMA = [
  `CREATE TABLE artifact_pins (
     network TEXT NOT NULL, cid TEXT NOT NULL, name TEXT NOT NULL, type TEXT NOT NULL, size_bytes INTEGER NOT NULL,
     root TEXT, path_count INTEGER, pinned_ms INTEGER NOT NULL, PRIMARY KEY (network, cid)
   ) STRICT, WITHOUT ROWID;`,
  // Version 0 means none.
  `ALTER TABLE artifact_pins RENAME TO artifact_pins_old;
   CREATE TABLE artifact_pins (
     network TEXT NOT NULL, cid TEXT NOT NULL, name TEXT NOT NULL, type TEXT NOT NULL, size_bytes INTEGER NOT NULL,
     root TEXT, path_count INTEGER, pinned_ms INTEGER NOT NULL, version INTEGER NOT NULL,
     PRIMARY KEY (network, cid, name, version)
   ) STRICT, WITHOUT ROWID;
   INSERT INTO artifact_pins SELECT *, 0 FROM artifact_pins_old;
   DROP TABLE artifact_pins_old;`,
  'ALTER TABLE artifact_pins ADD COLUMN publisher TEXT;',
]

export type PinnedArtifact = {
  /** Its id in hex. */
  network: string
  cid: string
  name: string
  /** Absent if it was pinned without a record, or by an agent that did not store versions. */
  version?: number
  /** The peer id in the record that it was last pinned from. Absent without a record, or if an older agent pinned it. */
  publisher?: string
  type: 'file' | 'folder' | 'nix' | 'app'
  sizeBytes: number
  /** For a closure: its root store path and number of paths. */
  root?: string
  pathCount?: number
  pinnedMs: number
}
type Row = Omit<PinnedArtifact, 'root' | 'pathCount' | 'publisher'> & {
  root: string | null
  pathCount: number | null
  publisher: string | null
}

/** Tells whether the first part of `publisher/name` means this peer in a network. */
type Publishers = { isPublisher(typed: string, peerId: string, network: string): boolean }

export type PinsDeps = {
  db: Database
  index: Pick<
    BlobIndex,
    'pinInSlices' | 'unpinInSlices' | 'unpinAll' | 'pinned' | 'absent' | 'pinReasons' | 'pinTotals'
  >
  /** Removes blobs that lose their last pin when a network is left. */
  blobs: { setPins(reason: string, digests: readonly Digest[]): void }
  now?: () => number
}

export class Pins {
  readonly #deps: PinsDeps
  readonly #sql
  /** Otherwise unpinning an artifact could remove the pins that a new request for it has just written. */
  readonly #turns = new Turns()
  /** Unfinished calls of `add`, with their networks. */
  readonly #adding = new Map<AbortController, string>()

  constructor(deps: PinsDeps) {
    const { db, index } = deps
    migrate(db, 'artifact-pins', SCHEMA)
    this.#deps = deps
    const columns = `network, cid, name, version, type, size_bytes AS sizeBytes, root, path_count AS pathCount,
      pinned_ms AS pinnedMs, publisher`
    this.#sql = {
      all: db.prepare(`SELECT ${columns} FROM artifact_pins ORDER BY pinned_ms, cid`),
      get: db.prepare(`SELECT ${columns} FROM artifact_pins WHERE network = ? AND cid = ?`),
      put: db.prepare('INSERT OR REPLACE INTO artifact_pins VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)'),
      drop: db.prepare('DELETE FROM artifact_pins WHERE network = ? AND cid = ? AND name = ? AND version = ?'),
      forget: db.prepare('DELETE FROM artifact_pins WHERE network = ?'),
    }
    for (const reason of index.pinReasons(ARTIFACT_PIN)) if (!this.pinnedFor(reason)) index.unpinAll(reason)
  }

  /** Pins these distinct blobs for the artifact. The caller must hold them until this settles. @throws {AgentError} `cancelled` if this node leaves the network */
  async add(artifact: Omit<PinnedArtifact, 'pinnedMs'>, digests: readonly Digest[]): Promise<PinnedArtifact> {
    const left = new AbortController()
    this.#adding.set(left, artifact.network)
    try {
      return await this.#turns.take(() => this.#write(artifact, digests, left.signal))
    } finally {
      this.#adding.delete(left)
    }
  }

  async #write(
    artifact: Omit<PinnedArtifact, 'pinnedMs'>,
    digests: readonly Digest[],
    signal: AbortSignal,
  ): Promise<PinnedArtifact> {
    const { index, now = Date.now } = this.#deps
    const reason = reasonOfPin(artifact)
    const pinned = { ...artifact, pinnedMs: now() }
    const { network, cid, name, version = 0, type, sizeBytes, root = null, pathCount = null, pinnedMs } = pinned
    try {
      await index.pinInSlices(reason, digests, signal)
      const isShared = this.#sql.get.all(network, cid).some((row) => row.name !== name)
      // An earlier pin of the same closure may have had other signatures. One under another name still needs them.
      if (!isShared && this.countsOf(artifact).blobs !== digests.length) {
        const wanted = new Set<Digest>()
        await eachInSlices(digests, (digest) => wanted.add(digest))
        await index.unpinInSlices(reason, wanted)
      }
      signal.throwIfAborted()
      this.#sql.put.run(
        network,
        cid,
        name,
        type,
        sizeBytes,
        root,
        pathCount,
        pinnedMs,
        version,
        pinned.publisher ?? null,
      )
      // The same pin, from before its version was known.
      if (version > 0) this.#sql.drop.run(network, cid, name, 0)
      return pinned
    } catch (error) {
      if (!this.pinnedFor(reason)) await index.unpinInSlices(reason)
      throw error
    }
  }

  /** @throws {AgentError} `not-found`; `usage` if `ref` is ambiguous. */
  resolve(ref: string, network?: string, publishers?: Publishers): PinnedArtifact {
    const [pinned, ...others] = this.find(ref, network, publishers)
    if (pinned === undefined) {
      throw new AgentError('not-found', `no pinned artifact is named ${JSON.stringify(ref)}`, {
        next: `\`agent pin ls\` lists what is pinned.${ref.indexOf('/') > 0 ? ' Leave out the publisher to match any.' : ''}`,
      })
    }
    if (others.length > 0) {
      const all = this.list()
      const choices = new Set([pinned, ...others].map((one) => simplestRef(one, all)))
      const isOneNetwork = others.every((one) => one.network === pinned.network)
      throw new AgentError('usage', `${others.length + 1} pinned artifacts are named ${ref}`, {
        next: isOneNetwork ? `Choose one: ${[...choices].join(' or ')}.` : 'Choose a network with --network.',
      })
    }
    return pinned
  }

  /** Unpins an artifact. Its blobs stay until they are evicted or `agent gc` runs. @throws {AgentError} as `resolve` does */
  async remove(ref: string, network?: string, publishers?: Publishers): Promise<PinnedArtifact> {
    const pinned = this.resolve(ref, network, publishers)
    await this.#turns.take(async () => {
      this.#sql.drop.run(pinned.network, pinned.cid, pinned.name, pinned.version ?? 0)
      const reason = reasonOfPin(pinned)
      if (!this.pinnedFor(reason)) await this.#deps.index.unpinInSlices(reason)
    })
    return pinned
  }

  /** Looks up by CID first, then by store path or any other form of `refsOf`, which may follow a publisher. */
  find(ref: string, network?: string, publishers?: Publishers): PinnedArtifact[] {
    const at = ref.startsWith('/') ? 0 : ref.lastIndexOf('/') + 1
    const isByPublisher = (one: PinnedArtifact) =>
      at === 0 ||
      (one.publisher !== undefined && publishers?.isPublisher(ref.slice(0, at - 1), one.publisher, one.network))
    const all = this.list().filter((one) => network === undefined || one.network === network)
    const exact = all.filter(({ cid }) => cid === ref)
    return exact.length > 0
      ? exact
      : all.filter((one) => (refsOf(one).includes(ref.slice(at)) && isByPublisher(one)) || one.root === ref)
  }

  /** The oldest first. */
  list(): PinnedArtifact[] {
    return (this.#sql.all.all() as Row[]).map(pinnedOf)
  }

  /** The artifact's blobs, stored or not. */
  blobsOf(pinned: Pick<PinnedArtifact, 'network' | 'cid'>): Digest[] {
    return this.#deps.index.pinned(reasonOfPin(pinned))
  }

  countsOf(pinned: Pick<PinnedArtifact, 'network' | 'cid'>): PinCounts {
    return this.#deps.index.pinTotals.counts(reasonOfPin(pinned))
  }

  /** The artifact's blobs that are not in the blob directory. */
  absentOf(pinned: Pick<PinnedArtifact, 'network' | 'cid'>): Digest[] {
    return this.#deps.index.absent(reasonOfPin(pinned))
  }

  /** One of the artifacts behind a blob's pin; undefined for other pins. */
  pinnedFor(reason: string): PinnedArtifact | undefined {
    const [, network, cid] = ARTIFACT_PIN_PATTERN.exec(reason) ?? []
    if (network === undefined || cid === undefined) return undefined
    const row = this.#sql.get.get(network, cid) as Row | undefined
    return row && pinnedOf(row)
  }

  networks(): Set<string> {
    return new Set(this.list().map(({ network }) => network))
  }

  /** This node left the network. */
  forgetNetwork(network: string): void {
    const { index, blobs } = this.#deps
    for (const [left, id] of this.#adding)
      if (id === network) left.abort(new AgentError('cancelled', 'this node has left the network'))
    // By reason, since an artifact that is being pinned or unpinned has no row.
    for (const reason of index.pinReasons(reasonOfPin({ network, cid: '' }))) blobs.setPins(reason, [])
    this.#sql.forget.run(network)
  }
}

/** The ways to refer to a pin, simplest first. Only the last is always unique in a network. */
function refsOf({ name, version, cid }: PinnedArtifact): string[] {
  const versioned = version === undefined ? name : `${name}@${version}`
  return [name, versioned, cid, `${name}:${cid}`, `${versioned}:${cid}`]
}

function simplestRef(pinned: PinnedArtifact, all: readonly PinnedArtifact[]): string {
  const refs = all.filter(({ network }) => network === pinned.network).map(refsOf)
  return refsOf(pinned).find((ref) => refs.filter((ofOne) => ofOne.includes(ref)).length === 1) ?? pinned.cid
}

function pinnedOf({ version, root, pathCount, publisher, ...rest }: Row): PinnedArtifact {
  return {
    ...rest,
    ...(version && { version }),
    ...(publisher !== null && { publisher }),
    ...(root !== null && { root }),
    ...(pathCount !== null && { pathCount }),
  }
}

function reasonOfPin({ network, cid }: Pick<PinnedArtifact, 'network' | 'cid'>): string {
  return `${ARTIFACT_PIN}${network}/${cid}`
}

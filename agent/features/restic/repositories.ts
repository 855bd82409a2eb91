/**
 * The restic repositories on this node's disk: `NETWORK_ID/NAME/`, in the layout of restic's local backend. An object appears whole, verified and
 * synced, or not at all. Only a client's request deletes one.
 *
 * Known gap: the members of all networks share one quota, and this machine can test guesses of a repository's password.
 */
import { createHash, randomUUID } from 'node:crypto'
import { existsSync } from 'node:fs'
import { type FileHandle, lstat, mkdir, open, opendir, readdir, rename, rm } from 'node:fs/promises'
import { dirname, join, relative } from 'node:path'
import { NAME_PATTERN } from '../../../protocols/membership/words.ts'
import {
  DIGEST_PATTERN,
  type Listing,
  OBJECT_BYTES_MAX,
  type ObjectType,
  type StoredObject,
} from '../../../protocols/restic/restic.ts'
import { AgentError } from '../../base/error.ts'
import { Turns } from '../../base/turns.ts'
import { freeBytesOf, sizeText, syncPath } from '../../engine/state/disk.ts'
import { inside, type Path } from '../../engine/state/entries.ts'

/** Per network. Their directories are not counted against the quota. */
const REPOSITORIES_MAX = 256
/** What a smaller object counts as, so that the quota also bounds the number of files. */
const COUNTED_BYTES_MIN = 16 * 1024
/** The rest is for index files: restic writes a new index before it deletes any data. */
const DATA_SHARE_MAX = 0.98
/** Data never takes the end of the disk, which index files and the agent's databases need. */
const FREE_BYTES_MIN = 256 * 1024 * 1024
/** Of a lock or a config, which have about 200 bytes. Each crash leaves a lock, and a config is read while all other uploads wait. */
const SMALL_BYTES_MAX = 4_096
/** Even a restore takes a lock, so a repository gets this many when there is no room. That is at most 4 MiB for a network. */
const SPARE_LOCKS = 4
/** An upload takes room this far ahead of what has arrived. */
const ROOM_STEP_BYTES = 256 * 1024
/** Uploads in progress. It is next to the repositories, since they may have a disk of their own. */
const ARRIVING = 'arriving'

export type Upload = { sizeBytes: number; body: AsyncIterable<Uint8Array>; quotaBytes: number }

export class Repositories {
  readonly #root: string
  /** Counted on first use. */
  #usedBytes: number | undefined
  /** The uploads in progress, with their directories. */
  readonly #uploads = new Map<Upload, string>()
  /** What they have received. A stated size reserves nothing, since it costs its sender nothing. */
  #arrivedBytes = 0
  #isPrepared = false
  #hasRefused = false
  /** Counting and changing never overlap, so the count is exact. */
  readonly #turns = new Turns()

  constructor(root: string) {
    this.#root = root
  }

  /** As of the last count; undefined if there has been none. */
  get usedBytes(): number | undefined {
    return this.#usedBytes
  }

  /** Whether the quota has refused an upload since the last count or deletion of data. One large upload can do that to an empty store. */
  get hasRefused(): boolean {
    return this.#hasRefused
  }

  /** Counts again, in case a person has added or deleted repositories. */
  recount(): Promise<number> {
    return this.#turns.take(() => {
      this.#usedBytes = undefined
      this.#hasRefused = false
      return this.#count()
    })
  }

  /** Undefined if the object is missing. */
  open(network: string, object: StoredObject): Promise<FileHandle | undefined> {
    return open(this.#pathOf(network, object)).catch(unlessMissing)
  }

  async *list(network: string, { repository, type }: Listing): AsyncGenerator<{ name: string; size: number }> {
    for await (const file of filesIn(join(this.#root, network, repository, type)))
      if (DIGEST_PATTERN.test(file.name)) yield file
  }

  /** @throws {AgentError} `limit`, `corrupt`, `not-allowed`; errors of the disk and of the body */
  async put(network: string, object: StoredObject, upload: Upload): Promise<void> {
    const path = this.#pathOf(network, object)
    const arriving = join(this.#root, ARRIVING, randomUUID())
    const { isSpare } = await this.#turns.take(() => this.#admit(network, object, upload))
    let takenBytes = 0
    const takeRoom = async (bytes: number) => {
      if (bytes <= takenBytes) return
      await this.#turns.take(async () => {
        // If it fails, the next in turn has this room at once. Otherwise parallel uploads could all fail.
        const writtenBytes = takenBytes
        this.#arrivedBytes -= takenBytes
        takenBytes = 0
        const wantedBytes = Math.min(counted(upload.sizeBytes), bytes + ROOM_STEP_BYTES)
        if (!isSpare)
          await this.#expectRoom(
            object.is === 'object' ? object.type : undefined,
            wantedBytes,
            upload.quotaBytes,
            writtenBytes,
          )
        this.#arrivedBytes += wantedBytes
        takenBytes = wantedBytes
      })
    }
    try {
      await takeRoom(1)
      const digest = await writeSynced(arriving, upload.body, takeRoom)
      if (object.is === 'object' && digest !== object.digest)
        throw new AgentError('corrupt', 'the upload does not match its name')
      await this.#turns.take(async () => {
        const before = await lstat(path).catch(unlessMissing)
        if (object.is === 'config' && before && (before.size !== upload.sizeBytes || (await digestOf(path)) !== digest))
          throw new AgentError('not-allowed', `the repository ${object.repository} exists already`)
        await mkdir(dirname(path), { recursive: true, mode: 0o700 })
        await rename(arriving, path)
        this.#add(counted(upload.sizeBytes) - (before === undefined ? 0 : counted(before.size)))
      })
    } finally {
      this.#uploads.delete(upload)
      this.#arrivedBytes -= takenBytes
      await rm(arriving, { force: true })
    }
    // Any of them may be new. Syncing one that has not changed costs little.
    for (let at = path; at !== dirname(this.#root); at = dirname(at)) await syncPath(dirname(at))
  }

  async delete(network: string, object: StoredObject): Promise<void> {
    const path = this.#pathOf(network, object)
    await this.#turns.take(async () => {
      const before = await lstat(path).catch(unlessMissing)
      if (before === undefined) return
      await rm(path)
      this.#add(-counted(before.size))
      if (object.is === 'object' && object.type === 'data') this.#hasRefused = false
    })
    // restic deletes an index before the data that it lists, and relies on that order after a power cut.
    await syncPath(dirname(path)).catch(unlessMissing)
  }

  async #admit(network: string, object: StoredObject, upload: Upload): Promise<{ isSpare: boolean }> {
    const { sizeBytes, quotaBytes } = upload
    await this.#prepare()
    const type = object.is === 'object' ? object.type : undefined
    const path = this.#pathOf(network, object)
    const top = join(this.#root, network)
    const arriving = this.#uploads.values().map((directory) => relative(top, directory).split('/')[0] ?? '')
    const names = new Set([...(await namesIn(top)), ...arriving].filter((name) => NAME_PATTERN.test(name)))
    if (names.size >= REPOSITORIES_MAX && !names.has(object.repository))
      throw full(`it keeps at most ${REPOSITORIES_MAX} repositories per network`)
    if (sizeBytes > (type === 'locks' || object.is === 'config' ? SMALL_BYTES_MAX : OBJECT_BYTES_MAX))
      throw full('the object is too large')
    if (type === 'locks' && !existsSync(this.#pathOf(network, { is: 'config', repository: object.repository })))
      throw new AgentError('not-allowed', `there is no repository ${object.repository} to lock`)
    const beside = [...this.#uploads.values()].filter((directory) => directory === dirname(path))
    const isSpare = type === 'locks' && beside.length + (await namesIn(dirname(path))).length < SPARE_LOCKS
    if (!isSpare) await this.#expectRoom(type, counted(sizeBytes), quotaBytes)
    this.#uploads.set(upload, dirname(path))
    return { isSpare }
  }

  async #expectRoom(
    type: ObjectType | undefined,
    sizeBytes: number,
    quotaBytes: number,
    writtenBytes = 0,
  ): Promise<void> {
    const neededBytes = this.#arrivedBytes + sizeBytes
    const prune = 'Make room there, or drop snapshots with `restic forget` and run `restic prune --max-repack-size 0`.'
    const next = type === 'locks' ? 'Run `restic unlock`.' : prune
    if ((await this.#count()) + neededBytes > quotaBytes * (type === 'index' ? 1 : DATA_SHARE_MAX)) {
      this.#hasRefused = true
      throw full(`its restic_quota of ${sizeText(quotaBytes)} is used up`, next)
    }
    if ((freeBytesOf(this.#root) ?? 0) - (sizeBytes - writtenBytes) < FREE_BYTES_MIN * (type === 'index' ? 0.5 : 1))
      throw full('its disk is full', next)
  }

  /** Removes what a crash left behind. */
  async #prepare(): Promise<void> {
    const arriving = join(this.#root, ARRIVING)
    if (!this.#isPrepared) await rm(arriving, { recursive: true, force: true })
    this.#isPrepared = true
    if (!existsSync(arriving)) await mkdir(arriving, { recursive: true, mode: 0o700 })
  }

  async #count(): Promise<number> {
    if (this.#usedBytes !== undefined) return this.#usedBytes
    let usedBytes = 0
    // A disk of its own also has lost+found.
    for (const network of (await namesIn(this.#root)).filter((name) => DIGEST_PATTERN.test(name)))
      for await (const { size } of filesIn(join(this.#root, network))) usedBytes += counted(size)
    this.#usedBytes = usedBytes
    return usedBytes
  }

  #add(bytes: number): void {
    if (this.#usedBytes !== undefined) this.#usedBytes += bytes
  }

  #pathOf(network: string, object: StoredObject): string {
    const directory = join(this.#root, network, object.repository)
    if (object.is === 'config') return join(directory, 'config')
    return join(directory, object.type, object.type === 'data' ? object.digest.slice(0, 2) : '', object.digest)
  }
}

function counted(sizeBytes: number): number {
  return Math.max(sizeBytes, COUNTED_BYTES_MIN)
}

function full(why: string, next?: string): AgentError {
  return new AgentError('limit', why, next === undefined ? {} : { next })
}

/** Resolves with the SHA-256 of the body. */
async function writeSynced(
  path: string,
  body: AsyncIterable<Uint8Array>,
  takeRoom: (bytes: number) => Promise<void>,
): Promise<string> {
  const hash = createHash('sha256')
  await using file = await open(path, 'wx', 0o600)
  let bytes = 0
  for await (const chunk of body) {
    bytes += chunk.byteLength
    await takeRoom(bytes)
    hash.update(chunk)
    await file.writeFile(chunk)
  }
  await file.sync()
  return hash.digest('hex')
}

async function digestOf(path: string): Promise<string> {
  const hash = createHash('sha256')
  for await (const chunk of (await open(path)).createReadStream()) hash.update(chunk as Buffer)
  return hash.digest('hex')
}

/** Names are in Latin-1, so that those that are not UTF-8 are found too. */
async function* filesIn(directory: Path): AsyncGenerator<{ name: string; size: number }> {
  for await (const { name } of (await opendir(directory, { encoding: 'latin1' }).catch(unlessMissing)) ?? []) {
    const path = inside(directory, Buffer.from(name, 'latin1'))
    const stats = await lstat(path).catch(unlessMissing)
    if (stats?.isDirectory()) yield* filesIn(path)
    else if (stats !== undefined) yield { name, size: stats.size }
  }
}

async function namesIn(directory: string): Promise<string[]> {
  return (await readdir(directory).catch(unlessMissing)) ?? []
}

/** Any other error must reach restic, which would take an unreadable directory for an empty one. */
function unlessMissing(error: NodeJS.ErrnoException): undefined {
  if (error.code !== 'ENOENT') throw error
  return undefined
}

/**
 * Serves an immutable tree to the kernel, read-only, in the protocol of <linux/fuse.h> on a little-endian machine. Requests run concurrently.
 *
 * The tree is untrusted: see steady-tree.ts. Only files, directories and symbolic links are shown. Files and directories belong to this user, who can read all of them,
 * and have no special permission bits. Memory grows only with what the kernel has open or cached.
 */
import { closeSync, constants as fs, read, readFileSync, writevSync } from 'node:fs'
import { constants } from 'node:os'
import { promisify } from 'node:util'
import { AgentError } from '../../../base/error.ts'
import { NO_UID } from '../../../linux/files/true-owner.ts'
import type { Entry } from '../../../system/helpers/volumes/disks.ts'
import { type OpenFile, ReadAhead } from './read-ahead.ts'
import { childOf, idOf, SteadyTree, type Tree } from './steady-tree.ts'

const { EACCES, EINTR, EIO, ENAMETOOLONG, ENOENT, ENOSYS } = constants.errno
const OP = {
  lookup: 1,
  forget: 2,
  getattr: 3,
  readlink: 5,
  open: 14,
  read: 15,
  statfs: 17,
  release: 18,
  init: 26,
  opendir: 27,
  releasedir: 29,
  interrupt: 36,
  batchForget: 42,
  readdirplus: 44,
} as const
/** Linux 4.20. Older kernels use the part that they know. */
const MINOR_VERSION = 28
/** ASYNC_READ, DO_READDIRPLUS, PARALLEL_DIROPS and CACHE_SYMLINKS. */
const INIT_FLAGS = 1 | (1 << 13) | (1 << 18) | (1 << 23)
const FOPEN_KEEP_CACHE = 2
const HEADER_BYTES = 40
const ENTRY_BYTES = 128
/** No request carries data, but the kernel insists on 8 KiB, and forgets many nodes at once. */
const REQUEST_BYTES = 64 * 1024
/** The kernel's parallel reads ahead. */
const BACKGROUND_MAX = 8
const VALID_SECONDS = 365n * 24n * 3_600n
const NAME_BYTES_MAX = 255
/** Beyond this many, listing a directory no longer makes the kernel cache its entries. */
const LISTED_NODES_MAX = 50_000
/** For one request, after a seek or if pages have nothing to show. A holder could otherwise keep it going for ever. */
const SKIPPED_PAGES_MAX = 256
const ROOT = 1n
const SIGKILL_BIT = 0x100

type Node = { path: string; entry: Entry; lookups: bigint }
/** One page of a directory; `first` is the position of its first entry. */
type Page = { first: number; entries: Entry[]; after: string | undefined; more: boolean }
/** An errno, or the reply. */
type Result = number | Uint8Array[]

const NO_PAGE: Page = { first: 0, entries: [], after: undefined, more: true }

export class FuseServer {
  readonly #fd: number
  readonly #tree: SteadyTree
  readonly #nodes = new Map<bigint, Node>()
  readonly #files = new Map<bigint, OpenFile>()
  readonly #pages = new Map<bigint, Page>()
  /** The thread behind each unanswered request. */
  readonly #pending = new Map<bigint, number>()
  readonly #ahead = new ReadAhead()
  #handles = 0n

  constructor(fd: number, tree: Tree, root: Entry) {
    this.#fd = fd
    this.#tree = new SteadyTree(tree)
    this.#nodes.set(ROOT, { path: '', entry: { ...root, mode: fs.S_IFDIR | (root.mode & 0o777) }, lookups: 1n })
  }

  /** Resolves once the file system is unmounted. Until then, it blocks one thread of Node's pool. */
  async serve(): Promise<void> {
    const buffer = Buffer.alloc(REQUEST_BYTES)
    for (;;) {
      try {
        const { bytesRead } = await promisify(read)(this.#fd, buffer, 0, REQUEST_BYTES, null)
        this.#take(Buffer.from(buffer.subarray(0, bytesRead)))
      } catch (error) {
        const { code = '' } = error as NodeJS.ErrnoException
        if (['EINTR', 'EAGAIN', 'ENOENT'].includes(code)) continue
        this.#pending.clear()
        this.#tree[Symbol.dispose]()
        closeSync(this.#fd)
        if (code === 'ENODEV' || code === 'ECONNABORTED') return
        throw error
      }
    }
  }

  #take(request: Buffer): void {
    const [op, unique, id] = [request.readUInt32LE(4), request.readBigUInt64LE(8), request.readBigUInt64LE(16)]
    const body = request.subarray(HEADER_BYTES)
    if (op === OP.forget) this.#forget(id, body.readBigUInt64LE(0))
    else if (op === OP.batchForget) {
      for (let at = 8; at < body.length; at += 16) this.#forget(body.readBigUInt64LE(at), body.readBigUInt64LE(at + 8))
    } else if (op === OP.interrupt) {
      // Programs expect no EINTR from a disk, but one that is being killed waits for the reply.
      const interrupted = body.readBigUInt64LE(0)
      if (isDying(this.#pending.get(interrupted))) this.#reply(interrupted, EINTR)
    } else {
      this.#pending.set(unique, request.readUInt32LE(32))
      void this.#answer(op, id, body)
        .catch((error) => (error instanceof AgentError && error.code === 'not-allowed' ? EACCES : EIO))
        .then((result) => this.#reply(unique, result))
    }
  }

  #reply(unique: bigint, result: Result): void {
    if (!this.#pending.delete(unique)) return
    const parts = typeof result === 'number' ? [] : result
    const header = Buffer.alloc(16)
    header.writeUInt32LE(parts.reduce((sum, part) => sum + part.byteLength, header.length))
    header.writeInt32LE(typeof result === 'number' ? -result : 0, 4)
    header.writeBigUInt64LE(unique, 8)
    try {
      writevSync(this.#fd, [header, ...parts])
    } catch {
      // The request was aborted, or the kernel has refused the reply and failed the request itself.
    }
  }

  async #answer(op: number, id: bigint, body: Buffer): Promise<Result> {
    if (op === OP.init) return [initReply(body)]
    const node = this.#nodes.get(id)
    if (node === undefined) return ENOSYS
    switch (op) {
      case OP.lookup:
        return await this.#lookUp(node, body.toString('latin1', 0, body.indexOf(0)))
      case OP.getattr:
        return [words(VALID_SECONDS, 0n), attributes(id, node.entry)]
      case OP.readlink:
        return [Buffer.from(node.entry.target ?? '', 'latin1')]
      case OP.statfs:
        return [words(0n, 0n, 0n, 0n, 0n, 4_096n | (BigInt(NAME_BYTES_MAX) << 32n), 4_096n, 0n, 0n, 0n)]
      case OP.open:
        this.#files.set(++this.#handles, this.#open(node))
        return [words(this.#handles, BigInt(FOPEN_KEEP_CACHE))]
      case OP.opendir:
        return [words(++this.#handles, 0n)]
      case OP.read: {
        const { handle, offset, length } = readRequest(body)
        return await this.#ahead.read(this.#files.get(handle) as OpenFile, offset, length)
      }
      case OP.readdirplus:
        return await this.#list(id, node, readRequest(body))
      case OP.release:
      case OP.releasedir: {
        const handle = body.readBigUInt64LE(0)
        const file = this.#files.get(handle)
        if (file !== undefined) this.#ahead.close(file)
        this.#files.delete(handle)
        this.#pages.delete(handle)
        return []
      }
      default:
        return ENOSYS
    }
  }

  async #lookUp(parent: Node, name: string): Promise<Result> {
    if (name.length > NAME_BYTES_MAX) return ENAMETOOLONG
    const path = childOf(parent.path, name)
    const entry = await this.#tree.stat(path)
    return entry !== null && isShown(entry) ? this.#remember(path, entry) : ENOENT
  }

  /** Returns a `fuse_entry_out`, which the kernel counts as one lookup. */
  #remember(path: string, entry: Entry): Uint8Array[] {
    const id = idOf(path)
    const node = this.#nodes.get(id) ?? { path, entry, lookups: 0n }
    node.lookups++
    this.#nodes.set(id, node)
    return [words(id, 0n, VALID_SECONDS, VALID_SECONDS, 0n), attributes(id, node.entry)]
  }

  #forget(id: bigint, lookups: bigint): void {
    const node = this.#nodes.get(id)
    if (node === undefined || id === ROOT) return
    node.lookups -= lookups
    if (node.lookups <= 0n) this.#nodes.delete(id)
  }

  #open({ path, entry }: Node): OpenFile {
    return {
      sizeBytes: entry.sizeBytes,
      fetch: async (offset, length, signal) => {
        const bytes = await this.#tree.read(path, offset, length, signal)
        // The kernel would take a short read for the end of the file.
        if (bytes.byteLength !== length) throw new AgentError('corrupt', 'the file does not have its stated size')
        return bytes
      },
    }
  }

  /** Positions 0 and 1 are `.` and `..`. */
  async #list(id: bigint, node: Node, { handle, offset, length }: ReturnType<typeof readRequest>): Promise<Result> {
    const start = Math.max(0, offset - 2)
    let page = this.#pages.get(handle) ?? NO_PAGE
    if (start < page.first) page = NO_PAGE
    for (let pages = 0; page.more && start >= page.first + page.entries.length; pages++) {
      if (pages === SKIPPED_PAGES_MAX) return EIO
      const { entries, more } = await this.#tree.list(node.path, page.after)
      const after = entries.at(-1)?.name
      page = { first: page.first + page.entries.length, entries: entries.filter(isShown), after, more }
    }
    this.#pages.set(handle, page)
    const dots = ['.', '..'].slice(offset).map((name) => ({ ...node.entry, name }))
    const parts: Uint8Array[] = []
    let leftBytes = length
    for (const [nth, entry] of [...dots, ...page.entries.slice(start - page.first)].entries()) {
      const path = childOf(node.path, entry.name)
      const isDot = nth < dots.length
      const dirent = direntOf(isDot ? id : idOf(path), offset + nth + 1, entry)
      leftBytes -= ENTRY_BYTES + dirent.length
      if (leftBytes < 0) break
      const isCached = !isDot && this.#nodes.size < LISTED_NODES_MAX
      parts.push(Buffer.concat([...(isCached ? this.#remember(path, entry) : [Buffer.alloc(ENTRY_BYTES)]), dirent]))
    }
    return parts
  }
}

function isShown({ mode }: Entry): boolean {
  return [fs.S_IFREG, fs.S_IFDIR, fs.S_IFLNK].includes(mode & fs.S_IFMT)
}

function words(...values: bigint[]): Uint8Array {
  return new Uint8Array(new BigUint64Array(values).buffer)
}

/** `fuse_read_in`. */
function readRequest(body: Buffer): { handle: bigint; offset: number; length: number } {
  return { handle: body.readBigUInt64LE(0), offset: Number(body.readBigUInt64LE(8)), length: body.readUInt32LE(16) }
}

/** `fuse_init_out`. */
function initReply(request: Buffer): Buffer {
  const reply = Buffer.alloc(64)
  reply.writeUInt32LE(7, 0)
  reply.writeUInt32LE(MINOR_VERSION, 4)
  reply.writeUInt32LE(request.readUInt32LE(8), 8)
  reply.writeUInt32LE(request.readUInt32LE(12) & INIT_FLAGS, 12)
  reply.writeUInt16LE(BACKGROUND_MAX, 16)
  reply.writeUInt16LE(BACKGROUND_MAX, 18)
  reply.writeUInt32LE(4_096, 20)
  return reply
}

/** `fuse_attr`. A link count of 1 tells `find` that it says nothing about subdirectories. */
function attributes(id: bigint, { mode, sizeBytes: statedBytes, modifiedMs, target = '' }: Entry): Buffer {
  const type = mode & fs.S_IFMT
  const sizeBytes = type === fs.S_IFLNK ? target.length : statedBytes
  const permissions = type === fs.S_IFLNK ? 0o777 : (mode & 0o755) | (type === fs.S_IFDIR ? 0o500 : 0o400)
  const seconds = BigInt(Math.floor(modifiedMs / 1_000))
  const nanoseconds = (modifiedMs % 1_000) * 1e6
  // The volume's writers chose the links, so root's commands must not take them for root's own.
  const owner = [type === fs.S_IFLNK ? NO_UID : (process.getuid?.() ?? 0), process.getgid?.() ?? 0]
  const small = new Uint32Array([nanoseconds, nanoseconds, nanoseconds, type | permissions, 1, ...owner, 0, 0, 0])
  const blocks = BigInt(Math.ceil(sizeBytes / 512))
  return Buffer.concat([words(id, BigInt(sizeBytes), blocks, seconds, seconds, seconds), new Uint8Array(small.buffer)])
}

/** `fuse_dirent`. `next` is the position after it. */
function direntOf(id: bigint, next: number, { name, mode }: Entry): Buffer {
  const dirent = Buffer.alloc(24 + Math.ceil(name.length / 8) * 8)
  dirent.set(words(id, BigInt(next)))
  dirent.writeUInt32LE(name.length, 16)
  dirent.writeUInt32LE((mode & fs.S_IFMT) >> 12, 20)
  dirent.write(name, 24, 'latin1')
  return dirent
}

/** The kernel turns every fatal signal into a pending SIGKILL. */
function isDying(thread: number | undefined): boolean {
  try {
    const [, mask = ''] = /\nSigPnd:\s*\w*(\w{3})\n/.exec(readFileSync(`/proc/${thread}/status`, 'latin1')) ?? []
    return (Number.parseInt(mask, 16) & SIGKILL_BIT) !== 0
  } catch {
    return false
  }
}

/**
 * Keeps the daemon's memory small and cheap to manage. Most of what passes through an agent is buffers of 64 and 256 KiB outside V8's heap, which the
 * defaults of V8 and glibc handle badly. The command line loads this file too, so it imports nothing at load time.
 */

import { performance } from 'node:perf_hooks'
import type { Log } from '../base/log.ts'
import { every, type Loop } from '../base/loop.ts'

/**
 * For launchers. Caps V8's young generation, which otherwise grows to 48 MB and stays there; frequent collections also free buffers sooner. Measured:
 * 18 MB less with five idle peers, and 120 MB less after a transfer, which was a quarter faster.
 */
export const YOUNG_HEAP_FLAG = '--max-semi-space-size=2'
/** Poll interval: prompt enough for users, and negligible next to a transfer. */
const LOOK_MS = 5_000
/** Less growth is normal variation and not worth a trim. */
export const GROWN_BYTES_MIN = 24 * 1024 * 1024
/** After a trim that frees less than this, the pause doubles, up to PAUSE_MAX polls. */
const WORTH_BYTES = 8 * 1024 * 1024
const PAUSE_MAX = 8
/** Below this event loop utilization, a full collection delays hardly anybody. */
const IDLE_SHARE_MAX = 0.1
/** Idle polls until the second collection: the deadlines of finished requests hold memory for up to 30 s. */
const SETTLED_LOOKS = 7

/** Node ships these precompiled, but V8 rejects that code once a flag has changed. Compiling them again took a tenth of the daemon's start. */
const DAEMON_BUILTINS = ['child_process', 'crypto', 'dgram', 'dns', 'http2', 'https', 'worker_threads', 'zlib']

type Trim = () => Promise<void>

export type FreedMemoryInit = {
  log: Log
  /** The resident set size. */
  rssBytes?: () => number
  /** Loads the trim function, if the platform has one. */
  loadTrim?: () => Promise<Trim | undefined>
  lookMs?: number
}

export type Heap = {
  /** Including buffers. */
  sizeBytes(): number
  /** Whether the process was mostly idle since the last call. */
  wasIdle(): boolean
  collect(): void
}

/** Call before the daemon's code is loaded. */
export function tuneHeap(): void {
  for (const name of DAEMON_BUILTINS) process.getBuiltinModule(name)
  const { setFlagsFromString } = process.getBuiltinModule('node:v8')
  // V8 counts buffers as heap growth, and allows only a third of growth after a few idle seconds. Each burst then started with ten full collections,
  // which cost more CPU than the traffic (bench/forward.ts). Letting the heap triple costs an idle agent 3 MB.
  setFlagsFromString('--heap-growing-percent=200')
  // A small buffer would keep a 64 KiB block of Node's pool alive, and a peer can use up the rest of each block. No limit in bytes would hold.
  Buffer.poolSize = 0
  // V8 reads YOUNG_HEAP_FLAG only at startup. Without a launcher, keep the young generation at its initial size instead.
  const options = [...process.execArgv, process.env.NODE_OPTIONS].join(' ')
  if (!options.includes('--max-semi-space-size')) setFlagsFromString('--semi-space-growth-factor=1')
}

/**
 * Frees a buffer now, because buffers left to the garbage collector trigger full collections. Nothing may use the bytes afterwards. A view of part of a
 * larger buffer is left alone.
 */
export function giveBack({ buffer, byteLength }: Uint8Array): void {
  if (buffer instanceof ArrayBuffer && buffer.byteLength === byteLength) buffer.transfer(0)
}

/**
 * Returns freed pages to the system with malloc_trim() once the process has grown: glibc kept 60 MB of them after a transfer of 5 GiB. Other C
 * libraries neither have nor need that function.
 */
export class FreedMemory implements Disposable {
  readonly #init: FreedMemoryInit
  readonly #rssBytes: () => number
  readonly #loop: Loop
  #leastBytes: number
  #trim: Promise<Trim | undefined> | undefined
  /** Polls between trims, and polls since the last one. */
  #pause = 1
  #looks = 0

  constructor(init: FreedMemoryInit) {
    this.#init = init
    this.#rssBytes = init.rssBytes ?? (() => process.memoryUsage.rss())
    this.#leastBytes = this.#rssBytes()
    this.#loop = every(init.lookMs ?? LOOK_MS, () => this.#look())
  }

  [Symbol.dispose](): void {
    this.#loop[Symbol.dispose]()
  }

  async #look(): Promise<void> {
    const before = this.#rssBytes()
    this.#leastBytes = Math.min(this.#leastBytes, before)
    if (before - this.#leastBytes < GROWN_BYTES_MIN || ++this.#looks < this.#pause) return
    this.#looks = 0
    this.#trim ??= (this.#init.loadTrim ?? loadMallocTrim)()
    const trim = await this.#trim
    if (trim === undefined) return this[Symbol.dispose]()
    await trim()
    const after = this.#rssBytes()
    this.#pause = before - after < WORTH_BYTES ? Math.min(this.#pause * 2, PAUSE_MAX) : 1
    this.#init.log.debug({ before, after }, 'memory.returned')
  }
}

/** Shrinks the heap after a burst. V8 collects when something is allocated, so an idle agent would keep its garbage for a long time. */
export class IdleCollector implements Disposable {
  readonly #heap: Heap
  readonly #loop = every(LOOK_MS, () => this.#look())
  #leastBytes: number
  #looksLeft = 0

  constructor(heap: Heap = processHeap()) {
    this.#heap = heap
    this.#leastBytes = heap.sizeBytes()
  }

  [Symbol.dispose](): void {
    this.#loop[Symbol.dispose]()
  }

  #look(): void {
    if (!this.#heap.wasIdle()) return
    if (this.#looksLeft > 0) {
      if (--this.#looksLeft === 0) this.#collect()
      return
    }
    const sizeBytes = this.#heap.sizeBytes()
    this.#leastBytes = Math.min(this.#leastBytes, sizeBytes)
    if (sizeBytes - this.#leastBytes < GROWN_BYTES_MIN) return
    this.#looksLeft = SETTLED_LOOKS
    this.#collect()
  }

  #collect(): void {
    this.#heap.collect()
    this.#leastBytes = this.#heap.sizeBytes()
  }
}

/** Exported for tests. */
export function processHeap(): Heap {
  const { getHeapStatistics, setFlagsFromString } = process.getBuiltinModule('node:v8')
  let before = performance.eventLoopUtilization()
  let gc: NodeJS.GCFunction | undefined
  return {
    sizeBytes() {
      const statistics = getHeapStatistics()
      return statistics.total_heap_size + statistics.external_memory
    },
    wasIdle() {
      const { utilization } = performance.eventLoopUtilization(before)
      before = performance.eventLoopUtilization()
      return utilization < IDLE_SHARE_MAX
    },
    collect() {
      if (gc === undefined) {
        setFlagsFromString('--expose-gc')
        gc = process.getBuiltinModule('node:vm').runInNewContext('gc') as NodeJS.GCFunction
      }
      // Only this flavor compacts the heap and returns its pages.
      gc({ type: 'major', flavor: 'last-resort' })
    },
  }
}

/** The trim runs in another thread, since it takes milliseconds. */
async function loadMallocTrim(): Promise<Trim | undefined> {
  try {
    const { requireLibc } = await import('./libc.ts')
    const mallocTrim = requireLibc().declare('int malloc_trim(size_t pad)')
    return () => new Promise((resolve) => mallocTrim.async(0, () => resolve()))
  } catch {
    return undefined
  }
}

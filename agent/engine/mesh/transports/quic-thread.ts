/** The event loop's side of quic-worker.ts. The thread starts on first use. An uncaught error there ends the process, as it would here. */
import { Worker } from 'node:worker_threads'
import type { QuicFilter } from './quic-filter.ts'
import type { QuicOperations, QuicRequest, QuicResponse } from './quic-worker.ts'

/** A call that takes microseconds is stuck after this. Until then, a flood queues up in native memory. */
const STUCK_MS = 100
/** Frequent collections free the buffers of reads and writes soon. */
const LIMITS = { maxYoungGenerationSizeMb: 1 }
/** The source file or, in a bundle, the entry point next to this chunk. */
const WORKER_URL = new URL(import.meta.url.endsWith('.ts') ? './quic-worker.ts' : './quic-worker.js', import.meta.url)

type Operation = keyof QuicOperations
type Args<Name extends Operation> = Parameters<QuicOperations[Name]>
type Result<Name extends Operation> = Promise<Awaited<ReturnType<QuicOperations[Name]>>>

export class QuicThread implements AsyncDisposable {
  readonly #config: object
  readonly #filter: Pick<QuicFilter, 'pause'>
  readonly #pending = new Map<number, PromiseWithResolvers<unknown>>()
  #worker: Worker | undefined
  #count = 0
  #isStopped = false

  /** @param config for the package's `QuinnConfig` */
  constructor(config: object, filter: Pick<QuicFilter, 'pause'>) {
    this.#config = config
    this.#filter = filter
  }

  /** A Uint8Array among the arguments must fill its buffer, which moves to the thread. */
  call<Name extends Operation>(operation: Name, ...args: Args<Name>): Result<Name> {
    if (this.#isStopped) return Promise.reject(new Error('QUIC has stopped'))
    const response = Promise.withResolvers<unknown>()
    this.#pending.set(++this.#count, response)
    const moved = (args as unknown[]).flatMap((arg) => (arg instanceof Uint8Array ? [arg.buffer as ArrayBuffer] : []))
    this.#worker ??= this.#start()
    this.#worker.postMessage([this.#count, operation, ...args] satisfies QuicRequest, moved)
    return response.promise as Result<Name>
  }

  /** For operations that wait for a connection's lock. The lock is held while packets are queued, so input is paused until a stuck call returns. */
  async callLocking<Name extends 'describe' | 'stats' | 'abort'>(operation: Name, ...args: Args<Name>): Result<Name> {
    let paused: Disposable | undefined
    let recheck: NodeJS.Immediate | undefined
    const timer = setTimeout(() => {
      // If the event loop was the slow one, the response is read first.
      recheck = setImmediate(() => {
        paused = this.#filter.pause()
      })
    }, STUCK_MS).unref()
    try {
      return await this.call(operation, ...args)
    } finally {
      clearTimeout(timer)
      clearImmediate(recheck)
      paused?.[Symbol.dispose]()
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    if (this.#isStopped) return
    const stopped = this.#worker && this.call('stopDialling')
    this.#isStopped = true
    await stopped
    await this.#worker?.terminate()
    for (const { reject } of this.#pending.values()) reject(new Error('QUIC has stopped'))
    this.#pending.clear()
  }

  #start(): Worker {
    const worker = new Worker(WORKER_URL, {
      name: 'quic',
      workerData: this.#config,
      resourceLimits: LIMITS,
      execArgv: [],
    })
    return worker.on('message', ({ call, value, error }: QuicResponse) => {
      const response = this.#pending.get(call)
      this.#pending.delete(call)
      if (error === undefined) response?.resolve(value)
      else response?.reject(new Error(error))
    })
  }
}

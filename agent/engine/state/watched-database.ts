/** A database file that keeps its spare up to date, and reports damage wherever a statement meets it: callers catch errors for many reasons. */
import { channel } from 'node:diagnostics_channel'
import { DatabaseSync, type StatementSync } from 'node:sqlite'
import { reasonOf } from '../../base/error.ts'
import { isDamage } from './disk.ts'
import { Spare } from './spare.ts'

const damaged = channel('undernet.database.damaged')

type Damage = { file: string; reason: string }

export class WatchedDatabase extends DatabaseSync {
  spare: Spare | undefined
  readonly #path: string
  #isDamaged = false

  constructor(path: string) {
    super(path)
    this.#path = path
  }

  /** See `Spare`. */
  keepSpare(isCurrent: boolean): void {
    this.spare = new Spare(this, this.#path, isCurrent)
  }

  override exec(sql: string): void {
    this.#watching(() => super.exec(sql))
  }

  override prepare(...given: Parameters<DatabaseSync['prepare']>): StatementSync {
    const statement = this.#watching(() => super.prepare(...given))
    const methods = statement as unknown as Record<'run' | 'get' | 'all' | 'iterate', (...values: unknown[]) => unknown>
    for (const name of ['run', 'get', 'all'] as const) {
      const plain = methods[name]
      methods[name] = (...values) => this.#watching(() => plain.apply(statement, values))
    }
    const { iterate } = methods
    methods.iterate = (...values) => this.#rows(iterate.apply(statement, values) as Iterable<unknown>)
    return statement
  }

  override close(): void {
    this.spare?.update()
    super.close()
    this.spare?.close()
  }

  override [Symbol.dispose](): void {
    if (this.isOpen) this.close()
  }

  #watching<T>(work: () => T): T {
    try {
      return work()
    } catch (error) {
      throw this.#noted(error)
    }
  }

  *#rows(rows: Iterable<unknown>): Generator<unknown> {
    try {
      yield* rows
    } catch (error) {
      throw this.#noted(error)
    }
  }

  #noted(error: unknown): unknown {
    if (this.#isDamaged || this.spare === undefined || !isDamage(error)) return error
    this.#isDamaged = true
    this.spare.condemn(reasonOf(error))
    damaged.publish({ file: this.#path, reason: reasonOf(error) } satisfies Damage)
    return error
  }
}

/** Calls back when a database of this process turns out to be damaged. Opening it again repairs it. */
export function onDamage(listener: (damage: Damage) => void): Disposable {
  const own = (damage: unknown) => listener(damage as Damage)
  damaged.subscribe(own)
  return { [Symbol.dispose]: () => void damaged.unsubscribe(own) }
}

/**
 * Spreads one feed's requests (feed.ts) over its peer's bulk connections. They open while the first pieces arrive on
 * the stream; each run then goes to the least loaded one. Runs on a failed connection are requested again, on the
 * stream if no connection is left.
 */

import { fromHex } from '../../../../protocols/hex.ts'
import { decodeHashesAnswer, encodeRequest, type PieceAsker } from '../../../../protocols/pieces/exchange.ts'
import { isSameList, PIECE_BYTES } from '../../../../protocols/pieces/tree.ts'
import type { PieceList } from '../content.ts'
import type { Run } from '../fetch/piece-picker.ts'
import type { PartialBlob } from '../store/partial-blob.ts'
import type { BulkEnd } from './bulk-worker.ts'
import type { BulkSource } from './connections.ts'
import type { BulkConnection, BulkUser } from './workers.ts'

/** The first piece arrives on the stream with the list, so for less than this a thread is not worthwhile. */
export const BULK_BYTES_MIN = 2 * PIECE_BYTES

export type BulkRunsInit = {
  source: BulkSource
  peerId: string
  partial: Pick<PartialBlob, 'digest' | 'network' | 'fd' | 'missing'>
  /** As in the requests on the stream. */
  scope: PieceAsker['scope']
  list: PieceList
  /** Whether the peer has only part of the blob. It then serves by the list that it sent on the same connection. */
  isLeecher: () => boolean
  /** Bulk connections have become available. */
  onOpen: () => void
  onPiece: (index: number, bytes: number) => void
  /** These pieces will not arrive. */
  onMissing: (runs: Run[]) => void
  /** A local failure. */
  onFault: (error: unknown) => void
}

export class BulkRuns {
  readonly #init: BulkRunsInit
  readonly #connections = new Map<BulkConnection, BulkUser>()
  readonly #leaving = new Set<Promise<void>>()
  #isOpening = false
  #isOver = false

  constructor(init: BulkRunsInit) {
    this.#init = init
  }

  get isOpen(): boolean {
    return this.#connections.size > 0
  }

  /** Whether every connection has requests in flight. */
  get isBusy(): boolean {
    return [...this.#connections].every(([connection, user]) => connection.owes(user))
  }

  /** Borrows the open connections, or starts opening some. */
  start(): void {
    if (this.#isOpening) return
    const { source, peerId, isLeecher, onOpen } = this.#init
    const open = source.takeOpen(peerId)
    if (open.length > 0 && !isLeecher()) {
      for (const connection of open) this.#use(connection)
      onOpen()
      return
    }
    this.#isOpening = true
    void this.#open(open).finally(() => {
      this.#isOpening = false
    })
  }

  /** Requests the pieces. A connection must be open. */
  get(run: Run): void {
    const { list, partial } = this.#init
    const [first, ...others] = this.#connections
    if (first === undefined) throw new Error('no bulk connection is open')
    const [connection, user] = others.reduce((least, one) => (one[0].load < least[0].load ? one : least), first)
    connection.get(user, this.#request({ op: 'get', ...run, zstd: true }), { run, list, fd: partial.fd })
    if (!connection.isSpent) return
    // Its outstanding pieces still arrive; new requests use another connection.
    this.#connections.delete(connection)
    this.#leave(connection.drained.then(() => this.#init.source.give(connection, user)))
    this.start()
  }

  /** Returns the connections. Once this resolves, nothing more is written to the file. */
  async end(): Promise<void> {
    this.#isOver = true
    for (const [connection, user] of this.#connections) this.#giveBack(connection, user)
    this.#connections.clear()
    // Connections still opening are returned later, so that a firewall delays nothing.
    await Promise.all(this.#leaving)
  }

  async #open(open: BulkConnection[]): Promise<void> {
    const { source, peerId, partial } = this.#init
    const { network, digest } = partial
    const want = { peerId, network, digest, bytes: partial.missing * PIECE_BYTES }
    let connections = open
    if (connections.length === 0) {
      await source.open(want)
      connections = source.takeOpen(peerId)
    }
    await Promise.all(connections.map((connection) => this.#begin(connection)))
    if (this.isOpen) this.#init.onOpen()
  }

  async #begin(connection: BulkConnection): Promise<void> {
    if (!this.#isOver && (await this.#isOfUse(connection)) && !this.#isOver && connection.isOpen) this.#use(connection)
    else this.#giveBack(connection)
  }

  #use(connection: BulkConnection): void {
    const { onPiece } = this.#init
    const user: BulkUser = { onPiece, onEnd: (end, missing) => this.#ended(connection, end, missing) }
    connection.join(user)
    this.#connections.set(connection, user)
  }

  async #isOfUse(connection: BulkConnection): Promise<boolean> {
    if (!this.#init.isLeecher()) return true
    try {
      const answer = await connection.ask(this.#request({ op: 'hashes', from: 0, count: 0 }))
      return isSameList(decodeHashesAnswer(answer, 0), this.#init.list)
    } catch {
      // The peer's response on the stream is authoritative.
      return false
    }
  }

  #ended(connection: BulkConnection, { why, reason, code }: BulkEnd, missing: Run[]): void {
    this.#connections.delete(connection)
    if (why === 'disk') this.#init.onFault(Object.assign(new Error(reason), { code }))
    this.#init.onMissing(missing)
  }

  #giveBack(connection: BulkConnection, user?: BulkUser): void {
    this.#leave(this.#init.source.give(connection, user))
  }

  #leave(leaving: Promise<void>): void {
    const settled = leaving.finally(() => this.#leaving.delete(settled))
    this.#leaving.add(settled)
  }

  #request(
    what: { op: 'get'; from: number; count: number; zstd: true } | { op: 'hashes'; from: number; count: number },
  ): Uint8Array {
    const { partial, scope } = this.#init
    return encodeRequest({ ...what, digest: fromHex(partial.digest), ...scope })
  }
}

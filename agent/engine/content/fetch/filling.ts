/**
 * Chooses the piece list by which a blob is fetched. Sources advertise lists, one is used at a time, and the blob
 * digest confirms or refutes it. When the list changes, pieces common to both are kept.
 *
 * A trusted source's list replaces a stranger's at once, and once pieces have arrived no stranger's replaces it. Among
 * strangers nobody knows who lies, so a list stays for as long as its pieces arrive fast enough, and slow lists take
 * turns that double in length.
 */

import { WireError } from '../../../../protocols/error.ts'
import type { PieceHashes } from '../../../../protocols/pieces/exchange.ts'
import { isSameList } from '../../../../protocols/pieces/tree.ts'
import { AgentError } from '../../../base/error.ts'
import type { PieceList } from '../content.ts'
import type { Fetching } from '../store/blob-directory.ts'
import type { Blobs } from '../store/blobs.ts'
import { PartialBlob } from '../store/partial-blob.ts'
import { Claims, type Liars } from './claims.ts'
import type { SignedList, Stated } from './statements.ts'
import { Swarm } from './swarm.ts'

/** Give up on a disk that keeps losing fresh writes. */
const HOLES_MAX = 3
/**
 * A mebibyte keeps a list in use for another second. So a liar pays for the delay, and cannot displace an honest source
 * that is this fast.
 */
const EARNED_MS_PER_BYTE = 1_000 / 2 ** 20
/**
 * Whole blobs' worth of pieces that may be discarded under one peer's lists. Turns that double cost an honest peer less
 * than two.
 */
const WASTED_MAX = 3
/**
 * Changes of one leecher's list, which waste nothing if it sends no pieces. An honest one changes only when it was lied
 * to.
 */
const CHANGES_MAX = 16
const FALSE_LIST = 'it advertised piece hashes that do not match the blob'

type Verdict = 'whole' | 'wrong' | 'hole' | 'replaced'

export type FillingInit = {
  fetching: Fetching
  /** This node's peer id, which identifies it to all other leechers. */
  self: string
  blobs: Blobs
  /** How long a peer's list is used the first time, if no piece arrives. */
  turnMs: number
  isTrusted: (peerId: string) => boolean
  /** The current list has changed. */
  onSwarm: (swarm: Swarm) => void
  /** The peer's list has used up its turn, and was replaced. */
  onTooSlow: (peerId: string) => void
  onFault: (peerId: string, reason: string) => void
  /** Called with each signed list that proved false. */
  onLie: (proof: SignedList) => void
  signal: AbortSignal
}

export class Filling {
  readonly #init: FillingInit
  readonly #claims = new Claims()
  #partial: PartialBlob | undefined
  #swarm: Swarm | undefined
  /** Its sources may still be writing. */
  #refuted: Swarm | undefined
  /**
   * How many turns each peer has used up. Being replaced early does not count, since other keys can arrange that for
   * free.
   */
  readonly #turns = new Map<string, number>()
  /** By peer: the pieces that were discarded under its lists, as a share of their stated size. */
  readonly #wasted = new Map<string, number>()
  /** `keptBytes` were there when it began. */
  #turn = { peerId: '', endsMs: 0, keptBytes: 0 }
  #holes = 0
  #isWhole = false
  #settling: Promise<unknown> = Promise.resolve()

  constructor(init: FillingInit) {
    this.#init = init
  }

  /** The partial blob; undefined until a list is chosen. */
  get partial(): PartialBlob | undefined {
    return this.#partial
  }

  /** The download under the current list, if there is one. */
  get swarm(): Swarm | undefined {
    return this.#swarm
  }

  /** Whether there is no list, or the current one has used up its turn and the time that its pieces have earned. */
  get isOverdue(): boolean {
    const swarm = this.#swarm
    const { endsMs, keptBytes } = this.#turn
    return !swarm || performance.now() > endsMs + (swarm.partial.doneBytes - keptBytes) * EARNED_MS_PER_BYTE
  }

  /**
   * Adopts the list if it has a better voucher than the current one, or if `isItsTurn`. Calls are serialised because
   * each affects the next.
   *
   * @returns undefined if the source must wait for the current list to fail.
   * @throws {WireError} if the list is known to be false, would discard a trusted source's pieces, or comes from a peer
   * that has wasted too much or changed its list too often.
   * @throws {AgentError} `limit` if there is no room for a blob of its size.
   */
  settle(stated: Stated, peerId: string, isItsTurn: () => boolean): Promise<Swarm | undefined> {
    return this.#inOrder(() => this.#settle(stated, peerId, isItsTurn))
  }

  /** Records an update from a source, which may vouch for its list by now. */
  restated(now: PieceHashes, peerId: string): void {
    this.#claims.add(now, peerId, now.pieces !== undefined)
  }

  /**
   * Completes the blob once all pieces are present. If the list was false, reports the peers that advertised it. No
   * other list is adopted meanwhile.
   *
   * @throws {AgentError} `corrupt` if the disk loses written data.
   */
  conclude(swarm: Swarm): Promise<Verdict> {
    return this.#inOrder(async () => (swarm === this.#swarm ? await this.#conclude(swarm) : 'replaced'))
  }

  #inOrder<T>(work: () => Promise<T>): Promise<T> {
    const done = this.#settling.then(work)
    this.#settling = done.catch(() => undefined)
    return done
  }

  async #conclude(swarm: Swarm): Promise<Verdict> {
    const verdict = await swarm.partial.finish(this.#init.signal)
    if (verdict === 'hole') {
      if (++this.#holes >= HOLES_MAX) throw lossy()
      swarm.rewind()
    }
    this.#isWhole = verdict === 'whole'
    if (verdict === 'whole') this.#blame(this.#claims.confirm(swarm.list), FALSE_LIST)
    if (verdict === 'wrong') {
      this.#blame(this.#claims.refute(swarm.list), 'its pieces do not match the blob digest')
      swarm.end()
      this.#refuted = swarm
      this.#swarm = undefined
    }
    return verdict
  }

  #blame({ peerIds, proofs }: Liars, reason: string): void {
    for (const peerId of peerIds) this.#init.onFault(peerId, reason)
    for (const proof of proofs) this.#init.onLie(proof)
  }

  async #settle(
    { list, pieces, signed }: Stated,
    peerId: string,
    isItsTurn: () => boolean,
  ): Promise<Swarm | undefined> {
    const { fetching, self, blobs, turnMs, isTrusted, onSwarm, onTooSlow, signal } = this.#init
    if (this.#isWhole) return undefined
    // A leecher only relays the list it received.
    const isRelayed = pieces !== undefined
    if (this.#claims.isFalse(list) && signed) this.#blame({ peerIds: [signed.peerId], proofs: [signed] }, FALSE_LIST)
    if (this.#claims.isFalse(list)) throw new WireError(isRelayed ? 'absent' : 'mismatch', FALSE_LIST)
    if (!isRelayed && this.#claims.contradicts(list, peerId))
      throw new WireError('mismatch', 'it advertised two different piece lists')
    this.#claims.add(list, peerId, isRelayed, signed)
    const before = this.#swarm
    if (before && isSameList(before.list, list)) return before
    if (this.#claims.changesOf(peerId) > CHANGES_MAX) throw new WireError('closed', 'it keeps changing its piece list')
    const vouchers = before ? this.#claims.vouchersOf(before.list) : []
    const isBetter = !isRelayed && (vouchers.length === 0 || (isTrusted(peerId) && !vouchers.some(isTrusted)))
    if (!isBetter && !isItsTurn()) return undefined
    // A change of list discards what has arrived, which a stranger could otherwise do whenever the publisher drops out.
    if (before?.partial.doneBytes && vouchers.some(isTrusted) && !isTrusted(peerId))
      throw new WireError('closed', 'its piece list differs from that of a trusted source')
    if ((this.#wasted.get(peerId) ?? 0) >= WASTED_MAX)
      throw new WireError('closed', 'too many of its pieces had to be discarded')
    const last = before && this.isOverdue ? this.#turn.peerId : undefined
    const isResized = this.#partial !== undefined && this.#partial.list.sizeBytes !== list.sizeBytes
    if (this.#partial) this.#switch(this.#partial, list)
    else this.#partial = await PartialBlob.open(blobs, fetching, list, signal)
    // Only now, so that a list that does not fit leaves the current one running.
    before?.end()
    this.#partial.signed = signed?.bytes
    this.#swarm = new Swarm(this.#partial, self)
    if (last !== undefined) {
      this.#turns.set(last, (this.#turns.get(last) ?? 0) + 1)
      onTooSlow(last)
    }
    const endsMs = performance.now() + turnMs * 2 ** (this.#turns.get(peerId) ?? 0)
    this.#turn = { peerId, endsMs, keptBytes: this.#partial.doneBytes }
    onSwarm(this.#swarm)
    // A late piece of the old list would overwrite one that has already been hashed.
    await (before ?? this.#refuted)?.drained()
    // Pieces of the old list may have landed since the switch.
    if (isResized && !signal.aborted) this.#partial.wipe()
    this.#refuted = undefined
    return this.#swarm
  }

  /** Charges the pieces that a change of list discards to the peer whose turn it was. */
  #switch(partial: PartialBlob, list: PieceList): void {
    const [{ peerId }, { doneBytes }, { sizeBytes }] = [this.#turn, partial, partial.list]
    partial.useList(list)
    const share = (doneBytes - partial.doneBytes) / Math.max(1, sizeBytes)
    this.#wasted.set(peerId, (this.#wasted.get(peerId) ?? 0) + share)
  }
}

function lossy(): AgentError {
  return new AgentError('corrupt', 'the disk is losing written data', {
    next: 'Check the disk of the state directory.',
  })
}

/**
 * The upload scheduler: shares bandwidth fairly among peers and enforces the overall rate limit.
 *
 * Each piece is sent in a turn. The waiting peer that has received the fewest bytes goes next (start-time fair
 * queueing, Goyal et al. 1996), so sixteen streams gain nothing over one. Idle peers earn no credit. Members of closed
 * networks go before strangers and have their own slots. Strangers share by address range and then by address, so
 * sixty keys gain nothing either. Under contention a peer has one piece in flight; otherwise one per stream.
 *
 * The rate limit is exceeded by at most one piece each for members and strangers. A new peer that would wait too long is told that this node is busy,
 * so that it tries another. Slow readers lose their slot quickly and do not hold up the others.
 */

import { PIECE_BYTES } from '../../../../protocols/pieces/tree.ts'
import { onAbort } from '../../../base/abort.ts'
import { rangeOf, siteOf } from '../../mesh/addresses.ts'

/**
 * Concurrent turns, for members and strangers separately; each costs a piece of memory and a share of the link. An
 * address range that has none gets one regardless.
 */
const SLOTS_MAX = 32
/** A longer turn is stalled by its peer, so its slot is freed. */
const SLOT_MS_MAX = 1_000
/** Waiting turns over all peers; equal to the stream limit. Beyond it, only groups below their even share are served. */
const WAITING_MAX = 128
/** The longest acceptable wait per piece for a new peer. Requesters time out after about 20 s. */
const WAIT_MS_MAX = 8_000
/** A peer stays active this long after its turn, while its next piece is read from disk. */
const PRESENT_MS = 100
/** The most credit such a peer can build up, unless the rate allows less in that time. */
const OWED_BYTES_MAX = 4 * PIECE_BYTES
/** How long an absent peer is remembered, so that reconnecting does not reset its count. */
const REMEMBERED_MS = 10_000
/** The most idle time that can be made up in a burst. */
const BURST_MS = 250
const BUCKETS = ['members', 'all'] as const

type Turn = { bytes: number; begin: (end: () => void) => void }
/** Virtual time: `givenBytes` of the last one served, at the start of its turn. */
type Clock = { clockBytes: number }
/** All members, or the strangers of one address range. Its clock is for its hosts. */
type Group = Clock & { readonly isMember: boolean; readonly name: string; givenBytes: number }
/** A member, or the strangers that have the same address. Its clock is for them. */
type Host = Clock & { readonly address: string | undefined; givenBytes: number }
type PeerQueue = {
  group: Group
  host: Host
  waiting: Set<Turn>
  /** Turns that have begun and not ended. */
  sending: Set<{ bytes: number; sinceMs: number }>
  /** Bytes sent to it, in virtual time. */
  givenBytes: number
  endedMs: number
}

export type UploadsInit = {
  /** Bytes per second; undefined for no limit. */
  rateBytes?: number | undefined
  /** Whether the peer shares a closed network with this node. */
  isMember?: (peerId: string) => boolean
  /** A stranger's IP address. Those without one share a range. If this is left out, each stranger has its own. */
  hostOf?: (peerId: string) => string | undefined
  now?: () => number
  /** Sets a timer and returns a function that cancels it. */
  after?: (ms: number, work: () => void) => () => void
}

export class Uploads implements Disposable {
  readonly #now: () => number
  readonly #isMember: NonNullable<UploadsInit['isMember']>
  readonly #hostOf: UploadsInit['hostOf']
  readonly #after: NonNullable<UploadsInit['after']>
  readonly #peers = new Map<string, PeerQueue>()
  #rateBytes: number | undefined
  /**
   * The token buckets' levels at #filledMs; negative while over the rate. Members wait only for their own bytes, or each small file would wait
   * for the piece that a stranger got in the gap before it. Strangers wait for everyone's.
   */
  readonly #budgetBytes = { members: 0, all: 0 }
  #filledMs: number
  readonly #clocks = { members: { clockBytes: 0 }, strangers: { clockBytes: 0 } }
  #waitingCount = 0
  #stopTimer: (() => void) | undefined
  /** Whether scheduling is deferred to the next event loop iteration. */
  #isNextTurn = false

  constructor(init: UploadsInit = {}) {
    const { rateBytes, isMember = () => false, now = () => performance.now(), after = timer } = init
    this.#hostOf = init.hostOf
    this.#now = now
    this.#isMember = isMember
    this.#after = after
    this.#rateBytes = rateBytes
    this.#filledMs = now()
  }

  /** Bytes per second; undefined for no limit. */
  setRate(rateBytes: number | undefined): void {
    this.#fill()
    this.#rateBytes = rateBytes
    for (const name of BUCKETS) this.#budgetBytes[name] = Math.min(this.#budgetBytes[name], 0)
    this.#begin()
  }

  /** Whether a new peer should be sent elsewhere. */
  isBusy(peerId: string): boolean {
    const now = this.#now()
    // Members never wait for strangers.
    const { group, host } = this.#placeOf(peerId)
    const ahead = this.#present().filter((peer) => (peer.group.isMember || !group.isMember) && !isStalled(peer, now))
    const own = ahead.filter((peer) => peer.group === group)
    const ofHost = own.filter((peer) => peer.host === host)
    const groups = new Set([group, ...ahead.map((peer) => peer.group)]).size
    // Its address gets one piece in this many.
    const shares = groups * new Set([host, ...own.map((peer) => peer.host)]).size
    if (waitingOf(ahead) >= WAITING_MAX && waitingOf(ofHost) * shares >= WAITING_MAX) return true
    if (this.#rateBytes === undefined || this.#isPresent(this.#peers.get(peerId), now)) return false
    const wantedBytes = shares * (ofHost.length + 1) * PIECE_BYTES
    return (wantedBytes * 1_000) / this.#rateBytes > WAIT_MS_MAX
  }

  /** Resolves, with a function that ends the turn, when `bytes` may be sent to the peer. */
  turn(peerId: string, bytes: number, signal: AbortSignal): Promise<() => void> {
    if (signal.aborted) return Promise.reject(signal.reason as Error)
    return new Promise((resolve, reject) => {
      const peer = this.#peerOf(peerId)
      const listening = onAbort(signal, () => {
        this.#remove(peer, turn)
        reject(signal.reason as Error)
      })
      const turn: Turn = {
        bytes,
        begin: (end) => {
          listening[Symbol.dispose]()
          resolve(end)
        },
      }
      const { group, host } = peer
      const missedBytes = ((this.#rateBytes ?? Number.POSITIVE_INFINITY) * PRESENT_MS) / 1_000
      const owedBytesMax = this.#isPresent(peer, this.#now()) ? Math.min(OWED_BYTES_MAX, missedBytes) : 0
      peer.givenBytes = Math.max(peer.givenBytes, host.clockBytes - owedBytesMax)
      host.givenBytes = Math.max(host.givenBytes, group.clockBytes - owedBytesMax)
      group.givenBytes = Math.max(group.givenBytes, this.#clockOf(group).clockBytes - owedBytesMax)
      peer.waiting.add(turn)
      this.#waitingCount++
      this.#begin()
    })
  }

  /**
   * Yields each chunk in a turn that ends when the next is requested. Reads one chunk ahead, because a peer with one
   * stream would otherwise lose its turn during every disk read.
   */
  async *paced(
    peerId: string,
    chunks: AsyncIterable<Uint8Array>,
    wait: (turn: Promise<() => void>) => Promise<() => void>,
    signal: AbortSignal,
  ): AsyncGenerator<Uint8Array> {
    const iterator = chunks[Symbol.asyncIterator]()
    let coming = settledLater(iterator.next())
    try {
      for (let next = await coming; next.done !== true; next = await coming) {
        const end = await wait(this.turn(peerId, next.value.byteLength, signal))
        coming = settledLater(iterator.next())
        try {
          yield next.value
        } finally {
          end()
        }
      }
    } finally {
      await iterator.return?.()
    }
  }

  [Symbol.dispose](): void {
    this.#stopTimer?.()
  }

  #peerOf(peerId: string): PeerQueue {
    const { group, host } = this.#placeOf(peerId)
    const known = this.#peers.get(peerId)
    if (known?.host === host) return known
    // It has joined, left or moved.
    if (known) return Object.assign(known, { group, host, givenBytes: host.clockBytes })
    this.#forgetOthers()
    const peer: PeerQueue = {
      group,
      host,
      waiting: new Set(),
      sending: new Set(),
      givenBytes: host.clockBytes,
      endedMs: Number.NEGATIVE_INFINITY,
    }
    this.#peers.set(peerId, peer)
    return peer
  }

  /** A group or host lasts as long as one of its peers is remembered. */
  #placeOf(peerId: string): Pick<PeerQueue, 'group' | 'host'> {
    const isMember = this.#isMember(peerId)
    const address = isMember ? peerId : this.#hostOf?.(peerId)
    const site = () => (this.#hostOf === undefined ? peerId : siteOf(rangeOf(address ?? '')))
    const name = isMember ? '' : site()
    let known: Group | undefined
    for (const { group, host } of this.#peers.values()) {
      if (group.isMember !== isMember || group.name !== name) continue
      if (host.address === address) return { group, host }
      known = group
    }
    const group = known ?? { isMember, name, givenBytes: 0, clockBytes: 0 }
    return { group, host: { address, givenBytes: 0, clockBytes: 0 } }
  }

  #clockOf({ isMember }: Group): Clock {
    return isMember ? this.#clocks.members : this.#clocks.strangers
  }

  #forgetOthers(): void {
    const now = this.#now()
    for (const [peerId, peer] of this.#peers)
      if (!this.#isPresent(peer, now) && now - peer.endedMs > REMEMBERED_MS) this.#peers.delete(peerId)
  }

  #remove(peer: PeerQueue, turn: Turn): void {
    if (peer.waiting.delete(turn)) this.#waitingCount--
  }

  #isPresent(peer: PeerQueue | undefined, now: number): boolean {
    if (peer === undefined) return false
    return peer.waiting.size > 0 || peer.sending.size > 0 || now - peer.endedMs < PRESENT_MS
  }

  #present(): PeerQueue[] {
    const now = this.#now()
    return [...this.#peers.values()].filter((peer) => this.#isPresent(peer, now))
  }

  /**
   * Starts the turns that are due and schedules the next. Under contention only one starts per event loop iteration, so
   * that other peers' requests are read in between; otherwise the peer with the most streams would dominate.
   */
  #begin(): void {
    if (this.#isNextTurn) return
    this.#stopTimer?.()
    this.#stopTimer = undefined
    while (this.#waitingCount > 0) {
      this.#fill()
      const waitMs = this.#delayMs('members')
      const next = waitMs > 0 ? undefined : this.#next()
      if (next === undefined) {
        // No peer is eligible until a turn ends, a slot is reclaimed or the rate allows it.
        const laterMs = waitMs || Math.min(this.#delayMs('all') || SLOT_MS_MAX, SLOT_MS_MAX / 10)
        this.#stopTimer = this.#after(laterMs, () => this.#begin())
        return
      }
      this.#beginOne(next.peer)
      if (!next.isAlone) {
        this.#isNextTurn = true
        this.#stopTimer = this.#after(0, () => {
          this.#isNextTurn = false
          this.#begin()
        })
        return
      }
    }
  }

  #beginOne(peer: PeerQueue): void {
    const [turn] = peer.waiting
    if (turn === undefined) return
    this.#remove(peer, turn)
    advance(peer.host, peer, turn.bytes)
    advance(peer.group, peer.host, turn.bytes)
    advance(this.#clockOf(peer.group), peer.group, turn.bytes)
    if (this.#rateBytes !== undefined) {
      this.#budgetBytes.all -= turn.bytes
      if (peer.group.isMember) this.#budgetBytes.members -= turn.bytes
    }
    const sending = { bytes: turn.bytes, sinceMs: this.#now() }
    peer.sending.add(sending)
    turn.begin(() => {
      if (!peer.sending.delete(sending)) return
      peer.endedMs = this.#now()
      this.#begin()
    })
  }

  /** The next eligible peer, if any: members first, then by fewest bytes sent. */
  #next(): { peer: PeerQueue; isAlone: boolean } | undefined {
    const now = this.#now()
    const present = this.#present()
    const members = present.filter(({ group }) => group.isMember)
    // Strangers are no contention for a member.
    const member = nextOf(members, members.length === 1, now)
    if (member !== undefined) return { peer: member, isAlone: members.length === 1 }
    if (this.#delayMs('all') > 0) return undefined
    const strangers = present.filter(({ group }) => !group.isMember)
    const stranger = nextOf(strangers, present.length === 1, now)
    return stranger && { peer: stranger, isAlone: present.length === 1 }
  }

  /** Until the rate allows another turn. */
  #delayMs(bucket: (typeof BUCKETS)[number]): number {
    if (this.#rateBytes === undefined || this.#budgetBytes[bucket] >= 0) return 0
    return Math.max(1, Math.ceil((-this.#budgetBytes[bucket] * 1_000) / this.#rateBytes))
  }

  #fill(): void {
    const now = this.#now()
    const rate = this.#rateBytes
    if (rate !== undefined)
      for (const name of BUCKETS)
        this.#budgetBytes[name] = Math.min(
          this.#budgetBytes[name] + ((now - this.#filledMs) * rate) / 1_000,
          (BURST_MS * rate) / 1_000,
        )
    this.#filledMs = now
  }
}

/** The next eligible one among the members or the strangers that are present. */
function nextOf(peers: readonly PeerQueue[], isAlone: boolean, now: number): PeerQueue | undefined {
  const eligible: PeerQueue[] = []
  const holding = new Set<Group>()
  let taken = 0
  for (const peer of peers) {
    let sendingBytes = 0
    for (const { bytes, sinceMs } of peer.sending) {
      if (now - sinceMs >= SLOT_MS_MAX) continue
      sendingBytes += bytes
      holding.add(peer.group)
      taken++
    }
    const [turn] = peer.waiting
    if (turn !== undefined && (isAlone || sendingBytes === 0 || sendingBytes + turn.bytes <= PIECE_BYTES))
      eligible.push(peer)
  }
  let best: PeerQueue | undefined
  for (const peer of eligible) {
    const hasSlot = taken < SLOTS_MAX || !holding.has(peer.group)
    if (hasSlot && (best === undefined || isBefore(peer, best))) best = peer
  }
  return best
}

/** Whether it only leaves its turns unread, which takes nothing from the others. */
function isStalled({ waiting, sending }: PeerQueue, now: number): boolean {
  return waiting.size === 0 && sending.size > 0 && sending.values().every(({ sinceMs }) => now - sinceMs >= SLOT_MS_MAX)
}

function isBefore(one: PeerQueue, other: PeerQueue): boolean {
  if (one.group !== other.group) return one.group.givenBytes < other.group.givenBytes
  return one.host === other.host ? one.givenBytes < other.givenBytes : one.host.givenBytes < other.host.givenBytes
}

function advance(clock: Clock, served: { givenBytes: number }, bytes: number): void {
  clock.clockBytes = Math.max(clock.clockBytes, served.givenBytes)
  served.givenBytes += bytes
}

function waitingOf(peers: readonly PeerQueue[]): number {
  return peers.reduce((sum, { waiting }) => sum + waiting.size, 0)
}

/** Suppresses the unhandled rejection of a promise that may never be awaited. */
function settledLater<T>(promise: Promise<T>): Promise<T> {
  promise.catch(() => undefined)
  return promise
}

function timer(ms: number, work: () => void): () => void {
  if (ms === 0) {
    const immediate = setImmediate(work)
    return () => clearImmediate(immediate)
  }
  const timeout = setTimeout(work, ms)
  return () => clearTimeout(timeout)
}

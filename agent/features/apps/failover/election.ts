/**
 * One voter's part in deciding where an instance with failover runs. It does no input or output: times and messages are passed in.
 * The rules are in protocols/run/spec.md.
 *
 * Two nodes never hold a lease at once, whatever is lost, delayed or cut one way. Each lease needs a majority, two majorities share a voter,
 * and that voter lets SILENCE_MS pass between them, unless the first holder has given its lease up. Clocks need only run at about the same speed.
 */
import {
  type Call,
  CLAIM_MS,
  compareTerms,
  type Group,
  LEASE_MS,
  RENEW_MS,
  SILENCE_MS,
  type Term,
  type Vote,
} from '../../../../protocols/run/failover.ts'

/** Between the questions of a node that wants to run the app. */
const ASK_MS = 2_000
/** Between those of any other node that hears no holder. It only needs to learn whether the group still exists. */
const IDLE_ASK_MS = 60_000
/** An agent that has just started leaves a running container alone for this long, while it connects. */
const GRACE_MS = 10_000

/** What must survive a restart. There is no term until the first holder has called. */
export type Ballot = { term: Term | undefined; backs: string }
/** A call to all other voters. Their votes count from `sentMs`, so one that is delayed or repeated extends nothing. */
export type Round = Call & { sentMs: number }

export type ElectionInit = {
  self: string
  group: Group
  ballot: Ballot
  nowMs: number
  canRun: (app: string) => boolean
  /** Stores the ballot durably, or throws. */
  save(ballot: Ballot): void
}

export class Election {
  readonly #init: ElectionInit
  #ballot: Ballot
  /** When this node last voted for a lease. After a restart, that may have been a moment ago. */
  #backedMs: number
  /** This node claims nothing before then. */
  #patientUntilMs: number
  /** The holder's grace begins with the first `mustStop`, since the rest of the agent's start may be slow. */
  #graceUntilMs: number | undefined
  #nextRoundMs = 0
  #lastKind: Call['kind'] | undefined
  #claimedMs: number | undefined
  /** When this node last gave up its lease. Votes for its earlier calls are void. */
  #resignedMs = -Infinity
  /** Until the next holder calls, or another term comes. */
  #isHandingOver = false
  /** By voter, the `sentMs` of the last `hold` that it voted for. */
  readonly #leases = new Map<string, number>()
  /** The same for `ask` and `claim`, in the current term. */
  readonly #willing = new Map<string, number>()
  /** Voters that have voted for a `hold` of the current term. */
  readonly #confirmed = new Set<string>()
  /** Voters that no longer know the group. */
  readonly #gone = new Set<string>()
  readonly #ready = new Set<string>()

  constructor(init: ElectionInit) {
    this.#init = init
    this.#ballot = init.ballot
    this.#backedMs = init.nowMs
    this.#patientUntilMs = init.nowMs + SILENCE_MS
    this.#graceUntilMs = this.isHolder ? undefined : 0
  }

  get term(): Term | undefined {
    return this.#ballot.term
  }

  get isHolder(): boolean {
    return this.term?.holder === this.#init.self
  }

  /** Whether a majority has stored the holder's current term. */
  get isConfirmed(): boolean {
    return this.#isMajority(this.#confirmed.size)
  }

  /** The other hosts that could take over, as far as the holder has heard lately. */
  standbys(nowMs: number): string[] {
    const { self, group } = this.#init
    const isHeard = (one: string) => nowMs - (this.#leases.get(one) ?? -Infinity) < LEASE_MS
    return group.hosts.filter((one) => one !== self && this.#ready.has(one) && isHeard(one))
  }

  /** Whether this node may start the container. */
  hasLease(nowMs: number): boolean {
    return this.isHolder && this.#isFresh(this.#leases, nowMs - LEASE_MS)
  }

  /** Whether this node must stop the container if it runs. */
  mustStop(nowMs: number): boolean {
    this.#graceUntilMs ??= nowMs + GRACE_MS
    return !this.hasLease(nowMs) && nowMs >= this.#graceUntilMs
  }

  /** Whether the group has ended, so that this node can forget it. */
  isOver(nowMs: number): boolean {
    const { term } = this
    if (!this.#isMajority(this.#init.group.voters.length - this.#gone.size)) return true
    return term?.wanted === 'ended' && (this.isHolder ? this.isConfirmed : this.#mayBack(term.holder, nowMs))
  }

  /** For the holder: what should run. It takes effect only once the previous change is confirmed, so repeat it until the term agrees. */
  want({ app, wanted }: Pick<Term, 'app' | 'wanted'>, nowMs: number): void {
    const { term } = this
    if (term === undefined || !this.isHolder || !this.isConfirmed || term.wanted === 'ended') return
    if (term.app !== app || term.wanted !== wanted)
      this.#learn({ ...term, app, wanted, revision: term.revision + 1 }, nowMs)
  }

  /** For the holder, once its container has stopped: makes a standby the holder, which need not wait. Returns whether that was possible. */
  handOver(to: string, nowMs: number): boolean {
    const { term } = this
    if (term?.wanted !== 'running' || !this.hasLease(nowMs) || !this.standbys(nowMs).includes(to)) return false
    this.#learn({ ...term, epoch: term.epoch + 1, holder: to, from: term.holder, handover: term.revision }, nowMs)
    this.#leases.clear()
    this.#resignedMs = nowMs
    this.#isHandingOver = true
    return true
  }

  /** Call several times a second, and after each vote. Returns what to send now, if anything. */
  tick(nowMs: number): Round | undefined {
    const kind = this.#kindAt(nowMs)
    const { term } = this
    if (kind === undefined || term === undefined) return undefined
    if (kind === this.#lastKind && nowMs < this.#nextRoundMs) return undefined
    const isEager = this.isHolder || this.#isHandingOver || this.#wouldRun()
    this.#lastKind = kind
    this.#nextRoundMs = nowMs + (kind === 'hold' ? RENEW_MS : isEager ? ASK_MS : IDLE_ASK_MS)
    const round = { kind, term, sentMs: nowMs }
    this.count(this.#init.self, round, this.answer(this.#init.self, round, nowMs), nowMs)
    return round
  }

  /** This node's vote on a voter's call. */
  answer(from: string, { kind, term }: Call, nowMs: number): Vote {
    const { self, group, canRun } = this.#init
    this.#learn(term, nowMs)
    const known = this.term ?? term
    const isCurrent = compareTerms(term, known) === 0 && group.hosts.includes(from)
    const isFor = isCurrent && this.#mayBack(from, nowMs) && (kind !== 'hold' || from === known.holder)
    if (kind === 'hold' && isFor) {
      if (this.#ballot.backs !== from) this.#store({ term: known, backs: from })
      this.#backedMs = nowMs
    }
    if (kind === 'hold' && isCurrent) {
      this.#withdraw(nowMs + SILENCE_MS)
      this.#isHandingOver = false
    }
    const isOutranked = this.#claimedMs === undefined || group.hosts.indexOf(from) < group.hosts.indexOf(self)
    if (kind === 'claim' && isCurrent && isOutranked) this.#withdraw(nowMs + CLAIM_MS + RENEW_MS)
    return { isFor, term: known, isReady: canRun(known.app) }
  }

  /** Takes a voter's reply to one of this node's rounds. Undefined means that the voter does not know the group. */
  count(from: string, round: Round, vote: Vote | undefined, nowMs: number): void {
    if (vote === undefined) this.#gone.add(from)
    else this.#learn(vote.term, nowMs)
    if (vote?.isReady) this.#ready.add(from)
    else this.#ready.delete(from)
    if (!(vote?.isFor ?? round.term.wanted === 'ended') || round.sentMs <= this.#resignedMs) return
    const isCurrent = this.term !== undefined && compareTerms(round.term, this.term) === 0
    const times = round.kind === 'hold' ? this.#leases : isCurrent ? this.#willing : undefined
    times?.set(from, Math.max(round.sentMs, times.get(from) ?? -Infinity))
    if (round.kind === 'hold' && isCurrent) this.#confirmed.add(from)
  }

  #kindAt(nowMs: number): Call['kind'] | undefined {
    const { term } = this
    if (term === undefined) return undefined
    const isBacked = this.#isFresh(this.#willing, nowMs - RENEW_MS)
    // A holder that hears no majority must not keep the voters that hear it from backing a standby.
    if (this.isHolder) return this.hasLease(nowMs) || isBacked ? 'hold' : 'ask'
    // Any call spreads the term.
    if (nowMs < this.#patientUntilMs) return this.#isHandingOver ? 'ask' : undefined
    if (!isBacked || !this.#wouldRun()) {
      this.#claimedMs = undefined
      return 'ask'
    }
    this.#claimedMs ??= nowMs
    if (nowMs - this.#claimedMs < CLAIM_MS || !this.#isFresh(this.#willing, this.#claimedMs - 1)) return 'claim'
    const { handover: _, ...rest } = term
    this.#learn({ ...rest, epoch: term.epoch + 1, holder: this.#init.self, from: term.holder }, nowMs)
    return 'hold'
  }

  #learn(term: Term, nowMs: number): void {
    const before = this.term
    if (!this.#init.group.hosts.includes(term.holder) || (before && compareTerms(term, before) <= 0)) return
    // A later revision proves nothing: the old holder may have won a lease again, out of its writer's sight.
    const isReleased = term.handover === term.revision && term.from === this.#ballot.backs
    this.#store({ term, backs: isReleased ? term.holder : this.#ballot.backs })
    this.#isHandingOver = false
    this.#withdraw(nowMs + SILENCE_MS)
    this.#willing.clear()
    this.#confirmed.clear()
    this.#lastKind = undefined
    if (!this.isHolder) this.#graceUntilMs = 0
  }

  #store(ballot: Ballot): void {
    this.#init.save(ballot)
    this.#ballot = ballot
  }

  #withdraw(untilMs: number): void {
    this.#claimedMs = undefined
    this.#patientUntilMs = Math.max(this.#patientUntilMs, untilMs)
  }

  #wouldRun(): boolean {
    return this.term?.wanted === 'running' && this.#init.canRun(this.term.app)
  }

  #mayBack(host: string, nowMs: number): boolean {
    return this.#ballot.backs === host || nowMs - this.#backedMs >= SILENCE_MS
  }

  #isFresh(times: ReadonlyMap<string, number>, afterMs: number): boolean {
    let count = 0
    for (const sentMs of times.values()) if (sentMs > afterMs) count++
    return this.#isMajority(count)
  }

  #isMajority(count: number): boolean {
    return 2 * count > this.#init.group.voters.length
  }
}

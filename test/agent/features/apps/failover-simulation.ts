/** Voters with the real `Election`, in simulated time: crashes, sleep, partitions, one-way links, and messages that are late, lost or repeated. */
import { type Ballot, Election, type Round } from '../../../../agent/features/apps/failover/election.ts'
import type { Term } from '../../../../protocols/run/failover.ts'
import { randomFrom } from '../../../support/random.ts'

const STEP_MS = 250
/** From the order to stop until the container is gone. */
const STOPPING_MS = 4_000

export type Fault = 'crash' | 'partition' | 'links' | 'sleep' | 'handover'
export type Weather = { faults: Fault[]; everyMs: number; forMs: number; isRough?: boolean }

type Voter = {
  id: string
  /** What is on its disk; undefined once it has forgotten the group. */
  ballot: Ballot | undefined
  /** Undefined while it is down. */
  election: Election | undefined
  isAsleep: boolean
  /** Its clock's speed. */
  rate: number
  runsUntilMs: number
}

export class Simulation {
  nowMs = 0
  readonly voters: Voter[]
  readonly tally = { doubleMs: 0, doubleLeaseMs: 0, noneMs: 0 }
  /** `a>b` loses what a sends to b. */
  readonly cut = new Set<string>()
  /** What the user asks of whoever has the lease. */
  wanted: Term['wanted'] = 'running'
  isRough = false
  handovers = 0
  readonly random: () => number
  readonly #due = new Map<number, (() => void)[]>()

  constructor(size: number, seed: number) {
    this.random = randomFrom(seed)
    const term: Term = { revision: 0, epoch: 1, holder: 'a', app: 'app', wanted: 'running' }
    this.voters = ['a', 'b', 'c', 'd', 'e'].slice(0, size).map((id) => ({
      id,
      ballot: { term: id === 'a' ? term : undefined, backs: 'a' },
      election: undefined,
      isAsleep: false,
      rate: 0.99 + this.random() / 50,
      runsUntilMs: 0,
    }))
    for (const voter of this.voters) this.boot(voter)
  }

  voter(id: string): Voter {
    return this.voters.find((one) => one.id === id) as Voter
  }

  running(): string[] {
    return this.voters.filter((one) => !one.isAsleep && one.runsUntilMs > this.nowMs).map(({ id }) => id)
  }

  boot(voter: Voter): void {
    if (voter.ballot === undefined) return
    const voters = this.voters.map(({ id }) => id)
    const group = { id: '', voters, hosts: voters.slice(0, 3) }
    voter.election = new Election({
      self: voter.id,
      group,
      ballot: voter.ballot,
      nowMs: this.nowMs * voter.rate,
      canRun: () => group.hosts.includes(voter.id),
      save: (ballot) => Object.assign(voter, { ballot }),
    })
  }

  crash(voter: Voter): void {
    Object.assign(voter, { election: undefined, runsUntilMs: 0 })
  }

  /** As a drain does it: whoever has the lease stops the app, and hands it to a standby. */
  handOver(): void {
    for (const voter of this.voters.filter(({ isAsleep }) => !isAsleep)) {
      const nowMs = this.nowMs * voter.rate
      const standbys = voter.election?.standbys(nowMs) ?? []
      const to = standbys[Math.floor(this.random() * standbys.length)] ?? ''
      if (!voter.election?.handOver(to, nowMs)) continue
      voter.runsUntilMs = 0
      this.handovers++
    }
  }

  run(ms: number): void {
    for (const endMs = this.nowMs + ms; this.nowMs < endMs; this.nowMs += STEP_MS) {
      for (const event of this.#due.get(this.nowMs) ?? []) event()
      this.#due.delete(this.nowMs)
      let [leases, copies] = [0, 0]
      for (const voter of this.voters) {
        if (voter.isAsleep) continue
        if (this.#tick(voter)) leases++
        if (voter.runsUntilMs > this.nowMs) copies++
      }
      if (leases > 1) this.tally.doubleLeaseMs += STEP_MS
      if (copies > 1) this.tally.doubleMs += STEP_MS
      if (copies === 0) this.tally.noneMs += STEP_MS
    }
  }

  /** Each kind of fault comes and goes by itself for this long, and has ended after twice its usual length more. */
  suffer({ faults, everyMs, forMs, isRough = false }: Weather, ms: number): void {
    this.isRough = isRough
    for (const fault of faults)
      for (let atMs = everyMs * (0.5 + this.random()); atMs < ms; atMs += everyMs * (0.5 + this.random())) {
        const lastsMs = forMs * (0.2 + 1.6 * this.random())
        this.#after(atMs, () => this.#after(lastsMs, this.#begin(fault)))
        atMs += lastsMs
      }
    this.run(ms)
  }

  /** Returns what ends the fault. */
  #begin(fault: Fault): () => void {
    const voter = this.voters[Math.floor(this.random() * this.voters.length)] as Voter
    if (fault === 'crash') {
      this.crash(voter)
      return () => this.boot(voter)
    }
    if (fault === 'handover') {
      this.handOver()
      return () => this.handOver()
    }
    if (fault === 'sleep') {
      voter.isAsleep = true
      return () => Object.assign(voter, { isAsleep: false })
    }
    const sides = this.voters.map(() => this.random() < 0.5)
    const links = this.voters.flatMap((a, i) =>
      this.voters.flatMap((b, k) =>
        (fault === 'links' ? this.random() < 0.3 : sides[i] !== sides[k]) ? [`${a.id}>${b.id}`] : [],
      ),
    )
    for (const link of links) this.cut.add(link)
    return () => {
      for (const link of links) this.cut.delete(link)
    }
  }

  /** As the keeper does it. Returns whether the voter has the lease. */
  #tick(voter: Voter): boolean {
    const { election } = voter
    if (election === undefined) return false
    const nowMs = this.nowMs * voter.rate
    if (election.isOver(nowMs)) {
      Object.assign(voter, { election: undefined, ballot: undefined, runsUntilMs: 0 })
      return false
    }
    const hasLease = election.hasLease(nowMs)
    if (hasLease && this.wanted !== 'running') election.want({ app: 'app', wanted: this.wanted }, nowMs)
    if (hasLease && election.term?.wanted === 'running') voter.runsUntilMs = Infinity
    else if (voter.runsUntilMs === Infinity) voter.runsUntilMs = this.nowMs + (hasLease ? 0 : STOPPING_MS)
    const round = election.tick(nowMs)
    if (round !== undefined) for (const to of this.voters) if (to !== voter) this.#call(voter, to, round)
    return hasLease
  }

  #call(from: Voter, to: Voter, round: Round): void {
    const { election } = from
    this.#carry(from, to, () => {
      if (to.election === undefined && to.ballot !== undefined) return
      const vote = to.election?.answer(from.id, round, this.nowMs * to.rate)
      this.#carry(
        to,
        from,
        () => from.election === election && election?.count(to.id, round, vote, this.nowMs * from.rate),
      )
    })
  }

  #carry(from: Voter, to: Voter, arrive: () => void): void {
    const deliver = () => !to.isAsleep && !this.cut.has(`${from.id}>${to.id}`) && arrive()
    if (this.isRough && this.random() < 0.1) this.#after(this.random() * 90_000, deliver)
    if (!this.isRough || this.random() > 0.1) this.#after(50 + this.random() * 950, deliver)
  }

  #after(ms: number, event: () => void): void {
    const atMs = this.nowMs + Math.ceil(ms / STEP_MS) * STEP_MS
    const events = this.#due.get(atMs) ?? []
    events.push(event)
    this.#due.set(atMs, events)
  }
}

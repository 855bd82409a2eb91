/**
 * Keeps the number of copies of one volume. The writer, or without one a holder, asks members in an order that all nodes agree on. A holder that
 * is surplus leaves by itself, after the others have told it that they have everything.
 *
 * Known gap: a holder can claim a copy that it lacks, and `save` then counts it. A restore forgets for whom copies were
 * made.
 */
import { createHash } from 'node:crypto'
import { TROUBLE_LENGTH_MAX, writerOf } from '../../../protocols/volume/volume.ts'
import { withTimeout } from '../../base/abort.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import type { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import type { FacesInternet } from '../../engine/networks/exposure.ts'
import { count } from '../../tools/cli/measures.ts'
import type { Holder, Volume, VolumeCatalog } from './catalog.ts'
import type { Peers, Work } from './peers.ts'
import type { Replica } from './replica.ts'

/** Members with different values of this label are preferred. */
const ZONE_LABEL = 'zone'
/** Includes allocating the image. */
const HOLD_MS_MAX = 120_000
/** In one round. */
const ASKED_MAX = 16
/** After a refusal. It doubles with each further one. */
const RETRY_MS = { min: 5_000, max: 10 * 60_000 }
const REASONS_MAX = 3

export type CopiesDeps = {
  network: ClosedNetwork
  catalog: VolumeCatalog
  peers: Peers
  graceMs: () => number
  facesInternet: FacesInternet
}

export class Copies {
  readonly #replica: Replica
  readonly #deps: CopiesDeps
  /** By peer id, on the monotonic clock. */
  readonly #awaySinceMs = new Map<string, number>()
  readonly #refusals = new Map<string, { why: string; untilMs: number; pauseMs: number }>()
  /** This node's heads in the previous round. */
  #previous: string[] = []
  /** The last of those that the writer was told of. It fetches no branches, so it would seem behind for ever. */
  #toldWriter = ''

  constructor(replica: Replica, deps: CopiesDeps) {
    this.#replica = replica
    this.#deps = deps
  }

  /** One round: replaces the copies that are missing, if that is this node's task. */
  async keep(signal: AbortSignal): Promise<void> {
    await this.#tellThoseBehind(signal)
    const { network } = this.#deps
    const { volume } = this.#replica
    const counted = holdersOf(volume)
      .filter((one) => this.#counts(one))
      .map(({ peerId }) => peerId)
    if (this.#coordinatorOf(volume) !== network.self) return this.#replica.update({ shortage: undefined })
    const candidates = this.#candidates(volume, counted)
    const isDue = (peerId: string) => (this.#refusals.get(peerId)?.untilMs ?? 0) <= performance.now()
    let missing = volume.copies - counted.length
    for (const peerId of candidates.filter(isDue).slice(0, ASKED_MAX))
      if (missing > 0 && (await this.#recruit(peerId, signal))) missing--
    const reasons = candidates.flatMap((peerId) => this.#refusals.get(peerId)?.why ?? []).slice(0, REASONS_MAX)
    const shortage = reasons.join('; ').slice(0, TROUBLE_LENGTH_MAX) || 'no further member is online'
    this.#replica.update({ shortage: missing > 0 ? shortage : undefined })
  }

  /** Resolves once this many other members have the snapshot on their disks. Members without a copy stand in for those that fail. */
  async spread(snapshot: string, copies: number, work: Work): Promise<void> {
    const { peers } = this.#deps
    const { volume } = this.#replica
    const holders = holdersOf(volume).flatMap(({ peerId }) => (peers.isOnline(peerId) ? [peerId] : []))
    const spare = this.#candidates(volume, holders).slice(0, ASKED_MAX)
    const over = new AbortController()
    const signal = AbortSignal.any([work.signal, over.signal])
    const reasons = holdersOf(volume).flatMap(({ peerId }) =>
      holders.includes(peerId) ? [] : `${peers.nameOf(peerId)} is offline`,
    )
    let saved = 0
    const ask = async (peerId: string | undefined): Promise<void> => {
      if (peerId === undefined || signal.aborted) return
      try {
        await peers.ask(peerId, volume.key, { op: 'copy', snapshot }, { ...work, signal })
        if (++saved >= copies) over.abort()
      } catch (error) {
        reasons.push(reasonOf(error))
        await ask(spare.shift())
      }
    }
    if (copies > 0) await Promise.all([...holders, ...spare.splice(0, Math.max(0, copies - holders.length))].map(ask))
    work.signal.throwIfAborted()
    if (saved >= copies) return
    const why = [...new Set(reasons)].slice(0, REASONS_MAX).join('; ') || 'no further member is online'
    throw new AgentError('failed', `${volume.name} is saved on ${saved} of ${count(copies, 'other machine')}: ${why}`, {
      next: `\`agent volume show ${volume.name}\` shows its copies.`,
    })
  }

  /** Takes a snapshot, and has these members fetch it: by default, all that keep a copy and are online. @throws {AgentError} if none of them gets it */
  async flush(work: Work, peerIds?: readonly string[]): Promise<void> {
    const { peers } = this.#deps
    const { name: snapshot } = await this.#replica.snapshot()
    await this.#replica.expectCopyable()
    const { volume } = this.#replica
    const holders = holdersOf(volume).filter(({ peerId }) => peers.isOnline(peerId))
    const send = async (peerId: string) => {
      if (!holders.some((one) => one.peerId === peerId && volume.history.covers(one, snapshot)))
        await peers.ask(peerId, volume.key, { op: 'copy', snapshot }, work)
    }
    const results = await Promise.allSettled((peerIds ?? holders.map(({ peerId }) => peerId)).map(send))
    if (results.some(({ status }) => status === 'fulfilled')) return
    const reasons = results.flatMap((one) => (one.status === 'rejected' ? reasonOf(one.reason) : []))
    throw new AgentError('failed', reasons.slice(0, REASONS_MAX).join('; ') || 'no member with a copy is online')
  }

  /** Whether this node may delete its copy. If so, it stays marked as leaving. */
  async isSurplus(signal: AbortSignal): Promise<boolean> {
    const { network, peers } = this.#deps
    const replica = this.#replica
    const { volume, entry } = replica
    const { writer, copies } = volume
    if (writer === undefined || !peers.isOnline(writer.peerId) || (entry.writing ?? entry.sealed) !== undefined)
      return false
    const healthy = holdersOf(volume).filter(
      (one) => peers.isOnline(one.peerId) && !one.trouble && one.holds.length > 0,
    )
    const staying = this.#ranked(
      volume,
      healthy.map(({ peerId }) => peerId),
      [],
    ).slice(0, copies)
    if (staying.length < copies || staying.includes(network.self)) return false
    // Before asking, so that two nodes cannot each leave because of the other.
    replica.isLeaving = true
    const witnesses = copies === 0 ? [writer.peerId] : staying
    const replies = await peers.refresh(volume, witnesses, signal)
    const { history, entries } = replica.volume
    replica.isLeaving &&= witnesses.every((peerId) => {
      const other = entries.find((one) => one.peerId === peerId)
      const isSound = replies.get(peerId)?.isLeaving === false && other !== undefined && other.trouble === undefined
      return isSound && history.missing(other, [replica.entry]).length === 0
    })
    return replica.isLeaving
  }

  /** A node that still lacks something after a whole round may not be getting our records, or we not its. */
  async #tellThoseBehind(signal: AbortSignal): Promise<void> {
    const { peers, catalog } = this.#deps
    const { volume, entry } = this.#replica
    const { history, entries, writer } = volume
    // The others may doubt the snapshots of a writer that is no longer a user, and would then seem behind for ever.
    const isByUser = (name: string) => catalog.allows(history.writer(writerOf(name))?.node ?? '', 'use', volume.key)
    const heads = history.heads([entry]).map(({ name }) => name)
    // No record will bring them the news of an unsaved entry, so there is nothing to wait for.
    const due = catalog.isUnsaved(volume.key) ? heads : this.#previous
    const previous = due.filter((name) => history.isValid(name) && isByUser(name))
    this.#previous = heads
    const lackedBy = (node: Holder) => {
      const isCovered = history.coveredBy([node])
      return previous.filter((name) => !isCovered(name)).join()
    }
    const isBehind = (node: Holder) => lackedBy(node) !== '' && (node !== writer || lackedBy(node) !== this.#toldWriter)
    const behind = entries.filter((one) => one.store !== undefined && peers.isOnline(one.peerId) && isBehind(one))
    const replies = await peers.refresh(
      volume,
      behind.map(({ peerId }) => peerId),
      signal,
    )
    if (writer !== undefined && replies.has(writer.peerId)) this.#toldWriter = lackedBy(writer)
  }

  async #recruit(peerId: string, signal: AbortSignal): Promise<boolean> {
    try {
      const work = { step: () => undefined, signal: withTimeout(HOLD_MS_MAX, signal) }
      await this.#deps.peers.ask(peerId, this.#replica.key, { op: 'hold' }, work)
      this.#refusals.delete(peerId)
      return true
    } catch (error) {
      signal.throwIfAborted()
      const pauseMs = Math.min(2 * (this.#refusals.get(peerId)?.pauseMs ?? RETRY_MS.min / 2), RETRY_MS.max)
      this.#refusals.set(peerId, { why: reasonOf(error), pauseMs, untilMs: performance.now() + pauseMs })
      return false
    }
  }

  #counts({ peerId, trouble }: Holder): boolean {
    const { peers, graceMs } = this.#deps
    if (peers.isOnline(peerId)) this.#awaySinceMs.delete(peerId)
    else if (!this.#awaySinceMs.has(peerId)) this.#awaySinceMs.set(peerId, performance.now())
    const sinceMs = this.#awaySinceMs.get(peerId)
    return trouble === undefined && (sinceMs === undefined || performance.now() - sinceMs < graceMs())
  }

  #coordinatorOf(volume: Volume): string | undefined {
    const { peers } = this.#deps
    if (volume.writer !== undefined && peers.isOnline(volume.writer.peerId)) return volume.writer.peerId
    return holdersOf(volume).find((one) => one.mayUse && one.holds.length > 0 && peers.isOnline(one.peerId))?.peerId
  }

  /** Members that could take a copy, the best first. */
  #candidates(volume: Volume, holders: readonly string[]): string[] {
    const { network, catalog, peers } = this.#deps
    const hasStore = (peerId: string) => volume.entries.some((one) => one.peerId === peerId && one.store !== undefined)
    const free = network.members
      .list()
      .map(({ peerId }) => peerId)
      .filter((peerId) => !hasStore(peerId) && peers.isOnline(peerId) && catalog.allows(peerId, 'hold', volume.key))
    return this.#ranked(volume, free, holders)
  }

  /**
   * Those that face the Internet come last. Otherwise one of each zone in turn, and within that by rendezvous hash. The writer and `holders` have
   * taken their zones' first turns.
   */
  #ranked({ key, writer }: Volume, peerIds: readonly string[], holders: readonly string[]): string[] {
    const { members, membership } = this.#deps.network
    const zoneOf = (peerId: string) => {
      const member = members.get(peerId)
      return member && membership.subjectOf(member).labels[ZONE_LABEL]
    }
    const turns = new Map<string | undefined, number>()
    const turnOf = (peerId: string) => {
      const turn = turns.get(zoneOf(peerId)) ?? 0
      turns.set(zoneOf(peerId), turn + 1)
      return turn
    }
    for (const peerId of [...holders, ...(writer ? [writer.peerId] : [])]) turnOf(peerId)
    return peerIds
      .map((peerId) => ({ peerId, hash: createHash('sha256').update(`${key} ${peerId}`).digest() }))
      .sort((a, b) => a.hash.compare(b.hash))
      .map(({ peerId }) => ({ peerId, turn: turnOf(peerId), isExposed: this.#deps.facesInternet(peerId) }))
      .sort((a, b) => Number(a.isExposed) - Number(b.isExposed) || a.turn - b.turn)
      .map(({ peerId }) => peerId)
  }
}

/** The nodes with a copy, or with one under way. The writer's own snapshots are not a copy. */
export function holdersOf({ entries, writer }: Volume): Holder[] {
  return entries.filter((one) => one.store !== undefined && one !== writer)
}

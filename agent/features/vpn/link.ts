/**
 * The paths to one peer, and which of them is best. A path counts only while it answers probes. This file decides when to probe, and opens
 * no sockets. Times are on the monotonic clock.
 *
 * Known gap: whoever is on a path can pass its probes and drop its traffic, and the path then looks healthy.
 */
import { sameBytes } from '../../../protocols/membership/statement.ts'
import { VPN_PORT } from '../../../protocols/vpn/addresses.ts'
import { decodeProbe, encodeProbe, isToRecord, newNonce, type ProbeKey } from '../../../protocols/vpn/probe.ts'
import type { DeviceBody } from '../../../protocols/vpn/records.ts'
import { backoffMs } from '../../base/loop.ts'
import { isUndialable } from '../../engine/mesh/addresses.ts'
import { type Place, placeText } from '../../system/helpers/vpn/wanted.ts'
import type { Circuit } from './settings.ts'

/** Best first. */
export const PATH_KINDS = ['direct', 'punched', 'carried', 'mesh'] as const
/** Between probes of the path in use: with traffic or a missing answer, and without. Routers forget a flow after 30 s. */
const PROBE_MS = { busy: 500, idle: 10_000 }
/** A path is dead after this many probes without an answer. A count, so that a pause of this process kills none. */
const MISSES_MAX = 5
/** After this many, the other paths are checked, so that one is ready. */
const MISSES_SUSPECT = 2
/** A dead path is tried twice as rarely each time, up to these: with traffic, without, and if it would be no better. */
const RETRY_MS = { first: 250, busy: 3_000, idle: 20_000, needless: 60_000 }
/** How long traffic keeps a link busy, and how long it keeps it awake. */
const BUSY_MS = 10_000
const AWAKE_MS = 120_000
/** Of each origin other than the peer's record. */
const EXTRA_PATHS_MAX = 3

type PathKind = (typeof PATH_KINDS)[number]

export type Path = {
  kind: PathKind
  /** `learned` means that a probe came from there. */
  origin: 'record' | 'learned' | 'circuit' | 'mesh'
  /** WireGuard's endpoint for it. */
  readonly place: Place
  circuit?: Circuit
  /** Undefined while it is dead. */
  aliveSinceMs: number | undefined
  rttMs: number | undefined
  misses: number
  askedMs: number
  nonce: Uint8Array | undefined
}

export type LinkInit = {
  keys: { sending: ProbeKey; receiving: ProbeKey }
  send: (bytes: Uint8Array, path: Path) => void
  /** A path has come alive or died. */
  onChange: () => void
  now: () => number
}

export class Link {
  /** Its paths are kept open without traffic. */
  isWarm = false
  /** Where WireGuard sends at present. */
  endpoint: Place | undefined
  readonly #init: LinkInit
  readonly #paths = new Map<string, Path>()
  /** The last that the peer has named. It names none just after a start. */
  #outside: DeviceBody['outside']
  #trafficMs = Number.NEGATIVE_INFINITY
  #calledMs = Number.NEGATIVE_INFINITY
  #awakeSinceMs: number | undefined

  constructor(init: LinkInit) {
    this.#init = init
  }

  get paths(): Path[] {
    return [...this.#paths.values()]
  }

  /** Among equals, the one in use stays. */
  get best(): Path | undefined {
    const isInUse = ({ place }: Path) => this.endpoint !== undefined && placeText(place) === placeText(this.endpoint)
    return this.paths
      .filter(isAlive)
      .sort((a, b) => rankOf(a) - rankOf(b) || +isInUse(b) - +isInUse(a) || (a.rttMs ?? 0) - (b.rttMs ?? 0))[0]
  }

  get isBusy(): boolean {
    return this.#init.now() - this.#trafficMs < BUSY_MS
  }

  /** Undefined while the link sleeps. */
  get awakeMs(): number | undefined {
    return this.#awakeSinceMs === undefined ? undefined : this.#init.now() - this.#awakeSinceMs
  }

  /** Whether the best path has stopped answering, or there is none. */
  get isInDoubt(): boolean {
    return (this.best?.misses ?? MISSES_SUSPECT) >= MISSES_SUSPECT
  }

  sawTraffic(): void {
    if (!this.isBusy) this.retryNow()
    this.#trafficMs = this.#init.now()
  }

  /** Somebody needs the link, although it has no traffic. */
  wake(): void {
    this.#calledMs = this.#init.now()
  }

  retryNow(): void {
    for (const path of this.#paths.values()) if (!isAlive(path)) Object.assign(path, { misses: 0, askedMs: -Infinity })
  }

  /** Replaces the places from the peer's record. One that still works stays, if there is room. */
  offer({ addresses, outside = this.#outside }: Pick<DeviceBody, 'addresses' | 'outside'>): void {
    this.#outside = outside
    const places = [
      ...addresses.map((address) => ({ place: { address, port: VPN_PORT }, kind: 'direct' as const })),
      ...(outside?.port === undefined ? [] : [{ place: outside as Place, kind: 'punched' as const }]),
    ].filter(({ place }) => !isUndialable(place.address))
    const offered = new Set(places.map(({ place }) => placeText(place)))
    for (const [text, path] of this.#paths) {
      if (path.origin !== 'record' || offered.has(text)) continue
      if (isAlive(path) && this.#makeRoom('learned')) path.origin = 'learned'
      else this.remove(path)
    }
    for (const { place, kind } of places.toReversed()) this.add(place, { kind, origin: 'record' })
  }

  /** Undefined if there is no room, since only a dead path makes way for another. */
  add(place: Place, fields: Pick<Path, 'kind' | 'origin' | 'circuit'>): Path | undefined {
    const known = this.#paths.get(placeText(place))
    if (known !== undefined && fields.origin === 'learned') return known
    if (fields.origin !== 'record' && fields.origin !== known?.origin && !this.#makeRoom(fields.origin))
      return undefined
    if (known !== undefined) return Object.assign(known, fields)
    const fresh = { aliveSinceMs: undefined, rttMs: undefined, misses: 0, askedMs: -Infinity, nonce: undefined }
    const path = { ...fields, ...fresh, place }
    this.#paths.set(placeText(place), path)
    return path
  }

  remove(path: Path): void {
    this.#paths.delete(placeText(path.place))
    this.markDead(path)
  }

  markDead(path: Path): void {
    if (!isAlive(path)) return
    Object.assign(path, { aliveSinceMs: undefined, misses: 0 })
    this.#init.onChange()
  }

  /** Sends the probes that are due. */
  tick(): void {
    const nowMs = this.#init.now()
    if (!this.#isAwake) {
      for (const path of this.#paths.values()) this.markDead(path)
      this.#awakeSinceMs = undefined
      return
    }
    if (this.#awakeSinceMs === undefined) this.retryNow()
    this.#awakeSinceMs ??= nowMs
    const { best, isInDoubt } = this
    for (const path of this.paths) {
      if (nowMs - path.askedMs < this.#pauseMs(path, best, isInDoubt)) continue
      if (path.misses >= MISSES_MAX) this.markDead(path)
      this.probe(path)
    }
  }

  /** An unanswered nonce is repeated, so that a late answer counts. */
  probe(path: Path): void {
    const isRecords = path.origin === 'record'
    // Its origin may have changed since.
    if (path.nonce === undefined || isToRecord({ nonce: path.nonce }) !== isRecords)
      path.nonce = newNonce({ isToRecord: isRecords })
    path.askedMs = this.#init.now()
    path.misses++
    const type = this.#isWanted ? 'call' : 'ping'
    this.#init.send(encodeProbe(this.#init.keys.sending, { type, nonce: path.nonce }), path)
  }

  /** Takes a datagram that claims to be a probe of this peer. */
  receive(bytes: Uint8Array, from: Place): void {
    const { keys, send, now, onChange } = this.#init
    const probe = decodeProbe(keys.receiving, bytes)
    if (probe === undefined) return
    if (probe.type === 'pong') {
      const path = this.#paths.get(placeText(from))
      if (path?.nonce === undefined || !sameBytes(path.nonce, probe.nonce)) return
      const wasDead = !isAlive(path)
      Object.assign(path, { nonce: undefined, misses: 0, rttMs: now() - path.askedMs })
      path.aliveSinceMs ??= now()
      if (wasDead) onChange()
      return
    }
    if (probe.type === 'call') this.wake()
    const path = isToRecord(probe)
      ? this.add(from, { kind: 'punched', origin: 'learned' })
      : this.#paths.get(placeText(from))
    // A relay can pass probes on from any place, and anyone can replay one. So a path that both ends have only learned leads through a third party.
    if (path === undefined || (path.origin === 'learned' && !isToRecord(probe))) return
    send(encodeProbe(keys.sending, { type: 'pong', nonce: probe.nonce }), path)
    // The peer has just opened the way.
    if (this.#isAwake && !isAlive(path) && now() - path.askedMs >= RETRY_MS.first) this.probe(path)
  }

  #makeRoom(origin: Path['origin']): boolean {
    const alike = this.paths.filter((one) => one.origin === origin)
    if (alike.length < EXTRA_PATHS_MAX) return true
    const dead = alike.find((one) => !isAlive(one))
    if (dead !== undefined) this.remove(dead)
    return dead !== undefined
  }

  get #isAwake(): boolean {
    return this.#isWanted || this.#init.now() - this.#calledMs < AWAKE_MS
  }

  get #isWanted(): boolean {
    return this.isWarm || this.#init.now() - this.#trafficMs < AWAKE_MS
  }

  #pauseMs(path: Path, best: Path | undefined, isInDoubt: boolean): number {
    if (isAlive(path))
      return path.misses > 0 || isInDoubt || (path === best && this.isBusy) ? PROBE_MS.busy : PROBE_MS.idle
    const isNeedless = best !== undefined && !isInDoubt && rankOf(path) >= rankOf(best)
    const longestMs = isNeedless ? RETRY_MS.needless : this.isBusy ? RETRY_MS.busy : RETRY_MS.idle
    return backoffMs({ firstMs: RETRY_MS.first / 2, longestMs }, path.misses + 1)
  }
}

export function isAlive(path: Path): boolean {
  return path.aliveSinceMs !== undefined
}

/** Whether the path has no relay on it. */
export function isUnrelayed({ kind }: Path): boolean {
  return kind === 'direct' || kind === 'punched'
}

/** Of two circuits, the shorter is better. */
function rankOf({ kind, circuit }: Path): number {
  return PATH_KINDS.indexOf(kind) + (circuit?.route.length ?? 0) / 10
}

/**
 * This node's service offers in one network. They are stored durably, health-checked (health.ts) and announced in leased `service` records, which
 * say on disposal that the node is away.
 *
 * Offers from the configuration are not stored and last only while it lists them. An offer added by hand takes precedence. Those of
 * containers and of the agent itself are not stored either, and cannot be changed by hand.
 */

import {
  makeServiceBody,
  OFFERS_PER_NODE_MAX,
  SERVICE_KIND,
  type ServiceBody,
  type ServiceOffer,
} from '../../../../protocols/service/service.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { Listeners } from '../../../base/listeners.ts'
import type { Log } from '../../../base/log.ts'
import { Loop } from '../../../base/loop.ts'
import { pinnedHost } from '../../../base/loopback-names.ts'
import type { Records } from '../../../engine/catalog/records.ts'
import { type Database, durably, migrate } from '../../../engine/state/database.ts'
import { type InstanceState, isUsable, type Proto } from '../services.ts'
import { type Check, checkIn, checkText, HealthCheck } from './health.ts'
import { HttpDetection } from './http-detection.ts'
import type { Place } from './own-ports.ts'

/** The lease bounds how long peers keep using a dead node's offer. */
const LEASE_MS_MIN = 15_000
/** Members can invent instances. */
const LEASE_MS_MAX = 60 * 60_000
/** Keeps a whole network below five renewals per second. */
const LEASE_MS_PER_INSTANCE = 600
/** Two renewals may be lost. */
const RENEWALS_PER_LEASE = 3

const STEPS = ['CREATE TABLE service_offers (name TEXT PRIMARY KEY, offer TEXT NOT NULL) STRICT;']

/** The settings of an offer. */
export type Offering = {
  readonly name: string
  readonly host: string
  readonly port: number
  readonly proto: Proto
  /** The user named no protocol, so `proto` applies only until the application shows whether it speaks HTTP. */
  readonly detectsHttp?: boolean
  readonly check: Check
  readonly labels: Readonly<Record<string, string>>
  readonly weight: number
  /** Whether to identify the caller to the application with the PROXY protocol. */
  readonly proxyProtocol: boolean
  /** Set if containers serve it: where they listen. `port` is then only the number that clients use. */
  readonly instancePorts?: readonly Place[]
  /** Set if the agent itself serves it: the command that ends the offer. */
  readonly endedBy?: string
}

/** A service of this node's containers. Without ports it is draining. */
export type InstanceOffering = { name: string; port: number; proto: 'tcp' | 'udp'; ports: readonly Place[] }

export type Offer = Offering & {
  readonly isDeclared: boolean
  readonly isDraining: boolean
  readonly sinceMs: number
  readonly state: InstanceState
  /** The reason for being unhealthy. */
  readonly why: string | undefined
}

export type OffersOptions = {
  db: Database
  records: Pick<Records, 'put' | 'remove' | 'publisher' | 'now'>
  /** Instances known in the network. */
  instanceCount: () => number
  /** Why no service may lead to an address, if so: see own-ports.ts. */
  refusalOf: (place: Place) => string | undefined
  log: Log
}

type Settings = { offering: Offering; isDeclared: boolean; isDraining: boolean; sinceMs: number; detected?: Proto }
type Entry = Settings & { health: HealthCheck; detection: HttpDetection | undefined }

export class Offers implements Disposable {
  readonly #options: OffersOptions
  readonly #offers = new Map<string, Entry>()
  readonly #listeners = new Listeners()
  readonly #renewing = new Loop(() => this.#renew())
  /** It changes only at a renewal, or a new offer's could end before the next. */
  #leaseMs = LEASE_MS_MIN

  constructor(options: OffersOptions) {
    this.#options = options
    migrate(options.db, 'services', STEPS)
    for (const stored of this.#stored()) this.#watch(stored)
    this.#renew()
  }

  /** Tells peers to go elsewhere at once, or else to wait for this agent to come back. */
  [Symbol.dispose](): void {
    this.#renewing[Symbol.dispose]()
    for (const [name, entry] of this.#offers) {
      entry.health[Symbol.dispose]()
      const offer = viewOf(entry)
      if (isUsable(offer)) this.#announce(name, { state: 'draining', away: true })
      // One that is unhealthy expires instead, or peers would take it for removed, and its outage for over.
      else if (offer.state !== 'ill') this.#withdraw(name)
    }
    this.#offers.clear()
  }

  /** For a node that leaves the network. Returns the number of offers. */
  withdrawAll(): number {
    const names = [...this.#offers.keys()]
    for (const name of names) this.#end(name)
    return names.length
  }

  list(): Offer[] {
    return [...this.#offers.values()].map(viewOf)
  }

  get(name: string): Offer | undefined {
    const entry = this.#offers.get(name)
    return entry && viewOf(entry)
  }

  /** Calls the listener when an offer is added, removed or changed. Returns a function that unsubscribes. */
  onChange(listener: () => void): () => void {
    return this.#listeners.add(listener)
  }

  /** Adds an offer, replacing any with the same name. @throws {AgentError} `limit` */
  add(offering: Offering): Offer {
    this.#expectRoom(offering.name)
    this.#expectChangeable(offering.name)
    const entry = { offering, isDeclared: false, isDraining: false, sinceMs: this.#options.records.now() }
    this.#store(entry)
    return this.#begin(entry)
  }

  /** Stops or resumes accepting new streams. @throws {AgentError} `not-found` */
  drain(name: string, isDraining: boolean): Offer {
    this.#expectChangeable(name)
    const entry = this.#expect(name)
    const next = { ...entry, isDraining }
    this.#offers.set(name, next)
    if (!next.isDeclared) this.#store(next)
    this.#changed(name)
    return viewOf(next)
  }

  /** @throws {AgentError} `not-found`; `usage` for an offer from the configuration */
  remove(name: string): Offer {
    this.#expectChangeable(name)
    const entry = this.#expect(name)
    if (entry.isDeclared) {
      throw new AgentError('usage', `${name} is offered by the configuration`, {
        next: 'Remove it there, then reload the configuration (SIGHUP).',
      })
    }
    durably(this.#options.db, () => this.#options.db.prepare('DELETE FROM service_offers WHERE name = ?').run(name))
    this.#end(name)
    return viewOf(entry)
  }

  /** Replaces the offers that come from the configuration. */
  declare(offerings: readonly Offering[]): void {
    const names = new Set(offerings.map(({ name }) => name))
    for (const [name, { isDeclared }] of this.#offers) if (isDeclared && !names.has(name)) this.#end(name)
    for (const offering of offerings) {
      const before = this.#offers.get(offering.name)
      const isSame = before !== undefined && JSON.stringify(before.offering) === JSON.stringify(offering)
      if (isSame || before?.isDeclared === false) continue
      this.#expectRoom(offering.name)
      this.#begin({ offering, isDeclared: true, isDraining: false, sinceMs: this.#options.records.now() })
    }
  }

  /** Replaces the offers of this node's containers. One whose name is in use, or for which there is no room, is left out. */
  offerInstances(offerings: readonly InstanceOffering[]): void {
    const names = new Set(offerings.map(({ name }) => name))
    for (const [name, { offering }] of this.#offers) if (offering.instancePorts && !names.has(name)) this.#end(name)
    for (const { name, port, proto, ports } of offerings) {
      const before = this.#offers.get(name)
      if (before ? !before.offering.instancePorts : this.#offers.size >= OFFERS_PER_NODE_MAX) continue
      const isSame = before?.offering.port === port && before.offering.proto === proto
      if (isSame && JSON.stringify(before.offering.instancePorts) === JSON.stringify(ports)) continue
      const detected = isSame ? before.detected : undefined
      const isChecked = proto === 'tcp' && ports.length > 0
      const offering: Offering = {
        name,
        host: '127.0.0.1',
        port,
        proto,
        instancePorts: ports,
        labels: {},
        weight: 1,
        proxyProtocol: false,
        check: { kind: isChecked ? 'tcp' : 'none' },
        detectsHttp: isChecked && detected === undefined,
      }
      const sinceMs = isSame ? before.sinceMs : this.#options.records.now()
      this.#begin({
        offering,
        isDeclared: false,
        isDraining: ports.length === 0,
        sinceMs,
        ...(detected && { detected }),
      })
    }
  }

  /** Offers an HTTP port of the agent itself, until disposed. @throws {AgentError} `taken`, `limit` */
  offerBuiltIn(name: string, port: number, endedBy: string): Disposable {
    if (this.#offers.has(name))
      throw new AgentError('taken', `this node already offers a service called ${name}`, {
        next: `Remove it with \`agent service rm ${name}\`.`,
      })
    this.#expectRoom(name)
    const plain = { host: '127.0.0.1', labels: {}, weight: 1, proxyProtocol: false }
    const offering: Offering = { ...plain, name, port, proto: 'http', check: { kind: 'tcp' }, endedBy }
    this.#begin({ offering, isDeclared: false, isDraining: false, sinceMs: this.#options.records.now() })
    return { [Symbol.dispose]: () => this.#offers.has(name) && this.#end(name) }
  }

  /** Reports a failed connection to the application. */
  suspect(name: string): void {
    this.#offers.get(name)?.health.suspect()
  }

  /** Checks the application now. Resolves with the reason if it fails. */
  async probe(name: string): Promise<string | undefined> {
    return await this.#offers.get(name)?.health.probe()
  }

  /** Like probe(), but also waits for the protocol to be detected. */
  async examine(name: string): Promise<string | undefined> {
    const entry = this.#expect(name)
    if (entry.offering.check.kind === 'none') return undefined
    const why = await entry.health.probe()
    await entry.detection?.settled
    return why
  }

  #detected(offering: Offering, proto: Proto): void {
    const entry = this.#offers.get(offering.name)
    if (entry?.offering !== offering) return
    entry.detected = proto
    this.#changed(offering.name)
    try {
      if (!entry.isDeclared && !offering.instancePorts) this.#store(entry)
    } catch (error) {
      this.#options.log.warn({ service: offering.name, reason: reasonOf(error) }, 'service.store_failed')
    }
  }

  #begin(entry: Settings): Offer {
    const { name } = entry.offering
    this.#offers.get(name)?.health[Symbol.dispose]()
    const watched = this.#watch(entry)
    this.#changed(name)
    return viewOf(watched)
  }

  #watch(entry: Settings): Entry {
    const offering = { ...entry.offering, host: pinnedHost(entry.offering.host) }
    const { name, check, detectsHttp, proxyProtocol } = offering
    const { host, port } = placeOf(offering)
    const onChange = (state: string, why: string | undefined) => {
      this.#options.log.info({ service: name, state, ...(why !== undefined && { why }) }, 'service.health_changed')
      this.#changed(name)
    }
    const detection = detectsHttp ? new HttpDetection((proto) => this.#detected(offering, proto)) : undefined
    const onPass = (reached: Place) => detection?.passed(reached)
    const refusalOf = offering.endedBy === undefined ? this.#options.refusalOf : undefined
    const health = new HealthCheck({ host, port, check, proxyProtocol, refusalOf, onChange, onPass })
    const watched = { ...entry, offering, detection, health }
    this.#offers.set(name, watched)
    return watched
  }

  #end(name: string): void {
    this.#offers.get(name)?.health[Symbol.dispose]()
    this.#offers.delete(name)
    this.#withdraw(name)
    this.#listeners.emit()
  }

  #changed(name: string): void {
    this.#announce(name)
    this.#listeners.emit()
  }

  #renew(): void {
    const wantedMs = this.#options.instanceCount() * LEASE_MS_PER_INSTANCE
    this.#leaseMs = Math.min(Math.max(LEASE_MS_MIN, wantedMs), LEASE_MS_MAX)
    for (const name of this.#offers.keys()) this.#announce(name)
    this.#renewing.wake(this.#leaseMs / RENEWALS_PER_LEASE)
  }

  #announce(name: string, farewell?: Pick<ServiceBody, 'state' | 'away'>): void {
    const entry = this.#offers.get(name)
    if (entry === undefined) return
    const { records, log } = this.#options
    const body = { ...makeServiceBody(offerOf(entry, records.publisher), viewOf(entry).state), ...farewell }
    try {
      records.put({ kind: SERVICE_KIND, name, body, leaseMs: this.#leaseMs })
    } catch (error) {
      log.warn({ service: name, reason: reasonOf(error) }, 'service.announce_failed')
    }
  }

  #withdraw(name: string): void {
    try {
      this.#options.records.remove(SERVICE_KIND, name)
    } catch (error) {
      this.#options.log.debug({ service: name, reason: reasonOf(error) }, 'service.withdraw_failed')
    }
  }

  #expectRoom(name: string): void {
    if (this.#offers.has(name) || this.#offers.size < OFFERS_PER_NODE_MAX) return
    throw new AgentError('limit', `this node already offers ${this.#offers.size} services in this network`, {
      next: 'Remove one with `agent service rm`.',
    })
  }

  #expectChangeable(name: string): void {
    const { instancePorts, endedBy } = this.#offers.get(name)?.offering ?? {}
    if (endedBy !== undefined)
      throw new AgentError('taken', `${name} is offered by the agent itself`, {
        next: `To end that, run \`${endedBy}\`.`,
      })
    if (instancePorts === undefined) return
    throw new AgentError('taken', `${name} is offered by a container on this machine`, {
      next: '`agent ps` shows which; `agent stop NAME` stops it.',
    })
  }

  #expect(name: string): Entry {
    const entry = this.#offers.get(name)
    if (entry !== undefined) return entry
    throw new AgentError('not-found', `this node offers no service ${JSON.stringify(name)}`, {
      next: '`agent service ls` shows what it offers.',
    })
  }

  #store({ offering, detected, isDraining, sinceMs }: Settings): void {
    const { db } = this.#options
    const known = detected && { proto: detected, detectsHttp: false }
    const row = JSON.stringify({ ...offering, ...known, check: checkText(offering.check), isDraining, sinceMs })
    durably(db, () =>
      db.prepare('INSERT OR REPLACE INTO service_offers (name, offer) VALUES (?, ?)').run(offering.name, row),
    )
  }

  #stored(): Settings[] {
    const rows = this.#options.db.prepare('SELECT offer FROM service_offers').all() as { offer: string }[]
    return rows.map(({ offer }) => {
      const { check, isDraining, sinceMs, ...rest } = JSON.parse(offer) as Omit<Offering, 'check'> & StoredFields
      return {
        offering: { ...rest, check: checkIn(check) ?? { kind: 'none' } },
        isDeclared: false,
        isDraining,
        sinceMs,
      }
    })
  }
}

/** Where the next connection goes. Replicas on one node share the connections at random. */
export function placeOf({ host, port, instancePorts = [] }: Offering): { host: string; port: number } {
  return instancePorts[Math.floor(Math.random() * instancePorts.length)] ?? { host, port }
}

type StoredFields = { check: string; isDraining: boolean; sinceMs: number }

function offerOf({ offering, detected, sinceMs }: Entry, node: Uint8Array): ServiceOffer {
  const { name: service, proto, port, weight, labels } = offering
  return { node, service, proto: detected ?? proto, port, weight, labels: { ...labels }, since: sinceMs }
}

function viewOf({ offering, health, detected, isDeclared, isDraining, sinceMs }: Entry): Offer {
  const state = isDraining ? 'draining' : health.health
  return { ...offering, proto: detected ?? offering.proto, isDeclared, isDraining, sinceMs, state, why: health.why }
}

/**
 * Members of a network whose streams are in memory: each takes tunnels for its offers, and dials those of the others. What they may do is decided
 * by a policy, as ever.
 */

import type { Stream } from '@libp2p/interface'
import pino from 'pino'
import { onTestFinished } from 'vitest'
import type { AgentError } from '../../../../agent/base/error.ts'
import type { AuditFields } from '../../../../agent/engine/credentials/audit/audit-events.ts'
import type { Offer } from '../../../../agent/features/services/offers/offers.ts'
import { ownPortReason } from '../../../../agent/features/services/offers/own-ports.ts'
import type { Instance } from '../../../../agent/features/services/services.ts'
import { Acceptor } from '../../../../agent/features/services/tunnels/acceptor.ts'
import { Flows } from '../../../../agent/features/services/tunnels/flows.ts'
import { ServiceDialer } from '../../../../agent/features/services/tunnels/service-dialer.ts'
import { decide, type Grant } from '../../../../protocols/membership/policy.ts'
import { streamPair } from '../../../support/stream-pair.ts'
import { instanceOf } from './instance.ts'

const log = pino({ level: 'silent' })
const ALL_ALLOWED: Grant[] = [{ from: '*', to: '*', allow: ['service:connect *'] }]
type Handler = (stream: Stream, peerId: string) => Promise<void> | void

export class FakeMesh {
  /** Why its nodes are no longer members. */
  lapse: AgentError | undefined
  readonly #handlers = new Map<string, Handler>()
  readonly #listeners = new Set<() => void>()
  /** Peers that take streams and never answer. */
  readonly silent = new Set<string>()
  grants = ALL_ALLOWED
  /** Members that accept every tunnel. */
  readonly lawless = new Set<string>()
  /** Ports that are every member's agent's own. */
  ownPorts: number[] = []
  /** Streams that were opened, by who was asked. */
  readonly opened: string[] = []

  /** Somebody's policy or certificate changed. */
  change(grants: Grant[]): void {
    this.grants = grants
    for (const listener of this.#listeners) listener()
  }

  /** A member of this name, which is its peer id, too. */
  async member(name: string, offers: Record<string, Partial<Offer>> = {}, awayMs = 0) {
    const audit: AuditFields[] = []
    const flows = new Flows({ append: (fields) => void audit.push(fields) }, log)
    const suspected: string[] = []
    const changed = new Set<() => void>()
    const subject = (who: string) => ({ name: who, labels: {} })
    const membership = {
      name: 'home',
      self: subject(name),
      decide: (...asked: [never, never, string]) =>
        decide({ grants: this.lawless.has(name) ? ALL_ALLOWED : this.grants }, ...asked),
      onChange: (listener: () => void) => listening(this.#listeners, listener),
    }
    const acceptor = await Acceptor.start({
      self: name,
      nameOf: (_, member) => member.name,
      scope: {
        handle: async (_protocol, handler) => void this.#handlers.set(name, handler),
        unhandle: async () => void this.#handlers.delete(name),
      },
      membership,
      memberOf: (peerId) => (peerId === 'stranger' ? undefined : (subject(peerId) as never)),
      onProven: () => () => undefined,
      linkOf: () => ({ path: 'direct', address: { host: '192.0.2.7', port: 1 } }),
      offers: {
        get: (service) => (offers[service] === undefined ? undefined : offerOf(service, offers[service])),
        probe: async (service) => offers[service]?.why,
        suspect: (service) => void suspected.push(service),
        onChange: (listener) => listening(changed, listener),
      },
      refusalOf: (place) => (this.ownPorts.includes(place.port) ? ownPortReason(place) : undefined),
      flows,
      audit: { append: (fields) => void audit.push(fields) },
      log,
    })
    const instances: Instance[] = []
    const away: Instance[] = []
    const watchers = new Set<() => void>()
    const mayUse = ({ peerId, service }: Instance) =>
      decide({ grants: this.grants }, subject(name), subject(peerId), `service:connect ${service}`).allowed
    const openStream = async (peerId: string): Promise<Stream> => this.#open(peerId, name)
    const rest = {
      ownName: () => 'me',
      lapse: () => this.lapse,
      zone: () => undefined,
      openStream,
      acceptor,
      mayUse,
      mayOffer: () => true,
    }
    const routed = () => ({ ...source(instances, away, watchers), ...rest })
    const dialer = new ServiceDialer({
      self: name,
      network: (network) => (network === 'home' ? routed() : undefined),
      pathOf: () => 'direct',
      flows,
      patienceMs: 50,
      awayMs,
    })
    const stop = async () => {
      dialer[Symbol.dispose]()
      await acceptor[Symbol.asyncDispose]()
      flows[Symbol.dispose]()
    }
    onTestFinished(stop)
    /** A record has arrived. */
    const hear = () => {
      for (const watcher of watchers) watcher()
    }
    return { acceptor, dialer, flows, audit, suspected, instances, away, hear, offers, stop, changed }
  }

  async #open(peerId: string, from: string): Promise<Stream> {
    this.opened.push(peerId)
    const [near, far] = streamPair()
    if (this.silent.has(peerId)) return near
    const handler = this.#handlers.get(peerId)
    if (handler === undefined) throw new Error(`${peerId} cannot be reached`)
    void (async () => {
      try {
        await handler(far, from)
      } catch (error) {
        far.abort(error as Error)
      }
    })()
    return near
  }
}

function source(instances: Instance[], away: Instance[], watchers: Set<() => void>) {
  return {
    name: 'home',
    instances: {
      services: () => [...new Set(instances.map(({ service }) => service))],
      of: (service: string) => instances.filter((one) => one.service === service),
      away: () => away,
      watch: (_service: string, listener: () => void) => ({ [Symbol.dispose]: listening(watchers, listener) }),
      onChange: () => () => undefined,
    },
  }
}

function listening(all: Set<() => void>, listener: () => void): () => void {
  all.add(listener)
  return () => void all.delete(listener)
}

function offerOf(name: string, more: Partial<Offer> = {}): Offer {
  return {
    ...instanceOf(),
    name,
    host: '127.0.0.1',
    port: 1,
    proto: 'tcp',
    check: { kind: 'none' },
    proxyProtocol: false,
    isDeclared: false,
    isDraining: false,
    sinceMs: 0,
    state: 'healthy',
    why: undefined,
    ...more,
  }
}

/**
 * Gives service names loopback addresses. The address range is claimed on the first lookup, so an agent that gets none claims nothing. Failing to
 * claim a range is a warning, not a fatal error.
 */

import { AgentError } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import type { Database } from '../../../engine/state/database.ts'
import { bindLowPort, type LowPort } from '../../../system/helpers/low-ports.ts'
import type { Warning } from '../../../tools/api/schemas.ts'
import { LOW_PORTS_SOCKET } from '../../../tools/config/paths.ts'
import type { Router } from '../router.ts'
import { ClaimedRange, isClaimed, reverseZone, showRange } from './address-range.ts'
import type { NamesConfig } from './keys.ts'
import { NameAddresses } from './name-addresses.ts'
import { type Held, type Listed, NameListeners } from './name-listeners.ts'
import type { NameList } from './schemas.ts'

/** Hosts that mean that the application is reachable at 127.0.0.1. One on ::1 or :: may not be, and another user could listen there. */
const OWN_HOSTS = ['127.0.0.1', '0.0.0.0']

type Init = {
  db: Database
  router: Pick<Router, 'dialable' | 'dialer' | 'forwarded' | 'get'>
  config: Pick<NamesConfig, 'addresses'>
  webHosts: () => readonly string[]
  /** This node's peer id. */
  self: string
  log: Log
}
type Running = { range: ClaimedRange; addresses: NameAddresses; listeners: NameListeners }

export class LoopbackNames implements AsyncDisposable {
  readonly #init: Init
  #starting: Promise<Running> | undefined
  #running: Running | undefined
  /** Why no range could be claimed. */
  #fault: AgentError | undefined
  #isOver = false

  constructor(init: Init) {
    this.#init = init
  }

  /** Restores the names that were in use when the agent stopped. */
  async resume(): Promise<void> {
    if (isClaimed(this.#init.db) || this.#init.config.addresses !== undefined) await this.#start()
  }

  /** Returns a name's address and starts listening on it. Undefined if no member offers it. */
  async hold(name: string): Promise<Held | undefined> {
    const running = await this.#start()
    return running === undefined
      ? { fault: this.#fault?.message ?? 'the agent is stopping' }
      : await running.listeners.hold(name)
  }

  /** The address and port that discovery lists for a name. */
  async holdListed(name: string): Promise<Listed | undefined> {
    return await (await this.#start())?.listeners.holdListed(name)
  }

  nameAt(address: string): string | undefined {
    return this.#running?.addresses.nameAt(address)
  }

  /** Whether this is a name's address, or the one by which the range is claimed. */
  hasAddress(address: string): boolean {
    return this.nameAt(address) !== undefined || this.#running?.range.claimAddress === address
  }

  get reverseZone(): string | undefined {
    return this.#running && reverseZone(this.#running.range.range)
  }

  list(): NameList {
    const running = this.#running
    return {
      range: running === undefined ? null : showRange(running.range.range),
      names: running?.listeners.list() ?? [],
    }
  }

  warnings(): Warning[] {
    const faults = this.#running?.listeners.faults() ?? []
    return [
      ...rangeWarnings(this.#fault),
      ...faults.map(({ code, reason }) => ({ code: `names.port-${code}`, message: reason, next: NEXT[code] })),
    ]
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#isOver = true
    const running = await this.#starting?.catch(() => undefined)
    await running?.listeners[Symbol.asyncDispose]()
    await running?.range[Symbol.asyncDispose]()
  }

  /** Undefined if no range can be claimed: see warnings(). The next call tries again. */
  async #start(): Promise<Running | undefined> {
    if (this.#isOver) return undefined
    this.#starting ??= this.#claim()
    try {
      this.#running = await this.#starting
      this.#fault = undefined
      return this.#running
    } catch (error) {
      if (!(error instanceof AgentError)) throw error
      this.#starting = undefined
      this.#fault = error
      return undefined
    }
  }

  async #claim(): Promise<Running> {
    const { db, router, config, self, log } = this.#init
    const range = await ClaimedRange.claim(db, self, config.addresses)
    const addresses = new NameAddresses(db, range.range)
    const ownHost = (network: string, service: string, port: number) => {
      const offer = router.get(network)?.offers.get(service)
      if (offer === undefined || offer.port !== port || offer.proxyProtocol || offer.instancePorts) return undefined
      return OWN_HOSTS.includes(offer.host) ? '127.0.0.1' : undefined
    }
    const { dialable: services, dialer } = router
    const lowPort = (wanted: LowPort) => bindLowPort(LOW_PORTS_SOCKET, wanted)
    return {
      range,
      addresses,
      listeners: NameListeners.start({
        self,
        addresses,
        services,
        dialer,
        ownHost,
        forwarded: this.#init.router.forwarded,
        webHosts: this.#init.webHosts,
        bindLowPort: lowPort,
        log,
      }),
    }
  }
}

const NEXT = {
  used: 'Bind that program to a single address such as 127.0.0.1, or reach the service through the proxy or `agent forward`.',
  privileged:
    'Give the service a port above 1023, run `sudo agent install --dns`, or use the proxy or `agent forward`.',
  moved: 'Reach the service through the proxy or `agent forward`, and ask its owner to use a fixed port.',
  failed: 'Reach the service through the proxy or `agent forward`.',
} as const

/** Names of services have no addresses. */
export function rangeWarnings(fault: { message: string; next?: string | undefined } | undefined): Warning[] {
  return fault === undefined ? [] : [{ code: 'names.no-range', message: fault.message, next: fault.next ?? '' }]
}

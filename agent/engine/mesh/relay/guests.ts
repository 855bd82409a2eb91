/**
 * Lets a joining node reach an undialable inviter through another member. The token contains a pass (protocols/membership/pass.ts). A relay admits its
 * bearer as a guest for one minute, solely to relay it to the pass's signer. The guest then presents its token over an end-to-end encrypted connection.
 *
 * As a relay, this node admits guests only for members that may invite, are connected to it, and may use it as a relay.
 */

import { setTimeout as delay } from 'node:timers/promises'
import type { Stream } from '@libp2p/interface'
import { type Multiaddr, multiaddr } from '@multiformats/multiaddr'
import { hexOf } from '../../../../protocols/hex.ts'
import { decodePass, type Pass } from '../../../../protocols/membership/pass.ts'
import { sameBytes } from '../../../../protocols/membership/statement.ts'
import { RELAY_GUEST_PROTOCOL } from '../../../../protocols/relay/exchange.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { every } from '../../../base/loop.ts'
import { peerIdOf } from '../../credentials/keys/peer-id.ts'
import { dialable, hostIn, rangeOf, withPeer } from '../addresses.ts'
import { GUEST_MS_MAX } from '../admission/admitted.ts'
import type { Gate, Guest } from '../admission/gate.ts'
import { refusalIn } from '../admission/refusals.ts'
import type { Host } from '../host.ts'
import { yielding } from '../limits/yielding.ts'
import { isRelayed, relayIn } from './relay-transport.ts'
import type { Relays } from './relays.ts'

/** Head start for a direct dial. */
const RELAY_AFTER_MS = 300
/** Per member: a token holder can generate any number of keys, and each would hold a connection for a minute. Beyond this, one is evicted. */
const GUESTS_MAX = 8
/** Per guest: one stream and one retry. */
const STREAMS_MAX = 2
/** Follows the relay's address in a multiaddr. */
const CIRCUIT = '/p2p-circuit'

export type GuestsOptions = {
  host: Pick<Host, 'dial' | 'handle' | 'unhandle'>
  gate: Pick<Gate, 'admitted' | 'guestsOf' | 'memberOf' | 'onProven' | 'passes' | 'refresh' | 'useDoor'>
  relays: Pick<Relays, 'admitsGuestOf' | 'carryGuest' | 'mayUse' | 'reachAsGuest'>
  log: Log
}

/** What a token says of its issuer. */
type Invited = { readonly addresses: readonly Multiaddr[]; readonly pass?: Uint8Array | undefined }

export class Guests implements AsyncDisposable {
  readonly #options: GuestsOptions
  readonly #unsubscribe: () => void
  /** Relayed streams are limited by themselves, because a repeated hello can end a connection's standing as a guest. */
  readonly #carried = new Set<Guest>()

  private constructor(options: GuestsOptions) {
    this.#options = options
    this.#unsubscribe = options.gate.onProven((peerId) => this.#makeRoomFor(peerId))
  }

  static async start(options: GuestsOptions): Promise<Guests> {
    const guests = new Guests(options)
    const { host, gate, relays } = options
    gate.useDoor({ admits: ({ network, issuer }) => relays.admitsGuestOf(hexOf(network), peerIdOf(issuer)) })
    await host.handle(RELAY_GUEST_PROTOCOL, (stream, peerId) => guests.#carry(stream, peerId), {
      maxInboundStreams: STREAMS_MAX,
    })
    return guests
  }

  /**
   * Connects to a token's issuer, directly or through the relays that the token names.
   *
   * @throws the error of the direct dial, or `not-allowed` with the issuer's reason
   */
  async reach({ addresses, pass }: Invited, issuer: string, signal: AbortSignal): Promise<void> {
    const over = new AbortController()
    const limited = AbortSignal.any([signal, over.signal])
    const ways = pass === undefined ? [] : addresses.filter(isRelayed)
    const direct = dialable(addresses, issuer).map((address) => withPeer(address, issuer))
    const dialled = this.#options.host.dial(direct, limited)
    const isDirect = dialled.then(
      () => true,
      () => false,
    )
    const carried = async () => {
      const isThere = await Promise.race([isDirect, delay(RELAY_AFTER_MS, false, { ref: false })])
      if (!isThere) await this.#reachThroughAny(ways, pass && decodePass(pass), issuer, limited)
    }
    try {
      await Promise.any([dialled, carried()])
    } catch (error) {
      const { errors } = error as AggregateError
      throw errors.find((one) => refusalIn(one) !== undefined) ?? errors[0]
    } finally {
      over.abort()
    }
  }

  /** Shows a pass to a peer, which lets this node in even if the two share no network. @throws any error of the dial or the hello */
  async visit(peerId: string, address: Multiaddr, pass: Pass, signal: AbortSignal): Promise<void> {
    const { gate, host } = this.#options
    gate.passes.set(peerId, pass)
    try {
      if (gate.admitted(peerId) === undefined) await host.dial(dialable([address], peerId), signal)
      if (gate.admitted(peerId)?.guest === undefined) await gate.refresh(peerId, signal)
    } finally {
      gate.passes.delete(peerId)
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#unsubscribe()
    await this.#options.host.unhandle(RELAY_GUEST_PROTOCOL)
  }

  #makeRoomFor(peerId: string): void {
    const { gate } = this.#options
    const pass = gate.admitted(peerId)?.guest
    if (pass === undefined) return
    const guests = gate.guestsOf(pass.issuer)
    const newcomer = guests.findLast((one) => one.peerId === peerId)
    if (newcomer === undefined || guests.length <= GUESTS_MAX) return
    const others = guests.filter((one) => one !== newcomer)
    yieldingTo(newcomer, others).cut('the guest had to make room for another')
    // A repeated hello makes guests of all the peer's connections at once.
    this.#makeRoomFor(peerId)
  }

  async #reachThroughAny(
    ways: Multiaddr[],
    pass: Pass | undefined,
    issuer: string,
    signal: AbortSignal,
  ): Promise<void> {
    let last: unknown = new AgentError('not-found', 'no relay can reach the inviting node')
    for (const way of ways) {
      if (pass === undefined) break
      try {
        return await this.#reachThrough(way, pass, issuer, signal)
      } catch (error) {
        signal.throwIfAborted()
        // The issuer's refusal is final.
        if (refusalIn(error) !== undefined) throw error
        this.#options.log.debug({ way: way.toString(), reason: reasonOf(error) }, 'guest.failed')
        last = error
      }
    }
    throw last
  }

  async #reachThrough(way: Multiaddr, pass: Pass, issuer: string, signal: AbortSignal): Promise<void> {
    const { relays } = this.#options
    const relay = relayIn(way)
    if (relay === undefined) throw new AgentError('usage', `${way.toString()} does not name a relay`)
    try {
      await this.visit(relay, way.decapsulate(CIRCUIT), pass, signal)
    } catch (cause) {
      // A relay's refusal must not look like the issuer's.
      throw new AgentError('failed', `cannot connect to the relay ${relay}: ${reasonOf(cause)}`, { cause })
    }
    await relays.reachAsGuest(relay, issuer, signal)
  }

  async #carry(stream: Stream, peerId: string): Promise<void> {
    const { gate, relays } = this.#options
    const pass = gate.admitted(peerId)?.guest
    // In the open network, the connection outlasts its pass.
    if (pass === undefined || pass.expires <= Date.now()) return stream.abort(new Error('the peer is not a guest'))
    const address = gate.guestsOf(pass.issuer).find((one) => one.peerId === peerId)?.address ?? multiaddr()
    const cut = (why: string) => {
      this.#carried.delete(guest)
      stream.abort(new Error(why))
    }
    const guest: Guest = { peerId, pass, address, sinceMs: Date.now(), cut }
    const isWaiting = (one: Guest) =>
      gate.memberOf(one.pass.network, one.peerId) === undefined || !relays.mayUse(hexOf(one.pass.network), one.peerId)
    const others = [...this.#carried].filter((one) => sameBytes(one.pass.issuer, pass.issuer) && isWaiting(one))
    if (others.length >= GUESTS_MAX) yieldingTo(guest, others).cut('the guest had to make room for another')
    this.#carried.add(guest)
    // Repeatedly, since a member may be revoked, or lose its grant, later.
    using _deadline = every(GUEST_MS_MAX, () => isWaiting(guest) && cut('the guest did not join in time'))
    try {
      await relays.carryGuest(stream, peerId, hexOf(pass.network), peerIdOf(pass.issuer))
    } finally {
      this.#carried.delete(guest)
    }
  }
}

/** The address at which a relay admits a member's guests. */
export function guestAddress(relay: Multiaddr, peerId: string): Multiaddr {
  return withPeer(relay, peerId).encapsulate(CIRCUIT)
}

/** The oldest guest of the busiest address range, among those with the most used pass. `others` is not empty. */
function yieldingTo(newcomer: Guest, others: Guest[]): Guest {
  const passOf = ({ pass }: Guest) => `${hexOf(pass.network)} ${pass.expires}`
  const by = (groupOf: (guest: Guest) => string, guests: Guest[]) => {
    const holders = guests.map((guest) => ({ guest, group: groupOf(guest), activeMs: guest.sinceMs }))
    return yielding(holders, groupOf(newcomer))?.guest as Guest
  }
  const busiest = passOf(by(passOf, others))
  const alike = others.filter((one) => passOf(one) === busiest)
  return by(({ address }) => rangeOf(hostIn(address) ?? ''), alike)
}

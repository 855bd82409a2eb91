/**
 * Punches a hole where one side's NAT is symmetric, by the mesh's method (protocols/punch/spec.md). The helper then gives the hole to WireGuard's
 * port. Two ordinary NATs need none of this: the probes open them.
 */
import { randomBytes } from 'node:crypto'
import { PUNCH_TAG_BYTES } from '../../../protocols/punch/punch.ts'
import type { VpnReply, VpnRequest } from '../../../protocols/vpn/exchange.ts'
import { untilAborted, withTimeout } from '../../base/abort.ts'
import { reasonOf } from '../../base/error.ts'
import { isPublicHost } from '../../engine/mesh/addresses.ts'
import { ManySockets, probe } from '../../engine/mesh/nat/punch-sockets.ts'
import type { Peer } from './peer.ts'
import { agentPort, type SharedPort } from './shared-port.ts'
import { openRequest } from './streams.ts'

const ATTEMPT_MS_MAX = 15_000
/** Attempts at once, in either role: each has 256 sockets or sends 2,048 datagrams. Every network can always have one in each role. */
const ATTEMPTS_MAX = 4
/** Between two attempts that one peer asks for. */
const ASKED_EVERY_MS = 9_000

export type Tags = Extract<VpnRequest, { op: 'punch' }>['tags']
export type HolesDeps = { port: SharedPort; apply: () => Promise<void>; signal: AbortSignal }

type Role = 'punch' | 'answer'

export class Holes {
  readonly #deps: HolesDeps
  readonly #askedMs = new WeakMap<Peer, number>()
  /** The network and role of each attempt. */
  readonly #running: string[] = []

  constructor(deps: HolesDeps) {
    this.#deps = deps
  }

  /** For the side behind the symmetric NAT. */
  punch(peer: Peer): void {
    const { address = '', port } = peer.device.outside ?? {}
    if (port === undefined || !isPublicHost(address) || !this.#hasRoom(peer, 'punch')) return
    peer.punches.start(async () => {
      using _attempt = this.#count(peer, 'punch')
      try {
        await this.#punch(peer, { address, port }, withTimeout(ATTEMPT_MS_MAX, this.#deps.signal))
      } catch (error) {
        peer.site.network.log.debug({ peerId: peer.peerId, reason: reasonOf(error) }, 'vpn.punch_failed')
      }
    })
  }

  async answer(peer: Peer, tags: Tags, signal: AbortSignal): Promise<VpnReply> {
    const address = peer.device.outside?.address ?? ''
    if (!isPublicHost(address)) return { error: 'unknown' }
    const isTooSoon = performance.now() - (this.#askedMs.get(peer) ?? -Infinity) < ASKED_EVERY_MS
    if (isTooSoon || !this.#hasRoom(peer, 'answer')) return { error: 'busy' }
    this.#askedMs.set(peer, performance.now())
    using _attempt = this.#count(peer, 'answer')
    const met = await probe(this.#deps.port.ipv4, { own: tags.responder, peers: tags.opener }, address, signal)
    return met === undefined ? { error: 'missed' } : {}
  }

  #hasRoom({ site }: Peer, role: Role): boolean {
    return this.#running.length < ATTEMPTS_MAX || !this.#running.includes(`${site.network.id} ${role}`)
  }

  #count({ site }: Peer, role: Role): Disposable {
    const key = `${site.network.id} ${role}`
    this.#running.push(key)
    return { [Symbol.dispose]: () => void this.#running.splice(this.#running.indexOf(key), 1) }
  }

  async #punch(peer: Peer, place: { address: string; port: number }, signal: AbortSignal): Promise<void> {
    const tags = newTags()
    await using sockets = await ManySockets.open({ own: tags.opener, peers: tags.responder }, place, agentPort)
    using stack = new DisposableStack()
    void sockets.met.then((socket) => (stack.disposed ? socket.close() : stack.adopt(socket, () => socket.close())))
    const { stream } = await openRequest(peer.site, peer.peerId, { op: 'punch', tags }, signal)
    stream.destroy()
    const socket = await untilAborted(sockets.met, signal)
    peer.hole = { ...place, localPort: socket.address().port }
    await this.#deps.apply()
    peer.link.retryNow()
  }
}

export function newTags(): Tags {
  return { opener: randomBytes(PUNCH_TAG_BYTES), responder: randomBytes(PUNCH_TAG_BYTES) }
}

/**
 * Another member's device, as this node talks to it. Until a better path answers, WireGuard sends to a loopback socket here, and the agent
 * carries the packets through the mesh.
 */
import { createSocket, type Socket } from 'node:dgram'
import { once } from 'node:events'
import { isIPv4 } from 'node:net'
import { hexOf } from '../../../protocols/hex.ts'
import { VPN_PORT } from '../../../protocols/vpn/addresses.ts'
import { isHandshake, isWireGuard } from '../../../protocols/vpn/probe.ts'
import { withTimeout } from '../../base/abort.ts'
import { reasonOf } from '../../base/error.ts'
import { sendTo } from '../../base/udp.ts'
import { Datagrams } from '../../engine/tunnels/datagrams.ts'
import type { TunnelStream } from '../../engine/tunnels/tunnel-stream.ts'
import type { PeerStatus, Place } from '../../system/helpers/vpn/wanted.ts'
import { Attempts } from './attempts.ts'
import { isAlive, isUnrelayed, Link, type LinkInit, type Path } from './link.ts'
import type { Hole } from './settings.ts'
import type { Device, Site } from './site.ts'
import { openRequest } from './streams.ts'

const WIREGUARD = { address: '127.0.0.1', port: VPN_PORT }
/** Packets that wait for the first path. WireGuard would repeat a lost handshake only after five seconds. */
const WAITING_MAX = 8
const OPEN_MS_MAX = 15_000
/** A path that has answered for this long makes worse ones needless. */
export const SETTLED_MS = 5_000
/** Under load, WireGuard takes 20 handshakes a second from one address, and all that come through the mesh have the same. A peer needs one in five seconds. */
const HANDSHAKES = { burst: 4, everyMs: 1_000 }
/** WireGuard sends in bursts. The kernel caps this at `net.core.rmem_max`. */
const BUFFER_BYTES = 1024 * 1024

export type PeerInit = Pick<LinkInit, 'keys' | 'onChange'> & {
  site: Site
  device: Device
  /** Sends from WireGuard's port. */
  send: (bytes: Uint8Array, to: Place) => void
  signal: AbortSignal
}

export class Peer implements Disposable {
  readonly peerId: string
  /** WireGuard's public key, in base64. */
  readonly key: string
  /** What its probes begin with. */
  readonly probeId: string
  readonly link: Link
  readonly punches = new Attempts({ firstMs: 10_000, longestMs: 1_800_000 })
  readonly circuits = new Attempts({ firstMs: 500, longestMs: 30_000 })
  readonly shortcuts = new Attempts({ firstMs: 5_000, longestMs: 60_000 })
  /** One of the networks that it shares with this node, and its record there. */
  site: Site
  device: Device
  hole: Hole | undefined
  status: PeerStatus | undefined
  readonly #init: PeerInit
  readonly #socket: Socket
  readonly #mesh: Path
  readonly #openings = new Attempts({ firstMs: 500, longestMs: 30_000 })
  readonly #waiting: Uint8Array[] = []
  /** Either side may open a stream, and only that side closes it. */
  readonly #streams: { own?: Datagrams | undefined; theirs?: Datagrams | undefined; latest?: Datagrams | undefined } =
    {}
  #isGone = false
  /** When its whole burst of handshakes is available again. */
  #restedMs = 0

  private constructor(init: PeerInit, socket: Socket) {
    this.#init = init
    this.#socket = socket
    this.site = init.site
    this.device = init.device
    this.peerId = init.device.member.peerId
    this.key = Buffer.from(init.device.key).toString('base64')
    this.probeId = hexOf(init.keys.receiving.id)
    const onChange = () => {
      this.#flush()
      init.onChange()
    }
    const send = (bytes: Uint8Array, path: Path) => this.#send(bytes, path)
    this.link = new Link({ keys: init.keys, send, onChange, now: () => performance.now() })
    const place = { address: WIREGUARD.address, port: socket.address().port }
    this.#mesh = this.link.add(place, { kind: 'mesh', origin: 'mesh' }) as Path
    socket.on('message', (bytes, from) => from.port === VPN_PORT && this.#fromWireGuard(bytes))
  }

  static async open(init: PeerInit): Promise<Peer> {
    const socket = createSocket({ type: 'udp4', recvBufferSize: BUFFER_BYTES })
    await once(socket.bind({ address: WIREGUARD.address, port: 0, exclusive: true }), 'listening')
    socket.on('error', () => undefined)
    return new Peer(init, socket)
  }

  [Symbol.dispose](): void {
    this.#isGone = true
    this.#socket.close()
    this.#streams.own?.close()
    this.#streams.theirs?.close()
  }

  /** Until WireGuard knows the peer, nothing is answered: its first handshake would be lost. */
  get isReady(): boolean {
    return this.status !== undefined
  }

  /** WireGuard's endpoint for the path through the mesh. */
  get meshPlace(): Place {
    return this.#mesh.place
  }

  /** The path on which a circuit can be built. */
  get neighbouring(): Path | undefined {
    return this.link.paths.find((path) => isAlive(path) && isUnrelayed(path) && isIPv4(path.place.address))
  }

  update(site: Site, device: Device): void {
    this.site = site
    this.device = device
    this.link.offer(device)
  }

  /** Takes WireGuard's view of the peer. */
  observe(status: PeerStatus | undefined): void {
    const total = (one: PeerStatus | undefined) => (one?.sentBytes ?? 0) + (one?.receivedBytes ?? 0)
    if (total(status) > total(this.status)) this.link.sawTraffic()
    this.status = status
    this.link.endpoint = status?.endpoint
  }

  tick(): void {
    const { link, site, peerId } = this
    link.tick()
    const best = link.best
    const isBetter = best !== undefined && best.kind !== 'mesh' && !link.isInDoubt
    const isSettled = isBetter && performance.now() - (best.aliveSinceMs ?? 0) > SETTLED_MS
    if (link.awakeMs === undefined || isSettled) this.#streams.own?.close()
    else if (!isBetter && this.#stream === undefined && site.network.stateOf(peerId) === 'here')
      this.#openings.start(() => this.#open())
  }

  /** Takes over a stream on which the peer has asked for `packets`. */
  accept(stream: TunnelStream): void {
    this.#streams.theirs?.close()
    this.link.wake()
    this.link.retryNow()
    this.#adopt('theirs', stream)
  }

  get #stream(): Datagrams | undefined {
    return this.#streams.latest ?? this.#streams.own ?? this.#streams.theirs
  }

  async #open(): Promise<void> {
    try {
      const signal = withTimeout(OPEN_MS_MAX, this.#init.signal)
      const { stream } = await openRequest(this.site, this.peerId, { op: 'packets' }, signal)
      if (this.#isGone) stream.destroy()
      else this.#adopt('own', stream)
    } catch (error) {
      this.site.network.log.debug({ peerId: this.peerId, reason: reasonOf(error) }, 'vpn.stream_failed')
    }
  }

  #adopt(side: 'own' | 'theirs', stream: TunnelStream): void {
    const streams = this.#streams
    stream.begin()
    const datagrams = new Datagrams(stream)
    streams[side] = datagrams
    datagrams.onDatagram((bytes) => {
      streams.latest = datagrams
      if (!isWireGuard(bytes)) this.link.receive(bytes, this.#mesh.place)
      else if (!isHandshake(bytes) || this.#mayShakeHands()) sendTo(this.#socket, bytes, WIREGUARD)
    })
    datagrams.onClose(() => {
      for (const name of ['own', 'theirs', 'latest'] as const)
        if (streams[name] === datagrams) streams[name] = undefined
      if (isAlive(this.#mesh)) this.#openings.succeeded()
      if (this.#stream === undefined) this.link.markDead(this.#mesh)
    })
    this.link.probe(this.#mesh)
    this.#flush()
  }

  #mayShakeHands(): boolean {
    const now = performance.now()
    const restedMs = Math.max(now, this.#restedMs) + HANDSHAKES.everyMs
    if (restedMs - now > HANDSHAKES.burst * HANDSHAKES.everyMs) return false
    this.#restedMs = restedMs
    return true
  }

  /** A late packet from the mesh points WireGuard back here. Sending on by the best path lets the next reply correct that. */
  #fromWireGuard(bytes: Uint8Array): void {
    this.link.sawTraffic()
    if (this.#waiting.push(bytes) > WAITING_MAX) this.#waiting.shift()
    this.#flush()
    if (this.#waiting.length > 0) this.tick()
  }

  #flush(): void {
    const path = this.link.best ?? (this.#stream && this.#mesh)
    if (path !== undefined) for (const bytes of this.#waiting.splice(0)) this.#send(bytes, path)
  }

  #send(bytes: Uint8Array, path: Path): void {
    if (path === this.#mesh) this.#stream?.send(bytes)
    else this.#init.send(bytes, path.place)
  }
}

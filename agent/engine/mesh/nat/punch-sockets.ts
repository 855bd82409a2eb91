/**
 * The datagrams of hole punching (protocols/punch/spec.md): sending tags to one endpoint or to many ports, and listening on many sockets. The
 * specification bounds each of these, and a signal cancels them.
 */

import { timingSafeEqual } from 'node:crypto'
import type { RemoteInfo, Socket } from 'node:dgram'
import { setTimeout as delay } from 'node:timers/promises'
import {
  PUNCH_PORT_MIN,
  PUNCH_PROBES_MAX,
  PUNCH_SOCKETS_MAX,
  PUNCH_TAG_BYTES,
} from '../../../../protocols/punch/punch.ts'
import type { Place } from '../../../../protocols/reflect/reflect.ts'
import { every } from '../../../base/loop.ts'
import { sendTo } from '../../../base/udp.ts'
import { openSocket } from './stun-client.ts'

/** One may be lost. */
const TAGS = 3
/** 4,000 a second: cheap routers keep up. */
const PROBES_BURST = 8
const PROBES_EVERY_MS = 2
/** For the answer to the last probe. */
const ANSWER_MS_MAX = 1_000
/** Routers forget a port that is not used; some after a few seconds. */
const AGAIN_MS = 3_000
const PORT_MAX = 65_535

/** Sends the tag a few times, best effort. Resolves once it is sent, since closing the socket earlier would drop it. */
export async function sendTag(socket: Socket, tag: Uint8Array, { address, port }: Place): Promise<void> {
  const sent = Array.from(
    { length: TAGS },
    () => new Promise<void>((resolve) => sendTo(socket, tag, { address, port }, resolve)),
  )
  await Promise.all(sent)
}

type Tags = { readonly own: Uint8Array; readonly peers: Uint8Array }

/** Sends our tag to many ports of an address, and returns the endpoint from which the peer's tag arrives, if any. */
export async function probe(
  socket: Socket,
  tags: Tags,
  address: string,
  signal: AbortSignal,
): Promise<Place | undefined> {
  const met = Promise.withResolvers<Place>()
  let place: Place | undefined
  const onMessage = (bytes: Uint8Array, from: RemoteInfo) => {
    if (place !== undefined || from.address !== address || !isTag(bytes, tags.peers)) return
    const found = { address, port: from.port }
    place = found
    // The tag may have arrived unprompted through a permissive NAT, so make sure that the peer gets ours too.
    void sendTag(socket, tags.own, found).then(() => met.resolve(found))
  }
  socket.on('message', onMessage)
  try {
    const ports = randomPorts(PUNCH_PROBES_MAX)
    for (let at = 0; at < ports.length && place === undefined; at += PROBES_BURST) {
      signal.throwIfAborted()
      for (const port of ports.slice(at, at + PROBES_BURST)) sendTo(socket, tags.own, { address, port })
      await delay(PROBES_EVERY_MS)
    }
    return await Promise.race([met.promise, delay(ANSWER_MS_MAX, undefined, { signal })])
  } finally {
    socket.off('message', onMessage)
  }
}

/** Sends a tag to one endpoint from many sockets, and picks the first socket that the peer reaches. */
export class ManySockets implements AsyncDisposable {
  /** The caller takes ownership of this socket. */
  readonly met: Promise<Socket>
  readonly #sockets: Set<Socket>
  readonly #knocking: Disposable

  private constructor(sockets: Socket[], tags: Tags, place: Place) {
    this.#sockets = new Set(sockets)
    const met = Promise.withResolvers<Socket>()
    this.met = met.promise
    for (const socket of sockets) {
      socket.on('message', (bytes, from) => {
        if (from.address !== place.address || from.port !== place.port || !isTag(bytes, tags.peers)) return
        void sendTag(socket, tags.own, place)
        met.resolve(socket)
      })
    }
    void this.met.then((socket) => this.#sockets.delete(socket))
    const knock = () => {
      for (const socket of sockets) if (this.#sockets.has(socket)) sendTo(socket, tags.own, place)
    }
    knock()
    this.#knocking = every(AGAIN_MS, knock)
  }

  static async open(tags: Tags, place: Place, localPort = () => 0): Promise<ManySockets> {
    const opened = await Promise.allSettled(Array.from({ length: PUNCH_SOCKETS_MAX }, () => openSocket(localPort())))
    // A low file limit may leave fewer sockets, which only lowers the odds.
    const sockets = opened.flatMap((one) => (one.status === 'fulfilled' ? [one.value] : []))
    return new ManySockets(sockets, tags, place)
  }

  /** Closes the sockets that were not picked. */
  async [Symbol.asyncDispose](): Promise<void> {
    this.#knocking[Symbol.dispose]()
    for (const socket of this.#sockets) socket.close()
    this.#sockets.clear()
  }
}

/** In constant time: a tag is a secret. */
export function isTag(bytes: Uint8Array, tag: Uint8Array): boolean {
  return bytes.byteLength === PUNCH_TAG_BYTES && timingSafeEqual(bytes, tag)
}

/** Distinct ports in random order. Exported for tests. */
export function randomPorts(count: number): number[] {
  const ports = new Set<number>()
  while (ports.size < count) ports.add(PUNCH_PORT_MIN + Math.floor(Math.random() * (PORT_MAX + 1 - PUNCH_PORT_MIN)))
  return [...ports]
}

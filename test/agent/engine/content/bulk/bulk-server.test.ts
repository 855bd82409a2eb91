/** Who gets a bulk connection and who does not: the server of bulk connections against clients of TLS that do it right, and otherwise. */
import { once } from 'node:events'
import { connect as connectTcp, createConnection, createServer } from 'node:net'
import { Duplex } from 'node:stream'
import { type ConnectionOptions, connect, type TLSSocket } from 'node:tls'
import type { Stream } from '@libp2p/interface'
import { describe, expect, onTestFinished, test, vi } from 'vitest'
import { BulkServer, type BulkServerInit } from '../../../../../agent/engine/content/bulk/server.ts'
import { Uploads } from '../../../../../agent/engine/content/serve/uploads.ts'
import { encodeFrame, Frames } from '../../../../../protocols/frame.ts'
import {
  askLanes,
  identityOf,
  LANE_GROUP,
  LANE_PROTOCOL,
  LANE_SUITES,
  OFFER_MS_MAX,
} from '../../../../../protocols/lane/lane.ts'
import { decodeGetAnswer, encodeRequest } from '../../../../../protocols/pieces/exchange.ts'
import { isCollected } from '../../../../support/garbage.ts'
import { streamPair } from '../../../../support/stream-pair.ts'
import { bulkNode } from '../bulk-peer.ts'
import { type ContentNode, digestOf, type NodeOptions, never, Peer, recordingLog, until } from '../peers.ts'

const BLOB = Buffer.alloc(100_000, 7)
const digest = Buffer.from(digestOf(BLOB).digest, 'hex')
const known = new Map()

async function server(options: NodeOptions = {}): Promise<ContentNode & { bulkServer: BulkServer }> {
  const node = await bulkNode(known, options)
  await node.store.publish(BLOB)
  return node as ContentNode & { bulkServer: BulkServer }
}

/** A stream on which bulk connections can be asked for. */
async function controlStreamTo(node: ContentNode, of?: Peer): Promise<{ stream: Stream; frames: Frames }> {
  const peer = of ?? (await Peer.start(known))
  if (!of) onTestFinished(() => peer[Symbol.asyncDispose]())
  const stream = await peer.streams.openStream(node.peerId, LANE_PROTOCOL, never)
  return { stream, frames: new Frames(stream) }
}

type Taken = { port: number; identity: string; psk: Uint8Array }

async function offerOf(frames: Frames): Promise<Taken> {
  const { port, lanes } = await askLanes(frames, { digest, count: 1 }, never)
  const [connection] = lanes
  if (!connection) throw new Error('no bulk connection')
  return { port, identity: identityOf(connection.id), psk: connection.key }
}

/** Resolves with the connection when its handshake is done, with the error when it fails. */
async function opened({ port, identity, psk }: Taken, more: ConnectionOptions = {}): Promise<TLSSocket | Error> {
  const socket = connect({
    port,
    host: '127.0.0.1',
    minVersion: 'TLSv1.3',
    ciphers: LANE_SUITES,
    ecdhCurve: LANE_GROUP,
    ca: [],
    checkServerIdentity: () => new Error('a certificate'),
    pskCallback: () => ({ psk, identity }),
    ...more,
  })
  onTestFinished(() => void socket.destroy())
  const failed = new Promise<Error>((resolve) => socket.once('error', resolve))
  const closed = once(socket, 'close').then(() => new Error('closed'))
  return await Promise.race([once(socket, 'secureConnect').then(() => socket), failed, closed])
}

async function connection(taken: Taken, more?: ConnectionOptions): Promise<TLSSocket> {
  const socket = await opened(taken, more)
  if (socket instanceof Error) throw socket
  return socket
}

/** What is answered to a question for the blob's only piece. */
async function ask(socket: TLSSocket): Promise<Buffer> {
  socket.write(encodeFrame(encodeRequest({ op: 'get', digest, from: 0, count: 1 })))
  const chunks: Buffer[] = []
  for await (const chunk of socket) {
    chunks.push(chunk as Buffer)
    const bytes = Buffer.concat(chunks)
    if (bytes.byteLength > BLOB.byteLength) return bytes
  }
  throw new Error('the bulk connection ended')
}

describe('a bulk connection', () => {
  test('answers requests for pieces, by the key that was handed over', async () => {
    const node = await server()
    const { frames } = await controlStreamTo(node)
    const socket = await connection(await offerOf(frames))
    expect(socket.getProtocol()).toBe('TLSv1.3')
    expect(socket.isSessionReused()).toBe(true)
    expect(socket.getPeerCertificate()).toEqual({})
    expect(socket.getEphemeralKeyInfo()).toMatchObject({ name: 'X25519' })
    const answer = await ask(socket)
    const [length = 0] = answer
    expect(decodeGetAnswer(answer.subarray(1, 1 + length)).lengthBytes).toBe(BLOB.byteLength)
    expect(Buffer.compare(answer.subarray(1 + length), BLOB)).toBe(0)
    expect(node.server.servedBytes).toBe(BLOB.byteLength)
    expect(node.bulkServer.sentBytes).toBe(BLOB.byteLength)
  })

  test.each(LANE_SUITES.split(':'))('takes %s', async (ciphers) => {
    const { frames } = await controlStreamTo(await server())
    expect((await connection(await offerOf(frames), { ciphers })).getCipher()).toMatchObject({ standardName: ciphers })
  })

  test('counts against the quotas while its handshake is unfinished', async () => {
    const node = await server()
    const taken = await offerOf((await controlStreamTo(node)).frames)
    const raw = createConnection(taken.port, '127.0.0.1')
    const deaf = new Duplex({ read: () => undefined, write: (bytes, _encoding, done) => void raw.write(bytes, done) })
    void opened(taken, { socket: deaf })
    await once(raw, 'data')
    expect(node.bulkServer.pendingCount).toBe(1)
    raw.destroy()
    await until(() => node.bulkServer.pendingCount === 0)
  })

  test('is closed with its stream, and so are offers', async () => {
    const node = await server()
    const { stream, frames } = await controlStreamTo(node)
    const [socket, left] = [await connection(await offerOf(frames)), await offerOf(frames)]
    await until(() => node.bulkServer.size === 1)
    const closed = once(socket, 'close')
    socket.resume()
    stream.abort(new Error('enough'))
    await closed
    expect(await opened(left)).toBeInstanceOf(Error)
    await until(() => node.bulkServer.size === 0)
  })

  test('leaves the queue for uploads when it is closed', async () => {
    using uploads = new Uploads({ rateBytes: 1 })
    using _isBusy = vi.spyOn(uploads, 'isBusy').mockReturnValue(false)
    using turn = vi.spyOn(uploads, 'turn')
    const node = await server({ uploads })
    const socket = await connection(await offerOf((await controlStreamTo(node)).frames))
    // The first piece uses up the rate.
    for (const _ of [1, 2]) socket.resume().write(encodeFrame(encodeRequest({ op: 'get', digest, from: 0, count: 1 })))
    await until(() => turn.mock.calls.length === 2)
    socket.destroy()
    await until(() => node.bulkServer.size === 0)
  })

  test('ends when what comes on it is no request', async () => {
    const { frames } = await controlStreamTo(await server())
    for (const bytes of [Buffer.alloc(80, 'GET /'), Buffer.alloc(5, 0xff), encodeFrame(Buffer.alloc(4_097))]) {
      const socket = await connection(await offerOf(frames))
      const closed = once(socket, 'close')
      socket.on('error', () => undefined)
      socket.resume()
      socket.write(bytes)
      await closed
    }
  })
})

describe('no bulk connection for', () => {
  test('a wrong key, no key, an id that nobody was given', async () => {
    const node = await server()
    const { frames } = await controlStreamTo(node)
    const taken = await offerOf(frames)
    expect(await opened({ ...taken, psk: Buffer.alloc(32, 1) })).toBeInstanceOf(Error)
    const other = await offerOf(frames)
    expect(await opened({ ...other, identity: 'ab'.repeat(16) })).toBeInstanceOf(Error)
    const { port } = other
    const bare = connect({ port, host: '127.0.0.1', minVersion: 'TLSv1.3', rejectUnauthorized: false })
    await expect(once(bare, 'secureConnect')).rejects.toThrow()
    expect(node.bulkServer.size).toBe(0)
  })

  test('an id that was used, be it in vain', async () => {
    const node = await server()
    const { frames } = await controlStreamTo(node)
    const [used, spoilt] = [await offerOf(frames), await offerOf(frames)]
    // Offers that stay open, so that the server does not hang up before the handshake.
    await offerOf(frames)
    await connection(used)
    expect(await opened(used)).toBeInstanceOf(Error)
    expect(await opened({ ...spoilt, psk: Buffer.alloc(32, 1) })).toBeInstanceOf(Error)
    expect(await opened(spoilt)).toBeInstanceOf(Error)
    expect(node.bulkServer.size).toBe(1)
  })

  test('an offer that is too old', async () => {
    const node = await server({ bulk: { offerMs: 20 } })
    const { frames } = await controlStreamTo(node)
    const taken = await offerOf(frames)
    const dueMs = performance.now() + 25
    await until(() => performance.now() > dueMs)
    expect(await opened(taken)).toBeInstanceOf(Error)
    expect(node.bulkServer.size).toBe(0)
  })

  test('a session that is resumed by a ticket', async () => {
    const node = await server()
    const { frames } = await controlStreamTo(node)
    const first = await offerOf(frames)
    await offerOf(frames)
    const socket = await opened(first)
    if (socket instanceof Error) throw socket
    let session: Buffer | undefined
    socket.on('session', (one: Buffer) => {
      session = one
    })
    await ask(socket)
    if (session) expect(await opened(first, { session, pskCallback: undefined as never })).toBeInstanceOf(Error)
    expect(node.store.entries.filter(({ msg }) => msg === 'bulk.accepted')).toHaveLength(1)
  })

  test('older versions of TLS, and suites that the protocol does not name', async () => {
    const { frames } = await controlStreamTo(await server())
    const old: ConnectionOptions = { minVersion: 'TLSv1.2', maxVersion: 'TLSv1.2', ciphers: 'PSK' }
    expect(await opened(await offerOf(frames), old)).toBeInstanceOf(Error)
    expect(await opened(await offerOf(frames), { ciphers: 'TLS_AES_256_GCM_SHA384' })).toBeInstanceOf(Error)
  })

  test('who may not fetch the blob, or when it is not here', async () => {
    const { frames } = await controlStreamTo(await server({ mayFetch: () => false }))
    await expect(askLanes(frames, { digest, count: 1 }, never)).rejects.toMatchObject({ code: 'absent' })
    const { frames: others } = await controlStreamTo(await server())
    for (const request of [
      { digest: new Uint8Array(32), count: 1 },
      { digest, count: 1, network: new Uint8Array(32).fill(1) },
    ])
      await expect(askLanes(others, request, never)).rejects.toMatchObject({ code: 'absent' })
  })

  test('a peer that has four, or was offered them, until it gives one up', async () => {
    const node = await server()
    const peer = await Peer.start(known)
    onTestFinished(() => peer[Symbol.asyncDispose]())
    const [{ frames }, { frames: others }] = [await controlStreamTo(node, peer), await controlStreamTo(node, peer)]
    const { lanes } = await askLanes(frames, { digest, count: 3 }, never)
    expect(lanes).toHaveLength(3)
    expect((await askLanes(others, { digest, count: 3 }, never)).lanes).toHaveLength(1)
    await expect(askLanes(others, { digest, count: 1 }, never)).rejects.toMatchObject({ code: 'refused' })
    const { frames: another } = await controlStreamTo(node)
    expect((await askLanes(another, { digest, count: 4 }, never)).lanes).toHaveLength(4)
    frames.abort(new Error('enough'))
    await until(() => node.bulkServer.pendingCount < 8)
    expect((await askLanes(others, { digest, count: 1 }, never)).lanes).toHaveLength(1)
  })

  test('anybody while nothing is on offer: they are dropped before a handshake', async () => {
    const node = await server()
    const socket = connectTcp(node.bulkServer.port, '127.0.0.1')
    onTestFinished(() => void socket.destroy())
    socket.on('error', () => undefined)
    await once(socket, 'close')
    expect(socket.bytesRead).toBe(0)
  })
})

describe('at the limit', () => {
  async function started() {
    const accepted = Promise.withResolvers<(stream: Stream, peerId: string) => Promise<void> | void>()
    const served = new Map<string, (sentBytes: number) => void>()
    const bulk = await BulkServer.start({
      streams: { handle: async (_protocol, handler) => accepted.resolve(handler), unhandle: async () => undefined },
      pieces: {
        mayGive: () => true,
        async serveBulk(frames, peerId, onSent) {
          served.set(peerId, onSent)
          await frames.read(never).catch(() => undefined)
          served.delete(peerId)
        },
      },
      isMember: (peerId) => peerId === 'member',
      hostOf: (peerId) => peerId.split('/')[0],
      hosts: ['127.0.0.1'],
      port: 0,
      log: recordingLog().log,
    })
    onTestFinished(() => bulk?.[Symbol.asyncDispose]())
    const accept = await accepted.promise
    const framesOf = (peerId: string) => {
      const [ours, theirs] = streamPair()
      void accept(theirs, peerId)
      return new Frames(ours)
    }
    const askAs = async (peerId: string, count = 4) =>
      (await askLanes(framesOf(peerId), { digest, count }, never)).lanes.length
    return { bulk, served, accept, framesOf, askAs }
  }

  test('strangers share bulk connections by address range, and leave a member its own', async () => {
    const { bulk, askAs } = await started()
    for (const range of [1, 2, 3, 4]) {
      for (const nth of [1, 2, 3, 4]) expect(await askAs(`10.0.${range}.${nth}`)).toBe(4)
      await expect(askAs(`10.0.${range}.4/second`)).rejects.toThrow()
    }
    expect(await askAs('10.0.5.1')).toBe(4)
    await expect(askAs('10.0.1.4/second')).rejects.toThrow()
    expect(await askAs('member')).toBe(4)
    expect(bulk?.pendingCount).toBe(64 + 4)
  })

  test('an offer does not keep its closed stream in memory', async () => {
    const { accept } = await started()
    const served = await (async () => {
      const [ours, theirs] = streamPair()
      const answered = accept(theirs, '10.0.0.1')
      await offerOf(new Frames(ours))
      ours.abort(new Error('enough'))
      await answered
      return new WeakRef(theirs)
    })()
    await expect.poll(() => isCollected(served), { timeout: OFFER_MS_MAX / 2 }).toBe(true)
  })

  test('the ranges of one IPv6 /48 evict only each other', async () => {
    const { bulk, framesOf, askAs } = await started()
    const honest = await offerOf(framesOf('10.0.0.1'))
    for (let range = 1; range < 80; range++) await askAs(`2001:db8:1:${range}00::1`, 1)
    expect(bulk?.pendingCount).toBe(64)
    await connection(honest)
  })

  test('the connection that has gone longest without a piece is closed for a newcomer', async () => {
    const { served, framesOf, askAs } = await started()
    for (const peerId of ['10.0.0.1', '10.0.0.2']) await connection(await offerOf(framesOf(peerId)))
    await until(() => served.size === 2)
    for (let nth = 3; nth <= 16; nth++) await askAs(`10.0.0.${nth}`, 1)
    const now = performance.now.bind(performance)
    const clock = vi.spyOn(performance, 'now').mockImplementation(() => now() + 11_000)
    onTestFinished(() => clock.mockRestore())
    served.get('10.0.0.1')?.(1)
    served.get('10.0.0.2')?.(0)
    expect(await askAs('10.0.0.17', 1)).toBe(1)
    await until(() => served.size === 1)
    expect([...served.keys()]).toEqual(['10.0.0.1'])
  })
})

test('handshakes wait for a turn, except one for each offer to a member', async () => {
  const accepted = Promise.withResolvers<(stream: Stream, peerId: string) => Promise<void> | void>()
  const waiting = new Set<() => void>()
  await using _bulk = await BulkServer.start({
    streams: { handle: async (_protocol, handler) => accepted.resolve(handler), unhandle: async () => undefined },
    pieces: {
      mayGive: () => true,
      serveBulk: async (frames) => void (await frames.read(never).catch(() => undefined)),
    },
    isMember: (peerId) => peerId === 'member',
    hostOf: () => '127.0.0.1',
    handshake: (begin) => {
      waiting.add(begin)
      return () => void waiting.delete(begin)
    },
    hosts: ['127.0.0.1'],
    port: 0,
    log: recordingLog().log,
  })
  const offerTo = async (peerId: string) => {
    const [ours, theirs] = streamPair()
    void (await accepted.promise)(theirs, peerId)
    return await offerOf(new Frames(ours))
  }
  const [member, stranger] = [await offerTo('member'), await offerTo('stranger')]
  await connection(member)
  const late = connection(stranger)
  await until(() => waiting.size === 1)
  for (const begin of waiting) begin()
  ;(await late).destroy()
  await until(() => waiting.size === 0)
})

describe("a stranger's input", () => {
  async function started(more: Partial<BulkServerInit> = {}) {
    const accepted = Promise.withResolvers<(stream: Stream, peerId: string) => Promise<void> | void>()
    const received: Uint8Array[] = []
    const bulk = await BulkServer.start({
      streams: { handle: async (_protocol, handler) => accepted.resolve(handler), unhandle: async () => undefined },
      pieces: {
        mayGive: () => true,
        serveBulk: async (frames) => {
          const read = () => frames.read(never).catch(() => undefined)
          for (let frame = await read(); frame; frame = await read()) received.push(frame)
        },
      },
      isMember: (peerId) => peerId === 'member',
      hostOf: () => '127.0.0.1',
      hosts: ['127.0.0.1'],
      port: 0,
      log: recordingLog().log,
      ...more,
    })
    onTestFinished(() => bulk?.[Symbol.asyncDispose]())
    const offerTo = async (peerId: string) => {
      const [ours, theirs] = streamPair()
      void (await accepted.promise)(theirs, peerId)
      return await offerOf(new Frames(ours))
    }
    return { offerTo, received }
  }

  test.each(['stranger', 'member'])(
    "takes turns below TLS, as does a member's after it has sent tiny records: %s",
    async (peerId) => {
      let fees = 0
      const { offerTo, received } = await started({ turn: async (_peerId, costMs) => void (costMs && fees++) })
      if (peerId === 'member') {
        const first = (await connection(await offerTo(peerId))).on('error', () => undefined).resume()
        while (!first.destroyed)
          for (const byte of encodeFrame(Buffer.alloc(1_000)))
            await new Promise((resolve) => first.write(Uint8Array.of(byte), () => setImmediate(resolve)))
        expect(fees).toBe(0)
        received.length = 0
      }
      const socket = await connection(await offerTo(peerId))
      const payloads = [1, 2].map((nth) => Buffer.alloc(1_000, nth))
      // One record of 23 bytes for each.
      for (const byte of Buffer.concat(payloads.map(encodeFrame)))
        await new Promise((resolve) => socket.write(Uint8Array.of(byte), resolve))
      await until(() => received.length === 2)
      expect(received).toEqual(payloads)
      expect(fees).toBeGreaterThan((2_000 * 23) / 4_096)
    },
  )

  test("takes turns, as does a member's after a long hello that failed, for which nobody is blamed", async () => {
    let fees = 0
    const { log, entries } = recordingLog()
    const { offerTo } = await started({ log, turn: async (_peerId, costMs) => void (costMs && fees++) })
    const ALPNProtocols = Array.from({ length: 50 }, (_, nth) => String(nth).padEnd(200, 'x'))
    const failed = await opened({ ...(await offerTo('member')), psk: Buffer.alloc(32) }, { ALPNProtocols })
    expect(failed).toBeInstanceOf(Error)
    const socket = await connection(await offerTo('member'))
    socket.write(encodeFrame(Buffer.alloc(10)))
    await until(() => fees > 0)
    expect(entries.map(({ msg }) => msg)).not.toContain('bulk.excessive_overhead')
  })

  test("is refused in a member's place, which is not metered", async () => {
    const { offerTo } = await started()
    await offerTo('member')
    expect(await opened(await offerTo('stranger'))).toBeInstanceOf(Error)
    await connection(await offerTo('stranger'))
  })

  test.each(['member', 'stranger'] as const)(
    'does not evict the handshake of a %s with an offer, from however many ranges',
    async (who) => {
      const { offerTo } = await started()
      const taken = await offerTo(who)
      const silentFrom = async (localAddress: string) => {
        const socket = connectTcp({ port: taken.port, host: '127.0.0.1', localAddress }).on('error', () => undefined)
        onTestFinished(() => void socket.destroy())
        await once(socket, 'connect')
        return socket
      }
      const socket = await silentFrom('127.0.0.1')
      const evicted = once(await silentFrom('127.0.1.1'), 'close')
      for (let range = 2; range <= 33; range++) await silentFrom(`127.0.${range}.1`)
      await evicted
      expect(socket.destroyed).toBe(false)
      await connection(taken, { socket })
    },
  )

  test('is limited before it names an offer', async () => {
    const { offerTo } = await started()
    const ALPNProtocols = Array.from({ length: 40 }, () => 'x'.repeat(200))
    expect(await opened(await offerTo('stranger'), { ALPNProtocols })).toBeInstanceOf(Error)
  })
})

describe('the port', () => {
  async function started(hosts: string[], port: number) {
    const node = await server()
    const bulkServer = await BulkServer.start({
      streams: { handle: async () => undefined, unhandle: async () => undefined },
      pieces: node.server,
      isMember: () => false,
      hosts,
      port,
      log: node.store.log,
    })
    onTestFinished(() => bulkServer?.[Symbol.asyncDispose]())
    return { bulkServer, entries: node.store.entries }
  }

  test('is another one when somebody has it, which is said', async () => {
    const other = createServer().listen(0, '127.0.0.1')
    await once(other, 'listening')
    onTestFinished(() => void other.close())
    const { port } = other.address() as { port: number }
    const { bulkServer, entries } = await started(['127.0.0.1'], port)
    expect(bulkServer?.port).toBeGreaterThan(0)
    expect(bulkServer?.port).not.toBe(port)
    expect(entries).toContainEqual(expect.objectContaining({ msg: 'bulk.port_taken', port }))
  })

  test('is the same on all addresses', async () => {
    const { bulkServer } = await started(['127.0.0.1', '127.0.0.2', '::1'], 0)
    for (const host of ['127.0.0.1', '127.0.0.2']) {
      const socket = connectTcp(bulkServer?.port ?? 0, host)
      await once(socket, 'connect')
      socket.destroy()
    }
  })

  test('there is none on a node that listens nowhere', async () => {
    expect((await started([], 0)).bulkServer).toBeUndefined()
  })
})

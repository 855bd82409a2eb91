/** The patches that make TCP connections faster: they take effect, and stock peers notice nothing. */
import { createHash, randomBytes } from 'node:crypto'
import { once } from 'node:events'
import { Socket } from 'node:net'
import { noise } from '@chainsafe/libp2p-noise'
import { yamux } from '@chainsafe/libp2p-yamux'
import type { Libp2p, Stream } from '@libp2p/interface'
import { tcp } from '@libp2p/tcp'
import { createLibp2p } from 'libp2p'
import { afterEach, describe, expect, onTestFinished, test, vi } from 'vitest'
import { patchedNoise } from '../../../../../agent/engine/mesh/patches/noise.ts'
import { noiseCrypto } from '../../../../../agent/engine/mesh/transports/noise-cipher.ts'
import { TunnelStream } from '../../../../../agent/engine/tunnels/tunnel-stream.ts'
import { agentsYamux } from '../agents-yamux.ts'
import { LOOPBACK, until } from '../nodes.ts'

const MIB = 1024 * 1024
const PIECE = randomBytes(65_507)
const PIECES = 320
const MESSAGES = 50

async function start(isPatched: boolean): Promise<Libp2p> {
  const node = await createLibp2p({
    addresses: { listen: [LOOPBACK] },
    transports: [tcp()],
    connectionEncrypters: [isPatched ? patchedNoise : noise()],
    streamMuxers: [isPatched ? agentsYamux : yamux()],
    connectionMonitor: { enabled: false },
    connectionGater: { denyDialMultiaddr: () => false },
  })
  onTestFinished(() => node.stop() as Promise<void>)
  return node
}

/** A stream between two nodes, as the dialler and as the listener have it. */
async function join(isPatched: boolean, isFarPatched: boolean): Promise<[Stream, Stream]> {
  const [near, far] = await Promise.all([start(isPatched), start(isFarPatched)])
  const taken = Promise.withResolvers<Stream>()
  await far.handle('/test/1', (stream) => {
    stream.maxReadBufferLength = 32 * MIB
    taken.resolve(stream)
  })
  const stream = await near.dialProtocol(far.getMultiaddrs(), '/test/1')
  return [stream, await taken.promise]
}

/** What arrives, as it does. */
function listen(stream: Stream): { bytes: number; hash: ReturnType<typeof createHash> } {
  const heard = { bytes: 0, hash: createHash('sha256') }
  stream.addEventListener('message', ({ data }) => {
    heard.bytes += data.byteLength
    for (const part of data instanceof Uint8Array ? [data] : data) heard.hash.update(part)
  })
  return heard
}

async function sendAll(stream: Stream): Promise<void> {
  for (let piece = 0; piece < PIECES; piece++) {
    if (!stream.send(PIECE)) await new Promise((resolve) => stream.addEventListener('drain', resolve, { once: true }))
  }
}

const expected = () => {
  const hash = createHash('sha256')
  for (let piece = 0; piece < PIECES; piece++) hash.update(PIECE)
  return hash.digest('hex')
}

describe('a patched connection', () => {
  test.each([
    ['with a stock listener', true, false],
    ['with a stock dialler', false, true],
    ['with its own kind', true, true],
  ])('%s carries 20 MiB each way', async (_, isPatched, isFarPatched) => {
    const [near, far] = await join(isPatched, isFarPatched)
    const [there, here] = [listen(far), listen(near)]
    await Promise.all([sendAll(near), sendAll(far)])
    const all = PIECE.byteLength * PIECES
    await until('all has come', () => there.bytes === all && here.bytes === all)
    expect([there.hash.digest('hex'), here.hash.digest('hex')]).toEqual([expected(), expected()])
  })

  test('sends nothing beyond the window of who does not read, and all of it once that reads', async () => {
    const [near, far] = await join(true, true)
    const heard = listen(far)
    far.pause()
    let isSent = false
    const sending = sendAll(near).then(() => {
      isSent = true
    })
    await until('the window is used up', () => far.readBufferLength > 200_000 && near.writableNeedsDrain)
    expect(far.readBufferLength + near.writeBufferLength).toBeLessThan(MIB)
    expect(isSent).toBe(false)
    expect(heard.bytes).toBe(0)
    far.resume()
    await sending
    await until('all has come', () => heard.bytes === PIECE.byteLength * PIECES)
    expect(heard.hash.digest('hex')).toBe(expected())
  })
})

/** The patches depend on private parts of libp2p. These tests observe their effects, so they fail when an upgrade disables one. */
describe('the patches', () => {
  afterEach(() => void vi.restoreAllMocks())

  /** Sends messages one at a time, each after the previous one has arrived. */
  async function sendSingly([near, far]: [Stream, Stream], message: Uint8Array): Promise<void> {
    for (let nth = 0; nth < MESSAGES; nth++) {
      const arrived = once(far, 'message')
      near.send(message)
      await arrived
    }
  }

  test('write each message in one system call, and send few window updates', async () => {
    const streams = await join(true, true)
    const single = vi.spyOn(Socket.prototype, '_write')
    const gathered = vi.spyOn(Socket.prototype as Required<Socket>, '_writev')
    await sendSingly(streams, Buffer.alloc(100))
    const writes = single.mock.calls.length + gathered.mock.calls.length
    expect(writes).toBeGreaterThanOrEqual(MESSAGES)
    expect(writes).toBeLessThan(1.5 * MESSAGES)
  })

  test('decrypt without preparing an output buffer', async () => {
    const decrypt = vi.spyOn(noiseCrypto, 'chaCha20Poly1305Decrypt')
    const streams = await join(true, true)
    decrypt.mockClear()
    await sendSingly(streams, Buffer.alloc(100))
    expect(decrypt.mock.calls.length).toBeGreaterThanOrEqual(MESSAGES)
    expect(decrypt.mock.calls.filter(([, , , , output]) => output !== undefined).length).toBe(0)
  })

  test('do not wake streams when the socket was never full', async () => {
    const streams = await join(true, true)
    const write = vi.spyOn(Socket.prototype, 'write')
    streams[0].send(Buffer.alloc(100))
    const dispatch = vi.spyOn(EventTarget.prototype, 'dispatchEvent')
    expect((write.mock.contexts[0] as Socket).emit('drain')).toBe(true)
    expect(dispatch.mock.calls.map(([event]) => event.type)).toEqual([])
  })

  test("shrink a tunnel's window to its share, and lose nothing", async () => {
    // With the clock stopped, windows grow at every update.
    vi.spyOn(Date, 'now').mockReturnValue(Date.now())
    const [near, far] = await join(true, true)
    const tunnel = new TunnelStream(far).resume()
    tunnel.begin()
    for (const share of [4 * MIB, MIB / 2]) {
      const all = tunnel.receivedBytes + PIECE.byteLength * PIECES
      tunnel.shareWindow(() => share)
      await sendAll(near)
      await until('all has come', () => tunnel.receivedBytes === all)
      expect((far as Stream & { recvWindow: number }).recvWindow).toBe(share)
    }
  })

  test('grow the window although the round trip measures as zero', async () => {
    // The clock stands still during yamux's first ping, and then advances by 5 ms per message.
    let nowMs = Date.now()
    vi.spyOn(Date, 'now').mockImplementation(() => nowMs)
    const streams = await join(true, true)
    const far = streams[1] as Stream & { recvWindow: number; getRTT(): number }
    await until('the round trip is measured', () => far.getRTT() >= 0)
    const before = far.recvWindow
    nowMs += 5
    far.addEventListener('message', () => {
      nowMs += 5
    })
    await sendSingly(streams, PIECE)
    expect(far.recvWindow).toBeGreaterThan(before)
  })
})

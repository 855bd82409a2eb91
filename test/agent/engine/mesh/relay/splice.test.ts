/** Two real streams made one, as a relay does it. */
import { setImmediate as turn } from 'node:timers/promises'
import { noise } from '@chainsafe/libp2p-noise'
import { yamux } from '@chainsafe/libp2p-yamux'
import type { Connection, Stream } from '@libp2p/interface'
import { tcp } from '@libp2p/tcp'
import { multiaddr } from '@multiformats/multiaddr'
import { createLibp2p } from 'libp2p'
import { expect, onTestFinished, test } from 'vitest'
import { BufferTotals, countBuffer, MEMBERS_BYTES_MAX } from '../../../../../agent/engine/mesh/limits/buffer-totals.ts'
import { splice } from '../../../../../agent/engine/mesh/relay/splice.ts'
import { LOOPBACK, quiet, until } from '../nodes.ts'

const BYTES = 3 * 1024 * 1024

/** A client's stream, the relay's two, and the other peer's. */
async function carried(): Promise<{ client: Stream; relay: [Stream, Stream]; peer: Stream }> {
  const nodes = await Promise.all(
    ['client', 'relay', 'peer'].map(() =>
      createLibp2p({
        addresses: { listen: [LOOPBACK] },
        transports: [tcp()],
        connectionEncrypters: [noise()],
        streamMuxers: [yamux()],
        connectionGater: { denyDialMultiaddr: () => false },
      }),
    ),
  )
  const [from, relay, to] = nodes as [(typeof nodes)[0], (typeof nodes)[0], (typeof nodes)[0]]
  onTestFinished(async () => void (await Promise.all(nodes.map((node) => node.stop() as Promise<void>))))
  const inbound = Promise.withResolvers<Stream>()
  const arrived = Promise.withResolvers<Stream>()
  await relay.handle('/test/1', (stream) => inbound.resolve(stream))
  await to.handle('/test/1', (stream) => arrived.resolve(stream))
  const client = await from.dialProtocol(relay.getMultiaddrs(), '/test/1')
  const outbound = await relay.dialProtocol(to.getMultiaddrs(), '/test/1')
  return { client, relay: [await inbound.promise, outbound], peer: await arrived.promise }
}

test('a relay holds no more for a peer that makes room by the byte, and all arrives', async () => {
  const { client, relay, peer } = await carried()
  const [inbound, outbound] = relay
  const spliced = splice(inbound, outbound, () => BYTES)
  peer.pause()
  for (let sent = 0; sent < BYTES; sent += 65_536) client.send(new Uint8Array(65_536))
  await until('the relay has to wait', () => outbound.writeBufferLength > 0 && inbound.readStatus === 'paused')
  const queuedBytes = outbound.writeBufferLength
  for (let nth = 0; nth < 50; nth++) {
    outbound.dispatchEvent(new Event('drain'))
    await turn()
  }
  expect(outbound.writeBufferLength).toBeLessThanOrEqual(queuedBytes)
  let receivedBytes = 0
  peer.addEventListener('message', ({ data }) => {
    receivedBytes += data.byteLength
  })
  peer.resume()
  await until('all is there', () => receivedBytes === BYTES)
  await Promise.all([client.close(), peer.close()])
  expect(await spliced).toBe(BYTES)
})

test('a slow reader keeps the sender within its share of the windows', async () => {
  const { client, relay, peer } = await carried()
  const shareBytes = 256 * 1024
  void splice(...relay, () => shareBytes)
  let [receivedBytes, heldBytes] = [0, 0]
  peer.addEventListener('message', ({ data }) => {
    receivedBytes += data.byteLength
  })
  client.send(new Uint8Array(2 * BYTES))
  await until('all is there', () => {
    heldBytes = Math.max(heldBytes, relay[0].readBufferLength)
    peer.resume()
    peer.pause()
    return receivedBytes === 2 * BYTES
  })
  expect(heldBytes).toBeLessThanOrEqual(shareBytes)
})

test('data after the end of a stream resets both sides', async () => {
  const { client, relay, peer } = await carried()
  const spliced = splice(...relay, () => BYTES)
  await (client as unknown as { sendCloseWrite(): Promise<void> }).sendCloseWrite()
  client.send(new Uint8Array(1))
  await spliced
  await until('both are reset', () => client.status === 'reset' && peer.status === 'reset')
})

test('libp2p reports the use of a closed stream with the error that the daemon survives', async () => {
  const { client } = await carried()
  client.abort(new Error('enough'))
  for (const use of [() => client.send(Uint8Array.of(1)), () => client.pause(), () => client.resume()])
    expect(use).toThrow(expect.objectContaining({ name: 'StreamStateError' }))
})

test('what a closed stream still holds counts towards its receiver', async () => {
  const { client, relay, peer } = await carried()
  const [inbound, outbound] = relay
  void splice(inbound, outbound, () => BYTES)
  inbound.pause()
  client.send(new Uint8Array(1_000))
  await Promise.all([client.close(), peer.close()])
  await until('it is closed', () => inbound.status === 'closed')
  countBuffer(outbound, () => MEMBERS_BYTES_MAX - 999)
  const maConn = Object.assign(new EventTarget(), { readBufferLength: 0, writeBufferLength: 0 })
  const remoteAddr = multiaddr(LOOPBACK)
  const connection = { status: 'open', streams: [outbound], remotePeer: 'member', remoteAddr, maConn, muxer: {} }
  new BufferTotals({ isMember: () => true }, quiet).watch(connection as unknown as Connection)
  maConn.dispatchEvent(new Event('message'))
  expect(outbound.status).toBe('aborted')
})

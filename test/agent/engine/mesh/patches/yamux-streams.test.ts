/** Room for streams: tunnels of members are counted apart from all that anybody may open. */
import { noise } from '@chainsafe/libp2p-noise'
import { yamux } from '@chainsafe/libp2p-yamux'
import type { StreamMuxer } from '@libp2p/interface'
import { tcp } from '@libp2p/tcp'
import { multiaddrConnectionPair } from '@libp2p/utils'
import { createLibp2p, type Libp2p } from 'libp2p'
import { expect, it, onTestFinished, vi } from 'vitest'
import { STREAMS_MAX } from '../../../../../agent/engine/mesh/limits/stream-counts.ts'
import { patchedYamux, patchMuxer, WINDOW_BYTES_MAX } from '../../../../../agent/engine/mesh/patches/yamux.ts'
import { SOON_MS_MAX } from '../../../../support/waiting.ts'

const TUNNEL = '/undernet/network/1/undernet/tunnel/1'
const OTHERS_MAX = 256
/** The library's own bound is 10. */
const EARLY = 100

/** A muxer that takes whatever the other side opens. */
function muxer() {
  const made = yamux({ enableKeepAlive: false })().createStreamMuxer(multiaddrConnectionPair()[0])
  patchMuxer(made, WINDOW_BYTES_MAX)
  made.addEventListener('stream', () => undefined)
  const open = (protocol: string, direction = 'inbound') => {
    const stream = Object.assign(new EventTarget(), { protocol, direction, abort: vi.fn() })
    if (direction === 'inbound') made.onRemoteStream(stream as never)
    else made.streams.push(stream as never)
    return stream.abort.mock.calls.length === 0
  }
  return { open }
}

it('is so much for what anybody may open, whatever is open in the other direction', () => {
  const { open } = muxer()
  for (let nth = 0; nth < 500; nth++) open('', 'outbound')
  for (let nth = 0; nth < OTHERS_MAX; nth++) expect(open('')).toBe(true)
  expect(open('')).toBe(false)
  expect(open('/ipfs/ping/1.0.0')).toBe(false)
})

it('is left for others by any number of tunnels', () => {
  const { open } = muxer()
  for (let nth = 0; nth < 2_000; nth++) expect(open(TUNNEL)).toBe(true)
  for (let nth = 0; nth < OTHERS_MAX; nth++) expect(open('')).toBe(true)
  expect(open('')).toBe(false)
})

it('is there for all that is opened before the connection is made on the other side', async () => {
  const made = Promise.withResolvers<boolean>()
  const listener = await host(() => made.promise)
  const dialler = await host(async () => false)
  await listener.node.handle('/echo/1', (stream) => void stream.close(), { maxInboundStreams: EARLY })
  const connection = await dialler.node.dial(listener.node.getMultiaddrs())
  const opening = Promise.all(
    Array.from({ length: EARLY }, () => connection.newStream('/echo/1', { maxOutboundStreams: EARLY })),
  )
  opening.catch(() => undefined)
  await vi.waitFor(() => expect([listener.muxers.length, connection.streams.length]).toEqual([1, EARLY]), SOON_MS_MAX)
  made.resolve(false)
  await expect(opening).resolves.toHaveLength(EARLY)
})

/** `isRefused` is asked when there is a muxer and no connection yet. */
async function host(isRefused: () => Promise<boolean>): Promise<{ node: Libp2p; muxers: StreamMuxer[] }> {
  const muxers: StreamMuxer[] = []
  const node = await createLibp2p({
    addresses: { listen: ['/ip4/127.0.0.1/tcp/0'] },
    transports: [tcp()],
    connectionEncrypters: [noise()],
    streamMuxers: [
      (components) => {
        const factory = patchedYamux({ streamsMax: STREAMS_MAX, windowBytesMax: WINDOW_BYTES_MAX })(components)
        const create = factory.createStreamMuxer.bind(factory)
        factory.createStreamMuxer = (channel) => {
          const muxer = create(channel)
          muxers.push(muxer)
          return muxer
        }
        return factory
      },
    ],
    connectionGater: { denyInboundUpgradedConnection: isRefused },
  })
  onTestFinished(() => node.stop())
  return { node, muxers }
}

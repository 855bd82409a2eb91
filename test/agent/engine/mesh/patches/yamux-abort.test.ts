/** A connection whose channel is closing can be ended like any other. */
import { noise } from '@chainsafe/libp2p-noise'
import { yamux } from '@chainsafe/libp2p-yamux'
import type { Connection, MessageStream } from '@libp2p/interface'
import { tcp } from '@libp2p/tcp'
import { createLibp2p } from 'libp2p'
import { expect, it, onTestFinished } from 'vitest'
import { agentsYamux } from '../agents-yamux.ts'

async function host(muxer = agentsYamux) {
  const node = await createLibp2p({
    addresses: { listen: ['/ip4/127.0.0.1/tcp/0'] },
    transports: [tcp()],
    connectionEncrypters: [noise()],
    streamMuxers: [muxer],
  })
  onTestFinished(async () => await node.stop())
  return node
}

/** A connection on which nothing can be written any more. */
async function closed(muxer?: typeof agentsYamux) {
  const [one, other] = await Promise.all([host(muxer), host()])
  const connection = await one.dial(other.getMultiaddrs())
  const { maConn } = (connection as Connection & { muxer: { maConn: MessageStream } }).muxer
  void maConn.close()
  return () => connection.abort(new Error('dead'))
}

it('is ended without a word', async () => {
  expect(await closed()).not.toThrow()
  // What this is for: when the library no longer throws, it can go.
  expect(await closed(yamux())).toThrow('Cannot write')
})

it('ends with its muxer', async () => {
  const [one, other] = await Promise.all([host(yamux()), host()])
  const connection = (await one.dial(other.getMultiaddrs())) as Connection & { muxer: { maConn: MessageStream } }
  await expect.poll(() => other.getConnections().length).toBe(1)
  const [accepted] = other.getConnections()
  const closing = new Promise((resolve) => accepted?.addEventListener('close', ({ error }) => resolve(error?.message)))
  // A GoAway for a protocol error.
  connection.muxer.maConn.send(Buffer.from('000300000000000000000001', 'hex'))
  expect(await closing).toMatch(/GoAway/i)
})

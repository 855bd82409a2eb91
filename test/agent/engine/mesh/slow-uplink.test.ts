/** Real hosts on a link with a long queue in one direction, as behind a mobile modem. */
import { once } from 'node:events'
import { type AddressInfo, connect, createServer } from 'node:net'
import { multiaddr } from '@multiformats/multiaddr'
import { expect, onTestFinished, test } from 'vitest'
import { soon } from '../../../support/waiting.ts'
import { startHost, until } from './nodes.ts'

const TICK_MS = 100
const TICK_BYTES = 1_000
/** Six seconds on this link, and less than the first window update. */
const UPLOAD_BYTES = 60_000

async function slowUplinkTo(port: number): Promise<number> {
  const server = createServer((near) => {
    const far = connect(port, '127.0.0.1')
    far.pipe(near)
    const timer = setInterval(() => far.write(near.read(TICK_BYTES) ?? near.read() ?? ''), TICK_MS)
    for (const end of [near, far]) end.setNoDelay().on('error', () => undefined)
    far.on('close', () => {
      clearInterval(timer)
      near.destroy()
    })
  })
  await once(server.listen(0, '127.0.0.1'), 'listening')
  onTestFinished(() => void server.close())
  return (server.address() as AddressInfo).port
}

test('an upload survives although the sender’s ping waits behind it', async () => {
  const [a, b] = await Promise.all([startHost(), startHost()])
  let receivedBytes = 0
  await b.handle(
    '/test/sink/1',
    async (stream) => {
      for await (const chunk of stream) receivedBytes += chunk.byteLength
    },
    { maxInboundStreams: 1 },
  )
  const port = await slowUplinkTo(Number(b.addresses()[0]?.split('/')[4]))
  await a.dial([multiaddr(`/ip4/127.0.0.1/tcp/${port}/p2p/${b.peerId}`)], soon())
  const stream = await a.openStream(b.peerId, '/test/sink/1', soon())
  stream.send(new Uint8Array(UPLOAD_BYTES))
  await until('the upload ends', () => receivedBytes === UPLOAD_BYTES || stream.status !== 'open')
  expect(stream.status).toBe('open')
})

/** Tunnels with their own flow control, over real QUIC: paused readers hold up only their own senders. */
import { randomBytes } from 'node:crypto'
import { once } from 'node:events'
import { buffer } from 'node:stream/consumers'
import { expect, it } from 'vitest'
import { CreditStream } from '../../../../agent/engine/tunnels/credit-stream.ts'
import { TunnelStream } from '../../../../agent/engine/tunnels/tunnel-stream.ts'
import { encodeData, FIRST_CREDIT_BYTES } from '../../../../protocols/tunnel/credit.ts'
import { soon } from '../../../support/waiting.ts'
import { addressesOf, startHost, until } from '../mesh/nodes.ts'

const PROTOCOL = '/test/credit/1'
const MIB = 2 ** 20

/** Returns a function that opens both ends of a tunnel, always on the same connection. */
async function connect(): Promise<() => Promise<[TunnelStream, CreditStream]>> {
  const listen = ['/ip4/127.0.0.1/udp/0/quic-v1']
  const [a, b] = [await startHost({ listen }), await startHost({ listen })]
  let accepted = Promise.withResolvers<TunnelStream>()
  await b.handle(PROTOCOL, (stream) => accepted.resolve(new TunnelStream(stream)), { maxInboundStreams: 64 })
  await a.dial(addressesOf(b), soon())
  return async () => {
    accepted = Promise.withResolvers()
    const near = new TunnelStream(await a.openStream(b.peerId, PROTOCOL, soon()))
    const far = await accepted.promise
    expect(near.needsCredit).toBe(true)
    near.begin()
    far.begin()
    return [near, new CreditStream(far)]
  }
}

it('keeps the connection usable beside thirty paused readers, which can continue later', async () => {
  const open = await connect()
  const bytes = randomBytes(6 * MIB)
  const paused: CreditStream[] = []
  for (let nth = 0; nth < 30; nth++) {
    const [near, far] = await open()
    new CreditStream(near).end(bytes)
    paused.push(far)
  }
  await until('all are full', () => paused.every(({ heldBytes }) => heldBytes >= FIRST_CREDIT_BYTES))
  for (const far of paused.splice(-2)) expect((await buffer(far.end())).equals(bytes)).toBe(true)
  expect(paused.filter(({ destroyed, heldBytes }) => destroyed || heldBytes > 3 * MIB)).toHaveLength(0)
})

it.each([0, 1, FIRST_CREDIT_BYTES, 3 * MIB])(
  'echoes %i bytes after a half-close, and closes in order',
  async (size) => {
    const [near, far] = await (await connect())()
    const closed = Promise.all([once(near, 'close'), once(far, 'close')])
    const bytes = randomBytes(size)
    far.pipe(far)
    const client = new CreditStream(near)
    client.write('')
    expect((await buffer(client.end(bytes))).equals(bytes)).toBe(true)
    await closed
  },
)

it.each<[string, (near: TunnelStream) => unknown]>([
  ['resets', (near) => new CreditStream(near).destroy()],
  ['closes without marking the end', (near) => near.end(encodeData(Buffer.from('half')))],
  ['exceeds its credit', (near) => near.write(encodeData(Buffer.alloc(4 * MIB)))],
  ['sends data after the end', (near) => near.write(Buffer.from('000000000000000178', 'hex'))],
])('reports a reset when the peer %s', async (_what, act) => {
  const [near, far] = await (await connect())()
  act(near)
  expect(await once(far, 'error')).toMatchObject([{ code: 'ECONNRESET' }])
})

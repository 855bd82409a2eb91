/** The buffers for connections whose other end does not read. */
import { once } from 'node:events'
import { type AddressInfo, connect, createServer, type Socket } from 'node:net'
import { expect, it, onTestFinished } from 'vitest'
import { listSockets, queuedBytes } from '../../../../agent/linux/sockets/kernel-sockets.ts'
import { chargeBuffers, limitLeftover, SocketBuffers } from '../../../../agent/linux/sockets/socket-buffers.ts'

const MIB = 1024 * 1024
const RESPONSE = Buffer.alloc(8 * MIB)
const log = { warn: () => undefined }

/** The server's end of a connection whose client never reads. Both ends are charged to `member`. */
async function stall(member: string): Promise<Socket> {
  const server = createServer().listen(0, '127.0.0.1')
  await once(server, 'listening')
  const client = connect((server.address() as AddressInfo).port, '127.0.0.1')
  const [served] = (await once(server, 'connection')) as [Socket]
  server.close()
  for (const end of [client, served]) {
    chargeBuffers(
      end.on('error', () => undefined),
      member,
    )
    onTestFinished(() => void end.destroy())
  }
  served.write(RESPONSE)
  await once(client, 'readable')
  return served
}

it('leaves little in the kernel for a client that does not read', async () => {
  using _buffers = new SocketBuffers(log)
  const { fd } = ((await stall('a')) as unknown as { _handle: { fd: number } })._handle
  await expect.poll(() => queuedBytes(fd)).toBeGreaterThan(0)
  expect(queuedBytes(fd)).toBeLessThan(MIB / 2)
})

it.each([
  [4_096, 0],
  [64 * MIB, 1],
])(
  'with %i bytes allowed, closing on a client that does not read leaves %i sockets in the kernel',
  async (bytesMax, left) => {
    const served = await stall('a')
    const { localPort, remotePort: toPort = 0 } = served
    limitLeftover(served, bytesMax)
    await once(served.destroy(), 'close')
    expect(listSockets('tcp', { toPort })?.filter(({ port }) => port === localPort)).toHaveLength(left)
  },
)

it('closes the connections of the member with the largest backlog, and no others', async () => {
  using _buffers = new SocketBuffers(log, 64 * MIB)
  const honest = await stall('honest')
  const flood = await Promise.all(Array.from({ length: 100 }, () => stall('flood')))
  await expect.poll(() => flood.filter(({ destroyed }) => destroyed).length).toBeGreaterThan(50)
  expect(honest.destroyed).toBe(false)
})

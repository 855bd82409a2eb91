/** The buffers for connections whose other end does not read. */
import { once } from 'node:events'
import { type AddressInfo, connect, createServer, type Socket } from 'node:net'
import { expect, it, onTestFinished } from 'vitest'
import { listSockets, queuedBytes } from '../../../../agent/linux/sockets/kernel-sockets.ts'
import { limitLeftover, SocketBuffers } from '../../../../agent/linux/sockets/socket-buffers.ts'

const MIB = 1024 * 1024
const RESPONSE = Buffer.alloc(8 * MIB)
const log = { warn: () => undefined }

/** The server's end of a connection whose client never reads. */
async function stall(response = RESPONSE): Promise<Socket> {
  const server = createServer().listen(0, '127.0.0.1')
  await once(server, 'listening')
  const client = connect((server.address() as AddressInfo).port, '127.0.0.1')
  const [served] = (await once(server, 'connection')) as [Socket]
  server.close()
  for (const end of [client, served]) {
    end.on('error', () => undefined)
    onTestFinished(() => void end.destroy())
  }
  served.write(response)
  await once(client, 'readable')
  return served
}

it('leaves little in the kernel for a client that does not read', async () => {
  using _buffers = new SocketBuffers(log)
  const { fd } = ((await stall()) as unknown as { _handle: { fd: number } })._handle
  await expect.poll(() => queuedBytes(fd)).toBeGreaterThan(0)
  expect(queuedBytes(fd)).toBeLessThan(MIB / 2)
})

it.each([
  [4_096, 0],
  [64 * MIB, 1],
])(
  'with %i bytes allowed, closing on a client that does not read leaves %i sockets in the kernel',
  async (bytesMax, left) => {
    const served = await stall()
    const { localPort, remotePort: toPort = 0 } = served
    limitLeftover(served, bytesMax)
    await once(served.destroy(), 'close')
    expect(listSockets('tcp', { toPort })?.filter(({ port }) => port === localPort)).toHaveLength(left)
  },
)

it('closes the connections with the largest backlogs, and no others', async () => {
  using _buffers = new SocketBuffers(log, 64 * MIB)
  const small = await stall(Buffer.alloc(1_000))
  const flood = await Promise.all(Array.from({ length: 100 }, () => stall()))
  await expect.poll(() => flood.filter(({ destroyed }) => destroyed).length).toBeGreaterThan(50)
  expect(small.destroyed).toBe(false)
})

/**
 * The program in a gateway container: `gateway-process SOCKET [RANGE]`. It carries TCP connections between containers and the agent's socket, and
 * leaves all decisions to the agent. It exits when the agent does. Only this folder and koffi are mounted, so it imports nothing else.
 *
 * A reset by the agent reaches the container as a reset, but a container's reset reaches the other side as a close.
 */
import { once } from 'node:events'
import { connect, createServer, type Socket } from 'node:net'
import { createInterface } from 'node:readline'
import { setDefaultHighWaterMark } from 'node:stream'
import { greeting } from './greeting.ts'
import { capture, destinationOf, setUpLink } from './kernel.ts'

/** So that one container cannot use up the gateway's connections. */
const CONNECTIONS_PER_CONTAINER_MAX = 512
/** An address whose container has stopped does not answer. */
const CONNECT_MS_MAX = 2_000
/** Detects a container that was removed while its connection was idle. */
const KEEP_ALIVE_MS = 15_000

// Leaves buffering to the kernel. Node counts only bytes, so a container that sends them one by one could queue 130,000 chunks per connection.
setDefaultHighWaterMark(false, 1)

const [path = '', range] = process.argv.slice(2)
const counts = new Map<string | undefined, number>()

if (range !== undefined) {
  const server = createServer({ allowHalfOpen: true }, accept).listen(0, '0.0.0.0')
  await once(server, 'listening')
  capture(range, (server.address() as { port: number }).port)
}
const control = connect(path).on('close', () => process.exit())
control.write(greeting('ready'))
for await (const line of createInterface(control)) {
  const [id = '', verb, first = '', second = ''] = line.split(' ')
  if (verb === 'dial') dial(id, first, Number(second))
  else link(id, first, second)
}

function accept(socket: Socket): void {
  const from = socket.remoteAddress
  const count = counts.get(from) ?? 0
  const to = destinationOf(socket)
  socket.on('error', () => undefined)
  if (to === undefined || count >= CONNECTIONS_PER_CONTAINER_MAX) {
    socket.resetAndDestroy()
    return
  }
  counts.set(from, count + 1)
  socket.once('close', () => counts.set(from, (counts.get(from) ?? 1) - 1))
  carry(socket, greeting('captured', to.address, to.port))
}

function link(id: string, device: string, address: string): void {
  const agent = connect(path).on('error', () => undefined)
  try {
    setUpLink(device, address)
    agent.end(greeting('dialled', id))
  } catch (error) {
    agent.end(greeting('dialled', id) + (error as Error).message)
  }
}

function dial(id: string, host: string, port: number): void {
  const socket = connect({ host, port, allowHalfOpen: true })
  const timer = setTimeout(() => socket.destroy(new Error('timed out')), CONNECT_MS_MAX)
  const failed = ({ code = 'ETIMEDOUT' }: NodeJS.ErrnoException) => {
    clearTimeout(timer)
    connect(path)
      .on('error', () => undefined)
      .end(greeting('failed', id, code))
  }
  socket.once('error', failed).once('connect', () => {
    clearTimeout(timer)
    carry(socket.off('error', failed), greeting('dialled', id))
  })
}

function carry(socket: Socket, first: string): void {
  const agent = connect({ path, allowHalfOpen: true })
  agent.write(first)
  socket.setNoDelay(true).setKeepAlive(true, KEEP_ALIVE_MS)
  socket.on('error', () => agent.destroy())
  // Resetting a socket during its shutdown would leak the descriptor.
  const isShutDown = () => socket.writableEnded && socket.writableLength === 0
  agent.on('error', () => (socket.destroyed || isShutDown() ? socket.destroy() : socket.resetAndDestroy()))
  // A unix socket has no reset. Writing nothing fails if the agent has closed it altogether, rather than only finished sending.
  agent.once('end', () => {
    if (agent.writableEnded) socket.end()
    else agent.write('', (error) => error || socket.end())
  })
  socket.pipe(agent).pipe(socket, { end: false })
}

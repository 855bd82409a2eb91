/**
 * The program in a gateway container: `gateway-process SOCKET [RANGE]`. It carries TCP connections between containers and the agent's socket, and
 * leaves all decisions to the agent. Only this folder and koffi are mounted, so it imports nothing else.
 *
 * With RANGE, it is the gateway of a subnet: it answers for those addresses and for DNS, and keeps to its last plan while the agent is away. Otherwise
 * it exits when the agent does.
 *
 * A reset by the agent reaches the container as a reset, but a container's reset reaches the other side as a close.
 */
import { once } from 'node:events'
import { connect, createServer, type Socket } from 'node:net'
import { setDefaultHighWaterMark } from 'node:stream'
import { DnsServer } from './dns.ts'
import { type Calls, greeting } from './greeting.ts'
import { claim, destinationOf, setUpLink, sockets } from './kernel.ts'
import { divert, translate } from './nat.ts'

/** So that one container cannot use up the gateway's connections. */
const CONNECTIONS_PER_CONTAINER_MAX = 512
/** An address whose container has stopped does not answer. */
const CONNECT_MS_MAX = 2_000
/** Detects a container that was removed while its connection was idle. */
const KEEP_ALIVE_MS = 15_000
const RECONNECT_MS = 250

// Leaves buffering to the kernel. Node counts only bytes, so a container that sends them one by one could queue 130,000 chunks per connection.
setDefaultHighWaterMark(false, 1)

const [path = '', range] = process.argv.slice(2)
const counts = new Map<string | undefined, number>()

const own = range?.replace(/\/.*/, '') ?? ''
const server = createServer({ allowHalfOpen: true }, accept)
let dns: DnsServer | undefined

const calls: Calls = {
  follow(plan) {
    dns?.follow(plan)
    translate(plan, own, (server.address() as { port: number }).port)
    // Only now, or it would reset the connections that an earlier gateway has left.
    claim(range ?? '', own)
  },
  divert(from, to, source) {
    claim(`${from}/32`, source)
    divert(from, to)
  },
  setUpLink,
  sockets,
}

if (range !== undefined) {
  await once(server.listen(0, '0.0.0.0'), 'listening')
  dns = await DnsServer.start(own)
}
obey()

function obey(): void {
  const control = connect(path).on('close', () =>
    range === undefined ? process.exit() : setTimeout(obey, RECONNECT_MS),
  )
  control.write(greeting('ready'))
  const onLine = (line: string) => {
    const [id, verb, ...values] = JSON.parse(line) as [string, keyof Calls | 'dial', ...never[]]
    if (verb === 'dial') return dial(id, ...(values as unknown as [string, number]))
    try {
      control.write(`${JSON.stringify([id, (calls[verb] as (...all: never[]) => unknown)(...values)])}\n`)
    } catch (error) {
      control.write(`${JSON.stringify([id, null, (error as Error).message])}\n`)
    }
  }
  let rest = ''
  // Unlike readline, this drops the half line of an agent that has died.
  control.setEncoding('utf8').on('data', (chunk: string) => {
    const lines = (rest + chunk).split('\n')
    rest = lines.pop() ?? ''
    lines.forEach(onLine)
  })
  control.on('error', () => undefined)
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

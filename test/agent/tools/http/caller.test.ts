/** Who is at the other end of a loopback connection, by the kernel's word. */
import { execFileSync, spawn } from 'node:child_process'
import { once } from 'node:events'
import { readFileSync } from 'node:fs'
import { createConnection, createServer, type Socket, type TcpNetConnectOpts } from 'node:net'
import { setImmediate } from 'node:timers/promises'
import { afterEach, describe, expect, it } from 'vitest'
import { ownerOfClient } from '../../../../agent/linux/sockets/socket-owner.ts'
import { callerFault, connectedUsers, ownRules } from '../../../../agent/tools/http/caller.ts'
import { needs } from '../../../support/needs.ts'

const UNKNOWN = 'cannot tell which user'
const stack: (() => void)[] = []
afterEach(() => {
  for (const end of stack.splice(0)) end()
})

/** Takes connections and reads nothing, so that it does not see that a client is gone. */
async function serverAt(host: string) {
  const server = createServer({ pauseOnConnect: true, allowHalfOpen: true })
  server.listen(0, host)
  await once(server, 'listening')
  stack.push(() => server.close())
  const { port } = server.address() as { port: number }
  const connect = async (options: Partial<TcpNetConnectOpts> = {}) => {
    const client = createConnection({ port, host, allowHalfOpen: true, ...options })
    const [[accepted]] = (await Promise.all([once(server, 'connection'), once(client, 'connect')])) as [
      [Socket],
      unknown,
    ]
    accepted.on('error', () => undefined)
    stack.push(
      () => client.destroy(),
      () => accepted.destroy(),
    )
    return { client, accepted }
  }
  return connect
}

it('shares one read of the socket table among callers, but never a read that began earlier', async () => {
  const together = Array.from({ length: 100 }, connectedUsers)
  await setImmediate()
  const later = connectedUsers()
  expect(new Set(await Promise.all(together)).size).toBe(1)
  expect(await later).not.toBe(await together[0])
})

it('takes no socket for the caller that is still connecting: it may have the port of a caller that vanished', async () => {
  const neverAccepts = `const server = net.createServer().listen({ host: '127.0.0.1', backlog: 1, port: 0 }, () => {
    fs.writeSync(1, String(server.address().port))
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 60_000)
  })`
  using server = spawn(process.execPath, ['-e', neverAccepts])
  const port = Number(String(await once(server.stdout, 'data')))
  const dial = (localAddress: string) => {
    const client = createConnection({ host: '127.0.0.1', port, localAddress, localPort: port })
    stack.push(() => client.destroy())
    return client.on('error', () => undefined)
  }
  const ownerAt = (remoteAddress: string) =>
    ownerOfClient({ remoteAddress, remotePort: port, localAddress: '127.0.0.1', localPort: port } as Socket)
  // These two fill the queue.
  for (const address of ['127.0.0.2', '127.0.0.3']) await once(dial(address), 'connect')
  dial('127.0.0.4')
  const synSent = new RegExp(`0400007F:${port.toString(16).padStart(4, '0')} \\S+ 02 `, 'i')
  await expect.poll(() => readFileSync('/proc/self/net/tcp', 'latin1')).toMatch(synSent)
  expect([await ownerAt('127.0.0.3'), await ownerAt('127.0.0.4')]).toEqual([process.getuid?.(), undefined])
})

describe('a caller', () => {
  it.each([
    ['127.0.0.1', {}],
    ['127.0.0.1', { localAddress: '127.0.0.2' }],
    ['127.0.0.1', { host: '::ffff:127.0.0.1' }],
    ['::1', {}],
  ])('at %s with %j may push as the user that the agent runs as, or as root', async (host, options) => {
    const connect = await serverAt(host)
    const { accepted } = await connect(options)
    // Without reading the whole table.
    expect(await ownerOfClient(accepted)).toBe(process.getuid?.())
    expect(await callerFault(accepted, ownRules(false))).toBeUndefined()
    const others = await callerFault(accepted, { uid: 12_345, gid: undefined })
    if (process.getuid?.() === 0) expect(others).toBeUndefined()
    else expect(others).toContain('run this as root or as 12345')
  })

  it('that has said all it has to say, and waits, is known', async () => {
    const connect = await serverAt('127.0.0.1')
    const { client, accepted } = await connect()
    await new Promise<void>((sent) => client.end('all', sent))
    expect(await callerFault(accepted, ownRules(false))).toBeUndefined()
  })

  it('that has closed its end has no rights: the kernel shows it as user 0', async () => {
    const connect = await serverAt('127.0.0.1')
    const { client, accepted } = await connect()
    client.end('all')
    client.destroy()
    await once(client, 'close')
    expect(await callerFault(accepted, { uid: 0, gid: undefined })).toContain(UNKNOWN)
  })

  it('has no rights by another connection that has its port now', async () => {
    const connect = await serverAt('127.0.0.1')
    // Binding gets a port of its own. Connecting alone may share one with other connections, and then it cannot be bound.
    const first = await connect({ localAddress: '127.0.0.1' })
    const { remotePort: localPort = 0 } = first.accepted
    first.client.resetAndDestroy()
    await once(first.client, 'close')
    const second = await connect({ localPort })
    expect(await callerFault(second.accepted, ownRules(false))).toBeUndefined()
    expect(await callerFault(first.accepted, ownRules(false))).toContain(UNKNOWN)
  })
})

it(
  'gives no rights to a socket of root’s at a server’s port, which a service may have inherited',
  needs('root'),
  async () => {
    const { accepted } = await (await serverAt('127.0.0.1'))({
      localAddress: `127.63.0.${1 + (process.pid % 250)}`,
      localPort: 999,
    })
    expect(await callerFault(accepted, ownRules(false))).toContain(UNKNOWN)
  },
)

it.for([
  { uid: 1_000, output: 'authorized' },
  { uid: 65_534, output: 'stands for every user outside it' },
])('as uid $uid of a user namespace, says of that uid: $output', needs('user namespaces'), ({ uid, output }) => {
  const script = `const { callerFault, ownRules } = await import('${new URL('../../../../agent/tools/http/caller.ts', import.meta.url).href}')
    const server = net.createServer(async (socket) => {
      console.log((await callerFault(socket, ownRules(false))) ?? 'authorized')
      process.exit()
    })
    server.listen(0, '127.0.0.1', () => net.connect(server.address().port, '127.0.0.1'))`
  expect(String(execFileSync('unshare', [`--map-user=${uid}`, process.execPath, '-e', script]))).toContain(output)
})

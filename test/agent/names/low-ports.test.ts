/** The helper that binds ports below 1024, asked by a process without privileges. */
import { spawn } from 'node:child_process'
import { createSocket } from 'node:dgram'
import { once } from 'node:events'
import { chmodSync, closeSync, mkdtempSync, rmSync } from 'node:fs'
import { connect } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { pino } from 'pino'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { LOW_PORTS_COMMAND } from '../../../agent/config/paths.ts'
import { ClaimedRange } from '../../../agent/names/address-range.ts'
import { bindLowPort, type LowPort } from '../../../agent/names/low-ports.ts'
import { NameAddresses } from '../../../agent/names/name-addresses.ts'
import { NameListeners } from '../../../agent/names/name-listeners.ts'
import { openDatabase } from '../../../agent/state/database.ts'
import { SOURCES } from '../../agents.ts'
import { needs } from '../../needs.ts'
import { NOBODY } from '../../users.ts'
import { FakeDialer, FakeServices, instance, TcpServer } from '../routing/fake-services.ts'

/** Does what systemd does: binds the socket, and runs the helper with it as standard input. */
const ACTIVATES = `
import os, socket, sys
channel = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
channel.bind(sys.argv[1])
os.chmod(sys.argv[1], 0o666)
os.dup2(channel.fileno(), 0)
print(flush=True)
os.execv(sys.argv[2], sys.argv[2:])
`
const PORT = 631

describe('the helper for low ports', needs('root', 'python3'), () => {
  const stack = new AsyncDisposableStack()
  let path: string
  beforeAll(async () => {
    const directory = mkdtempSync(join(tmpdir(), 'undernet-low-'))
    stack.defer(() => rmSync(directory, { recursive: true, force: true }))
    chmodSync(directory, 0o755)
    path = join(directory, 'socket')
    const words = ['-c', ACTIVATES, path, process.execPath, SOURCES, LOW_PORTS_COMMAND]
    const helper = stack.use(spawn('python3', words, { stdio: ['ignore', 'pipe', 'inherit'] }))
    await once(helper.stdout, 'data')
  })
  afterAll(() => stack.disposeAsync())

  it('binds only low ports on the addresses of names', async () => {
    const good: LowPort = { protocol: 'udp', address: '127.250.0.9', port: PORT }
    const addresses = ['0.0.0.0', '127.0.0.1', '127.0.0.53', '127.63.255.255', '128.64.0.1', '192.168.1.1']
    const bad = [...addresses.map((address) => ({ address })), { port: 0 }, { port: 1_024 }, { protocol: 'raw' }]
    for (const change of bad)
      await expect(bindLowPort(path, { ...good, ...change } as LowPort)).rejects.toMatchObject({ code: 'EACCES' })
    closeSync((await bindLowPort(path, good)) ?? -1)
    expect(await bindLowPort(`${path}.missing`, good)).toBeUndefined()
  })

  it('does not share a port with a local UDP server', async () => {
    const place = { address: '127.250.0.10', port: PORT }
    await using server = createSocket({ type: 'udp4', reuseAddr: true })
    await once(server.bind(place), 'listening')
    await expect(bindLowPort(path, { protocol: 'udp', ...place })).rejects.toMatchObject({ code: 'EADDRINUSE' })
  })

  it('lets names answer there, over TCP and UDP', async () => {
    const echo = stack.use(await TcpServer.echo())
    const udpEcho = stack.use(createSocket('udp4'))
    udpEcho.on('message', (bytes, from) => udpEcho.send(bytes, from.port, from.address))
    await once(udpEcho.bind(0, '127.0.0.1'), 'listening')
    const services = new FakeServices()
    services.set(instance({ port: PORT }), instance({ service: 'time', proto: 'udp', port: PORT }))
    const db = openDatabase(':memory:')
    const { range } = stack.use(await ClaimedRange.claim(db, `low ports ${process.pid}`, undefined))
    let helper = `${path}.missing`
    await bindLowPort(helper, { protocol: 'tcp', address: '127.250.0.9', port: PORT })
    await using listeners = NameListeners.start({
      addresses: new NameAddresses(db, range),
      services,
      dialer: new FakeDialer(services, { web: echo.port, time: udpEcho.address().port }),
      ownHost: () => undefined,
      bindLowPort: (wanted) => bindLowPort(helper, wanted),
      log: pino({ level: 'silent' }),
    })
    const hold = async (name: string) => {
      process.seteuid?.(NOBODY)
      return (await listeners.hold(name).finally(() => process.seteuid?.(0))) as { address: string }
    }
    expect(await hold('web.home.internal')).toEqual({ fault: expect.stringContaining('below 1024') })
    helper = path
    const client = connect(PORT, (await hold('web.home.internal')).address).end('stream')
    expect(String(await once(client, 'data'))).toBe('stream')
    await using sender = createSocket('udp4')
    sender.send('datagram', PORT, (await hold('time.home.internal')).address)
    expect(String((await once(sender, 'message'))[0])).toBe('datagram')
  })
})

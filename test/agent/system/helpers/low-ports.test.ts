/** The helper that binds ports below 1024, asked by a process without privileges. */
import { spawn, spawnSync } from 'node:child_process'
import { once } from 'node:events'
import { chmodSync, closeSync, mkdtempSync, rmSync } from 'node:fs'
import { connect } from 'node:net'
import { constants, tmpdir } from 'node:os'
import { join } from 'node:path'
import { pino } from 'pino'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { openDatabase } from '../../../../agent/engine/state/database.ts'
import { ClaimedRange } from '../../../../agent/features/services/names/address-range.ts'
import { NameAddresses } from '../../../../agent/features/services/names/name-addresses.ts'
import { NameListeners } from '../../../../agent/features/services/names/name-listeners.ts'
import { bindLowPort, type LowPort } from '../../../../agent/system/helpers/low-ports.ts'
import { LOW_PORTS_COMMAND } from '../../../../agent/tools/config/paths.ts'
import { SOURCES } from '../../../support/agents.ts'
import { needs } from '../../../support/needs.ts'
import { NOBODY } from '../../../support/users.ts'
import { FakeDialer, FakeServices, instance, TcpServer } from '../../features/services/fake-services.ts'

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
/** Asks for a UDP socket on 127.250.0.9:53, and prints the errno and the descriptors. */
const ASKS_FOR_UDP = `
import socket, sys
channel = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
channel.connect(sys.argv[1])
channel.bind('')
channel.send(bytes([socket.SOCK_DGRAM, 0, 53, 127, 250, 0, 9]))
status, fds, *_ = socket.recv_fds(channel, 1, 1)
print(status[0], fds)
`
/** Replies with the errno EPERM if the kernel has picked the sender's address, and otherwise with EACCES. */
const JUDGES_SENDER = `
import socket
channel = socket.socket(fileno=0)
sender = channel.recvfrom(7)[1]
channel.sendto(bytes([1 if len(sender) == 6 else 13]), sender)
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
    const good: LowPort = { address: '127.250.0.9', port: PORT }
    const addresses = ['0.0.0.0', '127.0.0.1', '127.0.0.53', '127.63.255.255', '128.64.0.1', '192.168.1.1']
    const bad = [...addresses.map((address) => ({ address })), { port: 0 }, { port: 1_024 }]
    for (const change of bad)
      await expect(bindLowPort(path, { ...good, ...change })).rejects.toMatchObject({ code: 'EACCES' })
    closeSync((await bindLowPort(path, good)) ?? -1)
    expect(await bindLowPort(`${path}.missing`, good)).toBeUndefined()
  })

  it('is asked from an address that other users cannot use up', async () => {
    using judge = spawn('python3', ['-c', ACTIVATES, `${path}.judge`, '/usr/bin/env', 'python3', '-c', JUDGES_SENDER])
    await once(judge.stdout, 'data')
    await expect(bindLowPort(`${path}.judge`, { address: '127.250.0.9', port: PORT })).rejects.toThrow('EACCES')
  })

  it('binds no broadcast address, from which a socket could move to any other', async () => {
    await expect(bindLowPort(path, { address: '127.255.255.255', port: PORT })).rejects.toMatchObject({
      code: 'EACCES',
    })
  })

  it('hands out no UDP socket, which could send as the resolver', () => {
    const { stdout } = spawnSync('python3', ['-c', ASKS_FOR_UDP, path], { encoding: 'utf8', timeout: 30_000 })
    expect(stdout).toBe(`${constants.errno.EACCES} []\n`)
  })

  it('lets names answer there, over TCP only', async () => {
    const echo = stack.use(await TcpServer.echo())
    const services = new FakeServices()
    services.set(instance({ port: PORT }), instance({ service: 'time', proto: 'udp', port: PORT }))
    const db = openDatabase(':memory:')
    const { range } = stack.use(await ClaimedRange.claim(db, `low ports ${process.pid}`, undefined))
    let helper = `${path}.missing`
    await bindLowPort(helper, { address: '127.250.0.9', port: PORT })
    await using listeners = NameListeners.start({
      addresses: new NameAddresses(db, range),
      services,
      dialer: new FakeDialer(services, { web: echo.port, time: echo.port }),
      self: instance().peerId,
      ownHost: () => undefined,
      forwarded: { hasLedBeyond: () => false },
      webHosts: () => [],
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
    expect(await hold('time.home.internal')).toEqual({ fault: expect.stringContaining('only over TCP') })
  })
})

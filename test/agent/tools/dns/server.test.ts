/** DNS on loopback, asked by dig and by what is no client at all, with the addresses that names have really listened on. */
import { createSocket } from 'node:dgram'
import { once } from 'node:events'
import { connect } from 'node:net'
import { DatabaseSync } from 'node:sqlite'
import { pino } from 'pino'
import { afterAll, beforeAll, beforeEach, describe, expect, it, vi } from 'vitest'
import { ClaimedRange, reverseZone } from '../../../../agent/features/services/names/address-range.ts'
import { fromZones } from '../../../../agent/features/services/names/dns-zone.ts'
import { NameAddresses } from '../../../../agent/features/services/names/name-addresses.ts'
import { NameListeners } from '../../../../agent/features/services/names/name-listeners.ts'
import { filtered } from '../../../../agent/system/helpers/dns-filter.ts'
import { RESOLVER_RECORDS_MAX } from '../../../../agent/tools/dns/message.ts'
import { DnsServer } from '../../../../agent/tools/dns/server.ts'
import { freePort, run } from '../../../support/agents.ts'
import { needs } from '../../../support/needs.ts'
import { FakeDialer, FakeServices, instance, TcpServer } from '../../features/services/fake-services.ts'

const log = pino({ level: 'silent' })
const migrations = 'CREATE TABLE schema_versions (part TEXT PRIMARY KEY, version INTEGER NOT NULL) STRICT'
const services = new FakeServices()
const stack = new AsyncDisposableStack()
let server: DnsServer
let filter: DnsServer
let addresses: NameAddresses
let port: number
const isStarting = vi.fn(() => false)

beforeAll(async () => {
  const db = new DatabaseSync(':memory:')
  db.exec(migrations)
  const { range } = stack.use(await ClaimedRange.claim(db, `test ${process.pid}`, undefined))
  addresses = new NameAddresses(db, range)
  const echo = stack.use(await TcpServer.echo())
  const dialer = new FakeDialer(services, { web: echo.port })
  const ownHost = (_: string, service: string) => (service === 'own' ? '127.0.0.1' : undefined)
  const listeners = stack.use(
    NameListeners.start({
      addresses,
      services,
      dialer,
      self: instance().peerId,
      ownHost,
      forwarded: { hasLedBeyond: () => false },
      webHosts: () => [],
      bindLowPort: async () => undefined,
      log,
    }),
  )
  const zones = {
    networks: () => ['home'],
    services,
    hold: (name: string) => listeners.hold(name),
    nameAt: (address: string) => addresses.nameAt(address),
    reverseZone: reverseZone(range),
    isStarting,
  }
  server = stack.use(await DnsServer.start({ host: '127.0.0.1', port: 0 }, fromZones(zones), log))
  const behind = stack.use(
    await DnsServer.start({ host: '127.0.0.1', port: 0 }, fromZones(zones, RESOLVER_RECORDS_MAX), log),
  )
  filter = stack.use(await DnsServer.start({ host: '127.0.0.1', port: 0 }, filtered(behind.address, log), log))
  port = await freePort()
})
afterAll(() => stack.disposeAsync())
beforeEach(() => {
  services.set(
    instance({ port, weight: 3, zone: 'attic', labels: { tier: 'gold' } }),
    instance({ port, node: 'board', peerId: '12D3KooWboard' }),
    instance({ port, node: 'old', peerId: '12D3KooWold', state: 'ill' }),
    instance({ service: 'own', port: 1_234 }),
  )
})

async function dig(...args: string[]): Promise<string> {
  const common = ['@127.0.0.1', '-p', String(server.address.port), '+tries=1', '+time=5', '+noall']
  const { code, stdout, stderr } = await run('dig', [...common, ...args])
  expect(code, stdout + stderr).toBe(0)
  return stdout.replace(/[\t ]+/g, ' ').trim()
}
const answers = (...args: string[]) => dig('+answer', ...args)
const status = async (...args: string[]) => {
  const text = await dig('+comments', '+authority', ...args)
  const [, code] = /status: (\w+)/.exec(text) ?? []
  return `${code}${/flags: qr aa/.test(text) ? ' aa' : ''}${/ SOA /.test(text) ? ' SOA' : ''}`
}

describe('dig', needs('dig'), () => {
  it('finds the address of a name, which stays, leads to the service, and has that name', async () => {
    const line = await answers('web.home.internal')
    const [, address = ''] = /^web\.home\.internal\. 5 IN A (127\.\d+\.\d+\.\d+)$/.exec(line) ?? []
    expect(await answers('+tcp', 'WEB.Home.internal')).toBe(line.replace('web.home', 'WEB.Home'))
    expect(await dig('+short', '+answer', '-x', address)).toBe('web.home.internal.')
    const other = await dig('+short', '+answer', 'web.board.home.internal')
    expect(other).not.toBe(address)
    const socket = connect(port, address)
    socket.end('hello')
    const [heard] = (await once(socket, 'data')) as [Buffer]
    expect(heard.toString()).toBe('hello')
    expect(addresses.get('web.home.internal')).toBe(address)
  })

  it('finds the instances that can be used, and their addresses with them', async () => {
    for (const name of ['_web._tcp.home.internal', 'web.home.internal']) {
      const text = await dig('+answer', '+additional', 'SRV', name)
      const targets = text.split('\n').filter((line) => line.includes(' SRV '))
      expect(targets.sort()).toEqual([
        `${name}. 5 IN SRV 0 1 ${port} web.board.home.internal.`,
        `${name}. 5 IN SRV 0 3 ${port} web.nas.home.internal.`,
      ])
      expect(text).toMatch(/^web\.nas\.home\.internal\. 5 IN A 127\./m)
      expect(text).not.toContain('old')
    }
    expect(await answers('TXT', 'web.nas.home.internal')).toMatch(/"label.tier=gold"/)
    expect(await answers('TXT', 'web.home.internal')).toMatch(/"instances=3"\n.*"usable=2"/)
  })

  it.each(['+notcp', '+tcp'])('gets the same answers through the filter, with %s', async (transport) => {
    const address = await dig('+short', '+answer', 'web.home.internal')
    const questions = ['home', 'WEB.home', '_web._tcp.home', 'web.nas.home', 'nothing.home'].flatMap((name) =>
      ['A', 'AAAA', 'SRV', 'TXT', 'NS', 'SOA', 'ANY', 'MX'].flatMap((type) => [`${name}.internal`, type]),
    )
    const words = [
      transport,
      '+qid=1',
      '+comments',
      '+answer',
      '+authority',
      '+additional',
      ...questions,
      '-x',
      address,
    ]
    expect(await dig('-p', String(filter.address.port), ...words)).toBe(await dig(...words))
  })

  it('gets as many instances of a large service as the filter allows', async () => {
    services.set(
      ...Array.from({ length: 70 }, (_, nth) => instance({ port, node: `n${nth}`, peerId: `12D3KooW${nth}` })),
    )
    const text = await answers('-p', String(filter.address.port), 'SRV', 'web.home.internal')
    expect(text.match(/ SRV /g)).toHaveLength(RESOLVER_RECORDS_MAX)
  })

  it('is told the difference between no name, no such record, and not ours', async () => {
    expect(await status('web.home.internal', 'AAAA')).toBe('NOERROR aa SOA')
    expect(await status('nothing.home.internal')).toBe('NXDOMAIN aa SOA')
    expect(await status('nas.home.internal'), 'there are names below it').toBe('NOERROR aa SOA')
    expect(await status('_udp.home.internal')).toBe('NOERROR aa SOA')
    expect(await status('_web._udp.home.internal', 'SRV')).toBe('NXDOMAIN aa SOA')
    for (const foreign of ['example.org', 'web.work.internal', 'internal', '.', '1.0.0.127.in-addr.arpa'])
      expect([foreign, await status(foreign)]).toEqual([foreign, 'REFUSED'])
    expect(await status('web.home.internal', 'AXFR', '+noall')).not.toContain('NOERROR')
    expect(await dig('+answer', 'SOA', 'home.internal')).toMatch(
      /SOA home.internal. nobody.invalid. 1 3600 1200 604800 2$/,
    )
    expect(await answers('NS', 'home.internal')).toBe('home.internal. 300 IN NS home.internal.')
    expect(await answers('ANY', 'web.home.internal')).toMatch(/ A 127\./)
  })

  it('follows a service that goes', async () => {
    const before = await dig('+short', '+answer', 'web.home.internal')
    services.set()
    expect(await status('web.home.internal')).toBe('NXDOMAIN aa SOA')
    const socket = connect(port, before)
    const [error] = (await once(socket, 'error')) as [NodeJS.ErrnoException]
    expect(error.code).toBe('ECONNRESET')
    services.set(instance({ port }))
    expect(await dig('+short', '+answer', 'web.home.internal')).toBe(before)
  })

  it('is not led to a stranger who has the port, and told why', async () => {
    await using stranger = await TcpServer.start((socket) => socket.end(), '0.0.0.0')
    services.set(instance({ service: 'db', port: stranger.port }))
    const text = await dig('+comments', '+answer', 'db.home.internal')
    expect(text).toMatch(/status: SERVFAIL/)
    expect(text).toMatch(/EDE: 0 \(Other\): \(port \d+ of db.home.internal is used by another program/)
  })

  it('is given the application itself where this node offers it', async () => {
    expect(await dig('+short', '+answer', 'own.home.internal')).toBe('127.0.0.1')
  })

  it('gets answers that are too long by TCP', async () => {
    const many = Array.from({ length: 40 }, (_, nth) => instance({ port, node: `n${nth}`, peerId: `12D3KooW${nth}` }))
    services.set(...many)
    const text = await dig('+answer', '+stats', 'SRV', 'web.home.internal')
    expect(text.match(/ SRV /g)).toHaveLength(40)
    expect(text).toContain('(TCP)')
  })
})

// A resolver sends all users' queries over one connection, so an odd name must not end it.
it.each(['home', 'h!me'])('answers all queries for %s of a TCP client that has closed its side', async (name) => {
  const question = Buffer.from(`001600010100000100000000000004${Buffer.from(name).toString('hex')}0000010001`, 'hex')
  const socket = connect(server.address.port, '127.0.0.1').end(Buffer.alloc(500 * question.byteLength, question))
  const answers = Buffer.concat(await socket.toArray())
  expect(answers.byteLength).toBe(500 * (2 + answers.readUInt16BE()))
})

describe('noise', () => {
  it('is answered no question that comes in the body of a web page’s request', async () => {
    const head = 'POST / HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n'
    const question = Buffer.from(
      '0019 0001 0100 0001 0000 0000 0000 04686f6d65 00 0001 0001'.replaceAll(' ', ''),
      'hex',
    )
    question.writeUInt16BE(question.byteLength - 2)
    const ask = async (...parts: (string | Buffer)[]) => {
      const socket = connect(server.address.port, '127.0.0.1')
      const heard: Buffer[] = []
      socket.on('data', (chunk: Buffer) => heard.push(chunk)).on('error', () => undefined)
      socket.end(Buffer.concat(parts.map((part) => Buffer.from(part))))
      await once(socket, 'close')
      return Buffer.concat(heard).includes('home')
    }
    expect(await ask(question)).toBe(true)
    // Its first two bytes are the length of a first message.
    const filler = Buffer.alloc(2 + Buffer.from(head).readUInt16BE() - head.length)
    expect(await ask(head, filler, question)).toBe(false)
  })

  it('sends clients to TCP while too many queries wait for their answers', needs('dig'), async () => {
    const question = Buffer.from('0001 0100 0001 0000 0000 0000 04686f6d65 00 0001 0001'.replaceAll(' ', ''), 'hex')
    let received = Promise.withResolvers<void>()
    const hang = () => {
      received.resolve()
      return new Promise<never>(() => undefined)
    }
    await using busy = await DnsServer.start({ host: '127.0.0.1', port: 0 }, hang, pino({ level: 'silent' }))
    await using udp = createSocket('udp4')
    for (let nth = 0; nth < 512; nth++) {
      received = Promise.withResolvers()
      udp.send(question, busy.address.port, '127.0.0.1')
      await received.promise
    }
    const { stdout } = await run('dig', ['@127.0.0.1', '-p', `${busy.address.port}`, '+ignore', 'own.home.internal'])
    expect(stdout).toContain('flags: qr aa tc')
  })

  it('leaves the server answering', needs('dig'), async () => {
    const udp = createSocket('udp4')
    for (let nth = 0; nth < 50; nth += 1)
      udp.send(crypto.getRandomValues(new Uint8Array(nth * 3)), server.address.port, '127.0.0.1')
    const cut = connect(server.address.port, '127.0.0.1')
    cut.write(Uint8Array.of(0xff, 0xff, 1, 2, 3))
    const noise = connect(server.address.port, '127.0.0.1')
    noise.on('error', () => undefined)
    noise.write(Uint8Array.of(0, 3, 1, 2, 3))
    await once(noise, 'close')
    expect(await status('web.home.internal')).toBe('NOERROR aa')
    cut.destroy()
    udp.close()
  })
})

it('waits for a name that is announced just after the start', async () => {
  isStarting.mockImplementationOnce(() => {
    services.set(instance({ service: 'late', port }))
    return true
  })
  expect(await answers('late.home.internal')).toContain('IN A 127.')
})

it('does not list all services for each unknown name', async () => {
  using list = vi.spyOn(services, 'list')
  services.set(instance({ port }))
  for (const label of 'abc') await answers(`${label}.home.internal`)
  expect(list).toHaveBeenCalledOnce()
})

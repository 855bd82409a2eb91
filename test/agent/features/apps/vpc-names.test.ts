/** Where the names of a VPC lead, and what its DNS server says about them. */
import { Resolver } from 'node:dns/promises'
import { once } from 'node:events'
import { connect } from 'node:net'
import { decode, encode, streamDecode, streamEncode } from 'dns-packet'
import * as fc from 'fast-check'
import { expect, it } from 'vitest'
import { answerFrom, DnsServer } from '../../../../agent/features/apps/vpc/gateway/dns.ts'
import { type Far, type Standing, waysOf } from '../../../../agent/features/apps/vpc/ways.ts'
import { freePort } from '../../../support/agents.ts'

const HOSTS = '10.7.0.130 web Shop-Web\nfd00::1:2 web\n::ffff:1.2.3.4 mapped\n10.7.0.131 db\n'
const queryFor = (name: string, type: 'A' | 'AAAA' | 'PTR' | 'MX') => ({ id: 7, questions: [{ name, type }] })

it.each<[string, Standing[], boolean[], unknown]>([
  ['the replicas here that serve', ['serving', 'starting', 'serving'], [true], ['.0', '.2']],
  ['the old version while the new one waits', ['serving', 'aside'], [], ['.0']],
  ['one that is starting, if none serves', ['starting', 'aside'], [false], ['.0']],
  ['another machine, if only that serves', ['starting'], [true], 'agent'],
  ['another machine, if none runs here', ['down'], [false], 'agent'],
  ['nothing, if none runs at all', ['down'], [], []],
])('leads a name to %s', (_, here, elsewhere, way) => {
  const near = here.map((standing, at) => ({ names: ['web'], address: `.${at}`, standing }))
  const far = elsewhere.map((isServing): Far => ({ names: ['web'], isServing }))
  expect(waysOf(near, far).get('web')).toEqual(way)
})

it.each([
  ['SHOP-web', 'A', ['10.7.0.130']],
  ['web', 'AAAA', ['fd00::1:2']],
  ['mapped', 'AAAA', ['::ffff:102:304']],
  ['130.0.7.10.in-addr.arpa', 'PTR', ['web']],
  ['db', 'AAAA', []],
  ['db', 'MX', []],
  ['example.org', 'A', undefined],
] as const)('answers %s %s from a hosts file', (name, type, values) => {
  const reply = answerFrom(HOSTS, encode(queryFor(name, type)))
  expect(reply && decode(reply).answers?.map((one) => 'data' in one && one.data)).toEqual(values)
})

it('answers any bytes with a reply to them, or not at all', async () => {
  const valid = encode(queryFor('web', 'A'))
  const edits = fc.array(fc.tuple(fc.nat(valid.byteLength - 1), fc.nat(255)), { maxLength: 3 })
  const property = fc.property(edits, fc.nat(2 * valid.byteLength), (changes, length) => {
    const query = Buffer.from(valid)
    for (const [at, byte] of changes) query[at] = byte
    const reply = answerFrom(HOSTS, query.subarray(0, length))
    if (reply !== undefined) expect(decode(reply)).toMatchObject({ type: 'response', id: query.readUInt16BE() })
  })
  await fc.assert(property, { seed: 87, numRuns: 2_000 })
})

it('passes other names on to the first of a container’s servers that works, by UDP and by TCP', async () => {
  const port = await freePort()
  using own = await DnsServer.start('127.0.0.5', port)
  using upstream = await DnsServer.start('127.0.0.6', port)
  const follow = (server: DnsServer, hosts: string, servers: string[]) =>
    server.follow({ routes: [], containers: [{ address: '127.0.0.1', hosts, servers }] })
  follow(own, HOSTS, ['127.0.0.7', '127.0.0.6'])
  follow(upstream, '192.0.2.7 printer.test db\n', [])
  const resolver = new Resolver()
  resolver.setServers([`127.0.0.5:${port}`])
  expect(await resolver.resolve4('db')).toEqual(['10.7.0.131'])
  expect(await resolver.resolve4('printer.test')).toEqual(['192.0.2.7'])
  await expect(resolver.resolve4('other.test')).rejects.toThrow('ESERVFAIL')
  const socket = connect(port, '127.0.0.5').end(streamEncode(queryFor('printer.test', 'A')))
  const [reply] = (await once(socket, 'data')) as [Buffer]
  expect(streamDecode(reply).answers).toMatchObject([{ data: '192.0.2.7' }])
})

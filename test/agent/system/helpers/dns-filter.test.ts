/** The helper that checks the agent's DNS answers, against an agent that lies. dns/server.test.ts runs honest answers through it. */
import { type Answer, decode, encode } from 'dns-packet'
import * as fc from 'fast-check'
import { pino } from 'pino'
import { describe, expect, it } from 'vitest'
import { filtered } from '../../../../agent/system/helpers/dns-filter.ts'
import {
  emptyReply,
  type Query,
  RCODE,
  readQuery,
  readRecords,
  writeReply,
} from '../../../../agent/tools/dns/message.ts'
import { DnsServer } from '../../../../agent/tools/dns/server.ts'

const log = pino({ level: 'silent' })
const name = 'web.home.internal'
const address: Answer = { name, type: 'A', ttl: 5, data: '127.64.0.1' }
const query = queryFor(name)
const honest = replyWith(address)

function queryFor(name: string): Query {
  return (readQuery(encode({ id: 7, questions: [{ name, type: 'A' }] })) as { query: Query }).query
}

function replyWith(record: Answer, section = 'answers'): Uint8Array {
  return writeReply(query, { ...emptyReply(RCODE.ok), [section]: [record] }, false)
}

describe.each(['UDP', 'TCP'])('the DNS filter over %s', (transport) => {
  const REFUSED = { rcode: 'REFUSED', answers: [], authorities: [], additionals: [] }
  async function ask(reply: Uint8Array, asked = query, port?: number) {
    await using agent = await DnsServer.start({ host: '127.0.0.1', port: 0 }, async () => reply, log)
    const respond = filtered({ ...agent.address, ...(port && { port }) }, log)
    return decode(Buffer.from((await respond(asked, transport === 'UDP')) ?? []))
  }

  it('passes an honest answer', async () => {
    expect(await ask(honest)).toMatchObject({ answers: [address] })
  })

  it.each<[string, Answer]>([
    ['an alias', { name, type: 'CNAME', data: 'db.home.internal' }],
    ['an alias for the zone', { name: 'home.internal', type: 'DNAME', data: 'example' }],
    ['a public name', { ...address, name: 'bank.example' }],
    ['another internal zone', { ...address, name: 'git.corp.internal' }],
    ['a public server', { name, type: 'SRV', data: { port: 1, target: 'bank.example' } }],
    ['a delegation', { name, type: 'NS', data: 'ns.example' }],
    ['a pointer to the cloud’s metadata', { name, type: 'PTR', data: 'metadata.google.internal' }],
    ['a long denial', { name, type: 'SOA', data: { mname: name, rname: name, minimum: 86_400 } }],
    ['an address with a tail', { name, type: 'UNKNOWN_1', data: Buffer.alloc(8) } as never],
    ['a record that would outlast the intruder', { ...address, ttl: 86_400 }],
  ])('blocks %s in any section', async (_, record) => {
    for (const section of ['answers', 'authorities', 'additionals'])
      expect(await ask(replyWith(record, section))).toMatchObject(REFUSED)
  })

  it('blocks so many records that they would stall the resolver', async () => {
    const repeated = (count: number) =>
      writeReply(query, { ...emptyReply(RCODE.ok), answers: Array(count).fill(address) }, false)
    expect((await ask(repeated(64))).answers).toHaveLength(64)
    expect(await ask(repeated(65))).toMatchObject(REFUSED)
  })

  it('blocks a reply to another query, and one with hidden or missing bytes', async () => {
    const lies = [
      honest.with(1, 8),
      honest.with(13, 0x78),
      honest.with(7, 0),
      honest.with(3, 0x20),
      honest.subarray(0, -1),
    ]
    for (const lie of lies) expect(await ask(lie)).toMatchObject(REFUSED)
  })

  it('does not let the agent deny that other names exist', async () => {
    for (const other of ['bank.example', 'metadata.google.internal', 'internal', ''].map(queryFor))
      expect(await ask(writeReply(other, emptyReply(RCODE.noName), true), other)).toMatchObject(REFUSED)
  })

  it('refuses at once while nothing listens', async () => {
    expect(await ask(honest, query, 1)).toMatchObject(REFUSED)
  })
})

it('reads a damaged response as another parser does, or not at all', async () => {
  const changes = fc.array(fc.tuple(fc.nat(honest.length - 1), fc.nat(255)), { maxLength: 3 })
  await fc.assert(
    fc.property(changes, fc.nat(honest.length * 4), (changed, length) => {
      const damaged = changed.reduce((bytes, [at, byte]) => bytes.with(at, byte), honest)
      const bytes = Buffer.from(damaged.subarray(0, length))
      const [record] = readRecords(query, bytes) ?? []
      if (record?.type !== 'A') return
      const { answers = [], authorities = [], additionals = [] } = decode(bytes)
      expect([...answers, ...authorities, ...additionals]).toMatchObject([
        { name: record.name, ttl: record.ttlSeconds },
      ])
    }),
    { numRuns: 2_000 },
  )
})

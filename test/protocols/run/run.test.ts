/** Manifests, instance records and requests, against the vectors. test/soak/parsers/apps.ts feeds the same parsers hostile input. */
import { describe, expect, it } from 'vitest'
import { manifestCid } from '../../../protocols/artifact/artifact.ts'
import { encodeCbor } from '../../../protocols/cbor.ts'
import { fromHex, hexOf } from '../../../protocols/hex.ts'
import { type AppFields, decodeApp, encodeApp, servicesOf } from '../../../protocols/run/app.ts'
import { decodeRunRequest } from '../../../protocols/run/exchange.ts'
import { isFoundedBy } from '../../../protocols/run/failover.ts'
import { instanceId, instanceIn } from '../../../protocols/run/instance.ts'
import vectors from '../../../protocols/run/vectors.json' with { type: 'json' }

const image = { repository: 'team/app' }

describe('an app', () => {
  it.each(vectors.apps)('is $cid', ({ fields, bytes, cid }) => {
    expect(hexOf(encodeApp(fields as AppFields))).toBe(bytes)
    expect(manifestCid(fromHex(bytes)).toString()).toBe(cid)
    expect(decodeApp(fromHex(bytes))).toEqual({ ...fields, v: 1, type: 'app' })
  })

  it.each(vectors.refused)('is refused with $why', ({ bytes }) => {
    expect(() => decodeApp(fromHex(bytes))).toThrow(expect.objectContaining({ code: 'malformed' }))
  })

  it('has the same address with and without empty lists', () => {
    expect(encodeApp({ image, command: [], variables: {} })).toEqual(encodeApp({ image }))
  })

  it('names its services after itself, unless they have a name', () => {
    const offers = [
      { service: 'admin', port: 9_090, target: 9_090, proto: 'tcp' as const },
      ...(['tcp', 'udp'] as const).map((proto) => ({ port: 53, target: 5_353, proto })),
    ]
    expect(servicesOf('dns', { offers }).map(({ service }) => service)).toEqual(['admin', 'dns', 'dns-53-udp'])
  })
})

it('binds the id of a failover group to its asker, slot and members', () => {
  const { asker, name, slot, ...group } = vectors.group
  expect(isFoundedBy(asker, { name, slot }, group)).toBe(true)
  expect([
    isFoundedBy(group.voters[0] ?? '', { name, slot }, group),
    isFoundedBy(asker, { name: 'db', slot }, group),
    isFoundedBy(asker, { name, slot: 0 }, group),
    isFoundedBy(asker, { name, slot }, { ...group, voters: [...group.voters, asker] }),
    isFoundedBy(asker, { name, slot }, { ...group, hosts: group.hosts.toReversed() }),
  ]).not.toContain(true)
})

describe('an instance', () => {
  const { node, id, ...slot } = vectors.instance
  const body = { ...slot, epoch: 1, source: '', services: [], volumes: [], vpcs: [], since: 1, restarts: 0 }

  it('has an address of its own', () => {
    expect(instanceId(fromHex(node), slot)).toBe(id)
  })

  it('may have states and fields of later versions, but not another name than its record', () => {
    expect(instanceIn({ name: 'web.1', body: { ...body, state: 'frozen', more: 1 } })).toEqual({
      ...body,
      state: 'unknown',
    })
    expect(instanceIn({ name: 'db.1', body: { ...body, state: 'running' } })).toBeUndefined()
  })

  it.each(vectors.refusedNames)('is ignored if it or its project is called %s', (name) => {
    expect(instanceIn({ name: `${name}.1`, body: { ...body, name, state: 'running' } })).toBeUndefined()
    expect(instanceIn({ name: 'web.1', body: { ...body, project: name, state: 'running' } })).toBeUndefined()
  })
})

describe('a request', () => {
  it.each(vectors.refusedNames)('is refused for an app called %s', (name) => {
    const request = { op: 'run', name, slot: 0, epoch: 1, app: new Uint8Array(), until: 'started' }
    expect(() => decodeRunRequest(encodeCbor(request))).toThrow('must not look like an id')
  })

  it('is read for an app that is named after a commit', () => {
    const request = { op: 'stop', name: `review-${'0a'.repeat(20)}`, slot: 0 }
    expect(decodeRunRequest(encodeCbor(request))).toEqual(request)
  })

  it.each(vectors.requests)(
    '$request.op is read as written, and refused with an unknown field',
    ({ request: written, bytes }) => {
      const request = { ...written, ...(written.app && { app: new Uint8Array(fromHex(written.app)) }) }
      expect(decodeRunRequest(fromHex(bytes))).toEqual(request)
      expect(() => decodeRunRequest(encodeCbor({ ...request, more: 1 }))).toThrow(/more/)
    },
  )
})

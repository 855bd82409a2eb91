/** VPC records, ranges and port requests, against the vectors. test/soak/parsers/apps.ts feeds the same parsers hostile input. */
import * as fc from 'fast-check'
import { describe, expect, it } from 'vitest'
import { encodeCbor } from '../../../protocols/cbor.ts'
import { fromHex, hexOf } from '../../../protocols/hex.ts'
import { addressText, overlaps, rangeFault, rangeIn, rangeText } from '../../../protocols/vpc/range.ts'
import vectors from '../../../protocols/vpc/vectors.json' with { type: 'json' }
import { decodePortRequest, vpcIn } from '../../../protocols/vpc/vpc.ts'

describe('a port request', () => {
  it.each(vectors.requests)('is $bytes', ({ request, bytes }) => {
    expect(hexOf(encodeCbor(request))).toBe(bytes)
    expect(decodePortRequest(fromHex(bytes))).toEqual(request)
  })

  it.each(vectors.invalidRequests)('is refused with $why', ({ bytes }) => {
    expect(() => decodePortRequest(fromHex(bytes))).toThrow(expect.objectContaining({ code: 'malformed' }))
  })
})

describe('a record', () => {
  it.each(vectors.bodies)('is $bytes', ({ body, bytes }) => {
    expect(hexOf(encodeCbor(body))).toBe(bytes)
    expect(vpcIn({ name: 'lab', body })).toEqual(body)
  })

  it.each(['localhost', 'a b', 'db\n', 'a\n1.2.3.4 bank.example', 'a,b', '#', ''])(
    'is ignored with the alias %j',
    (alias) => {
      expect(vpcIn({ name: 'lab', body: { apps: [{ name: 'db', aliases: [alias] }] } })).toBeUndefined()
    },
  )
})

describe('a range', () => {
  it.each([
    ['10.7.0.1/24', 'must be written 10.7.0.0/24'],
    ['010.7.0.0/24', 'must be written 10.7.0.0/24'],
    ['10.0.0.0/8', 'prefix'],
    ['172.32.0.0/24', 'must lie in'],
    ['10.256.0.0/24', 'like'],
    ['fd00::/64', 'like'],
  ])('is refused as %s', (text, fault) => {
    expect(rangeFault(text)).toContain(fault)
  })

  it('contains the address that it was written with, and reads back', async () => {
    await fc.assert(
      fc.property(fc.integer({ min: 0, max: 2 ** 32 - 1 }), fc.integer({ min: 0, max: 32 }), (first, prefix) => {
        const range = rangeIn(`${addressText(first)}/${prefix}`) ?? expect.unreachable()
        expect(overlaps(range, { first, prefix: 32 })).toBe(true)
        expect(rangeIn(rangeText(range))).toEqual(range)
      }),
    )
  })
})

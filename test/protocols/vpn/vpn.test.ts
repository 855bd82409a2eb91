/** The VPN's addresses, probes, records, requests and verbs, against the vectors. test/soak/parsers/apps.ts feeds the same parsers hostile input. */
import * as fc from 'fast-check'
import { describe, expect, it } from 'vitest'
import { z } from 'zod'
import { decodeCbor, encodeCbor } from '../../../protocols/cbor.ts'
import { fromHex, hexOf } from '../../../protocols/hex.ts'
import { verbFault } from '../../../protocols/membership/policy.ts'
import { contains, IPV4_RANGE, ipv4Of, ipv6Of, prefixOf, vpcAddressOf } from '../../../protocols/vpn/addresses.ts'
import { decodeVpnReply, decodeVpnRequest } from '../../../protocols/vpn/exchange.ts'
import {
  decodeProbe,
  encodeProbe,
  isToRecord,
  isWireGuard,
  newNonce,
  probeKeys,
  publicKeyOf,
} from '../../../protocols/vpn/probe.ts'
import { deviceIn, linksIn } from '../../../protocols/vpn/records.ts'
import vectors from '../../../protocols/vpn/vectors.json' with { type: 'json' }

describe('an address', () => {
  it.each(vectors.addresses)('is $ipv6', ({ network, node, ...expected }) => {
    const [id, key] = [fromHex(network), fromHex(node)]
    expect({ prefix: prefixOf(id), ipv6: ipv6Of(id, key), ipv4: ipv4Of(key) }).toEqual(expected)
  })

  it.each(vectors.containers)('is $address in the VPC $vpc', ({ network, vpc, node, number, address }) => {
    expect(vpcAddressOf(fromHex(network), vpc, fromHex(node), number)).toBe(address)
  })

  it('lies in the IPv4 range, away from the broadcast address', async () => {
    const isInside = (address: string) => contains(IPV4_RANGE, `${address}/32`) && !address.startsWith('255.')
    await fc.assert(fc.property(fc.uint8Array({ minLength: 32, maxLength: 32 }), (key) => isInside(ipv4Of(key))))
  })
})

it('marks the nonce of a probe that goes to no place from the record, as spec.md says', () => {
  const [plain, marked] = [newNonce({ isToRecord: true }), newNonce({ isToRecord: false })]
  expect([marked.byteLength, Buffer.from(marked).toString('latin1', 0, 4)]).toEqual([12, 'indr'])
  expect([plain, marked].map((nonce) => isToRecord({ nonce }))).toEqual([true, false])
})

describe('a probe', () => {
  const sideOf = ({ node, privateKey }: typeof vectors.probes.sender) => ({
    node: fromHex(node),
    privateKey: fromHex(privateKey),
    publicKey: publicKeyOf(fromHex(privateKey)),
  })
  const [sender, receiver] = [sideOf(vectors.probes.sender), sideOf(vectors.probes.receiver)]
  const [own, theirs] = [probeKeys(sender, receiver), probeKeys(receiver, sender)]
  if (own === undefined || theirs === undefined) throw new Error('the vectors have invalid keys')
  const nonce = fromHex(vectors.probes.nonce)
  const ping = fromHex(vectors.probes.bytes.ping)

  it.each(['ping', 'call', 'pong'] as const)('is a %s', (type) => {
    const bytes = encodeProbe(own.sending, { type, nonce })
    expect([hexOf(bytes), isWireGuard(bytes)]).toEqual([vectors.probes.bytes[type], false])
    expect(decodeProbe(theirs.receiving, bytes)).toEqual({ type, nonce })
  })

  it('is refused if any byte is changed, or if it is sent back', () => {
    for (const at of ping.keys())
      expect(decodeProbe(theirs.receiving, Uint8Array.from(ping).with(at, (ping[at] ?? 0) ^ 1))).toBeUndefined()
    expect(decodeProbe(own.receiving, ping)).toBeUndefined()
  })

  it('does not count for a member that has copied the sender’s WireGuard key', () => {
    const copied = probeKeys(receiver, { ...sender, node: new Uint8Array(32) }) ?? expect.unreachable()
    expect(decodeProbe(copied.receiving, ping)).toBeUndefined()
  })

  it('has no key with a peer whose own is of low order', () => {
    expect(probeKeys(sender, { ...receiver, publicKey: new Uint8Array(32) })).toBeUndefined()
  })
})

describe('a message', () => {
  const recordOf = (bytes: Uint8Array) => ({ name: 'vpn', body: decodeCbor(bytes, z.unknown()) })
  it.each([
    ...vectors.requests.map((one) => ({ ...one, read: decodeVpnRequest })),
    ...vectors.replies.map((one) => ({ ...one, read: decodeVpnReply })),
    ...vectors.devices.map((one) => ({ ...one, read: (bytes: Uint8Array) => deviceIn(recordOf(bytes)) })),
    ...vectors.links.map((one) => ({ ...one, read: (bytes: Uint8Array) => linksIn(recordOf(bytes)) })),
  ])('reads back: $what', ({ bytes, read }) => {
    expect(hexOf(encodeCbor(read(fromHex(bytes))))).toBe(bytes)
  })

  it.each(vectors.invalidRequests)('is refused with $what', ({ bytes }) => {
    expect(() => decodeVpnRequest(fromHex(bytes))).toThrow(expect.objectContaining({ code: 'malformed' }))
  })

  it.each(vectors.invalidDevices)('is ignored with $what', ({ bytes }) => {
    expect(deviceIn(recordOf(fromHex(bytes)))).toBeUndefined()
  })
})

describe('a verb', () => {
  it.each([
    'net:connect tcp/22',
    'net:connect udp/*',
    'net:connect *',
    'route:use 10.0.0.0/8',
    'route:offer *',
    'net:connect tcp/8000-8100',
    'route:use 10.0.0.0/8 tcp/443',
  ])('can be %s', (verb) => expect(verbFault(verb)).toBeUndefined())

  it.each([
    ['net:connect', 'such as tcp/22'],
    ['net:connect 22', 'such as tcp/22'],
    ['net:connect tcp/022', 'such as tcp/22'],
    ['net:connect tcp/65536', 'such as tcp/22'],
    ['net:connect tcp/90-80', 'such as tcp/22'],
    ['net:connect tcp/80-65536', 'such as tcp/22'],
    ['route:use 10.0.0.0/8 443', 'such as tcp/22'],
    ['route:offer 10.0.0.0/8 tcp/443', 'takes one subnet'],
    ['route:use 192.168.7.1/24', 'must be written 192.168.7.0/24'],
    ['route:offer 0.0.0.0/0', 'must not overlap'],
  ])('cannot be %s', (verb, fault) => expect(verbFault(verb)).toContain(fault))
})

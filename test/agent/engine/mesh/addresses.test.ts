/** Which addresses are told, kept and dialled first. */
import { multiaddr } from '@multiformats/multiaddr'
import { describe, expect, test } from 'vitest'
import {
  announced,
  byReach,
  decodable,
  dialable,
  fromStranger,
  isLoopback,
  parseAddress,
  peerIdIn,
  rangeOf,
} from '../../../../agent/engine/mesh/addresses.ts'

const PEER = '12D3KooWQws5HgsbpXoUPGzrg2PvDqYSyxuUorGy9kGdQTZboGus'

describe('addresses from peers', () => {
  const remote = ['/ip4/10.0.0.1/tcp/65535', '/ip4/198.19.0.1/tcp/1', `/ip6/2001:db8::1/udp/1/quic-v1/p2p/${PEER}`]
  const names = ['/dns4/localhost/tcp/1', '/dns/Node-1.example./tcp/1']
  const local = ['/ip4/127.0.0.2/tcp/1', '/ip6/::1/tcp/1']

  test.each([
    '',
    '/unix/%2Frun%2Fx',
    '/dnsaddr/a.example',
    '/dns4/a/bogus/tcp/80',
    `/dns4/${'a'.repeat(254)}/tcp/1`,
    '/ip4/169.254.169.254/tcp/80',
    '/ip6/::ffff:a9fe:a9fe/tcp/80',
    '/ip6/fd00:ec2::254/tcp/80',
    '/ip4/100.100.100.200/udp/80/quic-v1',
    '/ip4/0.0.0.0/tcp/1',
    '/ip6/0:0::0/tcp/1',
    '/ip6/::ffff:0:0/tcp/1',
    '/ip4/224.0.0.251/udp/5353/quic-v1',
    '/ip4/10.0.0.256/tcp/1',
    '/ip4/10.0.0.1/udp/0/quic-v1',
    '/ip4/10.0.0.1/tcp/65536',
    '/ip4/10.0.0.1/tcp/1/certhash/!!',
    '/ip4/10.0.0.1/tcp/1/dns4/a',
    '/ip4/10.0.0.1/tcp/1/p2p/12D3KooWEZXjE41uU4EL2gpkAQeDXYok6wghN7wwNVPF5bwkaNfS',
    `/ip4/10.0.0.1/tcp/1/p2p/${PEER}/p2p-circuit`,
  ])('%s is dropped, and the others are kept', (odd) => {
    const good = [...remote, ...names, ...local]
    expect(dialable([odd, ...good], PEER).map(String)).toEqual(good)
  })

  test('a stranger supplies no names, and loopback only to a node that has nothing else', () => {
    const kept = (claimed: string[], own: string[]) => fromStranger(claimed, PEER, () => own.map(multiaddr)).map(String)
    expect(kept([...remote, ...names, ...local, '/ip6/::ffff:7f00:1/tcp/1'], remote)).toEqual(remote)
    expect(kept([...names, ...local], local)).toEqual(local)
  })
})

describe('addresses', () => {
  test('loopback and link-local addresses are told only where there is nothing else', () => {
    const told = (...texts: string[]) => announced(texts.map((text) => multiaddr(text))).map(String)
    expect(told('/ip4/127.0.0.1/tcp/1', '/ip4/192.168.1.2/tcp/1', '/ip6/::1/tcp/1', '/ip6/fe80::1/tcp/1')).toEqual([
      '/ip4/192.168.1.2/tcp/1',
    ])
    expect(told('/ip4/127.0.0.1/tcp/1', '/ip6/::1/tcp/1')).toEqual(['/ip4/127.0.0.1/tcp/1', '/ip6/::1/tcp/1'])
    expect(told('/ip4/127.0.0.1/tcp/1', '/ip4/192.0.0.8/tcp/1')).toEqual(['/ip4/127.0.0.1/tcp/1'])
    expect(told()).toEqual([])
  })

  test('all of 127/8 and ::1 is loopback', () => {
    expect(isLoopback(multiaddr('/ip4/127.9.9.9/tcp/1'))).toBe(true)
    expect(isLoopback(multiaddr('/ip6/::1/tcp/1'))).toBe(true)
    expect(isLoopback(multiaddr('/ip4/128.0.0.1/tcp/1'))).toBe(false)
    expect(isLoopback(multiaddr('/dns4/localhost/tcp/1'))).toBe(false)
  })

  test('addresses of one /24 or /56 are one range, however they are written', () => {
    expect(rangeOf('192.0.2.1')).toBe(rangeOf('::ffff:192.0.2.250'))
    expect(rangeOf('192.0.2.1')).not.toBe(rangeOf('192.0.3.1'))
    expect(rangeOf('2001:db8:1:aa00::1')).toBe(rangeOf('2001:0db8:1:aaff:1:2:3:4'))
    expect(rangeOf('2001:db8:1:aa00::1')).not.toBe(rangeOf('2001:db8:1:ab00::1'))
    expect(rangeOf('fe80::1%eth0')).toBe(rangeOf('fe80::2'))
    for (const nat64 of ['64:ff9b::c000:2fe', '64:ff9b::192.0.2.9']) expect(rangeOf(nat64)).toBe(rangeOf('192.0.2.1'))
    expect(rangeOf('2002:c000:2fe::1'), '6to4').toBe(rangeOf('192.0.2.1'))
    expect(rangeOf('::ffff:c000:2fe'), 'mapped').toBe(rangeOf('192.0.2.1'))
    expect(rangeOf('2001:0:1:2::1'), 'Teredo').toBe(rangeOf('2001:0:ffff:ff00::1'))
    expect(rangeOf('::1')).toBe('0:0:0:0')
  })

  test('public addresses are dialled before private ones of other networks, loopback last', () => {
    const sorted = ['/ip4/127.0.0.1/tcp/1', '/ip4/10.99.99.99/tcp/1', '/ip4/45.10.0.1/tcp/1']
      .map((text) => ({ multiaddr: multiaddr(text), isCertified: false }))
      .sort(byReach)
      .map(({ multiaddr }) => multiaddr.toString())
    expect(sorted.at(-1)).toBe('/ip4/127.0.0.1/tcp/1')
    expect(sorted.indexOf('/ip4/45.10.0.1/tcp/1')).toBeLessThan(2)
  })

  test('a peer id is read from an address, and a bad address is refused with what to write instead', () => {
    expect(peerIdIn(parseAddress(`/ip4/192.0.2.1/tcp/1/p2p/${PEER}`))).toBe(PEER)
    expect(peerIdIn(parseAddress('/dns4/host.example/tcp/1'))).toBeUndefined()
    expect(() => parseAddress('192.0.2.1:7477')).toThrow(expect.objectContaining({ code: 'usage' }))
  })
})

describe('the addresses that are decoded from a stranger’s message', () => {
  const id = '/p2p/12D3KooWStAebPEgTAywraXgoySwbTyYYoWhVuwR9ypEstvUnK1C'
  const kept = (all: string[]) => decodable(all.map((one) => multiaddr(one).bytes)).map((one) => String(multiaddr(one)))

  test('are all that it could be dialled at, without its peer id', () => {
    const ways = ['/ip4/192.0.2.1', '/ip6/2001:db8::1'].flatMap((host) => [`${host}/tcp/7477`, `${host}/udp/1/quic-v1`])
    const all = [...ways, ...ways.map((way) => way + id)]
    expect(kept(all)).toEqual([...ways, ...ways])
  })

  test('are no others, and not too many', () => {
    const way = '/ip4/192.0.2.1/tcp/7477'
    expect(kept([id, way + id + id, way + way, '/dns4/example.org/tcp/1', `${way}${id}/p2p-circuit`])).toEqual([])
    expect(kept(Array.from({ length: 256 }, () => way))).toHaveLength(32)
  })
})

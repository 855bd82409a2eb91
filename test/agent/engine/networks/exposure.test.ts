/** Which members count as facing the Internet. */
import { expect, it } from 'vitest'
import { exposureIn } from '../../../../agent/engine/networks/exposure.ts'

const tcp = (host) => `/ip${host.includes(':') ? 6 : 4}/${host}/tcp/7477`

it.each([
  ['a server with a public address', ['203.0.113.7', '172.17.0.1'], [], true],
  ['a server with IPv6 alone', ['2001:db8::7'], [], true],
  ['a server behind its cloud’s NAT', ['10.0.0.4'], [['203.0.113.7', 'outbound']], true],
  ['a machine at home with IPv6', ['192.168.1.5', '2001:db8::5'], [['2001:db8::5', 'outbound']], false],
  ['a machine that has connected through its router', ['192.168.1.5'], [['203.0.113.9', 'inbound']], false],
])('judges %s', (_, hosts, dials, expected) => {
  const links = dials.map(([host, direction]) => ({ peerId: 'a', path: 'direct', direction, address: tcp(host) }))
  const network = { nodes: new Map([['a', { addresses: hosts.map(tcp) }]]) }
  expect(exposureIn(network, { links: () => links })('a')).toBe(expected)
})

/** What a node accepts of members' VPC records. Real keys that derive the same /112 would take hours to find, so the network is made up. */
import { expect, it, vi } from 'vitest'
import { peerIdOf } from '../../../../agent/engine/credentials/keys/peer-id.ts'
import type { ClosedNetwork } from '../../../../agent/engine/networks/closed-network.ts'
import { VpcCatalog } from '../../../../agent/features/apps/vpc/catalog.ts'
import { Subnets, type SubnetsDeps } from '../../../../agent/features/apps/vpc/subnets.ts'
import { fromHex } from '../../../../protocols/hex.ts'

const KEYS = { victim: '09c09856fada', thief: '9781036f5bdb', other: '01' }
type Name = keyof typeof KEYS
const keyOf = (name: Name) => fromHex(KEYS[name].padEnd(64, '0'))

/** Each member has an app of its own name with an address. Returns the names that `self` accepts. */
function hostsSeenBy(
  self: Name,
  granted: Name[],
  aliases: string[] = [],
  appOf = (name: Name): string => name,
): string[] {
  const records = (Object.keys(KEYS) as Name[]).map((name) => ({
    publisher: keyOf(name),
    name: 'lab',
    body: { apps: [{ name: appOf(name), aliases, addresses: [{ slot: 0, number: 1 }] }] },
  }))
  const onChange = () => () => undefined
  using catalog = new VpcCatalog({
    id: '09'.repeat(32),
    name: 'home',
    self: peerIdOf(keyOf(self)),
    records: { guard: (read: unknown) => read, list: () => records, onChange },
    membership: { self: { key: keyOf(self) }, onChange },
    members: { onChange },
    renew: () => new DisposableStack(),
    allows: (key: Uint8Array) => granted.some((name) => Buffer.compare(keyOf(name), key) === 0),
  } as unknown as ClosedNetwork)
  return [...catalog.hostsOf('lab').values()].flatMap(({ containers }) =>
    containers.flatMap((one) => [one.name, ...one.aliases]),
  )
}

it('accepts a /112 from neither of two members that derive it', () => {
  expect(hostsSeenBy('other', ['victim', 'thief'])).toEqual(['other'])
})

it('accepts its own /112 from nobody', () => {
  expect(hostsSeenBy('victim', ['thief', 'other'])).toEqual(['victim', 'other'])
})

it('lets no member outside the VPC contest a /112', () => {
  expect(hostsSeenBy('other', ['victim'])).toEqual(['other', 'victim'])
})

it('ignores reserved aliases, and keeps the rest of the record', () => {
  const reserved = ['metadata.google.internal', 'metadata.goog', 'db.home.internal', 'db.ipv6.internal']
  reserved.push(...reserved.map((one) => `${one}.dns.podman`))
  const free = ['metadata', 'metadata.google.com', 'db.myhome.internal', 'db.internal', 'api.shop.internal']
  expect(hostsSeenBy('other', ['victim'], [...reserved, ...free])).toEqual(['other', ...free, 'victim', ...free])
})

it('ignores an app or alias with a name of the loopback address', () => {
  const appOf = (name: Name) => (name === 'victim' ? 'localhost' : name)
  expect(hostsSeenBy('other', ['victim'], ['ip6-loopback'], appOf)).toEqual(['other'])
})

it('goes through the members of a VPC once for a whole listing, also if none has an address', () => {
  const body = { apps: [{ name: 'web', aliases: [] }] }
  const records = (Object.keys(KEYS) as Name[]).map((name) => ({ publisher: keyOf(name), name: 'lab', body }))
  const [allows, onChange] = [vi.fn(() => true), () => () => undefined]
  using catalog = new VpcCatalog({
    id: '09'.repeat(32),
    records: { guard: (read: unknown) => read, list: () => records, onChange },
    membership: { self: { key: keyOf('other') }, onChange },
    members: { onChange },
    renew: () => new DisposableStack(),
    allows,
  } as unknown as ClosedNetwork)
  const [first, ...others] = catalog.residentsOf('lab')
  expect(first && catalog.addressesOf('lab', first)).toEqual([])
  allows.mockClear()
  for (const one of others) catalog.addressesOf('lab', one)
  expect(allows).not.toHaveBeenCalled()
})

it('takes a reserved alias from an app that an earlier version stored', async () => {
  const app = { vpcs: [{ name: 'lab', aliases: ['Metadata.Google.Internal', 'db'] }] }
  const [announce, onChange] = [vi.fn(), () => () => undefined]
  await using subnets = new Subnets({
    network: { name: 'home' },
    instances: () => [{ name: 'old', container: 'old', app, hasEnded: true }],
    catalog: { announce, onChange },
    directory: { onChange },
    files: { read: vi.fn(), keep: vi.fn() },
    vpn: { isUp: () => false, want: vi.fn(), forget: vi.fn() },
    podman: { call: async () => [] },
  } as unknown as SubnetsDeps)
  await subnets.sweep()
  expect(announce).toHaveBeenCalledWith(new Map([['lab', [{ name: 'old', aliases: ['db'] }]]]))
})

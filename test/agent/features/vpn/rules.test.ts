/** From grants to ports, and what the helper takes from an agent that it does not trust. */
import * as fc from 'fast-check'
import { describe, expect, it } from 'vitest'
import { LEASES_MAX, servedAmong } from '../../../../agent/features/apps/vpc/addresses.ts'
import { effectsOf } from '../../../../agent/features/network-admin/policy-preview.ts'
import { fitsHelper, loadOf } from '../../../../agent/features/vpn/fits.ts'
import { portsAt } from '../../../../agent/features/vpn/granted-ports.ts'
import {
  deniedAt,
  type Joined,
  merged,
  offerDenied,
  type Plan,
  planOf,
  type Route,
} from '../../../../agent/features/vpn/plan.ts'
import { withVpcs } from '../../../../agent/features/vpn/vpc-plan.ts'
import { permitted } from '../../../../agent/system/helpers/vpn/allowed.ts'
import { ITEMS_MAX, WANTED_BYTES_MAX, type Wanted, wanted } from '../../../../agent/system/helpers/vpn/wanted.ts'
import { fromHex } from '../../../../protocols/hex.ts'
import { decide, grantsOf } from '../../../../protocols/membership/policy.ts'
import { ipv6Of, prefixOf } from '../../../../protocols/vpn/addresses.ts'

const SUBNET = 'route:use 10.0.0.0/8'
const RANGES = ['*', '1', '2', '22', '20-30', '25-40', '65535']
const PORTS = ['tcp', 'udp'].flatMap((protocol) => RANGES.map((range) => `${protocol}/${range}`))
const HEADS = ['net:connect', SUBNET, 'route:use *', 'route:use 10.1.0.0/16']
const verbs = fc.subarray(
  ['net:connect *', ...HEADS.slice(1), ...HEADS.flatMap((head) => PORTS.map((ports) => `${head} ${ports}`))],
  { maxLength: 8 },
)
const member = { name: 'a', labels: {} }

it('may send into a subnet what is granted for a wider one of the same router', () => {
  const route = (subnet: string, peerId: string, tcp: number[]) =>
    ({ subnet, peerId, ports: { ping: false, tcp: [tcp], udp: [] } }) as unknown as Route
  const routes = [
    route('10.1.0.0/24', 'a', [20, 30]),
    route('10.1.0.0/16', 'a', [25, 40]),
    route('10.0.0.0/8', 'b', [1, 2]),
  ]
  expect((planOf([], {}, routes) as Plan).reached?.map(({ ports }) => ports?.tcp)).toEqual([
    [[20, 40]],
    [[25, 40]],
    [[1, 2]],
  ])
})

it.each(['net:connect', SUBNET])('opens exactly the ports that the policy allows for %s', async (head) => {
  await fc.assert(
    fc.property(verbs, verbs, (allow, deny) => {
      const grants = grantsOf([{ from: '*', to: '*', allow, deny }])
      const allows = (verb: string) => decide({ grants }, member, member, verb).allowed
      const ports = portsAt([...allow, ...deny], head)(allows)
      for (const protocol of ['tcp', 'udp'] as const)
        for (const port of [1, 2, 3, 19, 20, 22, 23, 25, 30, 31, 40, 41, 65_534, 65_535]) {
          const isOpen = ports[protocol].some(([first, last]) => first <= port && port <= last)
          expect(isOpen).toBe(allows(`${head} ${protocol}/${port}`))
        }
    }),
  )
})

it('holds a denial of an offer in every subnet that overlaps it, except a part that a grant spells out', () => {
  const allow = ['route:offer *', 'route:offer 10.0.0.0/8', 'route:offer 10.7.0.128/26']
  const grants = grantsOf([{ from: '*', to: '*', allow, deny: ['route:offer 10.7.0.0/24'] }])
  const subnets = ['10.7.0.0/25', '10.0.0.0/8', '10.7.0.128/26', '10.8.0.0/24']
  expect(subnets.map(offerDenied(grants, member, member))).toEqual([true, true, false, false])
  const forOne = grantsOf([
    { from: '*', to: '*', allow, deny: [] },
    { from: 'name:a', to: '*', allow: [], deny: ['route:offer 10.7.0.0/24'] },
  ])
  expect(offerDenied(forOne, member, member)('10.7.0.128/26')).toBe(true)
})

it('opens no more on an agent that knows neither ranges nor the ports of routes', async () => {
  const requests = ['net:connect', SUBNET].flatMap((head) => [1, 22, 25, 40].map((port) => `${head} tcp/${port}`))
  await fc.assert(
    fc.property(verbs, verbs, (allow, deny) => {
      const grants = grantsOf([{ from: '*', to: '*', allow, deny }])
      const known = grants.map((one) => ({ ...one, allow: one.allow.filter((verb) => !/^ranged|[-,]/.test(verb)) }))
      for (const verb of requests)
        if (decide({ grants: known }, member, member, verb).allowed)
          expect(decide({ grants }, member, member, verb).allowed).toBe(true)
    }),
  )
})

it.each([
  [[], ['net:connect *', 'route:use * tcp/443'], [], 'a gains net:connect *, route:use * tcp/443'],
  [['net:connect tcp/20-30'], ['net:connect tcp/20-30'], ['net:connect tcp/20'], 'a loses net:connect tcp/20'],
  [['net:connect tcp/*'], ['net:connect *'], [], 'a gains net:connect *'],
  [['route:use 192.0.2.0/31'], ['route:use *'], [], 'a gains route:use *'],
  [
    Array.from({ length: 20 }, (_, nth) => `net:connect tcp/${nth + 1}`),
    ['net:connect tcp/*'],
    [],
    'a gains net:connect tcp/*',
  ],
  [
    ['net:connect tcp/20-30'],
    ['net:connect tcp/20-30', 'net:connect tcp/25-40'],
    [],
    'a gains part of net:connect tcp/25-40',
  ],
])('previews a change of ports from %j to %j without %j', (before, allow, deny, effect) => {
  const old = grantsOf([{ from: '*', to: '*', allow: before, deny: [] }])
  expect(effectsOf(old, grantsOf([{ from: '*', to: '*', allow, deny }]), [member])).toEqual([effect])
})

describe('a router that offers 10.1.0.0/16', () => {
  const askers = ['a', 'b'].map((peerId, at) => ({ subject: { ...member, peerId }, address: `240.0.0.${at}` }))
  const rule = (from: string, allow: string[], deny: string[]) => ({ from, to: '*', allow, deny })
  const denied = (...rules: ReturnType<typeof rule>[]) =>
    deniedAt(grantsOf(rules), member, ['10.1.0.0/16'], askers, { spend() {} })

  it.each([
    ['10.1.0.9/32', [{ to: '10.1.0.9/32' }]],
    ['10.0.0.0/8', [{ to: '10.1.0.0/16' }]],
    ['10.1.7.0/24 tcp/22', [{ to: '10.1.7.0/24', ports: { ping: false, tcp: [[22, 22]], udp: [] } }]],
    ['10.2.0.0/16', []],
  ])('refuses what a denial of %s has in common with it, to that member alone', (what, expected) => {
    for (const granted of ['route:use *', 'route:use 10.1.0.0/16'])
      expect(denied(rule('*', [granted], []), rule('peer:a', [], [`route:use ${what}`]))).toEqual(
        expected.map((one) => ({ ...one, from: ['240.0.0.0'] })),
      )
  })

  it('spares a member whose grant is an exception to the denial', () => {
    const verb = 'route:use 10.1.0.9/32'
    expect(denied(rule('*', [], [verb]), rule('peer:a', [verb], []))).toEqual([
      { from: ['240.0.0.1'], to: '10.1.0.9/32' },
    ])
  })
})

it('gives the limited addresses of VPCs to running containers first, and lets those keep them', () => {
  const seats = (container: string, length: number, isRunning: boolean) =>
    Array.from({ length }, (_, at) => ({ container, vpc: `v${at}`, isRunning }))
  const [waiting, greedy, old] = [seats('a', LEASES_MAX, false), seats('b', LEASES_MAX, true), seats('c', 1, true)]
  const leases = [...waiting, ...old].map((one) => ({ ...one, isWorking: false }))
  expect(servedAmong([...waiting, ...greedy, ...old], leases)).toEqual([...old, ...greedy.slice(0, -1)])
})

describe('the helper', () => {
  const [id, key] = ['11'.repeat(32), Buffer.alloc(32).toString('base64')]
  const inside = ipv6Of(fromHex(id), fromHex(id))
  const greedy: Wanted = {
    privateKey: key,
    probePort: 62_000,
    node: id,
    networks: [id],
    peers: [
      { key, addresses: [inside, '240.1.2.3', '8.8.8.8', 'fd00::1'], routes: ['exit', '10.1.0.0/16'], untilMs: 2 },
      { key, addresses: [], routes: [], untilMs: 1 },
    ],
    uses: ['exit', '10.1.0.0/16', '10.0.0.0/7', '8.8.8.0/24'],
    offers: [{ to: 'exit' }, { to: '10.1.0.0/16' }, { to: '192.168.7.0/24', as: '10.71.0.0/24' }],
    input: [],
    output: [],
    reached: [],
    denied: [],
    forward: ['exit', '10.1.0.0/16', '10.71.0.0/24'].map((to) => ({ from: ['240.1.2.3'], to })),
    guests: [],
    holes: [],
    circuits: [],
  }

  it.each([
    ['192.168.7.2', 514, 0],
    ['192.168.7.2', 51_820, 1],
    ['203.0.113.9', 443, 1],
  ])('keeps circuits from a LAN’s system ports: %s:%d', (address, port, count) => {
    const far = { address: '198.51.100.1', port: 40_000, localPort: 61_000 }
    const circuits: Wanted['circuits'] = [[far, { address, port, localPort: 61_001 }]]
    expect(permitted({ ...greedy, circuits }, [], 1, 1).circuits).toHaveLength(count)
  })

  it('leaves out what root has not allowed, foreign addresses, and expired peers', () => {
    expect(permitted(wanted.parse(greedy), ['use 10.0.0.0/8', 'offer 192.168.0.0/16'], 1, 1)).toEqual({
      ...greedy,
      peers: [{ key, addresses: [inside, '240.1.2.3'], routes: ['10.1.0.0/16'], untilMs: 2 }],
      uses: ['10.1.0.0/16'],
      offers: [{ to: '192.168.7.0/24', as: '10.71.0.0/24' }],
      forward: [{ from: ['240.1.2.3'], to: '10.71.0.0/24' }],
    })
  })

  it('ends the addresses and routes of each certificate that shares a key at its own time', () => {
    const [early, late] = ['240.1.2.3', '240.1.2.4']
    const peers = merged([
      { key, addresses: [late], routes: [], untilMs: 3 },
      { key, addresses: [early], routes: ['exit'], untilMs: 2 },
    ])
    const input = [{ from: [early, late], ports: { ping: true, tcp: [], udp: [] } }]
    const output = input.map(({ from, ports }) => ({ to: from, ports }))
    const state = wanted.parse({ ...greedy, peers, input, output, reached: [{ to: '10.1.0.0/16' }] })
    const at = (nowMs: number) => permitted(state, ['use exit'], nowMs, 1)
    expect(at(2)).toMatchObject({ output: [{ to: [late] }], reached: [] })
    expect(at(1)).toMatchObject({ peers: [{ addresses: [late, early], routes: ['exit'] }], input })
    expect(at(2)).toMatchObject({ peers: [{ addresses: [late], routes: [] }], input: [{ from: [late] }] })
    expect(at(3)).toMatchObject({ peers: [], input: [] })
  })

  it('leaves out containers and hosts of VPCs outside its networks', () => {
    const both = [inside, 'fd00::']
    const peers = [{ key, addresses: [], routes: [], vpcs: both, untilMs: 2 }]
    expect(permitted({ ...greedy, peers, containers: both }, [], 1, 1)).toMatchObject({
      peers: [{ vpcs: [inside] }],
      containers: [inside],
    })
  })

  it('takes no more than a /48 for a network whose prefix ends in zeros', () => {
    const idOf = (nth: number) => nth.toString(16).padStart(64, '0')
    let nth = 0
    while (!/^\w+:\w+::/.test(prefixOf(fromHex(idOf(nth))))) nth++
    const [own, beside] = ['::1', ':1::1'].map((end) => prefixOf(fromHex(idOf(nth))).replace('::/48', end))
    const asked = { ...greedy, networks: [idOf(nth)], containers: [own ?? '', beside ?? ''] }
    expect(permitted(asked, [], 1, 1).containers).toEqual([own])
  })

  it('is never sent more containers and hosts of VPCs than it takes', () => {
    const many = Array.from({ length: ITEMS_MAX + 1 }, () => inside)
    const devices = Array.from({ length: 64 }, (_, at) => ({ key: Buffer.alloc(32, at), member: { peerId: `p${at}` } }))
    const peers = devices.map((one) => ({ key: one.key.toString('base64'), addresses: [], routes: [], untilMs: 2 }))
    const joined = [{ site: { network: { id } }, devices }] as unknown as Joined[]
    for (const hosting of [devices.slice(0, 1), devices]) {
      const hosts = Object.fromEntries(hosting.map((one) => [one.member.peerId, many]))
      const sent = withVpcs({ ...greedy, peers }, joined, new Map([[id, { containers: many, hosts }]]))
      expect(wanted.safeParse(sent).success).toBe(true)
      expect(JSON.stringify(sent).length).toBeLessThan(WANTED_BYTES_MAX / 2)
    }
  })

  it('is not sent more than it takes, nor more sets of ports than it loads soon if other networks would suffer', () => {
    const denials = (length: number) => Array.from({ length }, () => ({ from: ['240.1.2.3'], to: '10.1.0.9/32' }))
    const sets = (length: number, ranges: number) => {
      const tcp = Array.from({ length: ranges }, (_, at): [number, number] => [10_000 + 3 * at, 10_001 + 3 * at])
      return Array.from({ length }, () => ({ from: ['240.1.2.3', inside], ports: { ping: true, tcp, udp: [] } }))
    }
    const fits = (more: Partial<Wanted>, isShared = false) => fitsHelper({ ...greedy, ...more }, { isShared })
    expect([ITEMS_MAX, ITEMS_MAX + 1].map((count) => fits({ denied: denials(count) }))).toEqual([true, false])
    expect([1, 150].map((ranges) => fits({ input: sets(1_600, ranges) }))).toEqual([true, false])
    // The larger state has the lesser load.
    const reached = sets(1_024, 1).map(({ ports }) => ({ to: '10.0.0.0/24', ports }))
    const crowd = { from: Array.from({ length: 4_000 }, () => inside), ports: { ping: true, tcp: [], udp: [] } }
    expect(loadOf({ ...greedy, reached })).toBeGreaterThan(loadOf({ ...greedy, input: [crowd] }))
    expect([800, 1_600].map((count) => fits({ input: sets(count, 1) }, true))).toEqual([true, false])
  })

  const side = { address: '192.0.2.1', port: 53, localPort: 53 }
  it.each<[string, object]>([
    [
      'a command in an address',
      { input: [{ from: ['::1 } accept; flush ruleset'], ports: { ping: true, tcp: [], udp: [] } }] },
    ],
    ['a second line in a key', { privateKey: `${key}\nPostUp = id` }],
    ['a route to loopback', { uses: ['127.0.0.0/8'] }],
    ['a hole on a server’s port', { holes: [{ ...side, localPort: 51_820 }] }],
    ['probes on a server’s port', { probePort: 51_820 }],
    ['a circuit on a server’s port', { circuits: [[side, side]] }],
  ])('refuses %s', (_, change) => {
    expect(wanted.safeParse({ ...greedy, ...change }).success).toBe(false)
  })

  it.each(Object.keys(greedy))('refuses a request without %s', (field) => {
    const incomplete = Object.fromEntries(Object.entries(greedy).filter(([name]) => name !== field))
    expect(wanted.safeParse(greedy).success).toBe(true)
    expect(wanted.safeParse(incomplete).success).toBe(false)
  })
})

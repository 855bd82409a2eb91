/** From grants to ports, and what the helper takes from an agent that it does not trust. */
import fc from 'fast-check'
import { describe, expect, it } from 'vitest'
import { effectsOf } from '../../../agent/members/commands/policy-preview.ts'
import { permitted } from '../../../agent/vpn/net/allowed.ts'
import { type Wanted, wanted } from '../../../agent/vpn/net/wanted.ts'
import { portsAt } from '../../../agent/vpn/plan.ts'
import { fromHex } from '../../../protocols/hex.ts'
import { decide, grantsOf } from '../../../protocols/membership/policy.ts'
import { ipv6Of } from '../../../protocols/vpn/addresses.ts'

const SUBNET = 'route:use 10.0.0.0/8'
const RANGES = ['*', '1', '2', '22', '20-30', '25-40', '65535']
const PORTS = ['tcp', 'udp'].flatMap((protocol) => RANGES.map((range) => `${protocol}/${range}`))
const HEADS = ['net:connect', SUBNET, 'route:use *', 'route:use 10.1.0.0/16']
const verbs = fc.subarray(
  ['net:connect *', ...HEADS.slice(1), ...HEADS.flatMap((head) => PORTS.map((ports) => `${head} ${ports}`))],
  { maxLength: 8 },
)
const member = { name: 'a', labels: {} }

it.each(['net:connect', SUBNET])('opens exactly the ports that the policy allows for %s', (head) => {
  fc.assert(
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

it('opens no more on an agent that knows neither ranges nor the ports of routes', () => {
  const requests = ['net:connect', SUBNET].flatMap((head) => [1, 22, 25, 40].map((port) => `${head} tcp/${port}`))
  fc.assert(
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
])('previews a change of ports from %j to %j without %j', (before, allow, deny, effect) => {
  const old = grantsOf([{ from: '*', to: '*', allow: before, deny: [] }])
  expect(effectsOf(old, grantsOf([{ from: '*', to: '*', allow, deny }]), [member])).toEqual([effect])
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
    forward: ['exit', '10.1.0.0/16', '10.71.0.0/24'].map((to) => ({ from: ['240.1.2.3'], to })),
    guests: [],
    holes: [],
    circuits: [],
  }

  it('leaves out what root has not allowed, foreign addresses, and expired peers', () => {
    expect(permitted(wanted.parse(greedy), ['use 10.0.0.0/8', 'offer 192.168.0.0/16'], 1)).toEqual({
      ...greedy,
      peers: [{ key, addresses: [inside, '240.1.2.3'], routes: ['10.1.0.0/16'], untilMs: 2 }],
      uses: ['10.1.0.0/16'],
      offers: [{ to: '192.168.7.0/24', as: '10.71.0.0/24' }],
      forward: [{ from: ['240.1.2.3'], to: '10.71.0.0/24' }],
    })
  })

  it('leaves out containers and hosts of VPCs outside its networks', () => {
    const both = [inside, 'fd00::']
    const peers = [{ key, addresses: [], routes: [], vpcs: both, untilMs: 2 }]
    expect(permitted({ ...greedy, peers, containers: both }, [], 1)).toMatchObject({
      peers: [{ vpcs: [inside] }],
      containers: [inside],
    })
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
})

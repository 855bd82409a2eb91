/** The ports between two members, which are worked out once for all that the policy treats alike. */
import * as fc from 'fast-check'
import { expect, it, vi } from 'vitest'
import type { Judged, Membership } from '../../../../agent/engine/credentials/membership.ts'
import { GrantedPorts, OverBudget, portsAt } from '../../../../agent/features/vpn/granted-ports.ts'
import { decide, grantsOf, type Rule, verbsOf } from '../../../../protocols/membership/policy.ts'

const peerIdOf = (nth: number) => `12D3KooW${String(nth).padStart(44, 'a')}`
const memberOf = (nth: number): Judged => ({
  name: `m${nth}`,
  key: Uint8Array.of(nth >> 8, nth),
  invitedAs: undefined,
  labels: Object.fromEntries(Array.from({ length: 10 }, (_, bit) => [`b${bit}`, String((nth >> bit) & 1)])),
})
const self = memberOf(0)

function under(rules: Rule[]) {
  const statement = { grants: grantsOf(rules) }
  const subjectOf = ({ name, labels }: Judged) => ({ name, labels, peerId: peerIdOf(Number(name.slice(1))) })
  const decided = vi.fn((from: Judged, to: Judged, verb: string) =>
    decide(statement, subjectOf(from), subjectOf(to), verb),
  )
  const membership = { policy: { statement }, self, subjectOf, decide: decided }
  return {
    granted: new GrantedPorts(membership as unknown as Membership),
    decided,
    verbs: [...verbsOf(statement.grants)],
  }
}

const ports = (count: number, first = 1_000) =>
  Array.from({ length: count }, (_, at) => `net:connect tcp/${first + 2 * at}`)

it('gives each member what the policy gives it alone', async () => {
  const selector = fc.constantFrom(
    '*',
    'label:b0=1',
    'label:b1=0',
    'name:m2',
    `peer:${peerIdOf(1)}`,
    `peer:${peerIdOf(0)}`,
  )
  const heads = ['net:connect', 'route:use 10.0.0.0/8']
  const ranged = heads.flatMap((head) => ['tcp/22', 'tcp/20-30', 'tcp/25-40', 'udp/*'].map((one) => `${head} ${one}`))
  const verbs = fc.subarray(['net:ping', 'net:connect *', 'route:use *', ...ranged], { maxLength: 3 })
  const rule = fc.record({ from: selector, to: selector, allow: verbs, deny: verbs })
  await fc.assert(
    fc.property(fc.array(rule, { maxLength: 5 }), fc.constantFrom(...heads), (rules, head) => {
      const { granted, decided, verbs } = under(rules)
      for (const other of [1, 2, 3, 4, 5].map(memberOf))
        for (const [from, to] of [
          [other, self],
          [self, other],
        ] as const)
          expect(granted.between([from], to, head)).toEqual(
            portsAt(verbs, head)((verb) => decided(from, to, verb).allowed),
          )
    }),
  )
})

it('decides once for a thousand members that are alike', () => {
  const { granted, decided } = under([{ from: '*', to: '*', allow: ports(128), deny: [] }])
  for (let nth = 1; nth <= 1_000; nth++)
    expect(granted.between([memberOf(nth)], self, 'net:connect').tcp).toHaveLength(128)
  expect(decided.mock.calls.length).toBeLessThan(300)
})

it('has time for a thousand members with a grant each, but not if all have a hundred more', () => {
  const own = Array.from({ length: 1_000 }, (_, nth) => ({
    from: `name:m${nth}`,
    to: '*',
    allow: ports(1, 5_000 + nth),
    deny: [],
  }))
  const planAll = (rules: Rule[]) => () => {
    const { granted } = under(rules)
    for (let nth = 1; nth < 1_000; nth++) granted.between([memberOf(nth)], self, 'net:connect')
  }
  expect(planAll(own)).not.toThrow()
  expect(planAll([...own, { from: '*', to: '*', allow: ports(100), deny: [] }])).toThrow(OverBudget)
})

/** Listings check every record against the policy, so decisions are remembered. That must never change one. */
import * as fc from 'fast-check'
import { expect, it, vi } from 'vitest'
import { grantsOf } from '../../../../protocols/membership/policy.ts'
import { makeKey } from '../../../protocols/membership/people.ts'
import { letIn, makeFounder, makeHome } from './homes.ts'

const PUSH = 'image:push team/app'

it('decides once for any number of repositories that the policy treats alike', () => {
  const { net, issuer } = makeFounder()
  issuer.setPolicy(net, [{ from: 'name:ci', to: '*', allow: ['image:push team/*'] }])
  const flooder = { key: makeKey().publicKey, name: 'flooder', invitedAs: undefined, labels: {} }
  const decide = vi.spyOn(net, 'decide')
  for (let nth = 0; nth < 1_000; nth++)
    for (const owner of ['team', 'other']) expect(net.allows(flooder, `image:push ${owner}/${nth}/app`)).toBe(false)
  expect(decide).toHaveBeenCalledOnce()
})

it('agrees with the policy in force, whatever was asked before', async () => {
  const { net, issuer } = makeFounder()
  const members = ['one', 'two'].map((name) => ({ key: makeKey().publicKey, name, invitedAs: undefined, labels: {} }))
  const verbsOf = (...names: string[]) =>
    fc.constantFrom(...names.map((name) => `image:push ${name}`), 'content:publish')
  const patterns = fc.uniqueArray(verbsOf('*', 'a', 'a/*', 'a/b', 'a/b/*', 'b/*'), { maxLength: 2 })
  const rule = fc
    .record({ from: fc.constantFrom('*', 'name:one'), to: fc.constant('*'), allow: patterns, deny: patterns })
    .filter(({ allow, deny }) => allow.length + deny.length > 0)
  const asked = fc.tuple(
    fc.constantFrom(...members),
    verbsOf('a', 'ab', 'a/b', 'a/c', 'a/b/c', 'b', 'b/a', 'a/*', 'a/B'),
  )
  await fc.assert(
    fc.property(
      fc.array(rule, { maxLength: 4 }),
      fc.array(asked, { minLength: 30, maxLength: 30 }),
      (rules, requests) => {
        issuer.setPolicy(net, grantsOf(rules))
        for (const [member, verb] of requests)
          expect(net.allows(member, verb)).toBe(net.decide(member, net.self, verb).allowed)
      },
    ),
  )
})

it('follows a label as soon as it is removed', () => {
  const root = makeFounder()
  const { net, issuer } = root
  const member = letIn(root, makeHome({ clock: root.clock }), { name: 'web', labels: { role: 'ci' } }).self
  issuer.setPolicy(net, [{ from: 'label:role=ci', to: '*', allow: [PUSH] }])
  expect(net.allows(member, PUSH)).toBe(true)
  issuer.relabel(net, member, { role: 'guest' })
  expect(net.allows(member, PUSH)).toBe(false)
})

it('decides again after a second, since labels can expire', () => {
  const { net, clock } = makeFounder()
  const { self } = net
  const decide = vi.spyOn(net, 'decide')
  net.allows(self, PUSH)
  clock.at += 1_000
  net.allows(self, PUSH)
  expect(decide).toHaveBeenCalledTimes(2)
})

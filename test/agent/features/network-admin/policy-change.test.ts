/** Edits of a policy that another agent wrote. */
import { expect, it } from 'vitest'
import { lostIn, redone } from '../../../../agent/engine/credentials/policy/lost-changes.ts'
import { edited } from '../../../../agent/features/network-admin/policy-edit.ts'
import { effectsOf } from '../../../../agent/features/network-admin/policy-preview.ts'
import { DEFAULT_GRANTS, decide, type Grant, spellsOut } from '../../../../protocols/membership/policy.ts'
import { formatPolicy, parsePolicy } from '../../../../protocols/membership/policy-text.ts'

const web = { name: 'web', labels: {} }
const edit = (grants: readonly Grant[], effect: 'allow' | 'deny', verb: string) =>
  parsePolicy(edited(formatPolicy(grants), effect, '*', verb).text)

it('says how to replace a policy with an unknown verb', () => {
  const text = '[[grants]]\nfrom = "*"\nto = "*"\nallow = ["future:verb"]\n'
  expect(() => edited(text, 'deny', '*', 'content:sign')).toThrow(
    expect.objectContaining({ next: expect.stringContaining('agent policy set') }),
  )
})

it('notices the changes that a policy from elsewhere undoes, and makes them again on top of it', () => {
  const first = edit(DEFAULT_GRANTS, 'deny', 'content:sign')
  const ours = edit(first, 'deny', 'service:connect db')
  const changes = [
    { before: DEFAULT_GRANTS, after: first },
    { before: first, after: ours },
  ]
  expect(lostIn(edit(ours, 'allow', 'api:read'), changes)).toBeUndefined()
  const theirs = edit(DEFAULT_GRANTS, 'allow', 'api:read')
  const grants = redone(theirs, lostIn(theirs, changes) ?? expect.unreachable())
  const verbs = ['content:sign', 'service:connect db', 'service:connect web', 'api:read']
  expect(verbs.map((verb) => decide({ grants }, web, web, verb).allowed)).toEqual([false, false, true, true])
  expect(lostIn(grants, changes)).toBeUndefined()
})

it('does not preview a policy with too many ranges of ports', () => {
  const ranges = (nth: number) => Array.from({ length: 32 }, (_, at) => `net:connect tcp/${nth * 32 + at + 1}-9999`)
  const heavy = Array.from({ length: 56 }, (_, nth) => ({ from: '*', to: '*', allow: ranges(nth) }))
  expect(effectsOf(heavy, [...DEFAULT_GRANTS], [web])).toEqual([expect.stringContaining('too large')])
})

it('judges each policy by the labels that a member has under it', () => {
  const grantTo = (from: string) => [{ from, to: '*', allow: ['api:admin'] }]
  const member = { ...web, labels: { zone: 'a' }, before: [web] }
  expect(effectsOf(grantTo('label:zone=a'), grantTo('name:web'), [member])).toEqual(['web gains api:admin'])
})

it('spells out an offer that a pattern covers, since a reserved name needs that', () => {
  const grants = edit(DEFAULT_GRANTS, 'allow', 'service:offer nas')
  expect(spellsOut(grants, web, web, 'service:offer nas')).toBe(true)
  expect(edit(grants, 'allow', 'service:offer nas')).toEqual(grants)
})

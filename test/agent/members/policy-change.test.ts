/** Edits of a policy that another agent wrote. */
import { expect, it } from 'vitest'
import { edited } from '../../../agent/members/policy-edit.ts'

it('says how to replace a policy with an unknown verb', () => {
  const text = '[[grants]]\nfrom = "*"\nto = "*"\nallow = ["future:verb"]\n'
  expect(() => edited(text, 'deny', '*', 'content:sign')).toThrow(
    expect.objectContaining({ next: expect.stringContaining('agent policy set') }),
  )
})

/** A patch refuses a library that no longer has the private members that it needs. */
import { expect, it } from 'vitest'
import { privateMembers, type Shape } from '../../../agent/base/private-members.ts'

type Internals = { send(): void; queue: { size: number }; reason?: string }
const SHAPE: Shape<Internals> = { send: 'function', queue: { size: 'number' }, reason: 'declared' }

it('returns an object that has every member, own or inherited', () => {
  const target = Object.assign(Object.create({ send: () => undefined }), { queue: { size: 0 }, reason: undefined })
  expect(privateMembers('library', target, SHAPE)).toBe(target)
})

it.each([
  [{ queue: { size: 0 } }, 'send is missing, reason is missing'],
  [{ send: 1, queue: {}, reason: '' }, 'send has the type number instead of function, queue.size is missing'],
  [{ send: () => undefined, queue: null, reason: '' }, 'queue has the type null instead of object'],
])('names the library and every member that has changed: %o', (target, faults) => {
  expect(() => privateMembers('library', target, SHAPE)).toThrow(
    `this version of library does not fit the agent's patches: ${faults}`,
  )
})

/** The cache. */
import * as fc from 'fast-check'
import { expect, it } from 'vitest'
import { BoundedMap } from '../../protocols/bounded-map.ts'

it('forgets the entry that was set longest ago', () => {
  const map = new BoundedMap(2).set('a', 1).set('b', 2).set('a', 3)
  map.get('b')
  expect([...map.set('c', 4).keys()]).toEqual(['a', 'c'])
})

it('keeps the newest value whatever its size, and as many others as fit', async () => {
  const step = fc.tuple(fc.constantFrom('set', 'set', 'set', 'delete', 'clear'), fc.nat(5), fc.nat(15))
  const property = fc.property(fc.array(step), (steps) => {
    const map = new BoundedMap(10, (size) => size)
    let expected = []
    for (const [verb, key, size] of steps) {
      map[verb](key, size)
      expected = verb === 'clear' ? [] : expected.filter(([other]) => other !== key)
      if (verb === 'set') expected.push([key, size])
      while (expected.length > 1 && expected.reduce((sum, [, one]) => sum + one, 0) > 10) expected.shift()
      expect([...map]).toEqual(expected)
    }
  })
  await fc.assert(property, { seed: 1 })
})

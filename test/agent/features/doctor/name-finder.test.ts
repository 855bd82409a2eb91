/** Finding names in a text. */
import * as fc from 'fast-check'
import { expect, it } from 'vitest'
import { NameFinder } from '../../../../agent/features/doctor/commands/name-finder.ts'
import { stopwatch } from '../../../support/waiting.ts'

function marked(names: string[], text: string): string {
  const finder = new NameFinder()
  for (const name of names) finder.add(name)
  return finder.replace(text, (name) => `<${name}>`)
}

it('finds what a regular expression of all names finds', async () => {
  const text = (maxLength: number) => fc.string({ unit: fc.constantFrom('a', '1', '-', '/'), minLength: 1, maxLength })
  await fc.assert(
    fc.property(fc.array(text(4), { minLength: 1 }), text(30), (names, sample) => {
      const longestFirst = names.toSorted((a, b) => b.length - a.length).join('|')
      expect(marked(names, sample)).toBe(sample.replace(new RegExp(`(?<!\\w)(?:${longestFirst})(?!\\w)`, 'g'), '<$&>'))
    }),
    { numRuns: 2_000 },
  )
})

it('is not slowed by a thousand names that nearly match everywhere', () => {
  const names = Array.from({ length: 1_000 }, (_, nth) => `${'!'.repeat(nth % 30)}~${nth}`)
  const elapsedMs = stopwatch()
  marked(names, '!'.repeat(200_000))
  expect(elapsedMs()).toBeLessThan(3_000)
})

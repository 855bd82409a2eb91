/** The request targets of restic between members. */
import * as fc from 'fast-check'
import { expect, it } from 'vitest'
import { parseTarget } from '../../../protocols/restic/restic.ts'
import vectors from '../../../protocols/restic/vectors.json' with { type: 'json' }

it('follows the vectors', () => {
  for (const { text, target } of vectors.accepted) expect(parseTarget(text)).toEqual(target)
  expect(vectors.refused.filter(parseTarget)).toEqual([])
})

it('accepts nothing that could lead out of a directory', async () => {
  const part = fc.oneof(fc.constantFrom('laptop', 'data', 'config', '', '.', '..', 'a\n', 'a'.repeat(64)), fc.string())
  await fc.assert(
    fc.property(fc.array(part, { maxLength: 4 }), (parts) => {
      for (const value of Object.values(parseTarget(`/${parts.join('/')}`) ?? {})) expect(value).toMatch(/^[a-z0-9-]+$/)
    }),
    { numRuns: 2_000 },
  )
})

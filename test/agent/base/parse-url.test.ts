/** URLs with host names that would be slow to parse. */
import * as fc from 'fast-check'
import { expect, it } from 'vitest'
import { checkedTarget, parseUrl } from '../../../agent/base/parse-url.ts'

const BASE = 'https://example.org/v2/'
const LONG = 'a'.repeat(1_000)

it('refuses a long host name, however the URL is written', async () => {
  const parts = fc.array(fc.constantFrom('http:', 'blob:', '/', '//', '\\', '\t', ' ', '\0', 'u@', ':'), {
    maxLength: 5,
  })
  await fc.assert(
    fc.property(parts, fc.constantFrom('', ':80/'), (start, end) => {
      expect(parseUrl(start.join('') + LONG + end, BASE)?.origin ?? '').not.toContain(LONG)
    }),
    { numRuns: 5_000 },
  )
  expect(checkedTarget({ url: `http://${LONG}/v2/` })).toBe('/%')
})

it.each([`https://bücher.example/${LONG}?${LONG}`, `/blobs/${LONG}`, `?last=${LONG}`])(
  'parses ordinary URL %#',
  (text) => {
    expect(parseUrl(text, BASE)?.href).toBe(new URL(text, BASE).href)
  },
)

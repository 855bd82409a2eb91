/** What merging costs. The rules themselves are tested in test/agent/engine/credentials/label-changes.test.ts. */
import { expect, it, vi } from 'vitest'
import { mergeLabels } from '../../../protocols/membership/labels.ts'
import { NUMERIC_KEYS_MAX } from '../../../protocols/numeric-keys.ts'

it('never gathers the labels of many statements in one object', () => {
  const sparing = Array.from({ length: 2_000 }, (_, nth) => ({ labels: {}, ends: { [nth]: 'x' }, isGranting: true }))
  using entries = vi.spyOn(Object, 'entries')
  const merged = mergeLabels([...sparing, { labels: { 7: 'x' }, ends: undefined, isGranting: true }])
  expect(entries.mock.calls.filter(([one]) => Object.keys(one).length > NUMERIC_KEYS_MAX)).toHaveLength(0)
  expect(merged({ 7: 'x', 8: 'x' })).toEqual({ 7: 'x' })
})

/** Warnings come while there is still room to publish. */
import { expect, it } from 'vitest'
import { roomWarnings } from '../../../../agent/features/network-admin/warnings.ts'

it.each([
  [0.5, 0.5, true, []],
  [0.9, 0.5, false, ['records.nearly-full']],
  [0.5, 0.9, true, ['network.nearly-full']],
  [0.5, 0.9, false, []],
])('with the own room %d full and that of all %d (closed: %s), warns of %j', (own, store, isClosed, codes) => {
  const fullness = () => ({
    own: { share: own, text: '', shelf: 'general' as const },
    store: { share: store, text: '' },
  })
  expect(roomWarnings([{ name: 'home', records: { isClosed, fullness } }]).map(({ code }) => code)).toEqual(codes)
})

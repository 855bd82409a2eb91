/** Which names mean a service. */
import { expect, it } from 'vitest'
import { parseServiceName } from '../../../../agent/features/services/internal-names.ts'

it('never takes the name that Google Cloud’s search list makes of `metadata` for a service', () => {
  expect(parseServiceName('metadata.goog.home.internal')).toBeUndefined()
  expect(parseServiceName('metadata.c.shop.internal')).toBeUndefined()
  expect(parseServiceName('metadata.nas.shop.internal')).toEqual({ service: 'metadata', node: 'nas', network: 'shop' })
})

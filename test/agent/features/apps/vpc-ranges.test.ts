/** No VPC gets the address of a DNS server that the others use. */
import { expect, test } from 'vitest'
import { resolverIn } from '../../../../agent/features/apps/vpc/subnet.ts'
import { type Range, rangeIn } from '../../../../protocols/vpc/range.ts'

test.each([
  ['10.0.2.0/27', '10.0.2.0/24'],
  ['10.0.2.0/23', '10.0.2.0/24'],
  ['10.0.0.0/16', undefined],
  ['172.20.0.0/24', '172.20.0.53/32'],
  ['172.21.0.0/24', undefined],
])('%s covers %s', (cidr, covered) => {
  expect(resolverIn(rangeIn(cidr) as Range, ['172.20.0.53/32'])).toBe(covered)
})

/** A wrong request costs the helper no more than a right one. */
import { expect, it } from 'vitest'
import { wanted } from '../../../../../agent/system/helpers/vpn/wanted.ts'
import { safeParseAs } from '../../../../../protocols/schema.ts'

it.each([
  { from: ['', ''], tcp: [] },
  { from: [], tcp: Array(2).fill([0, 1]) },
])('stops at the first bad item of %j', ({ from, tcp }) => {
  const rule = { from, ports: { ping: true, tcp, udp: [] } }
  expect(safeParseAs(wanted.shape.input, [rule, rule]).error?.issues).toHaveLength(1)
})

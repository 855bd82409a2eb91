/** Root's helper refuses a network whose addresses include a cloud's metadata service. Finding a real one takes 2^40 hashes. */
import { expect, it, vi } from 'vitest'
import { wanted } from '../../../agent/vpn/net/wanted.ts'
import { safeParseAs } from '../../../protocols/schema.ts'

vi.mock('../../../protocols/vpn/addresses.ts', async (original) => ({
  ...(await original()),
  prefixOf: (id: Uint8Array) => (id[0] === 0xaa ? 'fd00:ec2::/48' : 'fd12:3456:789a::/48'),
}))

it('refuses a network id that was chosen to cover a metadata address', () => {
  const isTaken = (...bytes: string[]) =>
    safeParseAs(
      wanted.shape.networks,
      bytes.map((one) => one.repeat(32)),
    ).success
  expect([isTaken('bb'), isTaken('bb', 'aa')]).toEqual([true, false])
})

/** The VPN refuses a network whose addresses include a cloud's metadata service, or are another's. Finding a real one takes 2^40 hashes. */
import { expect, it, vi } from 'vitest'
import { VpnRequests } from '../../../../agent/features/vpn/requests.ts'
import type { Vpn } from '../../../../agent/features/vpn/vpn.ts'
import { wanted } from '../../../../agent/system/helpers/vpn/wanted.ts'
import { safeParseAs } from '../../../../protocols/schema.ts'

vi.mock('../../../../protocols/vpn/addresses.ts', async (original) => ({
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

it('refuses to bring up a second network with the same addresses, but not the first again', async () => {
  const up = vi.fn()
  const siteOf = (id: string) => ({ network: { id, name: id }, nameOf: () => 'nas' })
  const requests = new VpnRequests({ choices: { networks: { bb: {} } }, siteOf, up } as unknown as Vpn)
  await expect(requests.up('cc', false)).rejects.toThrow('cc has the same addresses as another network')
  await requests.up('bb', false)
  expect(up).toHaveBeenCalledOnce()
})

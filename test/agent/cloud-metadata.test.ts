/** The ranges from which members and containers get addresses have no cloud's metadata. */
import { expect, it } from 'vitest'
import { coversMetadata, METADATA } from '../../agent/cloud-metadata.ts'
import { rangeFault } from '../../protocols/vpc/range.ts'
import { IPV4_RANGE } from '../../protocols/vpn/addresses.ts'

it('lies outside the IPv4 addresses of members and VPCs', () => {
  expect(coversMetadata(IPV4_RANGE)).toBe(false)
  for (const one of METADATA.ipv4) expect(rangeFault(`${one.split('/')[0]}/24`)).toContain('must lie in')
})

it('is found in the prefix of a network', () => {
  expect(['fd00:ec2::/48', 'fd20:ce::/48', 'fd20:ce:1::/48'].map(coversMetadata)).toEqual([true, true, false])
})

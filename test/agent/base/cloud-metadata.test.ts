/** The ranges from which members and containers get addresses have no cloud's metadata. */
import { Hash } from 'node:crypto'
import { expect, it, vi } from 'vitest'
import { coversMetadata, isMetadata, METADATA } from '../../../agent/base/cloud-metadata.ts'
import { metadataReason } from '../../../agent/features/services/offers/own-ports.ts'
import { VpnRequests } from '../../../agent/features/vpn/requests.ts'
import type { Vpn } from '../../../agent/features/vpn/vpn.ts'
import { rangeFault } from '../../../protocols/vpc/range.ts'
import { IPV4_RANGE } from '../../../protocols/vpn/addresses.ts'

it('lies outside the IPv4 addresses of members and VPCs', () => {
  expect(coversMetadata(IPV4_RANGE)).toBe(false)
  for (const one of METADATA.ipv4) expect(rangeFault(`${one.split('/')[0]}/24`)).toContain('must lie in')
})

it('is found in the prefix of a network', () => {
  expect(['fd00:ec2::/48', 'fd20:ce::/48', 'fd20:ce:1::/48'].map(coversMetadata)).toEqual([true, true, false])
})

it('is found behind NAT64', () => {
  expect(['64:ff9b::a9fe:a9fe', '64:ff9b::a83f:8110', '64:ff9b::808:808'].map(isMetadata)).toEqual([true, true, false])
})

it('backs no service at a link-local IPv6 address, with or without a zone', () => {
  const isRefused = (host: string) => metadataReason({ host, port: 80 }) !== undefined
  expect(['fe80::a9fe:a9fe', 'FE80::169.254.169.254%eth0', 'fe80::1'].map(isRefused)).toEqual([true, true, false])
})

it('keeps the VPN down in a network whose prefix covers it', async () => {
  const [up, site] = [vi.fn(), { network: { id: '09'.repeat(32), name: 'home' }, nameOf: () => 'nas' }]
  const requests = new VpnRequests({ siteOf: () => site, up, choices: { networks: {} } } as unknown as Vpn)
  await requests.up('home', true)
  // A real id with the prefix fd00:ec2::/48 takes 2^40 hashes to find.
  using digest = vi.spyOn(Hash.prototype, 'digest')
  digest.mockReturnValueOnce(Buffer.from('000ec20000', 'hex') as never)
  await expect(requests.up('home', true)).rejects.toThrow('metadata service')
  expect(up).toHaveBeenCalledOnce()
})

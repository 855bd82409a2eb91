/** The warnings of `agent status`: each appears when it should, says what to do, and is silent when all is well. */
import { describe, expect, it } from 'vitest'
import { type Condition, peerWarnings } from '../../../../agent/features/peers/warnings.ts'

const well: Condition = {
  uptimeSeconds: 100,
  peerCount: 2,
  hasNetwork: true,
  mdns: true,
  open: true,
  bootstraps: [],
  clockOffsetMs: 1_000,
}
const bootstrap = {
  address: '/ip4/192.0.2.7/tcp/7477',
  peerId: undefined,
  reason: 'connection refused',
  failures: 3,
}
const codes = (condition: Partial<Condition>) => peerWarnings({ ...well, ...condition }).map(({ code }) => code)

describe('warnings', () => {
  it('are silent when all is well, and just after the start', () => {
    expect(codes({})).toEqual([])
    expect(codes({ peerCount: 0, uptimeSeconds: 3 })).toEqual([])
    expect(codes({ clockOffsetMs: undefined })).toEqual([])
    expect(codes({ bootstraps: [{ ...bootstrap, state: 'self' }] })).toEqual([])
  })

  it('tell a new user to create a network, not to open a firewall', () => {
    const [first] = peerWarnings({ ...well, peerCount: 0, hasNetwork: false })
    expect(first?.message).toBe('this machine is not in a network yet')
    expect(first?.next).toMatch(/^Create a network with `agent network create/)
  })

  it('name a copied key before the lack of peers that it causes', () => {
    expect(codes({ peerCount: 0, copyAddress: '192.0.2.9' })).toEqual(['key.copied', 'peers.none'])
  })

  it('tell of having no peers, and what to do with and without mDNS', () => {
    expect(codes({ peerCount: 0 })).toEqual(['peers.none'])
    const [without] = peerWarnings({ ...well, peerCount: 0, mdns: false })
    expect(without?.next).toContain('With mDNS off, start with --bootstrap')
    const [closed] = peerWarnings({ ...well, peerCount: 0, open: false })
    expect(closed).toMatchObject({ code: 'peers.none', next: expect.stringContaining('agent join') as string })
  })

  it('name the bootstrap that cannot be reached, and why, instead of saying that there are no peers', () => {
    const bootstraps = [{ ...bootstrap, state: 'unreachable' as const }]
    const [warning, ...others] = peerWarnings({ ...well, peerCount: 0, bootstraps })
    expect(others).toEqual([])
    expect(warning).toMatchObject({
      code: 'bootstrap.unreachable',
      message: '/ip4/192.0.2.7/tcp/7477 cannot be reached: connection refused',
    })
  })

  it('tell which way the clock is off', () => {
    const [behind] = peerWarnings({ ...well, clockOffsetMs: 600_000 })
    expect(behind?.message).toBe("the system clock is 600 s behind the peers' clocks")
    const [ahead] = peerWarnings({ ...well, clockOffsetMs: -600_000 })
    expect(ahead?.message).toContain('ahead of')
  })
})

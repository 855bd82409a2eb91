/** What `agent status` says of closed networks: each warning when it should, and what to do. */
import { describe, expect, it } from 'vitest'
import { networkWarnings, syncWarnings } from '../../../../agent/features/network-admin/warnings.ts'
import { DAY, letIn, makeFounder, makeHome, NOW } from '../../engine/credentials/homes.ts'

const well = { memberships: [], failed: [], orphans: [], names: { nameOf: () => 'laptop' }, now: NOW }

describe('warnings of closed networks', () => {
  it('are silent when all is well, also long before a certificate ends', () => {
    const { net, clock } = makeFounder()
    expect(networkWarnings({ ...well, memberships: [net] })).toEqual([])
    clock.at = NOW + 50 * DAY
    expect(networkWarnings({ ...well, memberships: [net], now: clock.at })).toEqual([])
  })

  it('tell of a certificate that should have been renewed, of its end, and how to come back', () => {
    const { net, clock } = makeFounder()
    clock.at = NOW + 80 * DAY
    expect(networkWarnings({ ...well, memberships: [net], now: clock.at })).toMatchObject([
      {
        code: 'membership.ending',
        message: 'the certificate of this node in "lab" expires in 10 days and could not be renewed',
        next: expect.stringContaining('agent member ls'),
      },
    ])
    clock.at = NOW + 90 * DAY
    expect(networkWarnings({ ...well, memberships: [net], now: clock.at })).toMatchObject([
      {
        code: 'membership.ended',
        message: expect.stringContaining('this machine is no longer a member of "lab": '),
        next: expect.stringContaining('`agent invite --name founder`'),
      },
    ])
  })

  it('tell that a policy is about to end with the delegation of whoever set it', () => {
    const founder = makeFounder()
    const guest = makeHome({ clock: founder.clock })
    const net = letIn(founder, guest)
    const rights = { may: ['policy'] as const, notAfter: NOW + 30 * DAY }
    net.takeDelegation(founder.issuer.delegate(founder.net, guest.key.publicKey, rights).bytes)
    founder.clock.at = NOW + DAY
    guest.issuer.setPolicy(net, [])
    const warnings = (now: number) => networkWarnings({ ...well, memberships: [net], now })
    expect(warnings(NOW + DAY)).toEqual([])
    expect(warnings(NOW + 20 * DAY)).toMatchObject([
      { code: 'policy.ending', message: expect.stringContaining('"lab" expires in 10 days') },
    ])
  })

  it('report a revocation that is dated beyond the range of Date', () => {
    const founder = makeFounder()
    const guest = makeHome()
    const net = letIn(founder, guest)
    founder.clock.at = 9e15
    net.takeRevocation(founder.issuer.revoke(founder.net, { key: guest.key.publicKey, scope: 'member' }).bytes)
    expect(networkWarnings({ ...well, memberships: [net] })).toMatchObject([{ code: 'membership.revoked' }])
  })

  it('count hours when there are few', () => {
    const { net } = makeFounder()
    const left = (ms: number) => networkWarnings({ ...well, memberships: [net], now: NOW + 90 * DAY - ms })[0]?.message
    expect(left(60_000)).toContain('expires in 1 hour and')
    expect(left(DAY)).toContain('expires in 24 hours and')
    expect(left(2 * DAY)).toContain('expires in 2 days and')
  })

  it('tell who was revoked when, why, and that its key cannot come back; and that there are other reasons', () => {
    const founder = makeFounder()
    const guest = makeHome({ clock: founder.clock })
    const net = letIn(founder, guest)
    const { bytes } = founder.issuer.revoke(founder.net, {
      key: guest.key.publicKey,
      scope: 'member',
      reason: 'stolen',
    })
    net.takeRevocation(bytes)
    expect(networkWarnings({ ...well, memberships: [net] })).toMatchObject([
      {
        code: 'membership.revoked',
        message: 'this machine is no longer a member of "lab": it was revoked on 2026-06-01 at 00:00 UTC ("stolen")',
        next: expect.stringContaining('`agent network leave lab`'),
      },
    ])
    // A clock that was set back by a day.
    const early = makeFounder()
    expect(networkWarnings({ ...well, memberships: [early.net], now: NOW - DAY })).toMatchObject([
      {
        code: 'membership.fault',
        message: expect.stringContaining('the clock is behind'),
        next: expect.stringContaining('timedatectl'),
      },
    ])
  })

  it('tell who had been let in by a revoked member of the way back', () => {
    const founder = makeFounder()
    const [laptop, pi] = [makeHome({ clock: founder.clock }), makeHome({ clock: founder.clock })]
    const net = letIn(founder, laptop, { name: 'laptop' })
    const delegation = founder.issuer.delegate(founder.net, laptop.key.publicKey, {
      may: ['issue'],
      notAfter: NOW + 30 * DAY,
    })
    net.takeDelegation(delegation.bytes)
    const guest = letIn({ ...laptop, net }, pi, { name: 'pi' })
    const { bytes } = founder.issuer.revoke(founder.net, { key: laptop.key.publicKey, scope: 'member' })
    expect(networkWarnings({ ...well, memberships: [guest] })).toEqual([])
    guest.takeRevocation(bytes)
    expect(networkWarnings({ ...well, memberships: [guest] })).toEqual([
      {
        code: 'membership.revoked',
        message:
          'this machine is no longer a member of "lab": its issuer laptop was revoked on 2026-06-01 at 00:00 UTC',
        next: 'To rejoin, run `agent invite --name pi` on a machine that may invite, then `agent join TOKEN` here.',
      },
    ])
  })

  it('tell of networks that do not run, and of root keys of which nothing else is left', () => {
    const { net } = makeFounder()
    const failed = [{ membership: net, reason: 'the database is corrupt' }]
    expect(networkWarnings({ ...well, failed, orphans: ['ab'.repeat(32)] })).toMatchObject([
      { code: 'network.failed', message: 'the network "lab" failed to start: the database is corrupt' },
      { code: 'network.lost', message: expect.stringContaining('abababab') },
    ])
  })

  it('name members that nothing can be exchanged with, and say what to do', () => {
    const outOfSync = (count: number) => () => Array.from({ length: count }, (_, nth) => ({ name: `tv${nth}` }))
    const networks = [0, 1, 7].map((count) => ({ membership: { name: `lab${count}` }, outOfSync: outOfSync(count) }))
    expect(syncWarnings(networks)).toMatchObject([
      {
        code: 'network.sync-failed',
        message:
          'this machine cannot exchange records of "lab1" with tv0: they may run different versions, or the link is congested',
        next: expect.stringContaining('`agent version`'),
      },
      { message: expect.stringContaining('with tv0, tv1, tv2, tv3, tv4 and 2 others: ') },
    ])
  })
})

/** What members take away applies even if this node cannot write it down. */
import { expect, it } from 'vitest'
import { networkWarnings } from '../../../../agent/features/network-admin/warnings.ts'
import { makeKey } from '../../../protocols/membership/people.ts'
import { letIn, makeFounder, makeHome } from './homes.ts'

it('applies a received revocation and policy on a full disk, warns, and saves them when there is room', () => {
  const [founder, guest] = [makeFounder(), makeHome()]
  const net = letIn(founder, guest)
  const key = makeKey().publicKey
  const revocation = founder.issuer.revoke(founder.net, { key, scope: 'member' })
  const policy = founder.issuer.setPolicy(founder.net, [])
  const told: string[] = []
  net.onChange(() => guest.db.exec('CREATE TABLE written_by_a_listener (n)'))
  net.onChange((what) => told.push(what))
  const condition = { memberships: [net], failed: [], orphans: [], names: guest.issuer.names, now: guest.clock.now() }
  const codes = () => networkWarnings(condition).map(({ code }) => code)

  guest.db.exec('PRAGMA query_only = ON')
  expect([net.takeRevocation(revocation.bytes), net.takePolicy(policy.bytes)]).toEqual([true, true])
  expect(told).toEqual(['revocations', 'policy'])
  net.checkExpiry()
  expect(codes()).toEqual(['network.not-saved'])

  guest.db.exec('PRAGMA query_only = OFF')
  net.checkExpiry()
  expect(codes()).toEqual([])
  const again = guest.restart().networks.find('lab')
  expect([again.revocations.isRevoked(key), again.policy?.statement.grants]).toEqual([true, []])
})

it('fails a change of its own that it cannot save', () => {
  const { db, issuer, net } = makeFounder()
  const { policy } = net
  db.exec('PRAGMA query_only = ON')
  expect(() => issuer.setPolicy(net, [])).toThrow('readonly')
  expect([net.policy, net.hasUnsaved]).toEqual([policy, false])
})

/** A node with the root key meets statements that this key has signed without its knowledge, as after a restore. */

import { expect, it } from 'vitest'
import { delegationWarnings, removalWarnings } from '../../../../agent/features/network-admin/warnings.ts'
import type { Chain } from '../../../../protocols/membership/certificate.ts'
import { makeKey } from '../../../protocols/membership/people.ts'
import { DAY, letIn, makeFounder, makeHome, NOW } from './homes.ts'

/** `later` stands for the same node after the backup. */
function makeRoots() {
  const restored = makeFounder()
  const home = makeHome({ clock: restored.clock })
  const net = home.networks.restore(restored.networks.exportRoot(restored.net.id), { memberName: 'later' })
  return { restored, later: { ...home, net }, clock: restored.clock }
}

it('warns of a wider delegation that its narrowing missed, until that is repeated', () => {
  const { restored, later, clock } = makeRoots()
  const [key, notAfter] = [makeKey().publicKey, NOW + 60 * DAY]
  const narrow = () => restored.issuer.delegate(restored.net, key, { may: ['issue'], notAfter })
  const warnings = () => delegationWarnings(restored.net, restored.issuer.names, clock.at)
  const wide = later.issuer.delegate(later.net, key, { may: ['issue', 'policy'], notAfter })
  clock.at += DAY
  narrow()
  restored.net.takeDelegation(wide.bytes)
  expect(warnings()).toMatchObject([{ code: 'member.delegation-wider' }])
  narrow()
  expect(warnings()).toEqual([])
})

it.each(['012', '021', '102', '120', '201', '210'])('learns later renames, in the order %s', (order) => {
  const { restored, later, clock } = makeRoots()
  const { issuer, net } = restored
  using _following = issuer.renames.follow(net, restored.log)
  const [mallory, db] = [makeKey().publicKey, makeKey().publicKey]
  const rename = (chain: Chain, name: string) => {
    clock.at += DAY
    return later.issuer.rename(later.net, { key: chain.statement.subject, chain }, name)
  }
  const spare = issuer.issue(net, { subject: db, name: 'spare', labels: {} })
  const old = rename(issuer.issue(net, { subject: mallory, name: 'first', labels: {} }), 'db')
  rename(old, 'retired')
  rename(spare, 'db')
  const statements = later.net.revocations.list()
  for (const { bytes } of order.split('').flatMap((nth) => statements[Number(nth)] ?? [])) net.takeRevocation(bytes)
  expect([mallory, db].map((key) => issuer.names.assignedTo(net.id, key))).toEqual(['retired', 'db'])
  clock.at += 60 * DAY
  expect(issuer.renew(net, mallory, old)).toMatchObject({ statement: { name: 'retired' } })
  expect(issuer.renew(net, db, spare)).toMatchObject({ statement: { name: 'db' } })
})

it('ends a name that it renewed before it heard of the rename', () => {
  const { restored, later, clock } = makeRoots()
  const { issuer, net } = restored
  using _following = issuer.renames.follow(net, restored.log)
  const key = makeKey().publicKey
  later.issuer.rename(later.net, { key, chain: issuer.issue(net, { subject: key, name: 'db', labels: {} }) }, 'retired')
  clock.at += 60 * DAY
  const renewed = issuer.renew(net, key) as Chain
  for (const { bytes } of later.net.revocations.list()) net.takeRevocation(bytes)
  expect(issuer.names.assigneeOf(net.id, 'db')).toBeUndefined()
  expect(issuer.owed(net, renewed)).toMatchObject({ statement: { name: 'retired' } })
})

it('counts as restored if it has only the root key', () => {
  const { later } = makeRoots()
  expect(later.networks.isFromBackup(later.net.id)).toBe(true)
})

it('reports a delegate’s removal on both nodes, even if one has removed the root key since', () => {
  const { restored, later, clock } = makeRoots()
  const { issuer, net, log } = restored
  using _following = issuer.removals.follow(net, log)
  using _later = later.issuer.removals.follow(later.net, log)
  const gate = makeHome({ clock })
  const gateNet = letIn(restored, gate, { name: 'gate' })
  gateNet.takeDelegation(issuer.delegate(net, gate.key.publicKey, { may: ['revoke'], notAfter: NOW + DAY }).bytes)
  gate.issuer.revoke(gateNet, { key: makeKey().publicKey, scope: 'member' })
  later.issuer.revoke(later.net, { key: gate.key.publicKey, scope: 'member' })
  for (const { bytes } of [gateNet, later.net].flatMap((one) => one.revocations.list())) net.takeRevocation(bytes)
  expect(removalWarnings(net, issuer.removals, issuer.names)).toMatchObject([{ code: 'member.removal-lost' }])

  later.networks.removeRoot(net.id)
  for (const { bytes } of gateNet.revocations.list()) later.net.takeRevocation(bytes)
  expect(removalWarnings(later.net, later.issuer.removals, issuer.names)).toHaveLength(1)
})

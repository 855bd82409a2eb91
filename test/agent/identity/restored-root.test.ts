/** A node with the root key meets statements that this key has signed without its knowledge, as after a restore. */

import { expect, it } from 'vitest'
import { peerIdOf } from '../../../agent/identity/peer-id.ts'
import { delegationWarnings, removalWarnings } from '../../../agent/members/warnings.ts'
import type { Chain } from '../../../protocols/membership/certificate.ts'
import { makeKey } from '../../protocols/membership/people.ts'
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

it('stops defending a name that another key can show, even if its bearer has renewed first', () => {
  const { restored, later, clock } = makeRoots()
  const { issuer, net } = restored
  const [old, successor] = [makeKey().publicKey, makeKey().publicKey]
  issuer.issue(net, { subject: old, name: 'db', labels: {} })
  const chain = later.issuer.issue(later.net, { subject: successor, name: 'db', labels: {} })
  clock.at += 60 * DAY
  issuer.learnRenames(net, [{ chain: issuer.renew(net, old) as Chain }, { chain }])
  expect(issuer.names.assigneeOf(net.id, 'db')).toBeUndefined()
  expect(issuer.renew(net, successor, chain)).toMatchObject({ statement: { name: 'db' } })
})

it('does not undo its own rename for a renewal by another node', () => {
  const { restored, later, clock } = makeRoots()
  const { issuer, net } = restored
  const [key, db] = [makeKey().publicKey, makeKey().publicKey]
  const chain = issuer.issue(net, { subject: key, name: 'db', labels: {} })
  issuer.rename(net, { key, chain }, 'retired')
  issuer.issue(net, { subject: db, name: 'db', labels: {} })
  clock.at += 60 * DAY
  issuer.learnRenames(net, [{ chain: later.issuer.renew(later.net, key, chain) as Chain }])
  expect([key, db].map((one) => issuer.names.assignedTo(net.id, one))).toEqual([undefined, 'db'])
})

it.each(['012', '021', '102', '120', '201', '210', '02', '20'])(
  'does not give a name back for a replayed certificate, in the order %s',
  (order) => {
    const { restored, later, clock } = makeRoots()
    const { issuer, net } = restored
    const [mallory, db] = [makeKey().publicKey, makeKey().publicKey]
    issuer.issue(net, { subject: db, name: 'spare', labels: {} })
    issuer.names.assign(net.id, { key: db, name: 'spare' })
    const seen = (
      [
        [mallory, 'db'],
        [mallory, 'retired'],
        [db, 'db'],
      ] as const
    ).map(([key, name]) => {
      clock.at += DAY
      const member = later.issuer.certified(later.net, key)
      return {
        key,
        name,
        chain: member
          ? later.issuer.rename(later.net, member, name)
          : later.issuer.issue(later.net, { subject: key, name, labels: {} }),
      }
    })
    for (const one of order
      .repeat(2)
      .split('')
      .flatMap((nth) => seen[Number(nth)] ?? [])) {
      issuer.learnRenames(net, [one])
      issuer.names.note(net.id, [one])
    }
    expect(issuer.names.assignedTo(net.id, mallory)).not.toBe('db')
    expect(issuer.names.bearersOf(net.id, 'db')).toHaveLength(2)
    clock.at += 60 * DAY
    expect(issuer.renew(net, mallory, seen[0]?.chain)).toMatchObject({
      statement: { name: order.includes('1') ? 'retired' : 'db' },
    })
    expect(issuer.renew(net, db, seen[2]?.chain)).toMatchObject({ statement: { name: 'db' } })
  },
)

it.each(['old', 'web'])('does not put the backup’s name back on a member that a delegate calls %s', (name) => {
  const { restored, clock } = makeRoots()
  const { issuer, net } = restored
  const key = makeKey().publicKey
  issuer.rename(net, { key, chain: issuer.issue(net, { subject: key, name: 'web', labels: {} }) }, 'db')
  const gate = makeHome({ clock })
  const gateNet = letIn(restored, gate, { name: 'gate' })
  gateNet.takeDelegation(issuer.delegate(net, gate.key.publicKey, { may: ['issue'], notAfter: NOW + 9 * DAY }).bytes)
  clock.at += DAY
  const chain = gate.issuer.issue(gateNet, { subject: key, name, labels: {} })
  issuer.learnRenames(net, [{ chain }])
  expect(issuer.renew(net, key, chain)).not.toMatchObject({ statement: { name: 'db' } })
})

it('counts as restored if it has only the root key', () => {
  const { later } = makeRoots()
  expect(later.networks.isFromBackup(later.net.id)).toBe(true)
})

it('learns no name from a delegate, even through a renewal by the root key', () => {
  const { restored, later, clock } = makeRoots()
  const { issuer, net } = restored
  const [db, key] = [makeKey().publicKey, makeKey().publicKey]
  issuer.issue(net, { subject: db, name: 'db', labels: {} })
  issuer.names.assign(net.id, { key: db, name: 'db' })
  const gate = makeHome({ clock })
  const gateNet = letIn(restored, gate, { name: 'gate' })
  gateNet.takeDelegation(issuer.delegate(net, gate.key.publicKey, { may: ['issue'], notAfter: NOW + 9 * DAY }).bytes)
  clock.at += DAY
  const forged = gate.issuer.issue(gateNet, { subject: key, name: 'db', labels: {} })
  clock.at += DAY
  for (const chain of [forged, later.issuer.renew(later.net, key, forged) as Chain])
    issuer.learnRenames(net, [{ chain }])
  expect(peerIdOf(issuer.names.assigneeOf(net.id, 'db') ?? key)).toBe(peerIdOf(db))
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

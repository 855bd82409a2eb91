/** A rename is a statement, so it holds on nodes that did not make it, whichever certificate the member shows. */
import { expect, it } from 'vitest'
import type { Membership } from '../../../../../agent/engine/credentials/membership.ts'
import type { Chain } from '../../../../../protocols/membership/certificate.ts'
import { selects } from '../../../../../protocols/membership/policy.ts'
import { DAY, letIn, makeFounder, makeHome, NOW } from '../homes.ts'

/** `gate` is a delegate, and `member` is called ops-1. */
function makeNetwork() {
  const root = makeFounder()
  const { clock, issuer, net } = root
  const [gate, home] = [makeHome({ clock }), makeHome({ clock })]
  const [gateNet, member] = [letIn(root, gate, { name: 'gate' }), letIn(root, home, { name: 'ops-1' })]
  gateNet.takeDelegation(issuer.delegate(net, gate.key.publicKey, { may: ['issue'], notAfter: NOW + 300 * DAY }).bytes)
  const old = member.self
  const rename = (name: string) => issuer.rename(net, old, name)
  const tell = (other: Membership) => {
    for (const { bytes } of net.revocations.list().reverse()) other.takeRevocation(bytes)
  }
  const patterns = () => ['ops-*', 'kiosk*'].filter((one) => selects(`name:${one}`, gateNet.subjectOf(old)))
  return { root, clock, gate, gateNet, home, member, old, rename, tell, patterns }
}

it('gives an old certificate the grants for the new name, and none once that has expired', () => {
  const { clock, gateNet, rename, tell, patterns } = makeNetwork()
  rename('kiosk')
  expect(patterns()).toEqual(['ops-*'])
  tell(gateNet)
  expect(patterns()).toEqual(['kiosk*'])
  clock.at += 91 * DAY
  expect(patterns()).toEqual([])
})

it('gives a name back, even if the clock was set back', () => {
  const { clock, gateNet, rename, tell, patterns } = makeNetwork()
  rename('kiosk')
  clock.at -= 1_000
  rename('ops-1')
  tell(gateNet)
  expect(patterns()).toEqual(['ops-*'])
})

it('reaches a member that a delegate has since renewed under the old name', () => {
  const { clock, gate, gateNet, home, member, old, rename, tell } = makeNetwork()
  rename('kiosk')
  clock.at += 50 * DAY
  const renewed = gate.issuer.renew(gateNet, old.key, old.chain) as Chain
  expect(member.takeChain(renewed)).toBe(true)
  tell(member)
  expect(member.takeChain(renewed)).toBe(false)
  expect(home.restart().networks.get(member.id)?.self.name).toBe('kiosk')
})

it('keeps a delegate from renewing the old name', () => {
  const { clock, gate, gateNet, old, rename, tell } = makeNetwork()
  rename('kiosk')
  clock.at += 50 * DAY
  const renewed = gate.issuer.renew(gateNet, old.key, old.chain) as Chain
  tell(gateNet)
  clock.at += 50 * DAY
  expect(gate.issuer.renew(gateNet, old.key, renewed)).toMatchObject({ fault: 'name-taken' })
  clock.at -= 20 * DAY
  expect(gate.issuer.renew(gateNet, old.key, renewed)).toMatchObject({ statement: { name: 'kiosk' } })
})

it('takes a name from its expired bearer when an invitation passes it on', () => {
  const { root, clock, gateNet, old, tell, patterns } = makeNetwork()
  clock.at += 91 * DAY
  root.net.takeChain(root.issuer.renew(root.net, root.key.publicKey) as Chain)
  expect(letIn(root, makeHome({ clock }), { name: old.name }).self.name).toBe(old.name)
  tell(gateNet)
  expect(patterns()).toEqual([])
})

it('ends a name that the root key never saw, and keeps the old one from newcomers', () => {
  const { gate, gateNet, old, rename, tell } = makeNetwork()
  const chain = gate.issuer.issue(gateNet, { subject: old.key, name: 'hidden', labels: {} })
  rename('kiosk')
  tell(gateNet)
  expect(gateNet.subjectOf({ ...old, name: 'hidden', chain }).name).toBe('kiosk')
  expect(gate.issuer.nameFor(gateNet, makeHome().key.publicKey, 'ops-1')).toMatch(/^ops-1-/)
})

it('lets a renamed machine rejoin after it expired: at a delegate under that name, and at the root key under any', () => {
  const { root, clock, gate, gateNet, old, rename, tell, patterns } = makeNetwork()
  rename('kiosk')
  tell(gateNet)
  clock.at += 91 * DAY
  expect(gate.issuer.nameFor(gateNet, old.key, 'thinkpad')).toBe('kiosk')
  root.issuer.issue(root.net, { subject: old.key, name: 'ops-2', invitedAs: '*', labels: {} })
  tell(gateNet)
  expect([gateNet.nameNow(old), patterns()]).toEqual(['ops-2', []])
})

it('gives the new name to no other key, until its bearer is revoked', () => {
  const { root, gate, gateNet, old, rename, tell } = makeNetwork()
  const rival = { key: makeHome().key.publicKey, name: 'kiosk' }
  const claims = () => [gateNet.nameNow(rival), gate.issuer.nameFor(gateNet, rival.key, undefined, 'kiosk')]
  rename('kiosk')
  tell(gateNet)
  expect(claims()).toEqual([undefined, expect.stringMatching(/^kiosk-/)])
  root.issuer.revoke(root.net, { key: old.key, scope: 'member' })
  tell(gateNet)
  expect(claims()).toEqual(['kiosk', 'kiosk'])
})

it('shows a later node that the root key gave the name, even if its bearer is revoked', () => {
  const { root, gate, gateNet, old, rename, tell } = makeNetwork()
  rename('kiosk')
  root.issuer.revoke(root.net, { key: old.key, scope: 'member' })
  tell(gateNet)
  using _following = gate.issuer.renames.follow(gateNet, gate.log)
  expect(gate.issuer.names.bestRank(gateNet.id, 'kiosk')).toBe(2)
})

it('leaves a renamed delegate its rights', () => {
  const { root, clock, gate, gateNet, tell } = makeNetwork()
  root.issuer.rename(root.net, gateNet.self, 'door')
  tell(gateNet)
  const invited = letIn({ ...gate, net: gateNet }, makeHome({ clock }), { name: 'tv' })
  expect([gateNet.self.name, invited.self.name]).toEqual(['door', 'tv'])
})

it.each([true, false])('takes an invited name from a kept member that hid (it renews first: %s)', (renewsFirst) => {
  const { root, clock, gate, gateNet } = makeNetwork()
  const { issuer, net } = root
  const hidden = { key: makeHome().key.publicKey, name: 'db' }
  const chain = gate.issuer.issue(gateNet, { subject: hidden.key, name: 'db', labels: {} })
  issuer.names.note(net.id, [{ ...hidden, chain }])
  issuer.revoke(net, { key: gate.key.publicKey, scope: 'member', keeps: [chain] })
  if (renewsFirst) expect(issuer.renew(net, hidden.key, chain)).not.toHaveProperty('fault')
  const { self } = letIn(root, makeHome({ clock }), { name: 'db' })
  expect(self.name).toBe('db')
  issuer.revoke(net, { key: self.key, scope: 'member' })
  expect(net.nameNow(hidden)).toBeUndefined()
  clock.at += DAY
  expect(issuer.renew(net, hidden.key, chain)).toMatchObject({ fault: 'name-taken' })
})

it('does not let a limited delegate label a confirmed name through a certificate with another', () => {
  const { root, clock, old, rename } = makeNetwork()
  const ci = makeHome({ clock })
  const ciNet = letIn(root, ci)
  const limits = { may: ['issue'], names: ['ci-*'], labels: { role: ['ci'] }, notAfter: NOW + DAY } as const
  ciNet.takeDelegation(root.issuer.delegate(root.net, ci.key.publicKey, limits).bytes)
  const chain = ci.issuer.issue(ciNet, { subject: old.key, name: 'ci-x', labels: { role: 'ci' } })
  rename('ops-1')
  const { name, labels } = root.net.subjectOf({ ...chain.statement, key: old.key, chain })
  expect([name, labels]).toEqual(['ops-1', {}])
})

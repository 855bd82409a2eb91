/** A delegate revokes another one, which keeps its key and backdates whatever it signs. */
import { expect, it, vi } from 'vitest'
import { keptBefore } from '../../../../agent/engine/credentials/issuing/exemptions.ts'
import { type Chain, endorse, issueCertificate, judgeChain } from '../../../../protocols/membership/certificate.ts'
import { issueRevocation } from '../../../../protocols/membership/revocation.ts'
import { makeKey } from '../../../protocols/membership/people.ts'
import { DAY, letIn, makeFounder, makeHome, NOW } from './homes.ts'

function makeNetwork() {
  const root = makeFounder()
  const { clock } = root
  const { network, revocations } = root.net
  const delegate = (name: string) => {
    const home = makeHome({ clock })
    const net = letIn(root, home, { name })
    const wish = { may: ['issue', 'revoke'] as const, notAfter: NOW + 30 * DAY }
    const delegation = root.issuer.delegate(root.net, home.key.publicKey, wish)
    net.takeDelegation(delegation.bytes)
    return { ...home, net, delegation }
  }
  const [guard, thief, unaware] = [delegate('guard'), delegate('thief'), delegate('unaware')]
  const kept = thief.issuer.issue(thief.net, { subject: makeKey().publicKey, name: 'kept', labels: {} })
  clock.at += DAY
  // A renewal of another certificate, which the member shows to nobody.
  const admin = thief.issuer.issue(thief.net, { ...kept.statement, labels: { role: 'admin' } })
  const hidden = root.issuer.renew(root.net, kept.statement.subject, admin) as Chain
  guard.issuer.revoke(guard.net, { key: thief.key.publicKey, scope: 'member', keeps: [kept] })
  for (const { bytes } of guard.net.revocations.list()) root.net.takeRevocation(bytes)
  const backdated = (subject: Uint8Array) =>
    issueCertificate(
      { network, subject, name: 'boss', labels: {}, issued: NOW, notBefore: NOW, notAfter: NOW + 9 * DAY },
      thief.key,
      thief.delegation,
    )
  const worth = (chain: Chain) => {
    const verdict = judgeChain(chain, { network, subject: chain.statement.subject, now: clock.at, revocations })
    return 'member' in verdict ? 'member' : verdict.fault
  }
  return { root, guard, thief, unaware, kept, hidden, backdated, worth }
}

it('admits nobody, and gives no name or label to a member that was kept', () => {
  const { root, thief, kept, backdated, worth } = makeNetwork()
  const key = kept.statement.subject
  expect([kept, backdated(makeKey().publicKey), backdated(key)].map(worth)).toEqual([
    'member',
    'issuer-revoked',
    'issuer-revoked',
  ])
  const fields = { network: root.net.network, key, scope: 'labels' as const, labels: { role: 'admin' }, issued: NOW }
  root.net.takeRevocation(issueRevocation(fields, thief.key, thief.delegation).bytes)
  expect(root.net.labelsOf({ key, name: undefined, labels: {} })).toEqual({})
})

it('leaves a kept member no renewal of a certificate that was not kept', () => {
  const { hidden, worth } = makeNetwork()
  expect([hidden.statement.labels, worth(hidden)]).toEqual([{ role: 'admin' }, 'issuer-revoked'])
})

it('refuses a renewal by an issuer that has not heard, however late it is dated', () => {
  const { root, kept, backdated, worth, unaware } = makeNetwork()
  const key = kept.statement.subject
  root.clock.at += DAY
  const renewed = unaware.issuer.renew(unaware.net, key, backdated(key)) as Chain
  expect([renewed.statement.name, worth(renewed)]).toEqual(['boss', 'issuer-revoked'])
})

it('accepts a renewal at once from an issuer that has heard', () => {
  const { guard, kept, worth } = makeNetwork()
  expect(worth(guard.issuer.renew(guard.net, kept.statement.subject, kept) as Chain)).toBe('member')
})

it('lets a kept member renew again and again, still depending on its issuer', () => {
  const { root, guard, thief, kept, worth } = makeNetwork()
  let chain = kept
  for (const { issuer, net } of [guard, root, guard]) {
    root.clock.at += DAY
    chain = issuer.renew(net, kept.statement.subject, chain) as Chain
    expect(worth(chain)).toBe('member')
  }
  root.issuer.revoke(root.net, { key: thief.key.publicKey, scope: 'member' })
  expect(worth(chain)).toBe('issuer-revoked')
})

it('stays out when the root revokes the first delegate too, unless that is undone', () => {
  const { root, guard, backdated, worth } = makeNetwork()
  const forged = backdated(makeKey().publicKey)
  root.issuer.revoke(root.net, { key: guard.key.publicKey, scope: 'member' })
  expect(worth(forged)).toBe('issuer-revoked')
  root.issuer.revoke(root.net, { key: guard.key.publicKey, scope: 'member', endsSigned: true })
  expect(worth(forged)).toBe('member')
})

it('stays out however many of the first delegate’s statements keep its certificate', () => {
  const { root, guard, thief, backdated, worth } = makeNetwork()
  const [{ network }, key] = [root.net, makeKey().publicKey]
  const [honest, later] = [backdated(key), backdated(makeKey().publicKey)]
  // Only the last to arrive ends the second certificate.
  const other = makeKey()
  const delegation = root.issuer.delegate(root.net, other.publicKey, { may: ['revoke'], notAfter: NOW + 30 * DAY })
  const sign = (fields: { scope: 'member' | 'certificates'; keeps?: Uint8Array }, nth = 0) =>
    issueRevocation({ network, key: thief.key.publicKey, issued: NOW + DAY + nth, ...fields }, other, delegation).bytes
  root.issuer.revoke(root.net, { key: guard.key.publicKey, scope: 'member', endsSigned: true })
  root.net.takeRevocation(sign({ scope: 'member' }))
  for (let nth = 0; nth < 6; nth++) {
    const keeps = Buffer.concat([honest, ...(nth < 5 ? [later] : [])].map(({ statement }) => statement.id))
    root.net.takeRevocation(sign({ scope: 'certificates', keeps }, nth))
  }
  root.issuer.revoke(root.net, { key: other.publicKey, scope: 'member' })
  expect([honest, later].map(worth)).toEqual(['member', 'issuer-revoked'])
})

it('cannot deliver a revocation of its own in a hello', () => {
  const { guard, thief } = makeNetwork()
  const { network } = guard.net
  const fields = { network, key: guard.key.publicKey, scope: 'member' as const, issued: NOW }
  guard.networks
    .party(() => false)
    .hear(network, issueRevocation(fields, thief.key, thief.delegation).bytes, thief.key.publicKey)
  expect(guard.net.fault()).toBeUndefined()
})

it('cannot choose whom a second revocation keeps', () => {
  const { guard, thief, kept, backdated } = makeNetwork()
  const [key, backdoor] = [thief.key.publicKey, backdated(makeKey().publicKey)]
  const fields = { network: guard.net.network, key, scope: 'certificates' as const, issued: NOW }
  guard.net.takeRevocation(
    issueRevocation({ ...fields, keeps: backdoor.statement.subject }, thief.key, thief.delegation).bytes,
  )
  expect(keptBefore(guard.net, key, [{ chain: kept }, { chain: backdoor }])).toEqual([{ chain: kept }])
})

it('stays out when a root that never knew its delegation narrows the first delegate', () => {
  const { root, guard, backdated, worth } = makeNetwork()
  vi.spyOn(root.net, 'delegations').mockReturnValue([guard.delegation])
  root.issuer.delegate(root.net, guard.key.publicKey, { may: ['issue'], notAfter: NOW + 30 * DAY })
  expect(worth(backdated(makeKey().publicKey))).toBe('issuer-revoked')
})

it('ends all its certificates by revoking itself, whatever the date, but none that the root key keeps', () => {
  const { root, guard, worth } = makeNetwork()
  const kid = guard.issuer.issue(guard.net, { subject: makeKey().publicKey, name: 'kid', labels: {} })
  const key = guard.key.publicKey
  const fields = { network: root.net.network, key, scope: 'member' as const, issued: guard.delegation.notAfter - 1 }
  root.net.takeRevocation(issueRevocation(fields, guard.key, guard.delegation).bytes)
  expect(worth(kid)).toBe('issuer-revoked')
  root.issuer.revoke(root.net, { key, scope: 'member', keeps: [kid] })
  expect(worth(kid)).toBe('member')
})

it('tells the node with the root key that it was revoked when it tries to invite', () => {
  const { root, guard } = makeNetwork()
  root.net.takeRevocation(guard.issuer.revoke(guard.net, { key: root.key.publicKey, scope: 'member' }).bytes)
  expect(() => letIn(root, makeHome())).toThrow('this machine was revoked from "lab"')
})

it('renews a name that it gave to one member and the root key has passed to another', () => {
  const { root, guard } = makeNetwork()
  const first = guard.issuer.issue(guard.net, { subject: makeKey().publicKey, name: 'web', labels: {} })
  root.issuer.rename(root.net, { key: first.statement.subject, chain: first }, 'www')
  const subject = makeKey().publicKey
  const second = root.issuer.issue(root.net, { subject, name: 'web', labels: {} })
  expect(guard.issuer.renew(guard.net, subject, second)).toMatchObject({ statement: { name: 'web' } })
})

it('a key that went out with its issuer no longer has the name that was renewed here', () => {
  const { root, guard } = makeNetwork()
  const subject = makeKey().publicKey
  root.issuer.renew(root.net, subject, guard.issuer.issue(guard.net, { subject, name: 'db', labels: {} }))
  const claim = () => root.issuer.naming.checkFree(root.net, makeKey().publicKey, 'db')
  expect(claim).toThrow('is taken')
  root.issuer.revoke(root.net, { key: guard.key.publicKey, scope: 'member', endsSigned: true })
  expect(claim).not.toThrow()
})

it('only a label’s removal inherits a date far ahead, and it does not return under a narrower delegation', () => {
  const { root, guard, thief } = makeNetwork()
  const { network } = root.net
  const key = makeKey().publicKey
  const chain = root.issuer.issue(root.net, { subject: key, name: 'pi', labels: { role: 'user' } })
  const ahead = { network, key, scope: 'labels' as const, labels: {}, ends: { role: null }, issued: NOW + 20 * DAY }
  guard.net.takeRevocation(issueRevocation(ahead, thief.key, thief.delegation).bytes)
  const label = (role: string | null) => guard.issuer.relabel(guard.net, { key, name: 'pi', chain }, { role })
  expect(() => label('admin')).toThrow('over a day ahead')
  label(null)
  expect(() => label('admin')).toThrow('over a day ahead')
  const [{ statement, bytes } = expect.unreachable()] = guard.net.revocations.statedFor(key)
  root.net.takeRevocation(bytes)
  expect(root.net.labelsOf({ key, name: undefined, labels: { role: 'user' } })).toEqual({})
  const narrower = root.issuer.delegate(root.net, guard.key.publicKey, {
    may: ['issue', 'revoke'],
    notAfter: NOW + 25 * DAY,
  })
  expect(() => root.net.takeRevocation(endorse(statement, narrower).bytes)).toThrow('another delegation')
})

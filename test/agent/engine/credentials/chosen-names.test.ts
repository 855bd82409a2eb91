/** A name that a member chose brings no grants, whichever issuers it renews at, until the root key confirms it. */
import { describe, expect, it } from 'vitest'
import type { Membership } from '../../../../agent/engine/credentials/membership.ts'
import { lapseOf } from '../../../../agent/features/network-admin/standing.ts'
import { type Chain, issueCertificate } from '../../../../protocols/membership/certificate.ts'
import { delayFor } from '../../../../protocols/membership/name-origin.ts'
import { selects } from '../../../../protocols/membership/policy.ts'
import { makeKey } from '../../../protocols/membership/people.ts'
import { DAY, type Home, letIn, makeFounder, makeHome } from './homes.ts'

type Node = Home & { net: Membership }

function makeNetwork() {
  const founder = makeFounder()
  const { clock } = founder
  const { publicKey: key } = makeKey()
  const delegate = (name: string) => {
    const home = makeHome({ clock })
    const net = letIn(founder, home, { name })
    const wish = { may: ['issue'], notAfter: clock.at + 300 * DAY } as const
    const delegation = founder.issuer.delegate(founder.net, home.key.publicKey, wish)
    net.takeDelegation(delegation.bytes)
    return { ...home, net, delegation }
  }
  const join = ({ net, invitations }: Node, name: string | undefined, wished: string) => {
    const { invitation } = invitations.create({ membership: net, addresses: [], name, expires: clock.at + DAY })
    const grant = invitations.redeem(Buffer.from(invitation.id, 'hex'), key, wished)
    return typeof grant === 'string' ? expect.unreachable(grant) : grant.chain
  }
  const renew = ({ net, issuer }: Node, chain: Chain) => {
    clock.at += DAY
    const later = issuer.renew(net, key, chain)
    return 'fault' in later ? expect.unreachable(later.why) : later
  }
  const memberOf = (chain: Chain) => ({ ...chain.statement, key, chain })
  const selectorsOf = (chain: Chain, ...patterns: string[]) =>
    patterns.filter((one) =>
      selects(`name:${one}`, { ...founder.net.subjectOf(memberOf(chain)), isContested: () => false }),
    )
  return { founder, gate: delegate('gate'), other: delegate('other'), key, join, renew, memberOf, selectorsOf }
}

it.each([
  [undefined, ['*']],
  ['ci-*', ['*', 'c*', 'ci-*']],
  ['*-admin', ['*', '*-admin']],
  ['ci-admin', ['*', 'c*', 'ci-*', 'ci-a*', '*-admin', 'ci-admin']],
])('an invitation for %s lets these select ci-admin, also after renewals: %j', (name, expected) => {
  const { founder, gate, other, join, renew, selectorsOf } = makeNetwork()
  let chain = join(gate, name, 'ci-admin')
  for (const issuer of [other, founder, gate, founder]) {
    expect(selectorsOf(chain, '*', 'c*', 'ci-*', 'ci-a*', '*-admin', 'ci-admin', 'db')).toEqual(expected)
    chain = renew(issuer, chain)
  }
})

it('neither a label nor a second token confirms a name', () => {
  const { founder, join, memberOf, selectorsOf } = makeNetwork()
  const labelled = founder.issuer.relabel(founder.net, memberOf(join(founder, undefined, 'db')), { zone: 'a' })
  for (const chain of [labelled, join(founder, 'web', 'db'), join(founder, '*', 'db')])
    expect(selectorsOf(chain, 'db')).toEqual([])
})

it('a rename to the same name confirms it, also at the delegate that admitted the member', () => {
  const { founder, gate, other, join, renew, memberOf, selectorsOf } = makeNetwork()
  const first = join(gate, undefined, 'db')
  const confirmed = founder.issuer.rename(founder.net, memberOf(first), 'db')
  // The member was offline, and returns with its first certificate.
  const owed = founder.issuer.owed(founder.net, first) ?? expect.unreachable()
  for (const chain of [confirmed, owed, renew(gate, confirmed), renew(gate, renew(other, confirmed))])
    expect(selectorsOf(chain, 'db')).toEqual(['db'])
})

describe.each(['expired', 'went out with its issuer'])('a member that %s, and rejoins at a delegate,', (how) => {
  function rejoin(wished: string) {
    const network = makeNetwork()
    const { founder, gate, other, join, memberOf } = network
    const { issuer, net, clock } = founder
    const first = gate.issuer.issue(gate.net, { subject: network.key, name: 'ci-1', labels: { role: 'admin' } })
    issuer.rename(net, memberOf(first), 'ops')
    clock.at += 60 * DAY
    other.net.takeChain(other.issuer.renew(other.net, other.key.publicKey) as Chain)
    if (how === 'expired') clock.at += 60 * DAY
    else issuer.revoke(net, { key: gate.key.publicKey, scope: 'member' })
    return { ...network, back: join(other, undefined, wished) }
  }

  it('does not get its new name back by choosing its old one', () => {
    const { founder, key, back, memberOf } = rejoin('ci-1')
    expect(founder.issuer.owed(founder.net, back)).toBeUndefined()
    expect(founder.issuer.renew(founder.net, key, back)).toMatchObject({ fault: 'name-taken' })
    for (const name of ['ci-1', 'ops'])
      expect(founder.issuer.rename(founder.net, memberOf(back), name).statement.name).toBe(name)
  })

  it('gets neither grants nor undelivered labels by choosing its new one', () => {
    const { founder, back, renew, selectorsOf } = rejoin('ops')
    const chain = renew(founder, renew(founder, back))
    expect([chain.statement.name, chain.statement.labels, selectorsOf(chain, 'ops')]).toEqual(['ops', {}, []])
  })
})

it.each(['web', 'db'])('a rename from %s to db outlasts a delegate that had labelled the member', (old) => {
  const { founder, gate, join, renew, memberOf, selectorsOf } = makeNetwork()
  const first = join(founder, undefined, old)
  founder.clock.at += DAY
  const labelled = gate.issuer.relabel(gate.net, memberOf(first), { zone: 'a' })
  founder.issuer.rename(founder.net, memberOf(labelled), 'db')
  founder.issuer.revoke(founder.net, { key: gate.key.publicKey, scope: 'member' })
  expect(selectorsOf(renew(founder, first), 'db')).toEqual(['db'])
})

it('a name that replaces a former one does not become assigned once its certificate has expired', () => {
  const { founder, gate, join, renew, memberOf } = makeNetwork()
  let old = join(founder, undefined, 'old')
  founder.issuer.rename(founder.net, memberOf(old), 'printer')
  const hide = () => {
    for (const _ of [1, 2]) {
      founder.clock.at += 45 * DAY
      old = renew(gate, old)
      for (const { net, issuer } of [founder, gate]) net.takeChain(issuer.renew(net, net.self.key) as Chain)
    }
  }
  hide()
  expect(join(founder, undefined, 'db').statement.name).toBe('db')
  hide()
  expect(founder.issuer.renew(founder.net, old.statement.subject, old)).toMatchObject({ fault: 'name-taken' })
})

it('a delegate that calls a chosen name assigned does not persuade the root key, and other delegates only while it lasts', () => {
  const { founder, gate, other, key, join, renew, selectorsOf } = makeNetwork()
  const first = join(gate, undefined, 'db')
  renew(founder, first)
  const issued = ++founder.clock.at
  const fields = { network: founder.net.network, subject: key, name: 'db', labels: {} }
  const times = { issued, notBefore: issued, notAfter: issued + 60 * DAY }
  const forged = issueCertificate({ ...fields, ...times }, other.key, other.delegation)
  expect(selectorsOf(renew(founder, forged), 'db')).toEqual([])
  expect(renew(gate, forged).statement.renews).toMatchObject([{ issuer: other.key.publicKey }])
  // So the root key would not confirm the claim either, if it were imported there.
  expect(gate.issuer.names.credibleOrigin(gate.net.id, { key, name: 'db' }, undefined)).toBe('*')
})

it.each([
  ['*', false],
  ['ci-*', false],
  ['ci-a*', true],
  ['*-admin', true],
  [undefined, true],
])('a node that only saw the root key invite ci-* knows whether %s overstates that: %s', (invitedAs, expected) => {
  const { founder, gate, other, key, join, memberOf } = makeNetwork()
  const { id, network } = other.net
  const name = 'ci-admin'
  other.issuer.names.note(id, [memberOf(join(founder, 'ci-*', name))])
  const issued = ++founder.clock.at
  const times = { issued, notBefore: issued + delayFor(name, { isByRoot: false, invitedAs }), notAfter: issued + DAY }
  const forged = issueCertificate({ network, subject: key, name, labels: {}, ...times }, gate.key, gate.delegation)
  other.issuer.names.note(id, [memberOf(forged)])
  expect(other.restart().issuer.names.credibleOrigin(id, { key, name }, invitedAs)).toBe(expected ? 'ci-*' : invitedAs)
})

it.each([
  [undefined, '`agent invite`'],
  ['ci-*', "`agent invite --name 'ci-*'`"],
  ['ci-admin', '`agent invite --name ci-admin`'],
])('the advice for rejoining repeats an invitation for %s', (name, advice) => {
  const { founder, join } = makeNetwork()
  const chain = join(founder, name, 'ci-admin')
  const self = { ...founder.net.self, name: 'ci-admin' }
  const expired = { chain, self, revocations: founder.net.revocations, fault: () => ({ fault: 'expired', why: '' }) }
  expect(lapseOf(expired as unknown as Membership, founder.issuer.names)?.next).toContain(advice)
})

it('calls a former member neither by a later name from a delegate, nor by another key’s', () => {
  const { founder, key } = makeNetwork()
  const [{ id }, { names }, decoy] = [founder.net, founder.issuer, makeKey().publicKey]
  names.note(id, [
    { key, name: 'pi' },
    { key, name: 'nas' },
    { key: decoy, name: 'gate' },
  ])
  expect([key, decoy].map((one) => names.soleNameOf(id, one))).toEqual(['pi', undefined])
})

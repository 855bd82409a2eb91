/** Requests about members on a node with real state, in a network where a delegate has admitted keys. */
import { describe, expect, it, vi } from 'vitest'
import { EXEMPTED_MAX, possibleLabels } from '../../../../agent/engine/credentials/issuing/exemptions.ts'
import { INTRODUCED_MAX } from '../../../../agent/engine/credentials/issuing/issuing.ts'
import { peerIdOf, publisherOf } from '../../../../agent/engine/credentials/keys/peer-id.ts'
import { KnownMembers } from '../../../../agent/engine/networks/known-members.ts'
import { membershipApi } from '../../../../agent/features/network-admin/requests/handlers.ts'
import type { MembershipParts } from '../../../../agent/features/network-admin/requests/parts.ts'
import { invitationWarnings, networkWarnings } from '../../../../agent/features/network-admin/warnings.ts'
import {
  type CertificateFields,
  type Chain,
  issueCertificate,
  type Member,
} from '../../../../protocols/membership/certificate.ts'
import { delayFor, invitedAs, isNamedByRoot } from '../../../../protocols/membership/name-origin.ts'
import { grantsOf } from '../../../../protocols/membership/policy.ts'
import { heedMark, issueRevocation } from '../../../../protocols/membership/revocation.ts'
import { sameBytes } from '../../../../protocols/membership/statement.ts'
import { makeKey } from '../../../protocols/membership/people.ts'
import { clockAt } from '../../engine/catalog/catalog.ts'
import { DAY, type Home, letIn, makeFounder, makeHome } from '../../engine/credentials/homes.ts'

const usage = expect.objectContaining({ code: 'usage' })

const admitted = ({ key, chain }: Member) => [key, chain] as const

/** A founder and its delegate, which see the same connected members. */
function makeNetwork() {
  const clock = clockAt(Date.now())
  const connected: Member[] = []
  const memberOf = (key: Uint8Array) => connected.find((one) => sameBytes(one.key, key))
  const roll = {
    memberOf,
    holdersOf: (name: string) => connected.filter((one) => one.name === name).map(({ key }) => key),
  }
  const founder = makeFounder({ clock, roll })
  const { net, issuer, invitations } = founder
  const gate = makeHome({ clock, roll })
  const gateNet = letIn(founder, gate, { name: 'gate' })
  const may = ['issue', 'revoke', 'policy'] as const
  const delegation = issuer.delegate(net, gate.key.publicKey, { may, notAfter: clock.at + 80 * DAY })
  gateNet.takeDelegation(delegation.bytes)
  const audited: unknown[] = []
  const requestsOf = (home: Home, closed?: object) =>
    membershipApi({
      ...home,
      running: { getClosed: () => closed },
      audit: { append: (entry: unknown) => audited.push(entry) },
      gate: {
        membersOf: () => connected.map((member) => ({ member })),
        memberOf: (_: Uint8Array, peerId: string) => memberOf(publisherOf(peerId) ?? expect.unreachable()),
        recheck: () => 0,
      },
      host: { isConnected: () => false },
      reach: { addresses: () => [] },
    } as unknown as MembershipParts)
  const requests = requestsOf(founder)
  const connect = (chain: Member['chain']) => {
    const member = { ...chain.statement, key: chain.statement.subject, chain }
    connected.push(member)
    issuer.names.note(net.id, [member])
    return { ...member, peerId: peerIdOf(member.key) }
  }
  /** The delegate admits a key, under any name. */
  const admit = (name: string, labels = {}, subject = makeKey().publicKey, more: Partial<CertificateFields> = {}) => {
    const times = { issued: clock.at, notBefore: clock.at, notAfter: clock.at + 60 * DAY }
    const fields = { network: net.network, subject, name, labels, ...times, ...more }
    return connect(issueCertificate(fields, gate.key, delegation))
  }
  /** The delegate signs a statement of labels, and no certificate. */
  const state = (key: Uint8Array, labels: Record<string, string>, ends?: Record<string, null>) => {
    const fields = {
      network: net.network,
      key,
      scope: 'labels',
      labels,
      ...(ends && { ends }),
      issued: ++clock.at,
    } as const
    const { bytes } = issueRevocation(fields, gate.key, delegation)
    net.takeRevocation(bytes)
    return bytes
  }
  const invite = (name: string, uses = 1, labels = {}) => {
    const { invitation, warning, carryOver } = requests.invitations.invite({
      name,
      labels,
      uses,
      expiresSeconds: 3_600,
    })
    const redeem = (key = makeKey().publicKey) => {
      const grant = invitations.redeem(Buffer.from(invitation.id, 'hex'), key)
      if (typeof grant === 'string') throw new Error(grant)
      return { name: grant.chain.statement.name, peerId: peerIdOf(key) }
    }
    return { id: invitation.id, warning, carryOver, redeem }
  }
  const meant = (name: string) => requests.members.member(name).peerId
  return {
    founder,
    gate,
    gateNet,
    clock,
    audited,
    requests,
    requestsOf,
    connected,
    connect,
    admit,
    state,
    invite,
    meant,
  }
}

describe('the name in an invitation', () => {
  it('comes with no advice to repeat what its bearer granted itself', () => {
    const { founder, gate, gateNet, clock, invite } = makeNetwork()
    clock.at += 1_000
    const from = `peer:${peerIdOf(gate.key.publicKey)}`
    gate.issuer.setPolicy(gateNet, grantsOf([{ from, to: '*', allow: ['api:admin'], deny: ['content:sign'] }]))
    founder.net.takePolicy(gateNet.policy?.bytes ?? expect.unreachable())
    const commands = invite('gate').carryOver?.join('\n')
    expect(commands).toContain('agent deny gate content:sign')
    expect(commands).not.toContain('api:admin')
  })

  it('comes with the root key’s denials, and without a delegate’s grants', () => {
    const { founder, gate, gateNet, clock, invite } = makeNetwork()
    const from = `peer:${invite('pi').redeem().peerId}`
    founder.issuer.setPolicy(founder.net, grantsOf([{ from, to: '*', allow: [], deny: ['api:read'] }]))
    clock.at += 1_000
    gate.issuer.setPolicy(gateNet, [{ from, to: '*', allow: ['api:admin'] }])
    founder.net.takePolicy(gateNet.policy?.bytes ?? expect.unreachable())
    const { carryOver, warning } = invite('pi')
    expect(carryOver).toEqual([expect.stringContaining('agent deny pi api:read')])
    expect(warning).toContain('are left out')
  })

  it('comes with no advice to pass on the rights of a delegate that once called itself so', () => {
    const { founder, gate, invite } = makeNetwork()
    founder.issuer.names.note(founder.net.id, [{ key: gate.key.publicKey, name: 'guest' }])
    expect(invite('guest')).toMatchObject({ carryOver: undefined, warning: expect.stringContaining('another name') })
  })

  it.each([false, true])('goes to the invited machine, not to a key that was quicker (renewed: %s)', async (renews) => {
    const { founder, requests, admit, invite, meant } = makeNetwork()
    const { redeem } = invite('nas')
    const { key, chain, peerId } = admit('nas')
    if (renews) expect(founder.issuer.renew(founder.net, key, chain)).toHaveProperty('statement')
    expect(requests.members.member(peerId)).toMatchObject({ name: peerId, contestedName: 'nas' })
    expect(() => meant('nas')).toThrow('did not use the invitation')
    await expect(requests.members.label('nas', { labels: { role: 'backup' } })).rejects.toEqual(usage)
    const invited = redeem()
    expect(invited.name).toBe('nas')
    expect(() => meant('nas')).toThrow('2 machines are or were called nas')
    await requests.revocations.revoke(peerId, {})
    expect(founder.issuer.names.assigneeOf(founder.net.id, 'nas')).toSatisfy((one) => peerIdOf(one) === invited.peerId)
  })

  it('is not lost to a key that took it between the revocation and the invitation', async () => {
    const { requests, admit, invite, meant } = makeNetwork()
    invite('nas').redeem()
    await requests.revocations.revoke('nas', {})
    const { peerId } = admit('nas')
    const { warning, redeem } = invite('nas')
    expect(warning).toContain(`agent member revoke ${peerId}`)
    expect(() => meant('nas')).toThrow(usage)
    expect(redeem().name).toBe('nas')
  })

  it.each(['promised', 'borne before'])(
    'if %s, is not confirmed by keeping all that a delegate admitted',
    async (how) => {
      const { requests, admit, invite } = makeNetwork()
      if (how === 'promised') invite('nas')
      else admit('nas')
      const { peerId } = admit('nas')
      await expect(requests.revocations.revoke('gate', { keep: ['*'] })).rejects.toThrow(
        'it has also meant another machine',
      )
      expect(await requests.revocations.revoke('gate', { keep: [peerId] })).toHaveProperty('kept.length', 1)
    },
  )

  it('is not kept for a namesake while a rename masks it', async () => {
    const { requests, admit, invite } = makeNetwork()
    invite('nas').redeem()
    await requests.members.rename('nas', { name: 'nas', confirm: true })
    const { peerId } = admit('nas')
    const keep = () => requests.revocations.revoke('gate', { keep: [peerId] })
    await expect(keep()).rejects.toThrow('belongs to another machine')
    await requests.members.rename(peerId, { name: 'spare' })
    expect(await keep()).toMatchObject({ kept: ['spare'] })
  })

  it('keeps its grants when a kept namesake is renamed', async () => {
    const { founder, requests, admit, invite } = makeNetwork()
    invite('nas')
    const { key, chain, peerId } = admit('nas')
    await requests.revocations.revoke('gate', { keep: [peerId] })
    founder.issuer.setPolicy(founder.net, [{ from: 'name:nas', to: '*', allow: ['api:read'] }])
    founder.issuer.names.note(founder.net.id, [
      { key, name: 'nas', chain: founder.issuer.renew(founder.net, key, chain) as typeof chain },
    ])
    await expect(requests.members.rename(peerId, { name: 'spare' })).rejects.toThrow('name:nas')
  })

  it('stays contested for a week after the invitation expires, and a second invitation still gets it', () => {
    const { clock, admit, invite, meant } = makeNetwork()
    invite('nas')
    const { peerId } = admit('nas')
    clock.at += 7 * DAY
    expect(() => meant('nas')).toThrow(usage)
    clock.at += DAY
    expect(meant('nas')).toBe(peerId)

    const other = makeNetwork()
    other.invite('nas')
    other.admit('nas')
    expect(other.invite('nas').redeem().name).toBe('nas')
  })

  it.each(['withdrawn', 'used', 'used, with uses left'])(
    'means a machine that was invited at two issuers once the invitation here is %s',
    (how) => {
      const { requests, admit, invite, meant } = makeNetwork()
      const { id, redeem } = invite('nas', how === 'used' ? 1 : 2)
      const { key, peerId } = admit('nas')
      expect(() => meant('nas')).toThrow(usage)
      if (how === 'withdrawn') requests.invitations.withdrawInvitation(id)
      else expect(redeem(key).name).toBe('nas')
      expect(meant('nas')).toBe(peerId)
    },
  )

  it('stays with the member that had it before, and a pattern promises none', () => {
    const { admit, invite, meant } = makeNetwork()
    const nas = admit('nas')
    const [exact, pattern] = [invite('nas'), invite('ci-*')]
    const ci = admit('ci-1')
    expect([meant('nas'), meant('ci-1')]).toEqual([nas.peerId, ci.peerId])
    expect(exact.redeem().name).toMatch(/^nas-/)
    expect(pattern.redeem().name).toMatch(/^ci-.{5}$/)
  })

  it('at a delegate does not outrank the root key, but is refused there until the invitation is cancelled', () => {
    const { founder, gate, gateNet, requestsOf, connect } = makeNetwork()
    const atGate = requestsOf(gate)
    const { invitation } = atGate.invitations.invite({ name: 'nas', labels: {}, uses: 1, expiresSeconds: 3_600 })
    const nas = connect(founder.issuer.issue(founder.net, { subject: makeKey().publicKey, name: 'nas', labels: {} }))
    const meant = () => atGate.members.member('nas', gateNet.id).peerId
    expect(meant).toThrow('did not use the invitation')
    expect(gate.invitations.redeem(Buffer.from(invitation.id, 'hex'), makeKey().publicKey)).toMatchObject({
      chain: { statement: { name: expect.stringMatching(/^nas-/) } },
    })
    expect(meant).toThrow('did not use the invitation')
    gate.invitations.withdraw(invitation.id)
    expect(meant()).toBe(nas.peerId)
  })
})

describe('a name that its bearer chose, which a delegate then calls assigned', () => {
  const chosen = { name: 'db', invitedAs: '*', labels: {} }

  it.each(['narrowed', 'revoked'])('is not confirmed when the delegate is %s', async (ending) => {
    const { founder, clock, requests, admit } = makeNetwork()
    const { publicKey: subject } = makeKey()
    founder.issuer.issue(founder.net, { subject, ...chosen })
    clock.at += 1_000
    const [overstated, honest] = [admit('db', {}, subject), admit('web')]
    clock.at += 1_000
    if (ending === 'narrowed') requests.revocations.delegate('lab', { member: 'gate', may: ['issue'], days: 1 })
    else await requests.revocations.revoke('gate', { keep: [overstated.peerId, honest.peerId] })
    expect([overstated, honest].map((one) => founder.net.revocations.faultOf(one))).toEqual([
      'issuer-revoked',
      undefined,
    ])
    expect(invitedAs((founder.issuer.fallback(founder.net, subject) as Chain).statement)).toBe('*')
  })

  it('is neither renewed nor kept as assigned by a root key that signed the first certificate elsewhere', () => {
    const { founder, clock, requests, admit } = makeNetwork()
    const { issuer, net } = founder
    const { publicKey: key } = makeKey()
    const times = {
      issued: clock.at,
      notBefore: clock.at + delayFor('db', { isByRoot: false, invitedAs: '*' }),
      notAfter: clock.at + DAY,
    }
    const { signer } = net.can('issue') ?? expect.unreachable()
    const chain = issueCertificate({ network: net.network, subject: key, name: 'db', labels: {}, ...times }, signer)
    issuer.names.note(net.id, [{ key, name: 'db', chain }])
    clock.at += 1_000
    const overstated = admit('db', {}, key)
    clock.at += DAY
    expect(invitedAs((issuer.renew(net, key, overstated.chain) as Chain).statement)).toBe('*')
    requests.revocations.delegate('lab', { member: 'gate', may: [], days: 1 })
    expect(net.revocations.faultOf(overstated)).toBe('issuer-revoked')
  })

  it('brings no grants after a rename, and ends when the delegate is narrowed', async () => {
    const { founder, clock, requests, admit } = makeNetwork()
    const { publicKey: subject } = makeKey()
    founder.issuer.issue(founder.net, { subject, ...chosen })
    founder.issuer.setPolicy(founder.net, [{ from: 'name:d*', to: '*', allow: ['api:admin'] }])
    await requests.members.rename('db', { name: 'guest' })
    clock.at += 1_000
    const former = admit('db', {}, subject)
    expect(requests.policy.explain({ from: 'guest', to: 'gate', verb: 'api:admin' }).allowed).toBe(false)
    clock.at += 1_000
    requests.revocations.delegate('lab', { member: 'gate', may: ['issue'], days: 1 })
    expect(founder.net.revocations.faultOf(former)).toBe('issuer-revoked')
  })

  it('can be kept by another delegate, which cannot know whether the root key confirmed it', async () => {
    const { founder, gate, clock, requestsOf, admit } = makeNetwork()
    const guard = makeHome({ clock })
    const net = letIn(founder, guard, { name: 'guard' })
    const wish = { may: ['issue', 'revoke'] as const, notAfter: clock.at + 80 * DAY }
    net.takeDelegation(founder.issuer.delegate(founder.net, guard.key.publicKey, wish).bytes)
    const { publicKey: subject } = makeKey()
    guard.issuer.issue(net, { subject, ...chosen })
    clock.at += 1_000
    const renewed = admit('db', {}, subject)
    await requestsOf(guard).revocations.revoke(peerIdOf(gate.key.publicKey), { keep: [renewed.peerId] })
    expect(net.revocations.faultOf(renewed)).toBeUndefined()
  })
})

it('renames nobody if the moved grants would not fit in a policy', async () => {
  const { founder, requests } = makeNetwork()
  const { net, issuer } = founder
  const { publicKey: key } = makeKey()
  issuer.issue(net, { subject: key, name: 'db', labels: {} })
  const grants = Array.from({ length: 500 }, (_, nth) => ({
    from: 'name:db',
    to: `name:host-${nth}`,
    allow: ['api:read', 'api:admin', 'content:sign'],
  }))
  issuer.setPolicy(net, grants)
  await expect(requests.members.rename('db', { name: 'spare' })).rejects.toThrow('policy')
  expect(net.revocations.names.isFormer({ key, name: 'db' })).toBe(false)
})

describe('a name that a delegate chose', () => {
  it('does not take its grants along in a rename', async () => {
    const { founder, requests, admit } = makeNetwork()
    const { net, issuer } = founder
    const grants = [{ from: 'name:ops', to: '*', allow: ['api:admin'] }]
    issuer.setPolicy(net, grants)
    const { publicKey: subject } = makeKey()
    issuer.issue(net, { subject, name: 'pear', labels: {} })
    const { peerId } = admit('ops', {}, subject)
    await expect(requests.members.rename(peerId, { name: 'pear' })).rejects.toThrow(
      'would lose what the policy grants to name:ops',
    )
    expect(net.policy?.statement.grants).toEqual(grants)
  })

  it('does not decide the commands for a replacement', async () => {
    const { founder, gate, requests, invite } = makeNetwork()
    const { peerId } = invite('kid').redeem()
    await requests.members.label(peerId, { labels: { role: 'kid' } })
    await requests.revocations.revoke(peerId, {})
    expect(invite('kid').carryOver).toEqual([expect.stringContaining('role=kid')])
    founder.issuer.names.note(founder.net.id, [{ key: gate.key.publicKey, name: 'kid' }])
    expect(invite('kid')).toMatchObject({ carryOver: undefined, warning: expect.stringContaining(peerId) })
  })

  it('is listed and explained, however old its certificate claims to be', () => {
    const { founder, clock, connected, requestsOf, admit } = makeNetwork()
    founder.issuer.setPolicy(founder.net, [{ from: 'name:ops-*', to: '*', allow: ['api:admin'] }])
    const { key, peerId } = admit('ops-1')
    clock.at += 1_000
    admit('pear', {}, key)
    const announced = connected.pop()
    const members = { of: () => announced, list: () => [announced], nameOf: () => 'pear' }
    const requests = requestsOf(founder, { members, stateOf: () => 'here' })
    expect(requests.members.member(peerId)).toMatchObject({ name: 'pear', alsoCalled: 'ops-1' })
    expect(requests.policy.explain({ from: peerId, to: peerId, verb: 'api:admin' })).toMatchObject({ allowed: true })
  })
})

describe('a member that is kept', () => {
  const junk = Object.fromEntries('abcdefghijklmnop'.split('').map((label) => [label, '1']))

  it.each([
    ['removed', {}, { role: null }],
    ['crowded out', junk, {}],
  ])('does not get a label that its issuer gave and then %s', async (_, labels, ends) => {
    for (const ending of ['revoked', 'undone', 'narrowed']) {
      const { requests, admit, state } = makeNetwork()
      const { key, peerId } = admit('pear', { role: 'admin' })
      state(key, labels, ends)
      expect(requests.members.member(peerId).labels).not.toHaveProperty('role')
      if (ending === 'narrowed') requests.revocations.delegate('lab', { member: 'gate', may: ['issue'], days: 1 })
      else await requests.revocations.revoke('gate', { keep: ['pear'], issuer: ending === 'undone' })
      expect(requests.members.member(peerId).labels).toEqual({})
    }
  })

  it('does not get one when another delegate keeps it', async () => {
    const { founder, clock, requestsOf, admit, state } = makeNetwork()
    const other = makeHome({ clock })
    const otherNet = letIn(founder, other, { name: 'other' })
    const wish = { may: ['issue', 'revoke'], notAfter: clock.at + DAY } as const
    otherNet.takeDelegation(founder.issuer.delegate(founder.net, other.key.publicKey, wish).bytes)
    // The longest keys, and as many as there may be: the statement that ends them must still fit a delegate's limit.
    const labels = Object.fromEntries(Object.keys(junk).map((label) => [label.repeat(32), '1']))
    const { key, peerId, issuer } = admit('pear', labels)
    otherNet.takeRevocation(state(key, junk, {}))
    await requestsOf(other).revocations.revoke(peerIdOf(issuer), { keep: [peerId] })
    expect(requestsOf(other).members.member(peerId).labels).toEqual({})
  })

  it('gets back a label from the root key with --issuer, as the plan says', async () => {
    const { founder, requests, state } = makeNetwork()
    const { publicKey: subject } = makeKey()
    founder.issuer.issue(founder.net, { subject, name: 'db', labels: { zone: 'a' } })
    state(subject, {}, { zone: null })
    expect(requests.revocations.revocationPlan('gate', {}).gainedLabels).toEqual([])
    expect(requests.revocations.revocationPlan('gate', { issuer: true }).gainedLabels).toMatchObject([
      { labels: { zone: 'a' } },
    ])
    await requests.revocations.revoke('gate', { issuer: true })
    expect(requests.members.member('db').labels).toEqual({ zone: 'a' })
  })

  it('is listed with a removal that --issuer undoes, although no certificate here has that label', () => {
    const { founder, requests, state } = makeNetwork()
    const { publicKey: subject } = makeKey()
    founder.issuer.issue(founder.net, { subject, name: 'db', labels: {} })
    state(subject, {}, { role: null })
    expect(requests.revocations.revocationPlan('gate', {}).undoneRemovals).toBeUndefined()
    expect(requests.revocations.revocationPlan('gate', { issuer: true }).undoneRemovals).toMatchObject([
      { name: 'db', labels: ['role'] },
    ])
  })

  it('is listed with an undone removal by omission, as older agents make it', () => {
    const { founder, requests, state } = makeNetwork()
    const { publicKey: subject } = makeKey()
    founder.issuer.issue(founder.net, { subject, name: 'db', labels: {} })
    founder.issuer.setPolicy(founder.net, [{ from: 'label:role=admin', to: '*', allow: ['api:admin'] }])
    state(subject, {})
    expect(requests.revocations.revocationPlan('gate', { issuer: true }).undoneRemovals).toMatchObject([
      { name: 'db', labels: ['role'] },
    ])
  })

  it('is listed with an undone removal of a label that the policy selects, however many others a thief has removed', () => {
    const { founder, requests, state } = makeNetwork()
    const { publicKey: subject } = makeKey()
    founder.issuer.issue(founder.net, { subject, name: 'db', labels: {} })
    founder.issuer.setPolicy(founder.net, [{ from: 'label:role=admin', to: '*', allow: ['api:admin'] }])
    state(subject, {}, { role: null })
    state(subject, {}, Object.fromEntries(Array.from({ length: 100 }, (_, nth) => [nth, null])))
    const labels = requests.revocations.revocationPlan('gate', { issuer: true }).undoneRemovals?.[0]?.labels
    expect(labels).toHaveLength(16)
    expect(labels?.[0]).toBe('role')
  })

  it('does not keep its name with a token if its certificate could expire before the new one is signed', () => {
    const { founder, admit, clock } = makeNetwork()
    const { key, chain } = admit('db')
    expect(founder.issuer.nameFor(founder.net, key, undefined, 'tv')).toBe('db')
    clock.at = chain.statement.notAfter - 1
    expect(founder.issuer.nameFor(founder.net, key, undefined, 'tv')).toBe('tv')
  })

  it('does not get a label that was uncovered after the plan', async () => {
    const { requests, admit, state } = makeNetwork()
    const { key, peerId } = admit('pear', { role: 'admin' })
    state(key, junk, {})
    const { kept } = requests.revocations.revocationPlan('gate', { keep: ['pear'] })
    state(key, {}, Object.fromEntries(Object.keys(junk).map((label) => [label, null])))
    expect(requests.members.member(peerId).labels).toEqual({ role: 'admin' })
    await requests.revocations.revoke('gate', { keepAsShown: kept })
    expect(requests.members.member(peerId).labels).toEqual({})
  })

  it('is not among * if this node admitted it, even after renewing a delegate’s label here', () => {
    const { requests, founder, admit, clock, connected, connect } = makeNetwork()
    const key = makeKey().publicKey
    founder.issuer.issue(founder.net, { subject: key, name: 'pi', labels: {} })
    clock.at += DAY
    const { chain } = admit('pi', { role: 'admin' }, key)
    clock.at++
    connected.pop()
    connect(founder.issuer.renew(founder.net, key, chain) as Chain)
    expect(requests.revocations.revocationPlan('gate', { keep: ['*'] })).toMatchObject({ kept: [], outWith: [] })
    expect(requests.revocations.revocationPlan('gate', { keep: ['*', 'pi'] }).kept).toHaveLength(1)
  })

  it('is removed instead if it has switched certificates since the plan', async () => {
    const { requests, connected, admit } = makeNetwork()
    const [pear, plum] = [admit('pear'), admit('plum', { zone: 'a' })]
    const { kept } = requests.revocations.revocationPlan('gate', { keep: ['*'] })
    expect(kept).toMatchObject([
      { peerId: pear.peerId, labels: {} },
      { peerId: plum.peerId, labels: { zone: 'a' } },
    ])
    connected.shift()
    admit('pear', { role: 'admin' }, pear.key)
    expect(await requests.revocations.revoke('gate', { keep: ['*'], keepAsShown: kept })).toMatchObject({
      kept: ['plum'],
      alsoOut: [{ peerId: pear.peerId }],
    })
  })
})

/** Before and after `date`, gate admits a member and revokes one. The second, `stolen`, is a delegate that has made itself an admin. */
function makeHistory() {
  const network = makeNetwork()
  const { founder, gate, gateNet, clock, admit } = network
  const { net, issuer } = founder
  const expel = (key: Uint8Array) => net.takeRevocation(gate.issuer.revoke(gateNet, { key, scope: 'member' }).bytes)
  const [lost, thief] = [makeHome({ clock }), makeHome({ clock })]
  const thiefNet = letIn(founder, thief, { name: 'stolen' })
  const all = [admit('early'), thiefNet.self, letIn(founder, lost, { name: 'lost' }).self]
  expel(lost.key.publicKey)
  const date = new Date(clock.at).toISOString()
  clock.at += 1_000
  all.push(admit('late'))
  thiefNet.takeDelegation(
    issuer.delegate(net, thief.key.publicKey, { may: ['policy'], notAfter: clock.at + DAY }).bytes,
  )
  net.takePolicy(thief.issuer.setPolicy(thiefNet, [{ from: 'name:stolen', to: '*', allow: ['api:admin'] }]).bytes)
  expel(thief.key.publicKey)
  const inside = () => new Set(namesOf(all.filter((one) => net.revocations.faultOf(one) === undefined)))
  return { ...network, date, expel, inside, stolen: thiefNet.self }
}

const namesOf = (some: readonly { name: string | null }[] = []) => some.map(({ name }) => name)

describe('a preview', () => {
  it.each<[{ issuer?: true; keep?: string[]; dated?: true; again?: true; narrow?: true }, string[], string[]]>([
    [{}, ['early', 'late'], []],
    [{ keep: ['late'] }, ['early'], []],
    [{ keep: ['*'] }, [], []],
    [{ issuer: true }, ['early', 'late'], ['stolen', 'lost']],
    [{ issuer: true, keep: ['late'] }, ['early'], ['stolen', 'lost']],
    [{ issuer: true, dated: true }, ['late'], ['stolen']],
    [{ issuer: true, dated: true, keep: ['late'] }, [], ['stolen']],
    [{ again: true, issuer: true }, [], ['stolen', 'lost']],
    [{ again: true, keep: ['late'] }, ['early'], []],
    [{ narrow: true }, [], []],
  ])('is what then happens: %j', async ({ dated, again, narrow, ...flags }, out, back) => {
    const {
      founder: { net },
      gate,
      requests,
      date,
      inside,
      stolen,
    } = makeHistory()
    const member = peerIdOf(gate.key.publicKey)
    if (again) await requests.revocations.revoke(member, { keep: ['*'] })
    const request = { ...flags, ...(dated && { issuedAfter: date }) }
    const narrower = { member, may: [], days: 1 }
    const before = inside()
    const plan = narrow
      ? requests.revocations.delegationPlan('lab', narrower)
      : requests.revocations.revocationPlan(member, request)
    expect([plan.outWith, plan.returning?.members].map(namesOf)).toEqual([out, back])
    if (narrow) requests.revocations.delegate('lab', narrower)
    else {
      const result = await requests.revocations.revoke(member, request)
      expect([result.alsoOut, result.returning?.members].map(namesOf)).toEqual([out, back])
    }
    expect([[...before.difference(inside())], [...inside().difference(before)]]).toEqual([out, back])
    expect(plan.policyEffects?.includes('stolen gains api:admin') ?? false).toBe(
      net.couldAllow(stolen, net.self, 'api:admin'),
    )
  })

  it('lists a few of those who return and what they regain, but none that the root key has revoked', async () => {
    const { requests, expel, stolen } = makeHistory()
    for (let nth = 0; nth < 25; nth++) expel(makeKey().publicKey)
    await requests.revocations.revoke(peerIdOf(stolen.key), {})
    const { returning, regained } = requests.revocations.revocationPlan('gate', { issuer: true })
    expect(returning).toMatchObject({ total: 26 })
    expect(namesOf(returning?.members)).toEqual(['lost', ...Array(19).fill(null)])
    expect(regained).toEqual([expect.stringContaining('21 more gain')])
  })

  it('tells the truth about members that a thief has revoked', () => {
    const { founder, gate, gateNet, requests, admit, state, connected } = makeNetwork()
    const mal = makeKey().publicKey
    founder.issuer.issue(founder.net, { subject: mal, name: 'mal', labels: {} })
    state(mal, {}, { role: null })
    const tv = admit('tv')
    admit('gate', {}, tv.key)
    const namesake = admit('mal')
    connected.length = 0
    for (const key of [mal, tv.key, namesake.key]) gate.issuer.revoke(gateNet, { key, scope: 'member' })
    for (const { bytes } of gateNet.revocations.list()) founder.net.takeRevocation(bytes)
    const plan = requests.revocations.revocationPlan(peerIdOf(gate.key.publicKey), { issuer: true, keep: ['*'] })
    expect(plan.undoneRemovals).toMatchObject([{ peerId: peerIdOf(mal), labels: ['role'] }])
    expect(plan.returning?.members.map(({ name, needsInvitation }) => [name, needsInvitation])).toEqual([
      ['mal', undefined],
      ['tv', true],
      [namesake.peerId, true],
    ])
  })

  it('with a date keeps no namesake, and nothing that is backdated afterwards', async () => {
    const { founder, requests, clock, date, admit, expel, inside } = makeHistory()
    clock.at = Date.parse(date)
    const namesake = admit('founder')
    await requests.revocations.revoke('gate', { issuer: true, issuedAfter: date })
    for (const one of [namesake, admit('forged')]) expect(founder.net.revocations.faultOf(one)).toBe('issuer-revoked')
    expel(founder.key.publicKey)
    expect(founder.net.fault()).toBeUndefined()
    expect(inside()).toContain('early')
  })

  it('lists the members that there is no room to keep', () => {
    const { requests, admit } = makeNetwork()
    for (let nth = 0; nth <= EXEMPTED_MAX; nth++) admit(`ci-${nth}`)
    const { outWith } = requests.revocations.delegationPlan('lab', { member: 'gate', may: [], days: 1 })
    expect(namesOf(outWith)).toEqual([`ci-${EXEMPTED_MAX}`])
  })

  it('keeps a delegate’s own members before those that depend on another too', () => {
    const { requests, admit } = makeNetwork()
    const renews = [{ issuer: Uint8Array.from(makeKey().publicKey), issued: Date.now(), delegated: 0 }]
    for (let nth = 0; nth < EXEMPTED_MAX; nth++) admit(`ci-${nth}`, {}, undefined, { renews })
    admit('web')
    const { outWith } = requests.revocations.delegationPlan('lab', { member: 'gate', may: [], days: 1 })
    expect(namesOf(outWith)).toEqual([`ci-${EXEMPTED_MAX - 1}`])
  })

  it.each([
    ['keeps a certificate that repeats the root’s', { role: 'ops' }, undefined],
    ['ends a certificate that lacks one of the root’s labels', {}, 'issuer-revoked'],
  ])('%s', async (_what, labels, fault) => {
    const { founder, requests, clock, admit } = makeNetwork()
    const subject = makeKey().publicKey
    founder.issuer.issue(founder.net, { subject, name: 'web', labels: { role: 'ops' } })
    clock.at += 1_000
    const web = admit('web', labels, subject)
    expect((await requests.revocations.revoke('gate', { issuer: true })).alsoOut).toEqual([])
    expect(founder.net.revocations.faultOf(web)).toBe(fault)
  })

  it('keeps a label removed from a member that returns to the root’s certificate, behind any number of invented ones', async () => {
    const {
      founder: { net, issuer },
      requests,
      clock,
      admit,
      connect,
      state,
    } = makeNetwork()
    for (let nth = 0; nth < EXEMPTED_MAX; nth++) state(admit(`ci-${nth}`).key, {}, { role: null })
    const [key, labels] = [makeKey().publicKey, { role: 'admin' }]
    issuer.issue(net, { subject: key, name: 'web', labels })
    clock.at += 1_000
    state(key, { zone: 'a' }, { role: null })
    const renewed = issuer.renew(net, key, admit('web', { zone: 'a' }, key).chain)
    connect('fault' in renewed ? expect.unreachable() : renewed)
    await requests.revocations.revoke('gate', {})
    expect(net.labelsOf({ key, name: undefined, labels })).toEqual({})
  })

  it('does work in proportion to the number of namesakes', () => {
    const { founder, requests, admit } = makeNetwork()
    const lookUps = vi.spyOn(founder.issuer, 'certified')
    for (let nth = 0; nth < 60; nth++) admit('ci')
    expect(requests.revocations.revocationPlan('gate', {}).outWith).toHaveLength(60)
    expect(lookUps.mock.calls.length).toBeLessThan(60 * 20)
  })

  it('writes, signs into force, announces and audits nothing, with the root key or at a delegate', async () => {
    const { clock, founder, gate, gateNet, audited, requests, requestsOf, admit } = makeNetwork()
    const { net, issuer } = founder
    // A member, a label and a policy that end with the delegate.
    const { peerId } = admit('web')
    const db = { key: makeKey().publicKey, name: 'db' }
    issuer.issue(net, { subject: db.key, name: db.name, labels: { zone: 'a' } })
    gate.issuer.relabel(gateNet, db, { zone: 'b' })
    for (const { bytes } of gateNet.revocations.since(0)) net.takeRevocation(bytes)
    // Of two policies of the same moment, either may win.
    clock.at += 1_000
    net.takePolicy(gate.issuer.setPolicy(gateNet, [{ from: '*', to: '*', allow: ['api:read'] }]).bytes)

    // Gossip and the audit of statements both listen to these changes.
    const changes: string[] = []
    for (const one of [net, gateNet]) one.onChange((what) => changes.push(what))
    const state = () => ({
      writes: [founder, gate].map((home) => home.db.prepare('SELECT total_changes() AS n').get()?.n),
      held: [net, gateNet].map((one) => [one.revocations.since(0), one.delegations(), one.policy, one.chain]),
      members: requests.members.members(),
      told: [...changes, ...audited],
    })
    const before = state()
    const narrower = { member: 'gate', may: [], days: 1, endsPolicy: true }
    const lostLabels = [{ name: 'db', labels: { zone: 'b' } }]
    expect(requests.revocations.delegationPlan('lab', narrower)).toMatchObject({
      lostRights: ['issue', 'revoke', 'policy'],
      lostLabels,
    })
    for (const request of [{}, { issuer: true }, { keep: ['*'] }])
      expect(requests.revocations.revocationPlan('gate', request)).toMatchObject({
        outWith: request.keep ? [] : [{ peerId }],
        lostLabels,
      })
    expect(requestsOf(gate).revocations.revocationPlan('web', {})).toMatchObject({ peerId })
    expect(() => requests.revocations.delegationPlan('lab', { ...narrower, endsPolicy: false })).toThrow(usage)
    expect(state()).toEqual(before)

    await requests.revocations.revoke('gate', {})
    for (const part of ['writes', 'held', 'members', 'told'] as const) expect(state()[part]).not.toEqual(before[part])
  })
})

describe.each([
  ['long labels', { labels: Object.fromEntries(Array.from({ length: 16 }, (_, nth) => [`l${nth}`, 'x'.repeat(40)])) }],
  ['invented issuers', { renews: [1, 2, 3, 4].map(() => ({ issuer: makeKey().publicKey, issued: 1, delegated: 1 })) }],
])('a certificate that a delegate has filled with %s', (_what, filling) => {
  it('does not keep the node with the root key from renewing its own', () => {
    const { founder, clock, admit } = makeNetwork()
    const { net, issuer, key } = founder
    clock.at++
    expect(net.takeChain(admit('founder', {}, key.publicKey, filling).chain)).toBe(true)
    clock.at += 40 * DAY
    expect(issuer.renew(net, key.publicKey)).toMatchObject({ statement: { name: 'founder', issued: clock.at } })
  })

  it('does not keep a label from being removed', async () => {
    const { founder, requests, admit } = makeNetwork()
    const { key, peerId } = admit('mallory', {}, undefined, filling)
    expect(await requests.members.label(peerId, { labels: { role: null } })).toMatchObject({ certified: false })
    expect(founder.net.labelsOf({ key, name: undefined, labels: { role: 'admin' } })).toEqual({})
  })
})

describe('a member that hides from this node', () => {
  it('can lose labels, but gain none', async () => {
    const { founder, requests } = makeNetwork()
    const key = makeKey().publicKey
    await expect(requests.members.label(peerIdOf(key), { labels: { zone: 'a' } })).rejects.toThrow('no member')
    expect(await requests.members.label(peerIdOf(key), { labels: { role: null } })).toMatchObject({ member: null })
    expect(founder.net.labelsOf({ key, name: undefined, labels: { role: 'admin' } })).toEqual({})
  })

  it('can lose its delegation', () => {
    const { founder, requests, admit, connected } = makeNetwork()
    const { key, peerId: member } = admit('mallory')
    requests.revocations.delegate('lab', { member, may: ['issue'], days: 9 })
    connected.pop()
    expect(requests.revocations.delegationPlan('lab', { member, may: [], days: 9 }).lostRights).toEqual(['issue'])
    requests.revocations.delegate('lab', { member, may: [], days: 9 })
    expect(founder.net.delegationsOf(key).flatMap(({ may }) => may)).toEqual(['none'])
  })
})

it.each([false, true])(
  'ending a delegation ends the labels that the delegate gave itself, and lists who else has some (renewed: %s)',
  (isRenewed) => {
    const { founder, gate, clock, requests, admit } = makeNetwork()
    clock.at++
    const own = admit('gate', { role: 'admin' }, gate.key.publicKey)
    if (isRenewed) expect(founder.issuer.renew(founder.net, own.key, own.chain)).toHaveProperty('statement')
    admit('friend', { role: 'admin' })
    admit('plain')
    expect(requests.revocations.delegate('lab', { member: 'gate', may: [], days: 9 }).beyond).toMatchObject([
      { name: 'friend' },
    ])
    expect(founder.net.revocations.faultOf(own)).toBe('issuer-revoked')
  },
)

it('the many labels of an older certificate hide none of the one in use', async () => {
  const { founder, clock, requests, admit } = makeNetwork()
  const subject = makeKey().publicKey
  const labels = Object.fromEntries(Array.from({ length: 15 }, (_, nth) => [`t${nth}`, 'x']))
  founder.issuer.issue(founder.net, { subject, name: 'mallory', labels })
  await requests.members.label('mallory', { labels: { zone: 'a' } })
  clock.at += 1_000
  admit('mallory', { role: 'admin' }, subject)
  expect(requests.members.member('mallory').variants).toMatchObject([{ labels: { role: 'admin' } }])
  const { beyond } = requests.revocations.delegate('lab', { member: 'gate', may: [], days: 9 })
  expect(beyond.map((one) => one.labels)).toEqual([{ role: 'admin', zone: 'a' }])
})

it('a narrower delegation ends the delegate’s own labels that it could no longer assign, also where it was not admitted', async () => {
  const { founder, gate, clock, requests, admit } = makeNetwork()
  const key = gate.key.publicKey
  clock.at++
  const own = admit('gate', { role: 'admin', env: 'test', site: 'attic' }, key)
  await requests.members.label('gate', { labels: { site: 'attic' } })
  founder.db.exec('DELETE FROM issued_certificates')
  const request = { member: own.peerId, may: ['issue' as const], labels: { env: ['*'] }, days: 9 }
  expect(requests.revocations.delegationPlan('lab', request).lostLabels).toMatchObject([{ labels: { role: 'admin' } }])
  requests.revocations.delegate('lab', request)
  expect(founder.net.revocations.faultOf(own)).toBeUndefined()
  expect({ ...founder.net.labelsOf(own) }).toEqual({ env: 'test', site: 'attic' })
})

describe('a label that a delegate has put into this node’s own certificate', () => {
  async function labelled() {
    const network = makeNetwork()
    const { founder, gate, clock, requests, connected, admit } = network
    const { net } = founder
    await requests.members.label(net.self.name, { labels: { role: 'nas' } })
    clock.at += 1_000
    net.takeChain(admit(net.self.name, { role: 'nas', env: 'test' }, net.self.key).chain)
    connected.pop()
    return { ...network, net, peerId: peerIdOf(gate.key.publicKey) }
  }

  it('is listed when the delegate is narrowed or revoked', async () => {
    const { net, requests, peerId } = await labelled()
    const { name } = net.self
    expect(requests.revocations.delegate('lab', { member: peerId, may: [], days: 9 }).beyond).toMatchObject([{ name }])
    expect(requests.revocations.revocationPlan(peerId, {}).lostLabels).toMatchObject([
      { name, labels: { env: 'test' } },
    ])
  })

  it.each([
    ['in no statement', undefined],
    ['also stated', { labels: { env: 'test' }, ends: {} }],
    ['stated with all labels, an hour ahead', { labels: { env: 'test', role: 'nas' }, aheadMs: 3_600_000 }],
    ['hidden', { labels: {}, ends: { env: null } }],
  ] as const)('ends with the delegate, and does not return with --issuer: %s', async (_, stated) => {
    const { founder, gate, gateNet, clock, net, requests, peerId } = await labelled()
    if (stated !== undefined) {
      const { aheadMs, ...claims } = { aheadMs: 0, ...stated }
      const fields = { network: net.network, key: net.self.key, scope: 'labels', issued: clock.at + aheadMs } as const
      net.takeRevocation(issueRevocation({ ...fields, ...claims }, gate.key, gateNet.can('revoke')?.delegation).bytes)
    }
    for (const request of [{}, { issuer: true }]) {
      clock.at += 1_000
      await requests.revocations.revoke(peerId, request)
      expect([net.fault(), { ...net.self.labels }]).toEqual([undefined, { role: 'nas' }])
    }
    const renewed = founder.issuer.renew(net, net.self.key) as Chain
    expect({ ...renewed.statement.labels }).toEqual({ role: 'nas' })
  })
})

describe.each(['revoked', 'narrowed'])('a statement of labels by a delegate that is then %s', (how) => {
  function labelled() {
    const network = makeNetwork()
    const { founder, clock, requests, connect } = network
    const web = { key: makeKey().publicKey, labels: { role: 'ops' } }
    connect(founder.issuer.issue(founder.net, { subject: web.key, name: 'web', labels: web.labels }))
    clock.at += 1_000
    const end = () =>
      how === 'revoked'
        ? requests.revocations.revoke('gate', {})
        : requests.revocations.delegate('lab', { member: 'gate', may: [], days: 9 })
    return { ...network, net: founder.net, web, end }
  }

  it('does not override a removal that the root key had not heard of', async () => {
    const { founder, net, clock, web, state, end } = labelled()
    const honest = makeKey()
    const wish = { may: ['issue', 'revoke'], notAfter: clock.at + DAY } as const
    const fields = { network: net.network, key: web.key, scope: 'labels', labels: {}, issued: clock.at } as const
    const delegation = founder.issuer.delegate(net, honest.publicKey, wish)
    const removal = issueRevocation({ ...fields, ends: { role: null } }, honest, delegation)
    state(web.key, { role: 'ops' }, {})
    await end()
    expect(net.labelsOf({ ...web, name: 'web' })).toEqual({ role: 'ops' })
    net.takeRevocation(removal.bytes)
    expect(net.labelsOf({ ...web, name: 'web' })).toEqual({})
  })

  it('keeps a replaced label away on a node that gets the ending without the root’s repeat', async () => {
    const { net, clock, web, state, end } = labelled()
    state(web.key, { role: 'lab' }, {})
    const sleeper = net.revocations.copy()
    await end()
    for (const one of net.revocations.list()) if (one.statement.scope !== 'labels') sleeper.restore(one)
    expect(sleeper.labelsNow(web.key, web.labels, clock.at)).toEqual({})
  })

  it('does so too if that node gets only a second ending', async () => {
    const { net, gate, clock, requests, web, state, end } = labelled()
    state(web.key, { role: 'lab' }, {})
    const sleeper = net.revocations.copy()
    await end()
    clock.at += 1_000
    await requests.revocations.revoke(peerIdOf(gate.key.publicKey), {})
    sleeper.restore(net.revocations.list().at(-1) ?? expect.unreachable())
    expect(sleeper.isRevoked(gate.key.publicKey)).toBe(true)
    expect(sleeper.labelsNow(web.key, web.labels, clock.at)).toEqual({})
  })

  it('does not outrank a later assignment by being dated a little ahead', async () => {
    const { clock, requests, web, state, end } = labelled()
    clock.at += 540_000
    state(web.key, { zone: 'a' }, { role: null })
    clock.at -= 540_000
    await end()
    const { member } = await requests.members.label('web', { labels: { role: 'admin' } })
    expect(member?.labels).toEqual({ role: 'admin' })
  })
})

it.each(['revoked', 'narrowed'])('an issuer is reported once the delegate that revoked it is %s', async (how) => {
  const { founder, gate, gateNet, clock, requests, admit } = makeNetwork()
  const { net, issuer } = founder
  const old = admit('old')
  issuer.delegate(net, old.key, { may: ['issue'], notAfter: clock.at + DAY })
  // Only the half that a hello carries.
  net.takeRevocation(gate.issuer.revoke(gateNet, { key: old.key, scope: 'member' }).bytes)
  const condition = { memberships: [net], failed: [], orphans: [], names: issuer.names, now: clock.at }
  const codes = () => networkWarnings(condition).map(({ code }) => code)
  expect(codes()).toEqual(['delegate.can-issue'])
  for (const { bytes } of gateNet.revocations.list()) net.takeRevocation(bytes)
  expect(codes()).toEqual([])
  clock.at += 1_000
  if (how === 'revoked') await requests.revocations.revoke('gate', {})
  else requests.revocations.delegate('lab', { member: 'gate', may: [], days: 9 })
  expect(codes()).toEqual(['delegate.can-issue'])
  await requests.revocations.revoke(old.peerId, {})
  expect(codes()).toEqual([])
})

it('two delegates that have revoked each other are shown with the command that undoes one revocation', () => {
  const { founder, gate, gateNet, clock, requests, admit } = makeNetwork()
  const { net, issuer } = founder
  const rival = makeKey()
  admit('rival', {}, rival.publicKey)
  const delegation = issuer.delegate(net, rival.publicKey, { may: ['revoke'], notAfter: clock.at + DAY })
  const fields = { network: net.network, scope: 'member', issued: clock.at } as const
  net.takeRevocation(issueRevocation({ ...fields, key: gate.key.publicKey }, rival, delegation).bytes)
  net.takeRevocation(gate.issuer.revoke(gateNet, { key: rival.publicKey, scope: 'member' }).bytes)
  const warnings = networkWarnings({ memberships: [net], failed: [], orphans: [], names: issuer.names, now: clock.at })
  expect(warnings.map(({ next }) => next?.endsWith('--issuer`.'))).toEqual([true, true])
  expect(requests.revocations.revocationPlan(peerIdOf(gate.key.publicKey), {}).stillOut).toMatchObject([
    { name: 'rival' },
  ])
})

describe('a delegate’s policy that has replaced the root key’s', () => {
  function replaced() {
    const network = makeNetwork()
    const { founder, gate, gateNet, clock, requests } = network
    requests.policy.setPolicy({
      force: true,
      text: '[[grants]]\nfrom = "name:ops-*"\nto = "*"\nallow = ["api:admin"]\n',
    })
    clock.at += 1_000
    founder.net.takePolicy(gate.issuer.setPolicy(gateNet, []).bytes)
    return network
  }

  it('hides no selector from a rename, until it is adopted', async () => {
    const { requests, invite } = replaced()
    invite('mallory').redeem()
    await expect(requests.members.rename('mallory', { name: 'ops-test' })).rejects.toThrow(
      'would gain the grants for name:ops-*',
    )
    requests.policy.setPolicy({ text: requests.policy.policy().text })
    await requests.members.rename('mallory', { name: 'ops-test' })
  })

  it('does not become this node’s change by being accepted', async () => {
    const { requests } = replaced()
    expect(requests.policy.policy().redone).toContain('api:admin')
    expect(requests.policy.acceptPolicy()?.redone).toBeUndefined()
    await requests.revocations.revoke('gate', {})
    expect(requests.policy.policy().text).toContain('api:admin')
    expect(requests.policy.policy().redone).toBeUndefined()
  })
})

describe('a name that the root key gives by a rename', () => {
  /** The delegate has certified pi with these labels, and the root key renames it. */
  function renamed(labels: Record<string, string>, { isInvited = true } = {}) {
    const network = makeNetwork()
    const { net, issuer } = network.founder
    const key = makeKey().publicKey
    const first = isInvited ? issuer.issue(net, { subject: key, name: 'pi', labels: {} }) : undefined
    network.clock.at++
    const chain = issuer.rename(net, network.admit('pi', labels, key), 'db')
    network.connected.pop()
    network.connect(chain)
    expect(issuer.owed(net, chain)).toBeUndefined()
    return { ...network, net, issuer, key, first: first as Chain, chain }
  }

  it('does not depend on a delegate that only renewed the member', () => {
    expect(renamed({}).chain.statement.renews).toBeUndefined()
  })

  it('is the root key’s, also when renewed, yet the member goes out with the delegate that admitted it', async () => {
    const { net, issuer, requests, key, chain } = renamed({}, { isInvited: false })
    const chains = [chain, issuer.renew(net, key, chain) as Chain]
    expect(chains.map((one) => isNamedByRoot('db', one))).toEqual([true, true])
    expect(requests.members.member('db').renews).toEqual([requests.members.member('gate').peerId])
    expect((await requests.revocations.revoke('gate', {})).alsoOut).toMatchObject([{ name: 'db' }])
    for (const one of chains) expect(net.revocations.faultOf({ key, chain: one })).toBe('issuer-revoked')
  })

  it('stays with an offline member when the delegate that labelled it is revoked', async () => {
    const { net, issuer, requests, key, connected } = renamed({ room: 'attic' })
    await requests.revocations.revoke('gate', {})
    connected.length = 0
    expect(requests.members.member(peerIdOf(key))).toMatchObject({ name: 'db', labels: {} })
    expect(issuer.nameFor(net, key, 'pi')).toBe('db')
    expect(issuer.reissue(net, key, () => ({ name: 'pi', labels: {} })).statement.name).toBe('db')
  })

  it('cannot be imitated by a delegate, even through a renewal by the root key', () => {
    const { founder, admit, clock } = makeNetwork()
    const { key, chain } = admit('db', {}, undefined, { notBefore: clock.at + 1 })
    const chains = [chain, founder.issuer.renew(founder.net, key, chain) as Chain]
    expect(chains.map((one) => isNamedByRoot('db', one))).toEqual([false, false])
  })

  it('outlasts a delegate that only labelled the member', async () => {
    const { net, issuer, requests, first, chain } = renamed({ room: 'attic' })
    expect(isNamedByRoot('db', chain)).toBe(true)
    expect(requests.revocations.revocationPlan('gate', {})).toMatchObject({ outWith: [], lostLabels: [{ name: 'db' }] })
    expect((await requests.revocations.revoke('gate', {})).alsoOut).toEqual([])
    const { name, labels, renews } = (issuer.owed(net, first) as Chain).statement
    expect([name, labels, renews]).toEqual(['db', {}, undefined])
  })
})

it('a revocation names the invitation with which the member could return under a new key', async () => {
  const { requests, invite } = makeNetwork()
  const [once, reusable] = [invite('tv'), invite('ci-*', 5)]
  const openAfter = async ({ peerId }: { peerId: string }) =>
    (await requests.revocations.revoke(peerId, {})).openInvitations
  expect([await openAfter(once.redeem()), await openAfter(reusable.redeem())]).toEqual([[], [reusable.id]])
})

it('the inviter is warned of a token that a revoked member knows, whoever revoked it', () => {
  const { founder, gate, gateNet, requests, invite } = makeNetwork()
  const [once, reusable] = [invite('tv'), invite('ci-*', 5)]
  const warnings = () => invitationWarnings(founder.net, founder.invitations, founder.issuer.names)
  reusable.redeem()
  const leaving = [once.redeem(), reusable.redeem()].map(({ peerId }) => publisherOf(peerId) ?? expect.unreachable())
  expect(warnings()).toEqual([])
  for (const key of leaving) founder.net.takeRevocation(gate.issuer.revoke(gateNet, { key, scope: 'member' }).bytes)
  expect(warnings()).toMatchObject([
    { code: 'invitation.known-to-revoked', next: expect.stringContaining(`invite rm ${reusable.id}`) },
  ])
  requests.invitations.withdrawInvitation(reusable.id)
  expect(warnings()).toEqual([])
})

it('the inviter is warned of a token that gives back a label which another issuer removed', () => {
  const { founder, invite, state } = makeNetwork()
  const key = publisherOf(invite('ci-*', 5, { role: 'admin' }).redeem().peerId) ?? expect.unreachable()
  const warnings = () => invitationWarnings(founder.net, founder.invitations, founder.issuer.names)
  state(key, { zone: 'a' }, {})
  expect(warnings()).toEqual([])
  state(key, {}, { role: null })
  expect(warnings()).toMatchObject([{ message: expect.stringContaining('has lost the label role=admin') }])
})

it('the root key is not listed as a machine that returns', () => {
  const { founder, gate, gateNet, requests } = makeNetwork()
  const key = founder.net.policy?.statement.issuer ?? expect.unreachable()
  const fields = { network: gateNet.network, key, scope: 'member', issued: founder.clock.at } as const
  founder.net.takeRevocation(issueRevocation(fields, gate.key, gateNet.can('revoke')?.delegation).bytes)
  expect(requests.revocations.revocationPlan('gate', { issuer: true }).returning).toBeUndefined()
})

it('a label that ended with its delegate stays ended when the member’s key is revoked too', async () => {
  const { founder, clock, requests, connect, connected, admit } = makeNetwork()
  const { net, issuer } = founder
  const { key } = connect(issuer.issue(net, { subject: makeKey().publicKey, name: 'web', labels: {} }))
  connected.pop()
  clock.at += 1_000
  issuer.renew(net, key, admit('web', { role: 'admin' }, key).chain)
  connected.pop()
  expect(issuer.known(net, key)?.labels).toEqual({ role: 'admin' })
  await requests.revocations.revoke('gate', {})
  await requests.revocations.revoke(peerIdOf(key), {})
  expect({ ...issuer.known(net, key)?.labels }).toEqual({})
})

it('a label that a delegate with names gives back is listed, and ends when it loses that name', async () => {
  const { founder, gate, clock, requests, connect, connected } = makeNetwork()
  const { net, issuer } = founder
  const narrowTo = (...names: string[]) => ({
    member: 'gate',
    may: ['issue' as const, 'revoke' as const],
    names,
    days: 300,
  })
  requests.revocations.delegate('lab', narrowTo('ci-*', 'web-*'))
  const old = connect(issuer.issue(net, { subject: makeKey().publicKey, name: 'web-1', labels: { role: 'admin' } }))
  issuer.formerLabels.note(net.id, [old])
  connected.pop()
  clock.at += 1_000
  await requests.members.label('web-1', { labels: { role: null } })
  const limited = net.delegationsOf(gate.key.publicKey).find(({ names }) => names !== undefined)
  const fields = { network: net.network, key: old.key, scope: 'labels', labels: { role: 'admin' }, ends: {} } as const
  net.takeRevocation(issueRevocation({ ...fields, issued: ++clock.at }, gate.key, limited).bytes)
  expect([net.labelsOf(old), requests.members.member('web-1').labels]).toEqual([{ role: 'admin' }, { role: 'admin' }])
  expect(requests.revocations.delegationPlan('lab', narrowTo('ci-*')).lostLabels).toMatchObject([{ name: 'web-1' }])
  requests.revocations.delegate('lab', narrowTo('ci-*'))
  expect([net.labelsOf(old), requests.members.member('web-1').labels]).toEqual([{}, {}])
})

it('a delegate that is limited to some names gives no label to a member with another, before or after it is narrowed', () => {
  const { founder, gate, clock, requests, invite, state } = makeNetwork()
  const { net } = founder
  const labelsOf = (reference: string) => requests.members.member(reference).labels
  const key = publisherOf(invite('db').redeem().peerId) ?? expect.unreachable()
  state(key, { role: 'ci' }, {})
  expect(labelsOf('db')).toEqual({ role: 'ci' })
  clock.at += 1_000
  const narrower = { member: 'gate', may: ['issue' as const, 'revoke' as const], names: ['ci-*'], days: 300 }
  expect(requests.revocations.delegationPlan('lab', narrower).lostLabels).toMatchObject([{ name: 'db' }])
  requests.revocations.delegate('lab', narrower)
  expect(labelsOf('db')).toEqual({})

  const limited = net.delegationsOf(gate.key.publicKey).find(({ names }) => names !== undefined)
  for (const target of [key, net.self.key]) {
    const fields = { network: net.network, key: target, scope: 'labels', labels: { role: 'ci' }, ends: {} } as const
    expect(net.takeRevocation(issueRevocation({ ...fields, issued: ++clock.at }, gate.key, limited).bytes)).toBe(true)
  }
  expect([labelsOf('db'), net.self.labels]).toEqual([{}, {}])
  // With a certificate, its latest value counts.
  const later = { network: net.network, key, scope: 'labels', labels: { role: 'web' }, ends: {} } as const
  net.takeRevocation(issueRevocation({ ...later, issued: ++clock.at }, gate.key, limited).bytes)
  expect(['ci', 'web'].map((role) => net.labelsOf({ key, name: undefined, labels: { role } }))).toEqual([
    {},
    { role: 'web' },
  ])

  // It cannot bring back a label of an older certificate either.
  clock.at += 1_000
  founder.issuer.removeLabels(net, key, ['role'])
  clock.at += 1_000
  net.takeRevocation(issueRevocation({ ...later, issued: clock.at }, gate.key, limited).bytes)
  const judged = (name: string) => net.subjectOf({ key, name, invitedAs: undefined, labels: { role: 'web' } }).labels
  expect(['db', 'ci-1', 'db'].map(judged)).toEqual([{}, { role: 'web' }, {}])
})

it.each(['a delegate', 'the root key'])(
  '%s revokes a delegate that replaced more certificates than it can keep',
  async (who) => {
    const { founder, gate, clock, requestsOf, admit } = makeNetwork()
    const guard = who === 'a delegate' ? makeHome({ clock }) : founder
    const net = guard === founder ? founder.net : letIn(founder, guard, { name: 'guard' })
    const wish = { may: ['issue', 'revoke'] as const, notAfter: clock.at + 80 * DAY }
    if (guard !== founder) net.takeDelegation(founder.issuer.delegate(founder.net, guard.key.publicKey, wish).bytes)
    const fleet = Array.from({ length: EXEMPTED_MAX + 1 }, (_, nth) => ({
      subject: makeKey().publicKey,
      name: `ci-${nth}`,
      labels: {},
    }))
    net.together(() => fleet.map((one) => guard.issuer.issue(net, one)))
    clock.at += 1_000
    const replaced = fleet.map(({ subject, name }) => admit(name, {}, subject))
    const chosen = admit('web')
    await requestsOf(guard).revocations.revoke(peerIdOf(gate.key.publicKey), { keep: [chosen.peerId] })
    const isIn = (one: Member) => net.revocations.faultOf(one) === undefined
    expect([chosen, admit('new')].map(isIn)).toEqual([true, false])
    expect(replaced.filter(isIn).length).toBe(guard === founder ? EXEMPTED_MAX - 2 : 0)
  },
)

it.each(['its first', 'a delegate’s'])(
  'a member cannot hide a grant from a rename by showing %s certificate',
  async (which) => {
    const { founder, clock, requests, connect, admit } = makeNetwork()
    const { publicKey: subject } = makeKey()
    const first = founder.issuer.issue(founder.net, { subject, name: 'laptop', invitedAs: '*', labels: {} })
    await requests.members.rename('laptop', { name: 'ops-1' })
    founder.issuer.setPolicy(founder.net, [{ from: 'name:ops-*', to: '*', allow: ['api:admin'] }])
    clock.at += 1_000
    const { peerId } = which === 'its first' ? connect(first) : admit('tv', {}, subject)
    await expect(requests.members.rename(peerId, { name: 'guest' })).rejects.toThrow('name:ops-*')
  },
)

it('a delegate’s policy does not make an earlier name new', () => {
  const { founder, gate, gateNet, clock, requests } = makeNetwork()
  const grantTo = (name: string) => `[[grants]]\nfrom = "name:${name}"\nto = "*"\nallow = ["api:admin"]\n`
  requests.policy.setPolicy({ force: true, text: grantTo('db') })
  clock.at += 1_000
  founder.net.takePolicy(gate.issuer.setPolicy(gateNet, [{ from: 'name:hr-*', to: '*', allow: ['net:ping'] }]).bytes)
  expect(requests.policy.policy()).toMatchObject({ issuer: { root: false }, earlierNames: ['db'] })
})

it('a member that has not heard of its rename is kept under its new name', async () => {
  const { founder, requests, admit } = makeNetwork()
  const pi = admit('pi')
  await requests.members.label('pi', { labels: { room: 'garden' } })
  await requests.members.rename('pi', { name: 'shed' })
  await requests.revocations.revoke('gate', { keep: ['shed'] })
  expect([founder.net.revocations.faultOf(pi), founder.net.nameNow(pi)]).toEqual([undefined, 'shed'])
})

it('a renamed member does not get its first name back from its token', async () => {
  const { founder, clock, requests, invite } = makeNetwork()
  invite('ops-1').redeem()
  const [key = new Uint8Array()] = founder.issuer.subjects(founder.net, 'ops-1')
  await requests.members.rename('ops-1', { name: 'kiosk' })
  founder.issuer.owed(founder.net, founder.issuer.certified(founder.net, key)?.chain ?? founder.net.chain)
  clock.at += 100 * DAY
  expect(() => founder.issuer.reissue(founder.net, key, () => ({ name: 'ops-1', labels: {} }))).toThrow('was renamed')
})

it('the plan of a revocation tells what it leaves open, as its result does', async () => {
  const { founder, gateNet, requestsOf, gate, requests, admit, invite, clock } = makeNetwork()
  const [box, reusable] = [admit('box'), invite('ci-*', 5)]
  admit('tv')
  gateNet.takeDelegation(
    founder.issuer.delegate(founder.net, box.key, { may: ['revoke'], notAfter: clock.at + DAY }).bytes,
  )
  expect(requests.revocations.revocationPlan(reusable.redeem().peerId, {}).openInvitations).toEqual([reusable.id])
  expect(requestsOf(gate).revocations.revocationPlan(box.peerId, {}).canRevoke).toBe(true)
  const open = { canRevoke: false, delegates: [{ name: 'box', peerId: box.peerId }], openInvitations: [] }
  expect(requests.revocations.revocationPlan('gate', {})).toMatchObject(open)
  expect(await requests.revocations.revoke('gate', {})).toMatchObject(open)
})

it('a delegate that cannot remove labels admits no former member that has more than it was invited with', () => {
  const { founder, clock, state } = makeNetwork()
  const desk = makeHome({ clock })
  const net = letIn(founder, desk, { name: 'desk' })
  const wish = { may: ['issue'], notAfter: clock.at + 30 * DAY } as const
  net.takeDelegation(founder.issuer.delegate(founder.net, desk.key.publicKey, wish).bytes)
  const subject = makeKey().publicKey
  net.takeRevocation(state(subject, { role: 'admin' }, {}))
  const admit = (role: string) => desk.issuer.issue(net, { subject, name: 'box', labels: { role } })
  expect(() => admit('ci')).toThrow('would regain labels')
  expect(admit('admin').statement.labels).toEqual({ role: 'admin' })
})

it('the plan of a revocation tells that a delegate has revoked itself', () => {
  const {
    founder: { net },
    gate,
    requests,
    clock,
  } = makeNetwork()
  const key = gate.key.publicKey
  const fields = { network: net.network, key, scope: 'member', issued: clock.at } as const
  net.takeRevocation(issueRevocation(fields, gate.key, net.delegationsOf(key)[0]).bytes)
  expect(requests.revocations.revocationPlan(peerIdOf(key), { issuer: true }).revokedItself).toBe(true)
})

it('ending a delegation ends a second name that it gave to a member of the root key', () => {
  const { founder, requests, admit, invite, clock } = makeNetwork()
  const key = makeKey().publicKey
  invite('pi').redeem(key)
  clock.at += 1_000
  const alias = admit('ops-2', {}, key)
  requests.revocations.delegate(founder.net.name, { member: 'gate', may: [], days: 1 })
  expect(founder.net.revocations.faultOf(alias)).toBe('issuer-revoked')
})

it('does not call a key by a name that it has taken from another', () => {
  const {
    founder: { net, issuer },
    gate,
    requests,
    admit,
    invite,
  } = makeNetwork()
  invite('nas').redeem()
  const [thief, invented] = [admit('nas', {}, gate.key.publicKey), admit('nas')]
  expect([thief, invented].map(({ key }) => issuer.names.nameOf(net.id, key))).toEqual(['gate', invented.peerId])
  expect(requests.revocations.revocationPlan(invented.peerId, {}).name).toBe(invented.peerId)
})

it('reads the bearers of a name once to revoke all those that a delegate gave it to', async () => {
  const { founder, gate, requests, admit } = makeNetwork()
  const { net, issuer } = founder
  for (let nth = 0; nth < 50; nth++) issuer.renew(net, ...admitted(admit('x')))
  const bearersOf = vi.spyOn(issuer.names, 'bearersOf')
  const { alsoOut } = await requests.revocations.revoke(peerIdOf(gate.key.publicKey), { issuer: true })
  expect(alsoOut.filter(({ name, peerId }) => name === peerId)).toHaveLength(50)
  expect(bearersOf.mock.calls.length).toBeLessThan(10)
})

it('renews only so many members of one delegate, and goes on renewing those', () => {
  const { founder, admit, clock } = makeNetwork()
  const { net, issuer, db } = founder
  const first = admitted(admit('first'))
  expect(issuer.renew(net, ...first)).not.toHaveProperty('fault')
  db.exec(`WITH RECURSIVE copy (nth) AS (SELECT 2 UNION SELECT nth + 1 FROM copy WHERE nth < ${INTRODUCED_MAX})
    INSERT INTO issued_certificates (network, subject, name, not_after_ms, is_owed, chain, introducer)
    SELECT network, nth, nth, not_after_ms, 0, chain, introducer FROM issued_certificates, copy WHERE name = 'first'`)
  clock.at += DAY
  expect(issuer.renew(net, ...first)).not.toHaveProperty('fault')
  expect(issuer.renew(net, ...admitted(admit('last')))).toMatchObject({ fault: 'too-many' })
})

it('refuses a rename that would change a label', async () => {
  const {
    founder: { net, issuer },
    requests,
    invite,
    clock,
  } = makeNetwork()
  const key = makeKey().publicKey
  const { peerId } = invite('ci-1', 1, { role: 'admin' }).redeem(key)
  const desk = makeKey()
  const wish = { may: ['issue', 'revoke'], names: ['ci-*'], notAfter: clock.at + DAY } as const
  const delegation = issuer.delegate(net, desk.publicKey, wish)
  const state = (role: string) => {
    const fields = {
      network: net.network,
      key,
      scope: 'labels',
      labels: { role },
      ends: {},
      issued: ++clock.at,
    } as const
    net.takeRevocation(issueRevocation(fields, desk, delegation).bytes)
  }
  for (const role of ['guest', 'admin']) state(role)
  await expect(requests.members.rename(peerId, { name: 'build' })).rejects.toThrow('the label role')
  await requests.members.rename(peerId, { name: 'ci-2' })
})

it('a change of labels names the invitation that still gives the old ones', async () => {
  const { requests, invite } = makeNetwork()
  const { id, redeem } = invite('ci-*', 5, { role: 'admin' })
  const { peerId } = redeem()
  const openAfter = async (labels: Record<string, string | null>) =>
    (await requests.members.label(peerId, { labels })).openInvitations
  expect(await openAfter({ zone: 'a', role: 'admin' })).toBeUndefined()
  expect([await openAfter({ role: 'guest' }), await openAfter({ role: null })]).toEqual([[id], [id]])
})

describe('a delegate that another delegate admitted, when it loses its rights', () => {
  /** It has signed itself a certificate with these claims. */
  function narrowed(claims: Pick<CertificateFields, 'name' | 'labels'>) {
    const { founder, clock, requests, admit, state, connect, connected } = makeNetwork()
    const key = makeKey()
    const { chain } = admit('box', {}, key.publicKey)
    state(key.publicKey, { role: 'admin' }, {})
    const delegation = founder.issuer.delegate(founder.net, key.publicKey, {
      may: ['issue'],
      notAfter: clock.at + 70 * DAY,
    })
    clock.at += 1_000
    const { network, subject, notAfter } = chain.statement
    connected.length = 0
    const fields = { network, subject, issued: clock.at, notBefore: clock.at, notAfter, ...claims }
    const box = connect(issueCertificate(fields, key, delegation))
    clock.at += 1_000
    requests.revocations.delegate('lab', { member: box.peerId, may: [], days: 1 })
    return { net: founder.net, requests, box }
  }

  it('loses a name that it gave itself', () => {
    const { net, box } = narrowed({ name: 'ops-1', labels: {} })
    expect(net.revocations.faultOf(box)).toBe('issuer-revoked')
  })

  it('stays, and keeps a label only as long as its giver', async () => {
    const { net, requests, box } = narrowed({ name: 'box', labels: { role: 'admin' } })
    expect(net.labelsOf(box)).toEqual({ role: 'admin' })
    await requests.revocations.revoke('gate', { issuer: true })
    expect([net.revocations.faultOf(box), net.labelsOf(box)]).toEqual([undefined, {}])
  })
})

it('a rename does not adopt the grants of a second name from a delegate', async () => {
  const { founder, clock, requests, admit } = makeNetwork()
  const { publicKey: subject } = makeKey()
  founder.issuer.issue(founder.net, { subject, name: 'ops-1', invitedAs: '*', labels: {} })
  founder.issuer.setPolicy(founder.net, [{ from: 'name:ops-*', to: '*', allow: ['api:admin'] }])
  clock.at += 1_000
  await expect(requests.members.rename(admit('ops-01', {}, subject).peerId, { name: 'ops-9' })).rejects.toThrow(
    'would gain',
  )
})

it('a rename also ends the name that a member has just swapped for another', async () => {
  const { founder, requests, admit, clock } = makeNetwork()
  const { publicKey: key } = makeKey()
  founder.issuer.names.note(founder.net.id, [{ key, name: 'wiki' }])
  clock.at += 1_000
  await requests.members.rename(admit('ci-x', {}, key).peerId, { name: 'old' })
  expect(founder.net.revocations.names.of(key)?.ended).toEqual(new Set(['ci-x', 'wiki']))
})

it('tells all members who has a name that was taken from another, so that the old certificate cannot outrank it', async () => {
  const { founder, requests, invite, clock } = makeNetwork()
  invite('db').redeem()
  clock.at += 1_000
  await requests.members.rename('db', { name: 'spare' })
  const { peerId } = invite('db').redeem()
  expect(founder.net.revocations.names.bearerOf('db')).toEqual(publisherOf(peerId))
})

it('a narrowing does not keep a member whose name would return when another is revoked', async () => {
  const { founder, requests, admit, invite } = makeNetwork()
  invite('nas').redeem()
  await requests.members.rename('nas', { name: 'nas', confirm: true })
  const all = [admit('nas'), admit('pi')]
  requests.revocations.delegate(founder.net.name, { member: 'gate', may: ['issue'], days: 30 })
  expect(all.map((one) => founder.net.revocations.faultOf(one))).toEqual(['issuer-revoked', undefined])
})

it('a renamed member that rejoins does not revive a delegate’s name by choosing it', async () => {
  const { founder, requests, admit, clock } = makeNetwork()
  const { net, issuer } = founder
  const { key } = admit('kiosk')
  await requests.members.rename('kiosk', { name: 'lobby' })
  const hidden = admit('db-1', {}, key)
  issuer.setPolicy(net, [{ from: 'name:db-*', to: '*', allow: ['api:read'] }])
  clock.at += 1_000
  issuer.issue(net, { subject: key, name: 'db-1', invitedAs: '*', labels: {} })
  expect([net.nameNow(hidden), net.decide(hidden, net.self, 'api:read').allowed]).toEqual(['db-1', false])
})

it('a rename reserves the name although a revoked bearer’s certificate is dated ahead', async () => {
  const { founder, requests, admit, clock } = makeNetwork()
  const issued = clock.at + 590_000
  const box = admit('box', {}, undefined, { issued, notBefore: issued })
  await requests.members.rename(box.peerId, { name: 'db' })
  await requests.revocations.revoke(box.peerId, {})
  const fresh = admit('fresh')
  await requests.members.rename(fresh.peerId, { name: 'db' })
  expect(founder.net.revocations.names.bearerOf('db')).toEqual(fresh.key)
})

it('a renamed member goes out with the delegate that admitted it, whichever other certificate it shows', async () => {
  const { founder, requests, admit, clock } = makeNetwork()
  const { net, issuer } = founder
  const { key, chain: first } = admit('prod-1')
  await requests.members.rename('prod-1', { name: 'prod-1', confirm: true })
  const other = makeKey()
  clock.at += 1_000
  const [issued, notAfter] = [clock.at, clock.at + DAY]
  const delegation = issuer.delegate(net, other.publicKey, { may: ['issue'], names: ['ci-*'], notAfter })
  const fields = { network: net.network, subject: key, name: 'ci-1', labels: {}, issued, notBefore: issued, notAfter }
  const renamed = issuer.rename(net, { key, chain: issueCertificate(fields, other, delegation) }, 'prod-2')
  issuer.revoke(net, { key: first.statement.issuer, scope: 'member' })
  expect(net.revocations.faultOf({ key, chain: renamed })).toBe('issuer-revoked')
})

it('taking all rights from a delegate lists the members that keep grants by their names', () => {
  const { founder, requests, admit } = makeNetwork()
  founder.issuer.setPolicy(founder.net, [{ from: 'name:prod-*', to: '*', allow: ['api:read'] }])
  for (const name of ['prod-1', 'pi']) admit(name)
  const result = requests.revocations.delegate(founder.net.name, { member: 'gate', may: [], days: 30 })
  expect(result).toMatchObject({ beyond: [{ name: 'prod-1' }] })
})

it('a rename within a pattern needs the root key to confirm a delegate’s name first', async () => {
  const { founder, requests, admit, clock } = makeNetwork()
  founder.issuer.setPolicy(founder.net, [{ from: 'name:ops-*', to: '*', allow: ['api:admin'] }])
  const { peerId } = admit('ops-1')
  await expect(requests.members.rename(peerId, { name: 'ops-9' })).rejects.toThrow('has not confirmed')
  clock.at += 1_000
  await requests.members.rename(peerId, { name: 'ops-1', confirm: true })
  expect((await requests.members.rename(peerId, { name: 'ops-9' })).member.name).toBe('ops-9')
})

describe('a second delegate that revokes the first', () => {
  const labelsOf = (count: number, value: string) =>
    Object.fromEntries(Array.from({ length: count }, (_, nth) => [`a${nth}`, value]))
  function withSecond(...may: ('issue' | 'revoke')[]) {
    const network = makeNetwork()
    const { founder, gate, clock, requestsOf } = network
    const home = makeHome({ clock })
    const net = letIn(founder, home, { name: 'second' })
    net.takeDelegation(
      founder.issuer.delegate(founder.net, home.key.publicKey, { may, notAfter: clock.at + DAY }).bytes,
    )
    return { ...network, home, net, first: peerIdOf(gate.key.publicKey), revocations: requestsOf(home).revocations }
  }

  it('does not keep a copy of its own certificate, which would outlast it', async () => {
    const { home, net, clock, first, admit, revocations } = withSecond('issue', 'revoke')
    const { publicKey: subject } = makeKey()
    home.issuer.issue(net, { subject, name: 'web', labels: {} })
    clock.at += 1_000
    const copy = admit('web', {}, subject)
    expect((await revocations.revoke(first, {})).alsoOut).toEqual([])
    expect(net.revocations.faultOf(copy)).toBe('issuer-revoked')
  })

  it('signs a mark that no certificate can have heeded before, and the same one when repeated', async () => {
    const { gate, net, clock, first, admit, revocations } = withSecond('revoke')
    const [key, web] = [gate.key.publicKey, admit('web')]
    for (const request of [{ keep: [web.peerId] }, {}]) {
      clock.at++
      await revocations.revoke(first, request)
    }
    const marks = net.revocations.heedsFor([{ issuer: key, issued: 0, delegated: 0 }])
    expect(marks).toHaveLength(1)
    expect(marks[0]).not.toEqual(
      heedMark({ statement: { key, keeps: Buffer.concat([web.chain.statement.id, web.key]) } }),
    )
  })

  it('is told of the denials that end for a member which may return', () => {
    const { founder, gate, gateNet, net, clock, first, admit, revocations } = withSecond('revoke')
    admit('tv')
    net.takePolicy(founder.issuer.setPolicy(founder.net, [{ from: 'name:tv', to: '*', allow: ['api:read'] }]).bytes)
    clock.at += 1_000
    net.takePolicy(gate.issuer.setPolicy(gateNet, []).bytes)
    expect(revocations.revocationPlan(first, {}).policyEffects?.join()).toContain('tv')
  })

  it('shows the hidden labels that it cannot end', () => {
    const { net, first, admit, state, revocations } = withSecond('revoke')
    const { key, peerId } = admit('web', { role: 'admin' })
    net.takeRevocation(state(key, {}, { role: null }))
    expect(revocations.revocationPlan(first, { keep: [peerId] }).kept).toMatchObject([
      { hiddenLabels: { role: 'admin' } },
    ])
  })

  it('ends hidden labels of any length', async () => {
    const { net, first, admit, state, revocations } = withSecond('issue', 'revoke')
    const web = admit('web', labelsOf(16, 'x'))
    for (const label of Object.keys(web.labels)) net.takeRevocation(state(web.key, { [label]: 'y'.repeat(63) }, {}))
    await revocations.revoke(first, { keep: [web.peerId] })
    expect(possibleLabels(net, web.chain.statement)).toEqual({})
  })
})

it('keeps a label with its certificate only, also after a delegate’s statement of all labels', async () => {
  const { founder, requests, admit, state } = makeNetwork()
  const { key, peerId, labels } = admit('pi', { role: 'admin' })
  state(key, { ...labels, other: '1' })
  await requests.revocations.revoke('gate', { keep: [peerId] })
  expect(founder.net.labelsOf({ key, name: 'pi', labels })).toEqual(labels)
  expect(founder.net.labelsOf({ key, name: 'pi', labels: {} })).toEqual({})
})

it('shows that a delegate has reverted another’s denial, and carries the denial over', () => {
  const { founder, gate, gateNet, clock, requests, invite } = makeNetwork()
  const thief = makeHome({ clock })
  const thiefNet = letIn(founder, thief)
  thiefNet.takeDelegation(
    founder.issuer.delegate(founder.net, thief.key.publicKey, { may: ['policy'], notAfter: clock.at + DAY }).bytes,
  )
  const from = `peer:${invite('kid').redeem().peerId}`
  const allowing = [{ from, to: '*', allow: ['api:admin'] }]
  founder.issuer.setPolicy(founder.net, allowing)
  clock.at += 1_000
  gate.issuer.setPolicy(gateNet, grantsOf([{ from, to: '*', allow: [], deny: ['api:admin'] }]))
  clock.at += 1_000
  thief.issuer.setPolicy(thiefNet, allowing)
  for (const { policy } of [gateNet, thiefNet]) founder.net.takePolicy(policy?.bytes ?? expect.unreachable())
  expect(requests.policy.policy().delegated?.added).toEqual([expect.stringContaining('api:admin')])
  expect(invite('kid').carryOver).toEqual([expect.stringContaining('agent deny kid api:admin')])
})

it('lets a kept member return to its certificate, however many its revoked issuer has pushed since', async () => {
  const { founder, gate, gateNet, clock, requests, connect, admit } = makeNetwork()
  const kept = letIn({ ...gate, net: gateNet }, makeHome({ clock }), { name: 'kept' })
  const { key, peerId } = connect(kept.chain)
  await requests.revocations.revoke('gate', { keep: [peerId] })
  for (const nth of '123') {
    clock.at += 1_000
    kept.takeChain(admit('kept', { nth }, key).chain)
  }
  for (const { bytes } of founder.net.revocations.list()) kept.takeRevocation(bytes)
  expect(kept.fault()).toBeUndefined()
})

it('refuses a certificate whose holder would go out by revoking its issuer', () => {
  const { gate, gateNet, clock, admit } = makeNetwork()
  const ops = letIn({ ...gate, net: gateNet }, makeHome({ clock }), { name: 'ops' })
  const renews = [{ issuer: gate.key.publicKey, issued: clock.at + DAY, delegated: clock.at++ }]
  expect(() => ops.takeChain(admit('ops', {}, ops.self.key, { renews }).chain)).toThrow('dated after it')
})

describe.each(['renamed', 'labelled'])(
  'a delegate’s member without a record that was %s as it went offline',
  (change) => {
    async function changed() {
      const network = makeNetwork()
      const { clock, requests, connected, admit } = network
      const member = admit('old')
      for (const name of ['new', 'newer']) {
        clock.at += 1_000
        if (change === 'renamed') await requests.members.rename(member.peerId, { name })
        else await requests.members.label(member.peerId, { labels: { zone: name } })
        connected.length = 0
      }
      return { ...network, member, fault: () => network.founder.net.revocations.faultOf(member) }
    }

    it('can return after a narrowing', async () => {
      const { requests, fault } = await changed()
      requests.revocations.delegate('lab', { member: 'gate', may: ['issue'], days: 9 })
      expect(fault()).toBeUndefined()
    })

    it.each([true, false])('can return after a revocation only if it is kept: %s', async (isKept) => {
      const { requests, member, fault } = await changed()
      await requests.revocations.revoke('gate', { keep: isKept ? [member.peerId] : [] })
      expect(fault()).toBe(isKept ? undefined : 'issuer-revoked')
    })

    it('loses its old certificate in a narrowing once it has used the new one', async () => {
      const { founder, requests, member, fault } = await changed()
      const { issuer, net } = founder
      issuer.owed(net, issuer.certified(net, member.key)?.chain ?? expect.unreachable())
      requests.revocations.delegate('lab', { member: 'gate', may: ['issue'], days: 9 })
      expect(fault()).toBe('issuer-revoked')
    })
  },
)

it('a hidden member that a delegate has reported loses its name for good when the root key assigns that', async () => {
  const { founder, gate, requests, invite } = makeNetwork()
  const hidden = { key: makeKey().publicKey, name: 'db' }
  founder.issuer.heardNames.note(founder.net.id, gate.key.publicKey, [hidden])
  const { name, peerId } = invite('db').redeem()
  await requests.revocations.revoke(peerId, {})
  expect([name, founder.net.nameNow(hidden)]).toEqual(['db', undefined])
})

it.each(['*', undefined])('without the root key, a name from it passes on only if it is assigned (%s)', (invited) => {
  const { founder, gate, gateNet, clock, admit } = makeNetwork()
  const key = makeKey().publicKey
  const chain = founder.issuer.issue(founder.net, { subject: key, name: 'db', labels: {} })
  gate.issuer.names.note(gateNet.id, [{ key, name: 'db', chain }])
  gateNet.takeRevocation(founder.issuer.revoke(founder.net, { key, scope: 'member' }).bytes)
  const heir = admit('db', {}, undefined, {
    notBefore: clock.at + delayFor('db', { isByRoot: false, invitedAs: invited }),
  })
  const known = new KnownMembers(gateNet, undefined, {
    ...gate,
    gate: {
      membersOf: () => [{ peerId: heir.peerId, member: heir }],
      memberOf: (_, id) => (id === heir.peerId ? heir : undefined),
    },
  })
  if (invited) expect(() => known.meantBy('db')).toThrow('the root key gave it to another')
  else expect(known.meantBy('db')?.key).toEqual(heir.key)
})

it('a delegate cannot obstruct a name, or take another from a member, by reporting false bearers', () => {
  const { founder, gate, invite, admit, meant } = makeNetwork()
  const { net, issuer } = founder
  const pi = admit('pi')
  const keys = [new Uint8Array(32), new Uint8Array(32).fill(255), net.chain.statement.issuer, net.self.key, pi.key]
  issuer.heardNames.note(
    net.id,
    gate.key.publicKey,
    keys.map((key) => ({ key, name: 'db' })),
  )
  const { peerId } = invite('db').redeem()
  expect([meant('db'), meant('pi'), net.nameNow(net.self)]).toEqual([peerId, pi.peerId, net.self.name])
})

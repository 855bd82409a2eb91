/** What becomes of the removals of a delegate that the root narrows or revokes while the two are out of contact. */
import * as fc from 'fast-check'
import { describe, expect, it } from 'vitest'
import type { DelegationWish } from '../../../../../agent/engine/credentials/issuing/issuing.ts'
import { LOST_DAYS_MAX } from '../../../../../agent/engine/credentials/issuing/removals.ts'
import { peerIdOf } from '../../../../../agent/engine/credentials/keys/peer-id.ts'
import type { Membership } from '../../../../../agent/engine/credentials/membership.ts'
import { removalWarnings } from '../../../../../agent/features/network-admin/warnings.ts'
import type { LabelChanges } from '../../../../../protocols/membership/labels.ts'
import { issueRevocation } from '../../../../../protocols/membership/revocation.ts'
import { REVOCATIONS_PER_DELEGATE_MAX } from '../../../../../protocols/membership/revocation-room.ts'
import { makeKey } from '../../../../protocols/membership/people.ts'
import { DAY, type Home, letIn, makeFounder, makeHome, NOW } from '../homes.ts'

type Node = Home & { net: Membership }

function makeNetwork() {
  const root = makeFounder()
  const { clock } = root
  const home = makeHome({ clock })
  const gate = { ...home, net: letIn(root, home, { name: 'gate' }) }
  for (const { issuer, net, log } of [root, gate]) issuer.removals.follow(net, log)
  const key = makeKey().publicKey
  const chain = root.issuer.issue(root.net, { subject: key, name: 'thief', labels: { role: 'admin' } })
  const nextDay = () => {
    clock.at += DAY
  }
  const delegate = (wish: Partial<DelegationWish> = {}) => {
    nextDay()
    const notAfter = NOW + 60 * DAY
    return root.issuer.delegate(root.net, gate.key.publicKey, { may: ['issue', 'revoke'], notAfter, ...wish })
  }
  const first = delegate({ notAfter: NOW + 90 * DAY })
  gate.net.takeDelegation(first.bytes)
  const meet = () => {
    tell(gate.net, root.net)
    tell(root.net, gate.net)
    tell(gate.net, root.net)
  }
  const label = ({ issuer, net }: Node, changes: LabelChanges) => {
    nextDay()
    return issuer.relabel(net, { key, name: 'thief', chain }, changes)
  }
  const revoke = ({ issuer, net }: Node, revoked = key) => {
    nextDay()
    issuer.revoke(net, { key: revoked, scope: 'member' })
  }
  const labels = () => root.net.labelsOf({ key, name: undefined, labels: chain.statement.labels })
  return { root, gate, key, first, delegate, meet, label, revoke, labels }
}

/** In the order of the wire: statements, then records. */
function tell(from: Membership, to: Membership): void {
  for (const { bytes } of from.revocations.list()) to.takeRevocation(bytes)
  for (const { bytes } of from.delegations()) to.takeDelegation(bytes)
}

function advice({ net, issuer }: Node): string[] {
  const warnings = removalWarnings(net, issuer.removals, issuer.names)
  for (const { code } of warnings) expect(code).toBe('member.removal-lost')
  return warnings.map(({ next }) => next?.split('`')[1] ?? '')
}

describe.each(['before', 'after'])('a removal that the root has not heard of, made %s the narrowing', (when) => {
  function race(remove: (network: ReturnType<typeof makeNetwork>) => void, wish: Partial<DelegationWish> = {}) {
    const network = makeNetwork()
    if (when === 'before') remove(network)
    network.delegate(wish)
    if (when === 'after') remove(network)
    network.meet()
    return network
  }

  it('keeps a member out, with those that it let in', () => {
    const { root, gate, key } = race(({ revoke, gate }) => revoke(gate))
    expect(root.net.revocations.isRevoked(key)).toBe(true)
    const scopes = root.net.revocations.by(gate.key.publicKey).map(({ statement }) => statement.scope)
    expect(scopes).toEqual(['certificates', 'member'])
    expect([root, gate].flatMap(advice)).toEqual([])
  })

  it.each([null, 'guest'])('keeps a label away that was set to %s, and gives none', (role) => {
    const wish = { names: ['t*'], notAfter: NOW + 100 * DAY }
    const { root, gate, labels } = race(({ label, gate }) => label(gate, { role, zone: 'a' }), wish)
    expect(labels()).toEqual({})
    expect([root, gate].flatMap(advice)).toEqual([])
  })

  it.each([
    ['leaves', 'root', { role: 'admin' }],
    ['ends', 'gate', {}],
  ] as const)('%s a label that the %s has assigned again', (_what, who, left) => {
    const { labels } = race((network) => {
      network.label(network.gate, { role: null })
      network.label(network[who], { role: 'admin' })
    })
    expect(labels()).toEqual(left)
  })

  it('is reported on both nodes if the delegate may no longer revoke, until it is repeated', () => {
    const { root, gate, key, revoke, meet } = race(({ revoke, gate }) => revoke(gate), { may: [] })
    for (const node of [root, gate])
      expect(advice(node)).toEqual([`agent member revoke ${peerIdOf(key)} --network lab`])
    revoke(root)
    meet()
    expect([root, gate].flatMap(advice)).toEqual([])
  })

  it('is reported if the delegate may no longer change labels, until it is repeated', () => {
    const { root, gate, key, label, meet } = race(({ label, gate }) => label(gate, { role: null }), { may: ['revoke'] })
    for (const node of [root, gate])
      expect(advice(node)).toEqual([`agent member label ${peerIdOf(key)} --remove role --network lab`])
    label(root, { role: null })
    meet()
    expect([root, gate].flatMap(advice)).toEqual([])
  })
})

describe('a member that withholds the statement of its demotion', () => {
  it('is reported, whichever certificate a node knows', () => {
    const { root, gate, key, delegate, label, meet } = makeNetwork()
    label(gate, { role: 'guest' })
    delegate({ may: ['issue'] })
    meet()
    for (const node of [root, gate])
      expect(advice(node)).toEqual([`agent member label ${peerIdOf(key)} --remove role --network lab`])
  })

  it.each(['renews', 'keeps'])('loses the old value when the root %s the new certificate', (how) => {
    const { root, gate, key, delegate, label, labels } = makeNetwork()
    const demoted = label(gate, { role: 'guest' })
    if (how === 'renews') root.issuer.renew(root.net, key, demoted)
    delegate({ may: ['issue'], keeps: how === 'keeps' ? [demoted] : [] })
    expect(labels()).toEqual({})
    expect(root.net.labelsOf({ key, name: undefined, labels: demoted.statement.labels })).toEqual({ role: 'guest' })
  })

  it('keeps the old value if the delegate may only issue', () => {
    const { root, gate, key, delegate, meet, labels } = makeNetwork()
    delegate({ may: ['issue'] })
    meet()
    const other = gate.issuer.issue(gate.net, { subject: key, name: 'thief', labels: { role: 'guest' } })
    expect(root.issuer.renew(root.net, key, other)).toMatchObject({ statement: { labels: { role: 'admin' } } })
    delegate({ may: [], keeps: [other] })
    expect(labels()).toEqual({ role: 'admin' })
  })
})

it('reports the removals of a revoked delegate, also after a restart', () => {
  const { root, gate, revoke, meet } = makeNetwork()
  revoke(gate)
  revoke(root, gate.key.publicKey)
  meet()
  for (const node of [root, gate]) {
    const again = node.restart()
    expect(advice({ ...again, net: again.networks.find('lab') })).toHaveLength(1)
  }
})

it('forgets a lost removal that nobody repeats', () => {
  const { root, gate, key, delegate, revoke, meet } = makeNetwork()
  revoke(gate)
  delegate({ may: [] })
  meet()
  root.clock.at += LOST_DAYS_MAX * DAY
  delegate()
  meet()
  expect(root.net.revocations.isRevoked(key)).toBe(false)
  expect([root, gate].flatMap(advice)).toEqual([])
})

it('does not sign again what was signed elsewhere with the same key', () => {
  const { root, gate, key, first, delegate, meet } = makeNetwork()
  const fields = { network: root.net.network, key, scope: 'member' as const, issued: root.clock.at }
  gate.net.takeRevocation(issueRevocation(fields, gate.key, first).bytes)
  delegate()
  meet()
  expect(root.net.revocations.isRevoked(key)).toBe(false)
})

it("does not revoke the root's node again after the root has undone that", () => {
  const { root, gate, delegate, revoke, meet } = makeNetwork()
  revoke(gate, root.key.publicKey)
  meet()
  delegate()
  meet()
  expect(root.net.fault()).toBeUndefined()
  expect([root, gate].flatMap(advice)).toEqual([])
})

it('does not tell the root about what it has undone on purpose', () => {
  const { root, gate, revoke, meet } = makeNetwork()
  revoke(gate)
  meet()
  root.issuer.revoke(root.net, { key: gate.key.publicKey, scope: 'member', endsSigned: true })
  meet()
  expect(advice(root)).toEqual([])
})

it('a removal of a label that is dated far ahead is repeated at that date, under the narrower delegation only', () => {
  const { root, gate, key, delegate, meet, label, labels } = makeNetwork()
  const rogue = makeKey()
  const delegation = root.issuer.delegate(root.net, rogue.publicKey, {
    may: ['issue', 'revoke'],
    notAfter: NOW + 60 * DAY,
  })
  const ahead = { key, scope: 'labels' as const, labels: {}, ends: { role: null }, issued: NOW + 50 * DAY }
  root.net.takeRevocation(issueRevocation({ network: root.net.network, ...ahead }, rogue, delegation).bytes)
  expect(() => label(root, { role: 'admin' })).toThrow('over a day ahead')
  label(root, { role: null })
  label(root, { role: 'admin' })
  meet()
  label(gate, { role: null })
  const narrower = delegate()
  meet()
  expect(labels()).toEqual({})
  expect(root.net.revocations.labelsOf(key)?.delegated).toBe(narrower.issued)
})

it('a lost revocation is reported even if its member was kept', () => {
  const { root, gate, key, meet, revoke } = makeNetwork()
  const renewed = gate.issuer.issue(gate.net, { subject: key, name: 'thief', labels: {} })
  revoke(gate)
  root.issuer.revoke(root.net, { key: gate.key.publicKey, scope: 'member', keeps: [renewed] })
  meet()
  expect(advice(root)).toEqual([expect.stringContaining('agent member revoke')])
})

describe('after the root has signed a delegation with a clock that was ahead', () => {
  function signedAhead(days: number) {
    const network = makeNetwork()
    const { clock } = network.root
    network.revoke(network.gate)
    const before = clock.at
    clock.at += days * DAY
    network.delegate({ may: ['issue', 'revoke', 'policy'], notAfter: clock.at + 90 * DAY })
    clock.at = before
    return network
  }

  it.each([[[]], [['issue']]] as const)('the delegate can still be narrowed to %j', (may) => {
    const { root, gate, first, delegate } = signedAhead(100)
    delegate({ may })
    expect(root.net.revocations.endsDelegation(first, root.clock.at)).toBe(true)
    expect(root.net.delegationsOf(gate.key.publicKey).flatMap((one) => one.may)).not.toContain('policy')
  })

  it('the delegate repeats its removals when its narrower delegation starts', () => {
    const { root, gate, key, delegate, meet } = signedAhead(5)
    const { notBefore } = delegate()
    meet()
    gate.net.checkExpiry()
    expect(advice(root)).toHaveLength(1)
    root.clock.at = notBefore
    gate.net.checkExpiry()
    meet()
    expect(root.net.revocations.isRevoked(key)).toBe(true)
  })
})

it.each(['member', 'labels'] as const)(
  'another delegate’s statement does not keep a lost one from being repeated: %s',
  (scope) => {
    const { root, gate, key, delegate, label, revoke, meet } = makeNetwork()
    const other = makeKey()
    const rights = root.issuer.delegate(root.net, other.publicKey, {
      may: ['issue', 'revoke'],
      notAfter: NOW + 60 * DAY,
    })
    if (scope === 'member') revoke(gate)
    else label(gate, { role: null })
    const claims = scope === 'labels' && { labels: { role: 'admin' }, ends: {} }
    const fields = { network: root.net.network, key, scope, issued: ++root.clock.at, ...claims }
    root.net.takeRevocation(issueRevocation(fields, other, rights).bytes)
    delegate()
    meet()
    expect(root.net.revocations.by(gate.key.publicKey).map(({ statement }) => statement.scope)).toContain(scope)
  },
)

it('the advice for a missing right repeats the delegate’s rights and limits', () => {
  const { gate, key, delegate, meet } = makeNetwork()
  delegate({ may: ['issue', 'policy'], names: ['t*'], labels: { role: ['ci'] } })
  meet()
  const next = expect.stringMatching(/--may issue,revoke,policy --names 't\*' --labels '?role=ci/)
  expect(() => gate.issuer.removeLabels(gate.net, key, ['role'])).toThrow(expect.objectContaining({ next }))
})

it('repeats a second revocation that keeps fewer members than the one that survived', () => {
  const { root, gate, key, delegate, revoke, meet } = makeNetwork()
  gate.issuer.revoke(gate.net, { key, scope: 'member', keeps: [root.net.chain] })
  meet()
  revoke(gate)
  delegate()
  meet()
  expect(root.net.revocations.ofCertificates(key)).toHaveLength(2)
  expect([root, gate].flatMap(advice)).toEqual([])
})

/** Signs a statement about labels on the delegate, as it does for members that it keeps. */
function state({ gate, key, first }: ReturnType<typeof makeNetwork>, ends: LabelChanges, labels = {}): void {
  const fields = { network: gate.net.network, key, scope: 'labels' as const, labels, ends, issued: gate.clock.at }
  const revocation = issueRevocation(fields, gate.key, first)
  gate.issuer.removals.noteOwn(gate.net, revocation)
  gate.net.takeRevocation(revocation.bytes, { isOwn: true })
}

it('no certificate regains a label when the delegate repeats its statements', async () => {
  const values = ['admin', 'user', 'guest']
  const step = fc.record({ role: fc.constantFrom(null, ...values), isGiven: fc.boolean(), waitMs: fc.nat(1) })
  const sparedAfterReplaced = ['user', 'admin'].map((role) => ({ role, isGiven: role === 'user', waitMs: 1 }))
  await fc.assert(
    fc.property(fc.array(step, { minLength: 2, maxLength: 5 }), (steps) => {
      const network = makeNetwork()
      const { root, gate, key } = network
      for (const { role, isGiven, waitMs } of steps) {
        gate.clock.at += waitMs
        if (isGiven && role !== null) state(network, {}, { role })
        else state(network, { role })
      }
      const usable = ({ net }: Node) =>
        values.filter((role) => net.labelsOf({ key, name: undefined, labels: { role } }).role === role)
      const before = usable(gate)
      network.delegate()
      network.meet()
      expect(before).toEqual(expect.arrayContaining(usable(root)))
      expect([root, gate].flatMap(advice)).toEqual([])
    }),
    { numRuns: 20, examples: [[sparedAfterReplaced]] },
  )
})

it('repeats the ends of many long labels, and advises no more than a command takes', () => {
  const network = makeNetwork()
  const { root, gate, key, delegate, meet } = network
  const long = Array.from({ length: 20 }, (_, nth) => `l${nth}`.padEnd(32, 'x'))
  for (const label of long) state(network, { [label]: 'v'.repeat(63) })
  delegate({ may: [] })
  meet()
  expect(
    advice(gate)
      .join()
      .match(/--remove/g),
  ).toHaveLength(16)
  delegate()
  meet()
  expect(
    root.net.labelsOf({ key, name: undefined, labels: Object.fromEntries(long.map((label) => [label, 'old'])) }),
  ).toEqual({})
})

it('a delegate that is limited to other names cannot hide a label from previews', () => {
  const { root, key, label } = makeNetwork()
  label(root, { zone: 'a' })
  const other = makeKey()
  const wish = { may: ['issue', 'revoke'] as const, names: ['ci-*'], notAfter: NOW + 60 * DAY }
  const rights = root.issuer.delegate(root.net, other.publicKey, wish)
  const fields = { network: root.net.network, key, scope: 'labels' as const, labels: { zone: 'a' }, ends: {} }
  root.net.takeRevocation(issueRevocation({ ...fields, issued: ++root.clock.at }, other, rights).bytes)
  for (const name of ['thief', undefined]) expect(root.net.labelsOf({ key, name, labels: {} })).toEqual({ zone: 'a' })
})

it('admitting known keys again leaves a delegate room to revoke', () => {
  const network = makeNetwork()
  const { gate, key, revoke } = network
  const ends = Object.fromEntries(Array.from({ length: 64 }, (_, nth) => [`l${nth}`, null]))
  for (let weight = 0; weight < REVOCATIONS_PER_DELEGATE_MAX / 2; weight += 64, gate.clock.at++) state(network, ends)
  const admit = (subject: Uint8Array) => gate.issuer.issue(gate.net, { subject, name: 'new', labels: { a: 'b' } })
  expect(() => admit(key)).toThrow('too many changes')
  admit(makeKey().publicKey)
  revoke(gate)
  expect(gate.net.revocations.isRevoked(key)).toBe(true)
})

it.each([0, 1])(
  'a label that the delegate removed and gave back ends with it, if the root has only statement %i',
  (nth) => {
    const { root, gate, key, label, delegate, meet, labels } = makeNetwork()
    for (const role of [null, 'admin']) label(gate, { role })
    for (const { bytes } of gate.net.revocations.statedFor(key).slice(nth, nth + 1)) root.net.takeRevocation(bytes)
    delegate({ labels: { zone: ['a'] } })
    meet()
    expect(labels()).toEqual({})
    expect([root, gate].flatMap(advice)).toEqual([])
  },
)

it('a delegate can keep a certificate that the revoked issuer dated ahead', () => {
  const { root, gate } = makeNetwork()
  const home = makeHome({ clock: root.clock })
  const net = letIn(root, home, { name: 'rogue' })
  net.takeDelegation(
    root.issuer.delegate(root.net, home.key.publicKey, { may: ['issue'], notAfter: NOW + 60 * DAY }).bytes,
  )
  const key = makeKey().publicKey
  root.clock.at += 240_000
  const chain = home.issuer.issue(net, { subject: key, name: 'kept', labels: {} })
  root.clock.at -= 240_000
  gate.issuer.revoke(gate.net, { key: home.key.publicKey, scope: 'member', keeps: [chain] })
  expect(gate.net.revocations.faultOf({ key, chain })).toBeUndefined()
})

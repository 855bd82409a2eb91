/** What the root keeps, and what it signs, when it ends a delegate that has prepared for that. */
import { describe, expect, it } from 'vitest'
import { EXEMPTED_MAX } from '../../../../../agent/engine/credentials/issuing/exemptions.ts'
import { endorse } from '../../../../../protocols/membership/certificate.ts'
import { ENDS_MAX } from '../../../../../protocols/membership/labels.ts'
import { issuePolicy } from '../../../../../protocols/membership/policy.ts'
import { issueRevocation } from '../../../../../protocols/membership/revocation.ts'
import type { RevocationFields } from '../../../../../protocols/membership/revocation-fields.ts'
import { REPEATS_MAX } from '../../../../../protocols/membership/revocation-room.ts'
import { LABELS_MAX } from '../../../../../protocols/membership/words.ts'
import { makeKey } from '../../../../protocols/membership/people.ts'
import { DAY, makeFounder, NOW } from '../homes.ts'

const ADMIN = { role: 'admin' }

function makeNetwork() {
  const { issuer, net, clock } = makeFounder()
  const join = (name: string, labels = {}) => {
    const subject = makeKey().publicKey
    issuer.issue(net, { subject, name, labels })
    return subject
  }
  const wish = { may: ['issue', 'revoke'] as const, notAfter: NOW + 30 * DAY }
  const delegate = (name: string) => {
    const signer = makeKey()
    const key = signer.publicKey
    issuer.issue(net, { subject: key, name, labels: {} })
    const delegation = issuer.delegate(net, key, wish)
    const sign = (fields: Omit<RevocationFields, 'v' | 'issuer' | 'network'>) =>
      issueRevocation({ network: net.network, ...fields }, signer, delegation)
    return { key, sign, say: (fields: Parameters<typeof sign>[0]) => net.takeRevocation(sign(fields).bytes) }
  }
  const gate = delegate('gate')
  const ends = {
    revoked: (keeps = [net.chain]) => issuer.revoke(net, { key: gate.key, scope: 'member', keeps }),
    narrowed: (keeps = [net.chain]) => issuer.delegate(net, gate.key, { ...wish, labels: { role: ['ci'] }, keeps }),
  }
  return { issuer, net, clock, wish, join, delegate, gate, ends }
}

describe.each(['revoked', 'narrowed'] as const)('a delegate that is %s', (how) => {
  it('leaves no label behind by signing two statements with one date', () => {
    const { net, join, gate, ends } = makeNetwork()
    const key = join('mallory')
    for (let nth = 0; net.revocations.labelsOf(key)?.labels?.role === undefined; nth++)
      gate.say({ key, scope: 'labels', labels: nth === 0 ? {} : ADMIN, reason: `r${nth}`, issued: NOW })
    ends[how]()
    expect(net.labelsOf({ key, name: undefined, labels: {} })).toEqual({})
  })

  it('has the listeners told once, however many labels the root must end', () => {
    const { net, join, gate, ends } = makeNetwork()
    for (const name of ['a', 'b', 'c']) gate.say({ key: join(name), scope: 'labels', labels: ADMIN, issued: NOW })
    const before = net.revocations.since(0).length
    const told: number[] = []
    net.onChange((what) => what === 'revocations' && told.push(net.revocations.since(before).length))
    ends[how]()
    expect(told).toEqual([4])
  })

  it('does not have the root sign a label whose certificate has expired', () => {
    const { issuer, net, clock, gate, ends } = makeNetwork()
    const key = makeKey().publicKey
    const expired = issuer.issue(net, { subject: key, name: 'web', labels: ADMIN, lifetimeMs: DAY })
    clock.at += 2 * DAY
    gate.say({ key, scope: 'labels', labels: { ...ADMIN, x: 'y' }, issued: clock.at })
    ends[how]([expired])
    expect(net.labelsOf({ key, name: undefined, labels: {} })).toEqual({})
  })

  it('leaves no label behind by naming more than a member can have, or the root can end one by one', () => {
    const { net, join, gate, ends } = makeNetwork()
    const key = join('web', { zone: 'a' })
    for (let nth = 0; nth <= ENDS_MAX; nth++)
      gate.say({ key, scope: 'labels', labels: { [`l${nth}`]: 'x' }, ends: {}, issued: NOW })
    expect(Object.keys(net.labelsOf({ key, name: undefined, labels: { zone: 'a' } }))).toHaveLength(LABELS_MAX)
    ends[how]()
    expect(net.labelsOf({ key, name: undefined, labels: { zone: 'a', l0: 'x' } })).toEqual({ zone: 'a' })
  })

  it('does not choose the date or the words of what the root signs', () => {
    const { net, join, gate, ends } = makeNetwork()
    const key = join('web', { zone: 'a' })
    gate.say({ key, scope: 'labels', labels: ADMIN, reason: 'mine', issued: NOW + 29 * DAY })
    ends[how]()
    const { labels, issued, reason } = net.revocations.labelsOf(key) ?? {}
    expect([labels, issued, reason]).toEqual([{}, NOW, undefined])
  })

  it('leaves no statement dated ahead, even a harmless one', () => {
    const { net, join, gate, ends } = makeNetwork()
    const key = join('web', ADMIN)
    gate.say({ key, scope: 'labels', labels: ADMIN, issued: NOW + 29 * DAY })
    ends[how]()
    expect(net.revocations.labelsOf(key)).toMatchObject({ labels: ADMIN, issued: NOW })
  })

  it('cannot replace an earlier revocation with a backdated one that other members lack', () => {
    const { net, join, gate, ends } = makeNetwork()
    const key = join('evil')
    const honest = gate.sign({ key, scope: 'member', issued: NOW + 10 })
    net.takeRevocation(honest.bytes)
    gate.say({ key, scope: 'member', issued: NOW })
    ends[how]()
    expect(net.revocations.isVoid(honest)).toBe(false)
  })

  it('never has the root revoke a member, so its revocations can be undone', () => {
    const { issuer, net, join, delegate, gate, ends } = makeNetwork()
    const [honest, thief] = [delegate('honest'), join('thief')]
    honest.say({ key: thief, scope: 'member', issued: NOW + 10 })
    const victims = [honest.key, net.self.key]
    for (const key of victims) for (const issued of [NOW, NOW + 1]) gate.say({ key, scope: 'member', issued })
    ends[how](Array.from({ length: EXEMPTED_MAX }, () => ({ ...net.chain })))
    const areOut = () => [thief, ...victims].map((key) => net.revocations.isRevoked(key))
    expect(areOut()).toEqual([true, true, false])
    issuer.revoke(net, { key: gate.key, scope: 'member', endsSigned: true })
    expect(areOut()).toEqual([true, false, false])
  })

  it('cannot crowd out its earlier revocation of a key that this node has forgotten', () => {
    const { net, gate, ends } = makeNetwork()
    const { publicKey: key } = makeKey()
    gate.say({ key, scope: 'member', issued: NOW })
    ends[how](Array.from({ length: EXEMPTED_MAX }, () => ({ ...net.chain })))
    expect(net.revocations.isRevoked(key)).toBe(true)
  })
})

describe('a label that a delegate stated', () => {
  it('is shown while an earlier certificate would make it count, but never in place of one that counts', () => {
    const { issuer, net, wish } = makeNetwork()
    const [signer, key] = [makeKey(), makeKey().publicKey]
    const limited = issuer.delegate(net, signer.publicKey, { ...wish, names: ['web'] })
    const state = (role: string, issued: number) => {
      const fields = { network: net.network, key, scope: 'labels', labels: { role }, ends: {}, issued } as const
      net.takeRevocation(issueRevocation(fields, signer, limited).bytes)
    }
    const shown = (labels = {}) => issuer.formerLabels.withRestated(net, key, { name: 'web', labels })
    const chain = issuer.issue(net, { subject: key, name: 'web', labels: ADMIN })
    issuer.formerLabels.note(net.id, [{ key, name: 'web', chain }])
    state('admin', NOW)
    expect(shown()).toEqual(ADMIN)
    state('ci', NOW + 1)
    expect(shown({ role: 'ci' })).toEqual({ role: 'ci' })
  })

  it.each([
    ['stays if a narrower delegation could state it for as long', { labels: { role: ['admin'] } }, ADMIN],
    ['ends when the delegation is limited to some names', { names: ['web'] }, {}],
    ['ends with the right to issue', { may: ['revoke'] }, {}],
    ['ends with the right to revoke', { may: ['issue'] }, {}],
    ['ends when the delegation is shortened', { notAfter: NOW + DAY }, {}],
  ] as const)('%s', (_, narrower, left) => {
    const { issuer, net, wish, join, gate } = makeNetwork()
    const key = join('friend', { zone: 'a' })
    gate.say({ key, scope: 'labels', labels: ADMIN, issued: NOW })
    issuer.delegate(net, gate.key, { ...wish, ...narrower })
    expect(net.labelsOf({ key, name: undefined, labels: { zone: 'a' } })).toEqual(left)
  })

  it('ends if a longer delegation could be attached to the statement', () => {
    const { issuer, net, wish, join, gate } = makeNetwork()
    const key = join('friend')
    issuer.delegate(net, gate.key, { ...wish, notAfter: NOW + 365 * DAY })
    gate.say({ key, scope: 'labels', labels: ADMIN, issued: NOW })
    issuer.delegate(net, gate.key, wish)
    expect(net.labelsOf({ key, name: undefined, labels: {} })).toEqual({})
  })
})

it('a statement that is dated far ahead does not keep a narrowed delegate from signing', () => {
  const { net, join, gate, ends } = makeNetwork()
  gate.say({ key: join('web'), scope: 'labels', labels: {}, ends: { role: null }, issued: NOW + 20 * DAY })
  ends.narrowed()
  expect(net.revocations.narrowedAt(gate.key)).toBe(NOW)
})

it('a delegate can revoke one key only so often', () => {
  const { gate } = makeNetwork()
  const key = makeKey().publicKey
  for (let nth = 0; nth < REPEATS_MAX; nth++) gate.say({ key, scope: 'certificates', issued: NOW + nth })
  expect(() => gate.say({ key, scope: 'certificates', issued: NOW + REPEATS_MAX })).toThrow('of one key')
  expect(gate.say({ key, scope: 'member', issued: NOW })).toBe(true)
})

it.each(['before', 'after'])(
  'a delegate cannot push out another’s policy with many of its own, %s it is revoked',
  (when) => {
    const { issuer, net } = makeNetwork()
    const signerOf = (signer = makeKey()) => {
      const delegation = issuer.delegate(net, signer.publicKey, { may: ['policy'], notAfter: NOW + DAY })
      return (issued: number) =>
        issuePolicy({ network: net.network, version: 2, grants: [], issued }, signer, delegation)
    }
    const [honest, thief] = [signerOf()(NOW + 1), makeKey()]
    const many = Array.from({ length: 20 }, (_, nth) => signerOf(thief)(NOW + 100 + nth))
    const revoke = () => issuer.revoke(net, { key: thief.publicKey, scope: 'member' })
    if (when === 'after') revoke()
    for (const { bytes } of [honest, ...many]) net.takePolicy(bytes)
    if (when === 'before') revoke()
    expect(net.policy?.statement.issued).toBe(NOW + 1)
  },
)

it.each([0, 2_000])('keeps a policy’s longest-lived copy when others, ending after %i ms, came first', (lastsMs) => {
  const { issuer, net, clock } = makeFounder()
  const signer = makeKey()
  const delegate = (ms: number) => issuer.delegate(net, signer.publicKey, { may: ['policy'], notAfter: NOW + DAY + ms })
  const short = Array.from({ length: 16 }, (_, nth) => delegate(lastsMs + nth))
  const fields = { network: net.network, version: 2, grants: [], issued: NOW + 100 }
  const policy = issuePolicy(fields, signer, delegate(DAY))
  clock.at = NOW + DAY + 1_000
  for (const one of short) net.takePolicy(endorse(policy.statement, one).bytes)
  net.takePolicy(policy.bytes)
  clock.at += 10_000
  expect(net.policy?.statement.issued).toBe(NOW + 100)
})

it('stores a limited number of delegates’ policies, with the one in force and the newest of each issuer', () => {
  const { issuer, net } = makeNetwork()
  const take = (signer: ReturnType<typeof makeKey>, issued: number) => {
    const delegation = issuer.delegate(net, signer.publicKey, { may: ['policy'], notAfter: NOW + DAY })
    net.takePolicy(issuePolicy({ network: net.network, version: 2, grants: [], issued }, signer, delegation).bytes)
  }
  take(makeKey(), NOW + 1)
  for (const [at, signer] of Array.from({ length: 30 }, makeKey).entries())
    for (let nth = 0; nth < 10; nth++) take(signer, NOW + 100 + 10 * at + nth)
  const issued = net.succession().flatMap(({ statement, delegation }) => (delegation ? statement.issued - NOW : []))
  expect([issued.length, issued[0], issued.at(-1)]).toEqual([256, 399, 1])
})

it.each([1, 3_600_000])(
  'narrowing ends a policy or revocation dated %d ms ahead, also with the new delegation attached',
  (aheadMs) => {
    const { issuer, net, clock } = makeNetwork()
    const signer = makeKey()
    const wide = issuer.delegate(net, signer.publicKey, { may: ['issue', 'revoke', 'policy'], notAfter: NOW + DAY })
    const signed = (issued: number, delegation = wide) =>
      issuePolicy({ network: net.network, version: 2, grants: [], issued }, signer, delegation)
    const old = signed(NOW + aheadMs)
    net.takePolicy(old.bytes)
    const coup = issueRevocation(
      { network: net.network, key: net.self.key, scope: 'member', issued: NOW + aheadMs },
      signer,
      wide,
    )
    net.takeRevocation(coup.bytes)
    clock.at += 1_000
    const narrow = issuer.delegate(net, signer.publicKey, {
      may: ['revoke', 'policy'],
      notAfter: NOW + DAY,
      endsPolicy: true,
    })
    expect(net.takePolicy(endorse(old.statement, narrow).bytes)).toBe(false)
    net.takeRevocation(endorse(coup.statement, narrow).bytes)
    expect(net.fault()).toBeUndefined()
    expect(net.takePolicy(signed(net.revocations.narrowedAt(signer.publicKey), narrow).bytes)).toBe(true)
  },
)

it.each(['before', 'after'])(
  'a replaced policy that arrives %s its successor does not outlast it with a longer delegation attached',
  (when) => {
    const { issuer, net, clock } = makeNetwork()
    const signer = makeKey()
    const short = issuer.delegate(net, signer.publicKey, { may: ['policy'], notAfter: NOW + DAY })
    const long = issuer.delegate(net, signer.publicKey, { may: ['policy'], notAfter: NOW + 9 * DAY })
    const replaced = issuePolicy({ network: net.network, version: 2, grants: [], issued: NOW + 1 }, signer, long)
    const successor = issuePolicy({ network: net.network, version: 3, grants: [], issued: NOW + 2 }, signer, short)
    for (const { bytes } of when === 'before' ? [replaced, successor] : [successor, replaced]) net.takePolicy(bytes)
    clock.at += 2 * DAY
    expect(net.policy?.statement.version).toBe(3)
  },
)

it('a new token also ends a label that a delegate hides at that moment', () => {
  const { issuer, net, clock, join, gate } = makeNetwork()
  const key = join('web')
  issuer.relabel(net, { key, name: 'web' }, ADMIN)
  clock.at += 1_000
  gate.say({ key, scope: 'labels', labels: {}, ends: { role: null }, issued: clock.at })
  issuer.relabel(net, { key, name: 'web' }, { zone: 'a' })
  issuer.issue(net, { subject: key, name: 'web', labels: {} })
  issuer.revoke(net, { key: gate.key, scope: 'member', endsSigned: true })
  expect(net.labelsOf({ key, name: 'web', labels: ADMIN })).toEqual({})
})

/** What a node signs for a network: within what it may, under names that are one key's, never older than what it replaces. */
import { randomBytes } from 'node:crypto'
import * as fc from 'fast-check'
import { describe, expect, it, vi } from 'vitest'
import { EXEMPTED_MAX, PRESUMED_MEMBERS } from '../../../../../agent/engine/credentials/issuing/exemptions.ts'
import type { Roll } from '../../../../../agent/engine/credentials/issuing/issuing.ts'
import type { Membership } from '../../../../../agent/engine/credentials/membership.ts'
import {
  memberNameFor,
  toMemberName,
  withoutSuffix,
} from '../../../../../agent/engine/credentials/names/member-names.ts'
import { hexOf } from '../../../../../protocols/hex.ts'
import { type Chain, issueCertificate } from '../../../../../protocols/membership/certificate.ts'
import { kindOf } from '../../../../../protocols/membership/exchange.ts'
import { isNamedByRoot, invitedAs as originIn } from '../../../../../protocols/membership/name-origin.ts'
import { DEFAULT_GRANTS, issuePolicy } from '../../../../../protocols/membership/policy.ts'
import { issueRevocation } from '../../../../../protocols/membership/revocation.ts'
import { NAME_PATTERN } from '../../../../../protocols/membership/words.ts'
import { makeKey, TestNetwork } from '../../../../protocols/membership/people.ts'
import { DAY, type Home, letIn, makeFounder, makeHome, NOW } from '../homes.ts'

const notAllowed = expect.objectContaining({ code: 'not-allowed' })
const nobody = () => false

function chainOf(given: Chain | { fault: string; why: string } | undefined): Chain['statement'] {
  if (given === undefined || 'fault' in given) throw new Error(given?.why ?? 'nothing was given')
  return given.statement
}

type Wish = Omit<Parameters<Home['issuer']['delegate']>[2], 'notAfter'>

/** A member that the founder lets sign, and its founder. */
function makeDelegate(wish: Wish) {
  const founder = makeFounder()
  const guest = makeHome({ clock: founder.clock })
  const net = letIn(founder, guest, { name: 'delegate' })
  const delegation = founder.issuer.delegate(founder.net, guest.key.publicKey, { ...wish, notAfter: NOW + 30 * DAY })
  net.takeDelegation(delegation.bytes)
  return { founder, ...guest, net, delegation }
}

describe('names', () => {
  it.each([
    ['web1', 'web1'],
    ['Web1.example.com', 'web1'],
    ['my_box 2', 'my-box-2'],
    ['-a-', 'a'],
    ['…', undefined],
    ['', undefined],
    ['x'.repeat(80), 'x'.repeat(63)],
    [`${'x'.repeat(62)}--y`, 'x'.repeat(62)],
  ])('makes of host name "%s" the label %s', (text, label) => {
    expect(toMemberName(text)).toBe(label)
  })

  it('fills a pattern with the hash of the key, and puts the hash behind a name that is taken', () => {
    const key = new Uint8Array(32)
    const taken = new Set<string>()
    const next = (pattern?: string, wished?: string) => {
      const name = memberNameFor({ key, pattern, wished, isTaken: (one) => taken.has(one) })
      taken.add(name)
      return name
    }
    expect(next('ci-*', 'web')).toBe('ci-mzuhv')
    expect(next('ci-*')).toBe('ci-mzuhvlpymk')
    expect(next(undefined, 'Web.local')).toBe('web')
    expect(next(undefined, 'web')).toBe('web-mzuhv')
    expect(next('db1', 'web')).toBe('db1')
    expect(next('db1', 'web')).toBe('db1-mzuhv')
    expect(next()).toBe('node-mzuhv')
    expect(next(undefined, '???')).toBe('node-mzuhvlpymk')
  })

  it('gives a name that resembles a peer id only by invitation', () => {
    const [key, name] = [new Uint8Array(32), '12d3-koowrdqicnjbqs']
    expect(memberNameFor({ key, wished: name, isTaken: nobody })).toBe('node-mzuhv')
    expect(memberNameFor({ key, wished: name, pattern: name, isTaken: nobody })).toBe(name)
    expect(memberNameFor({ key, pattern: '12d3-koow*', isTaken: nobody })).toBe('12d3-koowmzuhv')
  })

  it('adds no suffix that makes a name resemble a peer id', () => {
    // Its hash starts with oow.
    const key = Buffer.alloc(32)
    key.writeUInt32BE(52_618)
    expect(memberNameFor({ key, wished: 'nas', isTaken: (name) => name === 'nas' })).toMatch(/^nas-oow/)
    expect(memberNameFor({ key, wished: '12d3k', isTaken: (name) => name === '12d3k' })).not.toMatch(/^12d3k-oow/)
  })

  it('gives what the issuer may give', () => {
    const key = new Uint8Array(32)
    const allowed = ['ci-*']
    expect(memberNameFor({ key, wished: 'web', allowed, isTaken: nobody })).toBe('ci-mzuhv')
    expect(memberNameFor({ key, wished: 'ci-a', allowed, isTaken: nobody })).toBe('ci-a')
    expect(() => memberNameFor({ key, pattern: 'web', allowed, isTaken: nobody })).toThrow(notAllowed)
  })

  it('are labels, whatever anybody wishes', async () => {
    const pattern = fc.option(
      fc.tuple(
        fc.stringMatching(/^[a-z0-9-]{0,40}$/),
        fc.constantFrom('', '*'),
        fc.stringMatching(/^[a-z0-9-]{0,22}$/),
      ),
    )
    await fc.assert(
      fc.property(
        fc.uint8Array({ minLength: 32, maxLength: 32 }),
        fc.string({ unit: 'binary' }),
        pattern,
        (key, wished, parts) => {
          const wish = { key, wished, ...(parts && { pattern: parts.join('') }) }
          for (const isTaken of [nobody, (name: string) => !/-[a-z2-7]{10}/.test(name)]) {
            try {
              expect(memberNameFor({ ...wish, isTaken })).toMatch(NAME_PATTERN)
            } catch (error) {
              // There is nothing to give only where the invitation's own words allow nothing.
              expect(error).toMatchObject({ code: 'not-allowed' })
              expect(parts).not.toBeNull()
            }
          }
        },
      ),
    )
  })

  it("are one key's in a network: not the issuer's own, not one that was given and holds, not one that a member says", () => {
    const other = makeKey().publicKey
    const roll: Roll = { holdersOf: (name) => (name === 'said' ? [other] : []), memberOf: () => undefined }
    const { net, issuer } = makeFounder({ roll })
    const [first, second] = [makeKey().publicKey, makeKey().publicKey]
    issuer.issue(net, { subject: first, name: 'web', labels: {}, lifetimeMs: DAY })
    expect(issuer.nameFor(net, first, 'web')).toBe('web')
    for (const name of ['web', 'said', 'founder'])
      expect(issuer.nameFor(net, second, name)).toMatch(new RegExp(`^${name}-[a-z2-7]{5}$`))
    expect(issuer.nameFor(net, other, 'said')).toBe('said')
    expect(issuer.nameFor(net, second, undefined, 'web')).toMatch(/^web-/)
  })

  it('are not free for either of two members that announce them', () => {
    const keys = [makeKey().publicKey, makeKey().publicKey]
    const { net, issuer } = makeFounder({
      roll: { holdersOf: (name) => (name === 'db' ? keys : []), memberOf: () => undefined },
    })
    for (const key of keys) expect(() => issuer.naming.checkFree(net, key, 'db')).toThrow('is taken')
  })

  it('of somebody who is gone are given only on purpose, also by an issuer that was told of him', () => {
    const { net, issuer, clock, restart } = makeFounder()
    const [first, second] = [makeKey().publicKey, makeKey().publicKey]
    issuer.issue(net, { subject: first, name: 'web', labels: {}, lifetimeMs: DAY })
    issuer.names.note(net.id, [{ key: first, name: 'said' }])
    clock.at += 2 * DAY
    issuer.revoke(net, { key: first, scope: 'member' })
    const again = restart()
    const there = again.networks.find('lab')
    for (const name of ['web', 'said']) {
      expect(again.issuer.nameFor(there, second, name)).toMatch(new RegExp(`^${name}-[a-z2-7]{5}$`))
      expect(again.issuer.nameFor(there, second, undefined, name)).toBe(name)
    }
  })

  it('that the policy selects by are given only on purpose, whatever comes close to them', () => {
    const said = makeKey().publicKey
    const chain = new TestNetwork().certify(said, { name: 'boss' })
    const memberOf = (key: Uint8Array) => (key === said ? { chain } : undefined)
    const { net, issuer } = makeFounder({ roll: { holdersOf: () => [], memberOf } })
    const key = makeKey().publicKey
    const grant = (from: string, to = '*') => ({ from, to, allow: ['service:connect payroll'] })
    issuer.setPolicy(net, [grant('name:boss'), grant('name:db*'), grant('*', 'name:vault'), grant('name:*')])
    expect(issuer.nameFor(net, key, 'boss')).toMatch(/^boss-[a-z2-7]{5}$/)
    expect(issuer.nameFor(net, key, 'vault')).toMatch(/^vault-/)
    for (const name of ['payroll', 'everyone', 'wpad', 'metadata', 'localhost', 'open', 'undernet-dashboard', 'lab'])
      expect(issuer.nameFor(net, key, name)).toMatch(new RegExp(`^${name}-`))
    expect(issuer.nameFor(net, key, 'web', 'payroll')).toBe('payroll')
    expect(issuer.nameFor(net, key, 'db1')).toMatch(/^node-/)
    expect(issuer.nameFor(net, key, 'web')).toBe('web')
    expect(issuer.nameFor(net, key, 'web', 'boss')).toBe('boss')
    expect(issuer.nameFor(net, key, 'web', 'db*')).toMatch(/^db/)
    // Whoever is called so keeps it, as when it renews: `policy set` has shown who that is.
    expect(issuer.nameFor(net, said, 'boss')).toBe('boss')
    issuer.setPolicy(net, [grant('name:node-*')])
    expect(issuer.nameFor(net, key)).toMatch(/^[a-z2-7]{5}$/)
  })

  it('that a policy selects stay reserved while it can come back', () => {
    const { founder, net, issuer } = makeDelegate({ may: ['issue', 'policy'] })
    const grants = (from: string) => [{ from, to: '*', allow: ['api:admin'] }]
    const key = makeKey().publicKey
    net.takePolicy(founder.issuer.setPolicy(founder.net, grants('name:admin-*')).bytes)
    founder.net.takePolicy(issuer.setPolicy(net, []).bytes)
    expect(founder.net.policy?.statement.grants).toEqual([])
    for (const node of [founder, { issuer, net }])
      expect(node.issuer.nameFor(node.net, key, 'admin-x')).toMatch(/^node-/)
    founder.issuer.history.push(founder.net.id, grants('name:undone'), grants('name:redone'))
    for (const name of ['undone', 'redone']) expect(founder.issuer.nameFor(founder.net, key, name)).not.toBe(name)
    founder.net.takePolicy(issuer.setPolicy(net, grants('name:web')).bytes)
    founder.issuer.revoke(founder.net, { key: net.self.key, scope: 'member' })
    expect(founder.issuer.nameFor(founder.net, key, 'web')).toBe('web')
  })

  it('can still be given after a policy that selected them all was replaced', () => {
    const { issuer, net } = makeFounder()
    const hostile = Array.from('abcdefghijklmnopqrstuvwxyz0123456789').map((first) => ({
      from: `name:${first}*`,
      to: '*',
      allow: ['api:admin'],
    }))
    issuer.history.push(net.id, hostile, [])
    expect(issuer.nameFor(net, makeKey().publicKey, 'admin')).toMatch(/^node-/)
  })

  it.each(['replaced', 'revoked'])('can still be given when the delegate that selected them all is %s', (how) => {
    const { founder, net, issuer } = makeDelegate({ may: ['policy'] })
    const hostile = Array.from('abcdefghijklmnopqrstuvwxyz0123456789').map((first) => ({
      from: `name:${first}*`,
      to: '*',
      allow: ['api:admin'],
    }))
    const key = makeKey().publicKey
    net.takePolicy(founder.issuer.setPolicy(founder.net, []).bytes)
    founder.net.takePolicy(issuer.setPolicy(net, hostile).bytes)
    expect(() => founder.issuer.nameFor(founder.net, key, 'admin')).toThrow(notAllowed)
    if (how === 'replaced') founder.issuer.setPolicy(founder.net, [])
    else {
      const other = makeKey()
      const delegation = founder.issuer.delegate(founder.net, other.publicKey, { may: ['revoke'], notAfter: NOW + DAY })
      const fields = { network: net.network, key: net.self.key, scope: 'member', issued: NOW } as const
      founder.net.takeRevocation(issueRevocation(fields, other, delegation).bytes)
    }
    expect(founder.issuer.nameFor(founder.net, key, 'admin')).toMatch(/^node-/)
  })

  it('that this node took from a key are never copied back from a certificate of a delegate', () => {
    const { founder, ...gate } = makeDelegate({ may: ['issue'] })
    const { net, issuer, clock } = founder
    const key = makeKey().publicKey
    const old = issuer.issue(net, { subject: key, name: 'db', labels: {}, lifetimeMs: 4 * DAY })
    issuer.owed(net, issuer.rename(net, { key, chain: old }, 'retired'))
    clock.at += DAY
    const chain = gate.issuer.renew(gate.net, key, old) as Chain
    expect(chainOf(chain).name).toBe('db')
    // Also once the certificates from before the rename have expired.
    for (const days of [0, 3, 3]) {
      clock.at += days * DAY
      expect(chainOf(issuer.renew(net, key, chain)).name).toBe('retired')
      expect(issuer.relabel(net, { key, name: 'db', chain }, { zone: 'a' }).statement.name).toBe('retired')
    }
    clock.at += 10 * DAY
    expect(issuer.renew(net, key, chain)).toMatchObject({ fault: 'name-taken' })
    expect(() => issuer.relabel(net, { key, name: 'db', chain }, { zone: 'a' })).toThrow('agent member rename')
    expect(issuer.rename(net, { key, chain }, 'db').statement.name).toBe('db')
    expect(chainOf(issuer.renew(net, key, chain)).name).toBe('db')
    issuer.rename(net, { key, chain }, 'retired')
    clock.at += 10 * DAY
    expect(issuer.nameFor(net, key, 'db')).toMatch(/^db-/)
    issuer.issue(net, { subject: makeKey().publicKey, name: 'retired', labels: {} })
    expect(issuer.renew(net, key, chain)).toMatchObject({ fault: 'name-taken' })
  })

  it('show what they would have been without the suffix of their key', () => {
    const key = makeKey().publicKey
    const name = memberNameFor({ key, pattern: 'my-laptop', isTaken: (one) => one === 'my-laptop' })
    expect(withoutSuffix(name, key)).toBe('my-laptop')
    expect(withoutSuffix('my-laptop', key)).toBeUndefined()
  })

  it('that the policy selects cannot be had by trying keys until the hash spells one', () => {
    const { net, issuer } = makeFounder()
    const key = makeKey().publicKey
    for (const invited of ['ci-*', 'founder']) {
      const spelt = issuer.nameFor(net, key, undefined, invited)
      issuer.setPolicy(net, [{ from: `name:${spelt}*`, to: '*', allow: ['service:connect payroll'] }])
      expect(issuer.nameFor(net, key, undefined, invited)).not.toContain(spelt)
    }
  })

  it('that fit the pattern of an invitation are kept, unless they would gain more than the pattern does', () => {
    const { net, issuer } = makeFounder()
    issuer.setPolicy(
      net,
      ['name:ci-*', 'name:ci-prod*'].map((from) => ({ from, to: '*', allow: ['content:sign'] })),
    )
    issuer.issue(net, { subject: makeKey().publicKey, name: 'ci-1', labels: {} })
    const key = makeKey().publicKey
    expect(issuer.nameFor(net, key, 'ci-2', 'ci-*')).toBe('ci-2')
    for (const name of ['ci-1', 'ci-production', 'web'])
      expect(issuer.nameFor(net, key, name, 'ci-*')).toMatch(/^ci-[a-z2-7]{5}$/)
  })

  it('are not left to a delegate whose own are all selected by the policy: he has to say one', () => {
    const { founder, net, issuer } = makeDelegate({ may: ['issue'], names: ['ci-*'] })
    const allow = ['content:sign']
    net.takePolicy(founder.issuer.setPolicy(founder.net, [{ from: 'name:ci-*', to: '*', allow }]).bytes)
    const key = makeKey().publicKey
    expect(() => issuer.nameFor(net, key, 'ci-evil')).toThrow(notAllowed)
    expect(issuer.nameFor(net, key, undefined, 'ci-*')).toMatch(/^ci-/)
  })
})

describe('a certificate', () => {
  it.each([{}, { role: 'guest' }])(
    'from the root key keeps its name and labels beside a second one with %j',
    (labels) => {
      const { founder, ...gate } = makeDelegate({ may: ['issue'] })
      const { net, issuer, clock } = founder
      const subject = makeKey().publicKey
      issuer.issue(net, { subject, name: 'db', labels: { role: 'admin' } })
      gate.clock.at = ++clock.at
      const second = gate.issuer.issue(gate.net, { subject, name: 'ci-1', labels })
      expect(chainOf(issuer.renew(net, subject, second))).toMatchObject({ name: 'db', labels: { role: 'admin' } })
      expect(issuer.certified(net, subject)).toMatchObject({ name: 'db', labels: { role: 'admin' } })
    },
  )

  it('that ended with a delegate is not issued again for a spent token', () => {
    const { founder, ...gate } = makeDelegate({ may: ['issue'] })
    const { net, issuer } = founder
    const key = makeKey().publicKey
    issuer.rename(net, { key, chain: gate.issuer.issue(gate.net, { subject: key, name: 'db', labels: {} }) }, 'old')
    issuer.revoke(net, { key: gate.net.self.key, scope: 'member' })
    expect(() => issuer.reissue(net, key, () => ({ name: 'db', labels: {} }))).toThrow(notAllowed)
  })

  it('from the root key loses its labels to a new invitation, even if a later one ended with a delegate', () => {
    const { founder, ...gate } = makeDelegate({ may: ['issue'] })
    const { net, issuer, clock } = founder
    const subject = makeKey().publicKey
    const first = issuer.issue(net, { subject, name: 'm', labels: { role: 'admin' } })
    gate.clock.at = ++clock.at
    const labelled = gate.issuer.issue(gate.net, { subject, name: 'm', labels: { role: 'admin', zone: 'a' } })
    expect(chainOf(issuer.renew(net, subject, labelled)).renews).toHaveLength(1)
    issuer.revoke(net, { key: gate.net.self.key, scope: 'member' })
    issuer.issue(net, { subject, name: 'm', labels: { role: 'guest' } })
    expect(net.labelsOf({ key: subject, name: undefined, labels: first.statement.labels })).toEqual({ role: 'guest' })
  })

  it('that a delegate keeps changing makes the root key sign no statements when it renews it', () => {
    const { founder, ...gate } = makeDelegate({ may: ['issue', 'revoke'] })
    const subject = makeKey().publicKey
    for (const value of ['a', 'b', 'c']) {
      gate.clock.at = founder.clock.at += 1_000
      const chain = gate.issuer.issue(gate.net, { subject, name: 'm', labels: { value } })
      expect(chainOf(founder.issuer.renew(founder.net, subject, chain)).labels).toEqual({ value })
    }
    expect(founder.net.revocations.list()).toEqual([])
  })

  it('is refused to a key that was revoked, by a node that may not, and with labels that are none', () => {
    const founder = makeFounder()
    const guest = makeHome()
    const net = letIn(founder, guest)
    const subject = makeKey().publicKey
    expect(() => guest.issuer.issue(net, { subject, name: 'a', labels: {} })).toThrow(/not allowed to invite or label/)
    const labels = Object.fromEntries(
      Array.from({ length: 16 }, (_, nth) => [`${'k'.repeat(30)}${nth}`, 'v'.repeat(63)]),
    )
    for (const bad of [
      { name: 'A', labels: {} },
      { name: 'a', labels: { '': 'x' } },
      { name: 'a', labels },
    ])
      expect(() => founder.issuer.issue(founder.net, { subject, ...bad })).toThrow(
        expect.objectContaining({ code: 'usage' }),
      )
    founder.issuer.revoke(founder.net, { key: subject, scope: 'member' })
    expect(() => founder.issuer.issue(founder.net, { subject, name: 'a', labels: {} })).toThrow(notAllowed)
  })

  it('is renewed under the same name, later, as long as its member is one', () => {
    const { net, issuer, clock } = makeFounder()
    const subject = makeKey().publicKey
    const first = issuer.issue(net, { subject, name: 'web', labels: { zone: 'a' } })
    expect(first.statement.notAfter).toBe(NOW + 90 * DAY)
    clock.at += 45 * DAY
    const second = chainOf(issuer.renew(net, subject, first))
    expect(second).toMatchObject({
      name: 'web',
      labels: { zone: 'a' },
      issued: NOW + 45 * DAY,
      notAfter: NOW + 135 * DAY,
    })
    clock.at += 1_000
    expect(hexOf(chainOf(issuer.renew(net, subject, first)).id)).toBe(hexOf(second.id))
    expect(issuer.renew(net, makeKey().publicKey, first)).toMatchObject({ fault: 'not-yours' })
    expect(issuer.renew(net, makeKey().publicKey)).toMatchObject({ fault: 'foreign' })
    clock.at = NOW + 136 * DAY
    expect(issuer.renew(net, subject)).toMatchObject({ fault: 'expired' })
    clock.at = NOW + 50 * DAY
    issuer.revoke(net, { key: subject, scope: 'member' })
    expect(issuer.renew(net, subject)).toMatchObject({ fault: 'revoked' })
  })

  it('of the node itself is renewed also when it has ended, if the node may', () => {
    const { net, issuer, clock } = makeFounder()
    clock.at += 100 * DAY
    expect(net.fault()).toMatchObject({ fault: 'expired' })
    const own = issuer.renew(net, net.self.key)
    expect(net.takeChain(own as Chain)).toBe(true)
    expect(net.fault()).toBeUndefined()
  })

  it('of a short life stays short', () => {
    const { net, issuer, clock } = makeFounder()
    const subject = makeKey().publicKey
    const first = issuer.issue(net, { subject, name: 'a', labels: {}, lifetimeMs: DAY })
    clock.at += DAY / 2
    expect(chainOf(issuer.renew(net, subject, first)).notAfter).toBe(clock.at + DAY)
  })

  it('is always issued after the one that it replaces', () => {
    const { net, issuer, clock } = makeFounder()
    const subject = makeKey().publicKey
    const first = issuer.issue(net, { subject, name: 'a', labels: {} }).statement.issued
    expect(issuer.relabel(net, { key: subject, name: 'a' }, { zone: 'b' }).statement.issued).toBe(first + 1)
    clock.at -= 300_000
    expect(issuer.relabel(net, { key: subject, name: 'a' }, { zone: 'c' }).statement.issued).toBe(first + 2)
    clock.at -= 10 * DAY
    expect(issuer.relabel(net, { key: subject, name: 'a' }, { zone: 'd' }).statement.issued).toBe(clock.at)
  })
})

describe('labels', () => {
  it('given to a member that is away are given when it comes back, whatever it renewed elsewhere', () => {
    const { net, issuer, clock, restart } = makeFounder()
    const subject = makeKey().publicKey
    const first = issuer.issue(net, { subject, name: 'web', labels: { zone: 'a' } })
    expect(issuer.owed(net, first)).toBeUndefined()
    const second = issuer.relabel(net, { key: subject, name: 'web' }, { zone: 'b' })
    expect(hexOf(chainOf(issuer.owed(net, first)).id)).toBe(hexOf(second.statement.id))
    const again = restart()
    const there = again.networks.find('lab')
    clock.at += 40 * DAY
    expect(chainOf(again.issuer.renew(there, subject, first)).labels).toEqual({ zone: 'b' })
    const third = again.issuer.owed(there, first)
    expect(chainOf(third).labels).toEqual({ zone: 'b' })
    // It comes with that: nothing is owed any more, and an older one brings nothing back.
    expect(again.issuer.owed(there, third as Chain)).toBeUndefined()
    expect(again.issuer.owed(there, first)).toBeUndefined()
    clock.at += DAY
    expect(chainOf(again.issuer.renew(there, subject, first)).labels).toEqual({ zone: 'b' })
  })

  it('of a member that a delegate let in end with the delegate, whatever is added here, or shown again', () => {
    const [gate, subject] = [makeKey(), makeKey().publicKey]
    let shown: Chain | undefined
    const memberOf = (key: Uint8Array) => (key === subject && shown ? { ...shown.statement, chain: shown } : undefined)
    const { net, issuer, clock } = makeFounder({ roll: { holdersOf: () => [], memberOf } })
    const delegation = issuer.delegate(net, gate.publicKey, { may: ['issue'], notAfter: NOW + 30 * DAY })
    const times = { issued: clock.now(), notBefore: clock.now(), notAfter: clock.now() + DAY }
    const fields = { network: net.network, subject, name: 'db1', labels: { role: 'admin' }, ...times }
    shown = issueCertificate(fields, gate, delegation)
    const labelled = issuer.relabel(net, { key: subject, name: 'db1' }, { role: 'admin', room: 'cellar' })
    const again = issuer.issue(net, { subject, name: 'db1', labels: { role: 'admin' } })
    const own = issuer.issue(net, { subject: makeKey().publicKey, name: 'web', labels: {} })
    issuer.revoke(net, { key: gate.publicKey, scope: 'member' })
    const faults = [labelled, again, own].map((chain) => net.revocations.faultOf({ key: subject, chain }))
    expect(faults).toEqual(['issuer-revoked', 'issuer-revoked', undefined])
  })

  it('that another issuer gave since are kept', () => {
    let said: ReturnType<Roll['memberOf']>
    const { net, issuer, clock } = makeFounder({ roll: { holdersOf: () => [], memberOf: () => said } })
    const subject = makeKey().publicKey
    const first = issuer.issue(net, { subject, name: 'web', labels: { zone: 'a' } })
    said = {
      chain: new TestNetwork(NOW + DAY).certify(subject, {
        name: 'web',
        labels: { zone: 'c' },
        notAfter: NOW + 9 * DAY,
      }),
    }
    clock.at += 2 * DAY
    expect(chainOf(issuer.renew(net, subject, first)).labels).toEqual({ zone: 'c' })
  })
})

describe('a delegate', () => {
  it('gives what it may and no more, and not for longer', () => {
    const { net, issuer, clock } = makeDelegate({
      may: ['issue'],
      names: ['ci-*'],
      labels: { role: ['ci'], zone: ['*'] },
      lifetimeMsMax: DAY,
    })
    const subject = makeKey().publicKey
    const give = (name: string, labels: Record<string, string>) => issuer.issue(net, { subject, name, labels })
    expect(give('ci-1', { role: 'ci', zone: 'b' }).statement.notAfter).toBe(NOW + DAY)
    expect(() => give('web', {})).toThrow(notAllowed)
    expect(() => give('ci-1', { role: 'admin' })).toThrow(notAllowed)
    expect(() => give('ci-1', { other: 'x' })).toThrow(notAllowed)
    expect(issuer.nameFor(net, subject, 'web')).toMatch(/^ci-/)
    for (const may of ['revoke', 'policy'] as const) expect(net.can(may)).toBeUndefined()
    expect(() => issuer.setPolicy(net, [])).toThrow(notAllowed)
    expect(() => issuer.revoke(net, { key: subject, scope: 'member' })).toThrow(notAllowed)
    expect(() => issuer.delegate(net, subject, { may: ['issue'], notAfter: NOW + DAY })).toThrow(/only the root key/)
    clock.at += 29.5 * DAY
    expect(chainOf(issuer.issue(net, { subject, name: 'ci-1', labels: {} })).notAfter).toBe(NOW + 30 * DAY)
    clock.at += DAY
    expect(net.can('issue')).toBeUndefined()
  })

  it('can sign at once, also when its clock is behind, and after a restart', () => {
    const { net, issuer, clock, restart } = makeDelegate({ may: ['issue'] })
    clock.at -= 9 * 60_000
    issuer.issue(net, { subject: makeKey().publicKey, name: 'a', labels: {} })
    expect(restart().networks.find('lab').can('issue')?.delegation).toBeDefined()
  })

  it('is none when its key was revoked, as an issuer or as a member', () => {
    for (const scope of ['issuer', 'member'] as const) {
      const { net, founder, key } = makeDelegate({ may: ['issue', 'revoke', 'policy'] })
      const { bytes } = founder.issuer.revoke(founder.net, { key: key.publicKey, scope })
      net.takeRevocation(bytes)
      expect(net.ways('issue')).toEqual([])
      const wish = { may: ['issue'] as const, notAfter: NOW + DAY }
      expect(() => founder.issuer.delegate(founder.net, key.publicKey, wish)).toThrow(notAllowed)
    }
  })

  it('gives no more than it may after a narrower delegation, by none of those that it has; what is to stay does', () => {
    const { founder, net, issuer, key } = makeDelegate({ may: ['issue', 'policy'] })
    const { net: home } = founder
    const give = (name: string) => issuer.issue(net, { subject: makeKey().publicKey, name, labels: {} })
    const [kept, unknown] = [give('web'), give('boss')]
    // Of two of the same version either may count.
    net.takePolicy(home.policy?.bytes ?? new Uint8Array())
    home.takePolicy(issuer.setPolicy(net, []).bytes)
    const wish = { may: ['issue'] as const, names: ['ci-*'], notAfter: NOW + 30 * DAY, keeps: [kept] }
    expect(() => founder.issuer.delegate(home, key.publicKey, wish)).toThrow(/set the current policy/)
    founder.issuer.setPolicy(home, [])
    const narrow = founder.issuer.delegate(home, key.publicKey, wish)
    const faults = [kept, unknown].map((chain) => home.revocations.faultOf({ key: chain.statement.subject, chain }))
    expect(faults).toEqual([undefined, 'issuer-revoked'])
    for (const { bytes } of home.revocations.list()) net.takeRevocation(bytes)
    expect(() => give('boss')).toThrow(notAllowed)
    net.takeDelegation(narrow.bytes)
    expect(() => give('boss')).toThrow(notAllowed)
    expect(give('ci-1').delegation?.id).toEqual(narrow.id)
    expect(net.can('policy')).toBeUndefined()
  })

  it.each(['the same', 'other'])('cannot block its narrowing by signing %s grants again', (which) => {
    const { founder, net, issuer, key } = makeDelegate({ may: ['policy'] })
    const grants = [{ from: '*', to: '*', allow: ['content:fetch'] }]
    net.takePolicy(founder.issuer.setPolicy(founder.net, grants).bytes)
    expect(founder.net.takePolicy(issuer.setPolicy(net, which === 'other' ? [] : grants).bytes)).toBe(true)
    founder.issuer.delegate(founder.net, key.publicKey, { may: [], notAfter: NOW + DAY, endsPolicy: which === 'other' })
    expect(founder.net.policy).toMatchObject({ statement: { grants }, delegation: undefined })
  })

  it('keeps what it has after a wider delegation, and after one that lasts longer', () => {
    const { founder, key } = makeDelegate({ may: ['issue'], names: ['ci-*'], labels: { role: ['ci'] } })
    const labels = { role: ['*'], zone: ['a'] }
    for (const wish of [{ names: ['ci-*', 'web*'], labels }, { labels }, {}])
      founder.issuer.delegate(founder.net, key.publicKey, { may: ['issue'], notAfter: NOW + 31 * DAY, ...wish })
    expect(founder.net.revocations.list()).toEqual([])
    founder.issuer.delegate(founder.net, key.publicKey, { may: ['issue'], notAfter: NOW + DAY })
    expect(founder.net.revocations.list()).toHaveLength(1)
  })

  it('that is revoked takes with it whom it let in, also where somebody else has renewed that; not whom the root keeps', () => {
    const { founder, net, issuer, key, delegation } = makeDelegate({ may: ['issue'] })
    const { net: home } = founder
    const subjects = [makeKey().publicKey, makeKey().publicKey] as const
    const given = subjects.map((subject, nth) => issuer.issue(net, { subject, name: `web${nth}`, labels: {} }))
    const [first, kept] = subjects.map((subject, nth) => founder.issuer.renew(home, subject, given[nth])) as [
      Chain,
      Chain,
    ]
    const renews = [{ issuer: key.publicKey, issued: given[0]?.statement.issued, delegated: delegation.issued }]
    expect([first.delegation, first.statement.renews]).toEqual([undefined, renews])
    founder.issuer.revoke(home, { key: key.publicKey, scope: 'member', keeps: [kept] })
    expect(founder.issuer.renew(home, subjects[0], first)).toMatchObject({ fault: 'issuer-revoked' })
    founder.clock.at += DAY
    expect(chainOf(founder.issuer.renew(home, subjects[1], kept)).renews).toBeUndefined()
  })

  it('that is revoked is exempted from nothing where nothing is to stay, so that nodes of the first versions learn of it', () => {
    const { founder, key } = makeDelegate({ may: ['issue'] })
    const { statement } = founder.issuer.revoke(founder.net, { key: key.publicKey, scope: 'member' })
    expect([statement.keeps, kindOf(statement)]).toEqual([undefined, 'revocation'])
  })

  it('is revoked however many keys it had revoked, and the members among those stay revoked', () => {
    const { founder, net, issuer, key } = makeDelegate({ may: ['issue', 'revoke'] })
    const { net: home } = founder
    const revoke = (subject: Uint8Array) =>
      home.takeRevocation(issuer.revoke(net, { key: subject, scope: 'member' }).bytes)
    const join = (nth: number) => {
      const subject = makeKey().publicKey
      founder.issuer.issue(home, { subject, name: `web${nth}`, labels: {} })
      return subject
    }
    const strangers = Array.from({ length: PRESUMED_MEMBERS + 2 }, () => randomBytes(32))
    for (const one of strangers) revoke(one)
    const replaced = makeKey().publicKey
    founder.issuer.names.note(home.id, [{ key: replaced, name: 'web2' }])
    const members = [join(1), replaced]
    for (const one of members) revoke(one)
    join(2)
    // They leave room for one more.
    const keeps = Array.from({ length: EXEMPTED_MAX - 1 }, () => ({ ...home.chain }))
    founder.issuer.revoke(home, { key: key.publicKey, scope: 'member', keeps })
    expect([key.publicKey, ...members].map((one) => home.revocations.isRevoked(one))).toEqual([true, true, true])
    expect(strangers.filter((one) => home.revocations.isRevoked(one))).toEqual(strangers.slice(0, PRESUMED_MEMBERS))
  })

  it('that gets narrower limits loses the labels that it set beyond them', () => {
    const { founder, net, issuer, key } = makeDelegate({ may: ['issue', 'revoke'] })
    const { net: home } = founder
    const label = (role: string) => {
      const subject = makeKey().publicKey
      issuer.issue(net, { subject, name: role, labels: { role: 'web' } })
      issuer.relabel(net, { key: subject, name: role }, { role })
      return subject
    }
    const subjects = [label('admin'), label('ci')]
    for (const { bytes } of net.revocations.list()) home.takeRevocation(bytes)
    const stated = () => subjects.map((key) => home.labelsOf({ key, name: undefined, labels: { role: 'web' } }))
    expect(stated()).toEqual([{ role: 'admin' }, { role: 'ci' }])
    const wish = { may: ['issue', 'revoke'] as const, labels: { role: ['ci'] }, notAfter: NOW + 30 * DAY }
    founder.issuer.delegate(home, key.publicKey, wish)
    expect(stated()).toEqual([{}, { role: 'ci' }])
  })

  it('that only renews a certificate takes nobody with it whom the founder had let in', () => {
    const { founder, net, issuer, key, clock } = makeDelegate({ may: ['issue'] })
    const subject = makeKey().publicKey
    const given = founder.issuer.issue(founder.net, { subject, name: 'web', labels: { zone: 'a' } })
    clock.at += DAY
    const renewed = issuer.renew(net, subject, given) as Chain
    expect(renewed.delegation).toBeDefined()
    clock.at += DAY
    expect(chainOf(founder.issuer.renew(founder.net, subject, renewed)).renews).toBeUndefined()
    const named = { name: 'web', invitedAs: undefined, labels: { zone: 'a' } }
    expect(founder.issuer.gave(founder.net, subject, named)).toBe(true)
    expect(founder.issuer.gave(founder.net, subject, { ...named, labels: { role: 'admin' } })).toBe(false)
    expect(founder.issuer.gave(founder.net, key.publicKey, { ...named, name: 'web2' })).toBe(false)
  })

  it.each([
    ['*', '*'],
    ['db', undefined],
  ])(
    'cannot have the root key vouch for more of a name than it invited as %s, even after an expiry',
    (invitedAs, origin) => {
      const { founder, net, issuer, clock } = makeDelegate({ may: ['issue'] })
      const claims = { subject: makeKey().publicKey, name: 'db', labels: {} }
      founder.issuer.issue(founder.net, { ...claims, invitedAs, lifetimeMs: DAY })
      clock.at += 2 * DAY
      const renewed = founder.issuer.renew(founder.net, claims.subject, issuer.issue(net, claims)) as Chain
      expect([isNamedByRoot('db', renewed), originIn(renewed.statement)]).toEqual([true, origin])
    },
  )

  it('that has lost its rights cannot have labels merged again', () => {
    const { founder, key, delegation } = makeDelegate({ may: ['issue', 'revoke'] })
    const { network, revocations, self } = founder.net
    const state = (issued: number) => {
      const fields = { network, key: self.key, labels: {}, ends: { role: null }, issued }
      revocations.add(issueRevocation({ ...fields, scope: 'labels' }, key, delegation).bytes)
      return revocations.labelsNow(self.key, { role: 'admin' }, NOW)
    }
    state(NOW)
    founder.issuer.delegate(founder.net, key.publicKey, { may: ['issue'], notAfter: NOW + 30 * DAY })
    state(NOW + 1)
    const merging = vi.spyOn(revocations, 'effectiveFor')
    expect(state(NOW + 2)).toEqual({})
    expect(merging).not.toHaveBeenCalled()
  })

  it('takes no label away unless it may revoke', () => {
    for (const may of [['issue'], ['issue', 'revoke']] as const) {
      const { net, issuer } = makeDelegate({ may })
      const member = { key: makeKey().publicKey, name: 'web' }
      issuer.issue(net, { subject: member.key, name: 'web', labels: { role: 'admin' } })
      expect(issuer.relabel(net, member, { role: 'admin', zone: 'a' }).statement.labels.zone).toBe('a')
      const take = () => issuer.relabel(net, member, { role: null })
      if (may.length === 1) expect(take).toThrow(/not allowed to change or remove labels/)
      else expect(take().statement.labels).toEqual({ zone: 'a' })
    }
  })

  it('gives no rights by what it signed after its delegation has ended, however that is dated', () => {
    const { founder, net, issuer } = makeDelegate({ may: ['issue', 'revoke', 'policy'] })
    const [friend, web] = [makeKey().publicKey, makeKey().publicKey]
    founder.clock.at = NOW + DAY
    const policy = issuer.setPolicy(net, [{ from: 'label:role=admin', to: '*', allow: ['api:admin'] }])
    for (const role of ['guest', 'admin']) issuer.relabel(net, { key: friend, name: 'friend' }, { role })
    issuer.issue(net, { subject: web, name: 'web', labels: { role: 'admin' } })
    issuer.relabel(net, { key: web, name: 'web' }, { role: null })
    founder.clock.at = NOW + 29 * DAY
    for (const { bytes } of net.revocations.list()) founder.net.takeRevocation(bytes)
    expect(founder.net.takePolicy(policy.bytes)).toBe(true)
    const labelsOf = (key: Uint8Array, labels = {}) => founder.net.labelsOf({ key, name: undefined, labels })
    expect(labelsOf(friend)).toEqual({ role: 'admin' })
    founder.clock.at = NOW + 30 * DAY
    expect(labelsOf(friend)).toEqual({})
    expect(founder.net.policy?.statement.grants).toEqual(DEFAULT_GRANTS)
    expect(founder.net.takePolicy(policy.bytes)).toBe(false)
    // What it took away stays away.
    expect(labelsOf(web, { role: 'admin' })).toEqual({})
    expect(founder.issuer.issue(founder.net, { subject: friend, name: 'friend', labels: {} }).statement.labels).toEqual(
      {},
    )
  })

  it('that has heard that a label was taken away gives it no more, whatever certificate it is shown', () => {
    const { founder, net, issuer } = makeDelegate({ may: ['issue'] })
    const subject = makeKey().publicKey
    const first = founder.issuer.issue(founder.net, { subject, name: 'web', labels: { role: 'admin' } })
    const before = issuer.renew(net, subject, first) as Chain
    expect(before.statement.labels).toEqual({ role: 'admin' })
    founder.issuer.relabel(founder.net, { key: subject, name: 'web' }, { role: null })
    for (const { bytes } of founder.net.revocations.list()) net.takeRevocation(bytes)
    for (const shown of [first, before]) expect(chainOf(issuer.renew(net, subject, shown)).labels).toEqual({})
    // The certificate that says otherwise is good, and its labels count for nobody.
    expect(founder.net.labelsOf({ key: subject, name: undefined, labels: before.statement.labels })).toEqual({})
    expect(issuer.issue(net, { subject, name: 'web', labels: { role: 'admin' } }).statement.labels).toEqual({})
    founder.issuer.issue(founder.net, { subject, name: 'web', labels: { role: 'admin' } })
    expect(founder.net.labelsOf({ key: subject, name: undefined, labels: {} })).toEqual({ role: 'admin' })
  })

  it('that dates its policy as late as it can does not keep the root from setting one', () => {
    const { founder, net, key, delegation } = makeDelegate({ may: ['policy'] })
    const last = { network: net.network, version: Number.MAX_SAFE_INTEGER, grants: [], issued: NOW + DAY }
    expect(founder.net.takePolicy(issuePolicy(last, key, delegation).bytes)).toBe(true)
    const policy = founder.issuer.setPolicy(founder.net, DEFAULT_GRANTS)
    expect(founder.net.policy?.bytes).toEqual(policy.bytes)
    expect(net.takePolicy(policy.bytes)).toBe(true)
  })

  it('cannot shut out a shorter delegation by dating its policy ahead', () => {
    const { founder, net, issuer } = makeDelegate({ may: ['policy'] })
    const other = makeKey()
    const longer = founder.issuer.delegate(founder.net, other.publicKey, { may: ['policy'], notAfter: NOW + 90 * DAY })
    const ahead = issuePolicy({ network: net.network, version: 2, grants: [], issued: NOW + 89 * DAY }, other, longer)
    expect(() => net.takePolicy(ahead.bytes)).toThrow(/ahead/)
    expect(issuer.setPolicy(net, DEFAULT_GRANTS).bytes).toEqual(net.policy?.bytes)
  })

  it('that set a policy and was revoked leaves the policy that was before', () => {
    const { net, issuer, founder, key, restart } = makeDelegate({ may: ['policy'] })
    const sent = founder.net.policy?.bytes as Uint8Array
    expect(net.takePolicy(sent)).toBe(true)
    expect(net.takePolicy(sent)).toBe(false)
    const mine = issuer.setPolicy(net, [])
    expect(mine.statement.version).toBe(2)
    expect(founder.net.takePolicy(mine.bytes)).toBe(true)
    const heard: string[] = []
    net.onChange((what) => void heard.push(what))
    const { bytes } = founder.issuer.revoke(founder.net, { key: key.publicKey, scope: 'issuer' })
    expect(net.takeRevocation(bytes)).toBe(true)
    expect(net.takeRevocation(bytes)).toBe(false)
    expect(heard).toEqual(['revocations', 'policy'])
    for (const one of [net, founder.net, restart().networks.find('lab')]) expect(one.policy?.bytes).toEqual(sent)
    expect(founder.issuer.setPolicy(founder.net, []).statement.version).toBe(2)
  })
})

describe('what is learned', () => {
  it('is there after a restart byte for byte, and is told of once', () => {
    const founder = makeFounder()
    const guest = makeHome({ clock: founder.clock })
    const net = letIn(founder, guest)
    const heard: string[] = []
    guest.networks.onChange(({ what }) => void heard.push(what))
    const { bytes } = founder.issuer.revoke(founder.net, { key: makeKey().publicKey, scope: 'member', reason: 'lost' })
    // It came in a larger message, which need not be kept for it.
    const message = Buffer.concat([new Uint8Array(100_000), bytes])
    net.takeRevocation(message.subarray(100_000))
    expect(net.revocations.list()[0]?.bytes.buffer.byteLength).toBe(bytes.byteLength)
    net.takePolicy(founder.issuer.setPolicy(founder.net, []).bytes)
    const delegation = founder.issuer.delegate(founder.net, guest.key.publicKey, {
      may: ['issue'],
      notAfter: NOW + DAY,
    })
    expect(net.takeDelegation(delegation.bytes)).toBe(true)
    expect(net.takeDelegation(delegation.bytes)).toBe(false)
    expect(heard).toEqual(['revocations', 'policy', 'rights'])
    const again = guest.restart().networks.find('lab')
    expect(again.revocations.list().map((one) => Buffer.from(one.bytes))).toEqual([Buffer.from(bytes)])
    expect(Buffer.from(again.policy?.bytes ?? [])).toEqual(Buffer.from(net.policy?.bytes ?? []))
    expect(again.delegations()).toHaveLength(1)
  })

  it('never is an older certificate, or one of somebody else', () => {
    const founder = makeFounder()
    const guest = makeHome({ clock: founder.clock })
    const net: Membership = letIn(founder, guest, { name: 'web', labels: { zone: 'a' } })
    const first = net.chain
    const second = founder.issuer.relabel(founder.net, net.self, { zone: null })
    expect(net.takeChain(second)).toBe(true)
    expect(net.takeChain(second)).toBe(false)
    expect(net.takeChain(first)).toBe(false)
    expect(() => net.takeChain(founder.net.chain)).toThrow(/another key/)
    expect(guest.restart().networks.find('lab').self.labels).toEqual({})
  })

  it('that this node itself is out is not said by this node', () => {
    const { net, issuer } = makeFounder()
    expect(() => issuer.revoke(net, { key: net.self.key, scope: 'member' })).toThrow(
      expect.objectContaining({ code: 'usage' }),
    )
    expect(() => issuer.revoke(net, { key: makeKey().publicKey, scope: 'member', reason: 'a\nb' })).toThrow(
      /not printable/,
    )
  })
})

it('still knows which names it assigned after an upgrade', () => {
  const founder = makeFounder()
  const { net, issuer, db, clock } = founder
  clock.at = Date.now()
  const subject = makeKey().publicKey
  issuer.issue(net, { subject, name: 'web', labels: {} })
  db.exec(`DROP INDEX given_names_by_key;
    DROP INDEX given_names_assigned;
    DROP TABLE first_names; DROP TABLE replaced_members;
    ALTER TABLE given_names DROP COLUMN is_assigned;
    UPDATE schema_versions SET version = 1 WHERE part = 'given-names'`)
  expect(founder.restart().issuer.names.assigneeOf(net.id, 'web')).toEqual(Buffer.from(subject))
})

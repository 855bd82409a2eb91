/** A member can hold several valid certificates. Choosing between them must neither preserve a delegate's label nor hide one from removal. */
import { describe, expect, it } from 'vitest'
import type { Chain, Right } from '../../../../protocols/membership/certificate.ts'
import { makeKey } from '../../../protocols/membership/people.ts'
import { DAY, letIn, makeFounder, makeHome, NOW } from './homes.ts'

const ADMIN = { role: 'admin' }

/** A root, its delegate `gate`, and a member that joined at the root. `record.chain` is the certificate that the member announces. */
function makeNetwork(may: Right[], labels = {}, limits: { names?: string[] } = {}) {
  const key = makeKey().publicKey
  const record: { chain?: Chain } = {}
  const memberOf = (one: Uint8Array) =>
    one === key && record.chain ? { ...record.chain.statement, chain: record.chain } : undefined
  const roll = { holdersOf: () => [], memberOf }
  const root = makeFounder({ roll })
  const { net, issuer, invitations, clock } = root
  const home = makeHome({ clock, roll })
  const gate = { ...home, net: letIn(root, home) }
  gate.net.takeDelegation(issuer.delegate(net, gate.key.publicKey, { may, notAfter: NOW + 30 * DAY, ...limits }).bytes)
  const { invitation } = invitations.create({ membership: net, addresses: [], labels, expires: NOW + 9 * DAY })
  const redeem = () => (invitations.redeem(Buffer.from(invitation.id, 'hex'), key, 'web') as { chain: Chain }).chain
  const first = redeem()
  clock.at += DAY
  return {
    root,
    gate,
    key,
    record,
    first,
    redeem,
    member: { key, name: 'web' },
    renew: () => issuer.renew(net, key, first) as Chain,
    sync: () => gate.net.revocations.list().map(({ bytes }) => net.takeRevocation(bytes)),
    revokeGate: () => issuer.revoke(net, { key: gate.key.publicKey, scope: 'member' }),
    isAdmin: (chain: Chain) =>
      net.revocations.faultOf({ key, chain }) === undefined &&
      net.labelsOf({ key, name: undefined, labels: chain.statement.labels }).role === 'admin',
  }
}

describe.each(['renew', 'redeem'] as const)(
  "a delegate's label ends with the delegate, despite a call to %s at the root",
  (way) => {
    it('when the member announces one certificate and presents another', () => {
      const { root, gate, member, record, first, revokeGate, isAdmin, [way]: again } = makeNetwork(['issue'])
      record.chain = gate.issuer.relabel(gate.net, member, ADMIN)
      const second = again()
      record.chain = first
      root.clock.at += DAY
      const third = again()
      expect([second, third].map(isAdmin)).toEqual([true, true])
      revokeGate()
      expect([second, third, again()].map(isAdmin)).toEqual([false, false, false])
    })

    it('when the label comes from a statement', () => {
      const { gate, member, sync, revokeGate, isAdmin, [way]: again } = makeNetwork(['issue', 'revoke'])
      for (const role of ['guest', 'admin']) gate.issuer.relabel(gate.net, member, { role })
      sync()
      const second = again()
      expect(isAdmin(second)).toBe(true)
      revokeGate()
      expect(isAdmin(second)).toBe(false)
    })
  },
)

describe("a delegate's label does not move to a name that it may not assign", () => {
  const ZONE = { zone: 'a' }

  it('when the root renews a second name under the first', () => {
    const { root, gate, key } = makeNetwork(['issue'], ZONE, { names: ['ci-*'] })
    const shown = gate.issuer.issue(gate.net, { subject: key, name: 'ci-1', labels: ADMIN })
    const { name, labels } = (root.issuer.renew(root.net, key, shown) as Chain).statement
    expect({ name, labels }).toEqual({ name: 'web', labels: ZONE })
  })

  it('after a rename, which keeps the labels of that time', () => {
    const { root, gate, key, first } = makeNetwork(['issue'], {}, { names: ['web'] })
    const before = gate.issuer.relabel(gate.net, { key, name: 'web', chain: first }, ZONE)
    root.clock.at += DAY
    root.issuer.rename(root.net, { key, chain: before }, 'db')
    root.clock.at += DAY
    const after = gate.issuer.relabel(gate.net, { key, name: 'web', chain: before }, ADMIN)
    const { name, labels } = (root.issuer.owed(root.net, after) as Chain).statement
    expect({ name, labels }).toEqual({ name: 'db', labels: ZONE })
  })
})

describe('adding a label', () => {
  it('does not adopt the name that a delegate gave a member without a record', () => {
    const { root, gate, key, renew } = makeNetwork(['issue'])
    const shown = gate.issuer.issue(gate.net, { subject: key, name: 'boss', labels: {} })
    root.clock.at += DAY
    renew()
    const chain = root.issuer.relabel(root.net, { key, name: 'boss', chain: shown }, { zone: 'a' })
    expect(chain.statement.name).toBe(root.issuer.names.assignedTo(root.net.id, key))
    expect(chain.statement.name).not.toBe('boss')
  })

  it('fails at a delegate whose certificate the member would refuse as too short', () => {
    const { gate, member, first } = makeNetwork(['issue'])
    gate.clock.at = NOW + 29 * DAY
    expect(() => gate.issuer.relabel(gate.net, { ...member, chain: first }, ADMIN)).toThrow(/expire too soon/)
  })
})

describe('a label in an older certificate', () => {
  it('ends when a new invitation drops it', () => {
    const { root, key, first, isAdmin } = makeNetwork(['issue'], ADMIN)
    root.issuer.issue(root.net, { subject: key, name: 'web', labels: {} })
    expect(isAdmin(first)).toBe(false)
  })

  it('is carried over by an issuer that may not remove it', () => {
    const { gate, key, record, first } = makeNetwork(['issue'], ADMIN)
    record.chain = first
    expect(gate.issuer.issue(gate.net, { subject: key, name: 'web', labels: {} }).statement.labels).toEqual(ADMIN)
  })

  it('ends on removal, even if this node has never seen it', () => {
    const { root, gate, member, isAdmin } = makeNetwork(['issue'])
    const hidden = gate.issuer.relabel(gate.net, member, ADMIN)
    root.issuer.relabel(root.net, member, { role: null })
    expect(isAdmin(hidden)).toBe(false)
  })

  it("can be removed by an expired delegate's backdated statement, but not once the root has set it again", () => {
    const { root, gate, member, first, sync, isAdmin } = makeNetwork(['issue', 'revoke'], ADMIN)
    const backdate = () => {
      root.clock.at = NOW + 29 * DAY
      gate.issuer.relabel(gate.net, member, { role: null })
      root.clock.at = NOW + 31 * DAY
      sync()
    }
    backdate()
    expect(isAdmin(first)).toBe(false)
    root.issuer.relabel(root.net, member, ADMIN)
    backdate()
    expect(isAdmin(first)).toBe(true)
  })
})

describe('a label in an expired certificate', () => {
  it.each(['renew', 'redeem'] as const)('is not copied by a call to %s', (way) => {
    const { root, gate, key, record, isAdmin, [way]: again } = makeNetwork(['issue'])
    record.chain = gate.issuer.issue(gate.net, { subject: key, name: 'web', labels: ADMIN, lifetimeMs: DAY })
    root.clock.at += 2 * DAY
    expect(isAdmin(again())).toBe(false)
  })

  it('depends on the delegate that assigns it again', () => {
    const { root, gate, key, revokeGate, isAdmin } = makeNetwork(['issue'])
    const wanted = { subject: key, name: 'web', labels: ADMIN }
    root.issuer.issue(root.net, { ...wanted, lifetimeMs: DAY })
    root.clock.at += 2 * DAY
    const renewed = root.issuer.renew(root.net, key, gate.issuer.issue(gate.net, wanted)) as Chain
    expect(isAdmin(renewed)).toBe(true)
    revokeGate()
    expect(isAdmin(renewed)).toBe(false)
  })
})

describe.each([[['issue']], [['issue', 'revoke']]] as Right[][][])('a label from a delegate that may %j', (may) => {
  it('is all that a member loses when the delegate is revoked', () => {
    const { root, gate, sync, revokeGate } = makeNetwork(may)
    const home = makeHome({ clock: root.clock })
    const tv = letIn(root, home, { name: 'tv', labels: { zone: 'a' } })
    for (const labels of [{ room: 'den' }, { size: 'big' }])
      tv.takeChain(gate.issuer.relabel(gate.net, tv.self, labels))
    expect(tv.self.labels).toEqual({ room: 'den', size: 'big', zone: 'a' })
    sync()
    revokeGate()
    const again = home.restart().networks.find('lab')
    for (const { bytes } of root.net.revocations.list()) again.takeRevocation(bytes)
    expect([again.fault(), again.self.labels]).toEqual([undefined, { zone: 'a' }])
  })
})

describe("a delegate's label change", () => {
  it.each([
    ['stands when the delegate is revoked, as far as it removed labels', false, { zone: 'a' }],
    ['is undone on request', true, { ...ADMIN, zone: 'a' }],
  ])('%s', (_, endsSigned, left) => {
    const { root, gate, key, member, first, sync } = makeNetwork(['issue', 'revoke'], { ...ADMIN, zone: 'a' })
    gate.issuer.relabel(gate.net, { ...member, chain: first }, { role: 'guest', zone: 'a' })
    sync()
    root.issuer.revoke(root.net, { key: gate.key.publicKey, scope: 'member', endsSigned })
    expect(root.net.labelsOf({ key, name: undefined, labels: first.statement.labels })).toEqual(left)
  })

  it('stands for a member that is kept when the delegate is revoked', () => {
    const { root, gate, key, member, first, sync } = makeNetwork(['issue', 'revoke'], ADMIN)
    const kept = gate.issuer.relabel(gate.net, { ...member, chain: first }, { role: 'guest' })
    sync()
    root.issuer.revoke(root.net, { key: gate.key.publicKey, scope: 'member', keeps: [kept] })
    expect(root.net.labelsOf({ key, name: undefined, labels: kept.statement.labels })).toEqual({ role: 'guest' })
    expect(root.net.labelsOf({ key, name: undefined, labels: ADMIN })).toEqual({})
  })

  it('is reported once when it expires, like its policy, so that open tunnels are checked again', () => {
    const { root, gate, member, sync } = makeNetwork(['issue', 'revoke', 'policy'])
    gate.issuer.relabel(gate.net, member, ADMIN)
    sync()
    root.net.takePolicy(gate.issuer.setPolicy(gate.net, []).bytes)
    const heard: string[] = []
    root.net.onChange((what) => void heard.push(`${what} on day ${(root.clock.at - NOW) / DAY}`))
    for (const day of [29, 30, 31]) {
      root.clock.at = NOW + day * DAY
      root.net.checkExpiry()
    }
    expect(heard).toEqual(['policy on day 30', 'revocations on day 30'])
  })
})

describe('a certificate that is still owed', () => {
  const ROOM = { room: 'den' }

  it.each(['rename', 'label'])('does not hide a label that a delegate gave after a %s at the root', (change) => {
    const { root, gate, key, record, first } = makeNetwork(['issue'])
    const member = () => ({ key, name: record.chain?.statement.name ?? '', chain: record.chain as Chain })
    const take = (chain: Chain) => {
      record.chain = chain
      root.clock.at += DAY
      return chain.statement.labels
    }
    take(first)
    take(
      change === 'rename'
        ? root.issuer.rename(root.net, member(), 'www')
        : root.issuer.relabel(root.net, member(), { zone: 'a' }),
    )
    take(gate.issuer.relabel(gate.net, member(), ROOM))
    expect(take(root.issuer.relabel(root.net, member(), { zone: 'b' }))).toEqual({ ...ROOM, zone: 'b' })
    for (const { bytes } of root.net.revocations.list()) gate.net.takeRevocation(bytes)
    expect(take(gate.issuer.relabel(gate.net, member(), ROOM))).toEqual({ ...ROOM, zone: 'b' })
  })

  it.each(['before', 'after'])('is delivered with a label that a delegate gave %s it, unknown to the root', (when) => {
    const { root, gate, key, member, first, revokeGate } = makeNetwork(['issue'])
    const rename = () => root.issuer.rename(root.net, { key, chain: first }, 'www')
    if (when === 'after') rename()
    root.clock.at += DAY
    const shown = gate.issuer.relabel(gate.net, { ...member, chain: first }, ROOM)
    root.clock.at += DAY
    if (when === 'before') rename()
    const chain = root.issuer.owed(root.net, shown) as Chain
    expect(chain.statement).toMatchObject({ name: 'www', labels: ROOM })
    revokeGate()
    expect(root.net.revocations.faultOf({ key, chain })).toBe('issuer-revoked')
  })

  it('does not make a delegate renew a name that the root has changed', () => {
    const { root, gate, key, member, first } = makeNetwork(['issue'])
    const labelled = gate.issuer.relabel(gate.net, { ...member, chain: first }, ROOM)
    root.clock.at += DAY
    const renamed = root.issuer.rename(root.net, { key, chain: labelled }, 'www')
    expect(gate.issuer.renew(gate.net, key, renamed)).toMatchObject({ statement: { name: 'www', labels: ROOM } })
  })
})

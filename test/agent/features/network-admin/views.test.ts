/** Which member a text means. A name is never a key: one that looks like an id is nobody's, whoever bears it. */
import { publicKeyFromRaw } from '@libp2p/crypto/keys'
import { peerIdFromPublicKey } from '@libp2p/peer-id'
import { base32 } from 'multiformats/bases/base32'
import { base36 } from 'multiformats/bases/base36'
import { base58btc } from 'multiformats/bases/base58'
import { describe, expect, it } from 'vitest'
import { Issuer } from '../../../../agent/engine/credentials/issuing/issuing.ts'
import { peerIdOf, publisherOf } from '../../../../agent/engine/credentials/keys/peer-id.ts'
import type { ClosedNetwork } from '../../../../agent/engine/networks/closed-network.ts'
import { KnownMembers } from '../../../../agent/engine/networks/known-members.ts'
import { memberNamed } from '../../../../agent/engine/networks/member-named.ts'
import { NameContests } from '../../../../agent/engine/networks/name-contests.ts'
import { Grants } from '../../../../agent/features/apps/host/grants.ts'
import { effectsOf } from '../../../../agent/features/network-admin/policy-preview.ts'
import { checkExceptions, renamedGrants } from '../../../../agent/features/network-admin/renaming.ts'
import { MembershipViews, type ViewsDeps } from '../../../../agent/features/network-admin/views.ts'
import { contestedWarnings } from '../../../../agent/features/network-admin/warnings.ts'
import { type FindPeerDeps, findPeer } from '../../../../agent/features/peers/find-peer.ts'
import { findTarget } from '../../../../agent/features/remote/carrier.ts'
import { hidesService, mayOfferSomewhere, takesName } from '../../../../agent/features/services/offers/member-names.ts'
import { guestWarnings } from '../../../../agent/features/vpn/guest-names.ts'
import { machineNamed } from '../../../../agent/features/vpn/views.ts'
import { issueCertificate, type Member } from '../../../../protocols/membership/certificate.ts'
import { grantsOf, type Rule } from '../../../../protocols/membership/policy.ts'
import { issueRevocation } from '../../../../protocols/membership/revocation.ts'
import { isGoodName, looksLikeId } from '../../../../protocols/membership/words.ts'
import { makeKey } from '../../../protocols/membership/people.ts'
import { DAY, makeFounder, NOW } from '../../engine/credentials/homes.ts'

const { publicKey } = makeKey()
const peerId = peerIdOf(publicKey)
const cid = peerIdFromPublicKey(publicKeyFromRaw(publicKey)).toCID()
const otherForms = [cid.toString(base36), cid.toString(base32), cid.toString(base58btc), `/p2p/${peerId}`]

/** The founder, and members that announce these names. Those in `connected` have proven a certificate at the gate. */
function makeViews(named: Record<string, Uint8Array>, connected: Member[] = []) {
  const { net, issuer, clock, db } = makeFounder()
  const others = Object.entries(named).map(([label, key]) => {
    const name = label.replace(/ .*/, '')
    return { ...net.self, name, key, chain: chainAs(net.chain, name) }
  })
  const members = {
    list: () => others,
    announcing: (name: string) => others.filter((one) => one.name === name).values(),
    of: (key: Uint8Array) => others.find((one) => peerIdOf(one.key) === peerIdOf(key)),
    nameOf(id: string): string | undefined {
      const member = others.find((one) => peerIdOf(one.key) === id)
      return member && (known.isTaken(member.name, member.key) ? id : member.name)
    },
  }
  const running = { getClosed: () => ({ members, stateOf: () => 'away' }) } as unknown as ViewsDeps['running']
  const deps = {
    networks: { isFromBackup: () => false, first: () => undefined, get: () => net },
    running,
    invitations: { list: () => [], isPromisedAway: () => false },
    host: { isConnected: () => false },
    gate: {
      membersOf: () => connected.map((member) => ({ peerId: peerIdOf(member.key), member })),
      memberOf: (_: Uint8Array, id: string) => connected.find(({ key }) => peerIdOf(key) === id),
    },
    issuer,
  }
  const known: KnownMembers = new KnownMembers(net, members as never, deps)
  const network = { name: 'home', membership: net, members, known } as unknown as ClosedNetwork
  return { net, issuer, clock, db, network, views: new MembershipViews(deps) }
}

const usage = expect.objectContaining({ code: 'usage' })
const listing = (text: string) => expect.objectContaining({ next: expect.stringContaining(text) })
const notFound = expect.objectContaining({ code: 'not-found' })

describe('a member', () => {
  it('is meant by its name, or by its peer id in the one form that is printed', () => {
    const { net, views } = makeViews({ web: publicKey })
    expect(views.member(net, 'web').key).toEqual(publicKey)
    expect(views.member(net, peerId).name).toBe('web')
    expect(views.keyOf(net, peerId)).toEqual({ key: publicKey, name: 'web' })
    for (const form of otherForms) expect(publisherOf(form)).toBeUndefined()
  })

  it("whose name is another's peer id in another form is not meant by it, nor is the other", () => {
    const [, guest] = [publicKey, makeKey().publicKey]
    const [k51 = ''] = otherForms
    const { net, views } = makeViews({ backup: publicKey, [k51]: guest })
    expect(() => views.keyOf(net, k51)).toThrow(usage)
    expect(() => views.member(net, k51)).toThrow(usage)
    expect(views.keyOf(net, peerIdOf(guest))).toMatchObject({ key: guest, name: k51 })
    expect(views.member(net, peerId).name).toBe('backup')
  })

  it('is not meant by a name that two have, nor by part of a peer id', () => {
    const { net, views } = makeViews({ web: publicKey, 'web again': makeKey().publicKey })
    expect(() => views.keyOf(net, 'web')).toThrow(/2 machines are or were called web/)
    expect(() => views.member(net, peerId.slice(0, 12))).toThrow(usage)
  })

  it('does not get its old name back when its successor is revoked, until the root key says so', () => {
    const { net, views, issuer, network } = makeViews({ db: publicKey })
    const successor = makeKey().publicKey
    const chain = issuer.issue(net, { subject: publicKey, name: 'db', labels: {} })
    issuer.issue(net, { subject: successor, name: 'db', labels: {} })
    issuer.revoke(net, { key: successor, scope: 'member' })
    expect(() => views.member(net, 'db')).toThrow(notFound)
    expect(contestedWarnings(network)).toMatchObject([{ code: 'member.name-ended' }])
    issuer.rename(net, { key: publicKey, chain }, 'db')
    expect(contestedWarnings(network)).toEqual([])
    expect(views.member(net, 'db').key).toEqual(publicKey)
  })

  it('that was revoked is reported as such', () => {
    const { net, views, issuer } = makeViews({})
    issuer.revoke(net, { key: publicKey, scope: 'member' })
    expect(() => views.member(net, peerId)).toThrow('was revoked from')
  })

  it('that nobody knows can be meant by its peer id, where a key is wanted', () => {
    const { net, views } = makeViews({})
    expect(views.keyOf(net, peerId)).toEqual({ key: publicKey, name: null })
    expect(() => views.member(net, peerId)).toThrow(notFound)
    expect(() => views.keyOf(net, 'nobody')).toThrow(notFound)
  })
})

describe('a grant for a name that two members have', () => {
  it.each(['a delegate', 'the root key', 'this node'])('skips the second if the first has it from %s', (source) => {
    const connected: Member[] = []
    const { net, issuer, network } = makeViews({}, connected)
    const contests = new NameContests(network.known)
    using _heeded = net.heed(contests)
    issuer.setPolicy(net, [
      { from: 'name:db', to: '*', allow: ['api:admin'] },
      { from: 'name:d*', to: '*', allow: ['api:read'] },
    ])
    const delegation = issuer.delegate(net, makeKey().publicKey, { may: ['issue'], notAfter: NOW + DAY })
    const second = { ...net.self, name: 'db', key: makeKey().publicKey, chain: { ...net.chain, delegation } }
    const first = { ...second, key: publicKey, ...(source === 'the root key' && { chain: chainAs(net.chain, 'db') }) }
    if (source === 'this node') issuer.issue(net, { subject: publicKey, name: 'db', labels: {} })
    connected.push(first)
    expect(net.allows(first, 'api:admin')).toBe(true)
    // A delegate can replace any certificate.
    issuer.names.note(net.id, [first])
    connected[0] = { ...first, chain: second.chain }
    issuer.names.note(net.id, connected)
    connected.push(second)
    contests.note(second)
    net.checkExpiry()
    expect(net.allows(first, 'api:admin')).toBe(source !== 'a delegate')
    expect(net.decide(second, net.self, 'api:admin')).toMatchObject({ missing: expect.stringContaining('also given') })
    expect(net.allows(second, 'api:read')).toBe(true)
    expect(() => network.known.meantBy('db')).toThrow(usage)
    expect(contestedWarnings(network)).toHaveLength(1)
    connected.pop()
    net.checkExpiry()
    expect(net.allows(first, 'api:admin')).toBe(true)
    expect(net.allows(second, 'api:admin')).toBe(false)
  })
})

it.each([true, false])('revoking a member leaves nothing to a delegate’s namesake (root key here: %s)', (hasRoot) => {
  const connected: Member[] = []
  const { net, issuer, network, views } = makeViews({}, connected)
  using _heeded = net.heed(new NameContests(network.known))
  issuer.setPolicy(net, [{ from: 'name:db', to: '*', allow: ['api:admin'] }])
  const real = makeKey().publicKey
  if (hasRoot) issuer.issue(net, { subject: real, name: 'db', labels: {} })
  else issuer.names.note(net.id, [{ key: real, name: 'db', chain: chainAs(net.chain, 'db') }])
  const delegation = issuer.delegate(net, publicKey, { may: ['issue'], notAfter: NOW + DAY })
  const decoy = { ...net.self, name: 'db', key: publicKey, chain: { ...net.chain, delegation } }
  connected.push(decoy)
  issuer.revoke(net, { key: real, scope: 'member' })
  if (!hasRoot) Object.defineProperty(net, 'rootKey', { value: 'absent' })
  expect(net.allows(decoy, 'api:admin')).toBe(false)
  expect(() => views.keyOf(net, 'db')).toThrow(usage)
  expect(contestedWarnings(network)).toEqual([listing(`agent member confirm ${peerId} db`)])
  if (hasRoot) expect(views.memberView(net, decoy)).toMatchObject({ name: peerId, contestedName: 'db' })
  else expect(network.known.meantBy('db')?.key).toEqual(publicKey)

  connected[0] = { ...decoy, chain: net.chain }
  net.checkExpiry()
  expect(net.allows(decoy, 'api:admin'), 'a root certificate for another name').toBe(false)
  connected[0] = { ...decoy, chain: chainAs(net.chain, 'db') }
  net.checkExpiry()
  expect([net.allows(decoy, 'api:admin'), contestedWarnings(network)]).toEqual([true, []])
})

it('gives an assigned name’s grants to no member that only chose that name, whatever a delegate signs', () => {
  const connected: Member[] = []
  const { net, issuer, network } = makeViews({}, connected)
  using _heeded = net.heed(new NameContests(network.known))
  issuer.setPolicy(net, [{ from: 'name:db', to: '*', allow: ['api:admin'] }])
  const chain = chainAs(net.chain, 'db')
  const chosen = { ...chain, statement: { ...chain.statement, notBefore: chain.statement.issued + 2 } }
  issuer.names.note(net.id, [
    { key: publicKey, name: 'db', chain: chosen },
    { key: makeKey().publicKey, name: 'db', chain },
  ])
  const delegation = issuer.delegate(net, publicKey, { may: ['issue'], notAfter: NOW + DAY })
  const decoy = { ...net.self, name: 'db', key: publicKey, chain: { ...chain, delegation } }
  connected.push(decoy)
  expect(net.allows(decoy, 'api:admin')).toBe(false)
})

it('withholds the grants for a name from a member that switches certificates during a request', () => {
  const connected: Member[] = []
  const { net, issuer, network } = makeViews({}, connected)
  using _heeded = net.heed(new NameContests(network.known))
  issuer.setPolicy(net, [{ from: 'name:db', to: '*', allow: ['api:admin'] }])
  const asker = { ...net.self, name: 'db', key: publicKey }
  connected.push({ ...asker, name: 'gate' })
  expect(net.allows(asker, 'api:admin')).toBe(false)

  connected[0] = { ...asker, chain: chainAs(net.chain, 'db') }
  net.checkExpiry()
  expect(net.allows(asker, 'api:admin')).toBe(true)
})

it('gives no grants for another member’s name while the network does not run', () => {
  const { net, issuer } = makeViews({})
  issuer.setPolicy(net, [{ from: 'name:db', to: '*', allow: ['content:fetch'] }])
  expect(net.allows({ name: 'db', invitedAs: undefined, key: publicKey, labels: {} }, 'content:fetch')).toBe(false)
})

it('does not call an impostor by its victim’s name in a refusal', () => {
  const { net } = makeViews({})
  using _heeded = net.heed({ has: () => true, nameOf: () => 'PEER-ID', note: () => undefined, refresh: () => false })
  const decision = net.decide({ ...net.self, name: 'victim', key: publicKey }, net.self, 'api:admin')
  expect(JSON.stringify(decision)).toContain('from PEER-ID')
})

it('does not open an app to a member who suspends the grants of the app’s asker', () => {
  const { net, issuer, network } = makeViews({})
  using _heeded = net.heed({ has: () => true, nameOf: ({ name }) => name, note: () => undefined, refresh: () => false })
  issuer.setPolicy(net, [{ from: 'name:dev', to: '*', allow: ['service:connect vault'] }])
  const named = (name: string) => ({ ...net.self, name, key: makeKey().publicKey })
  const members = { list: () => [{ ...net.self, peerId: 'self' }] }
  const grants = new Grants({ network: { ...(network as object), self: 'self', members, memberOf: named } } as never)
  const app = { app: { uses: ['vault'] }, askedBy: 'dev' } as never
  expect(grants.missingService(named('gate'), app)?.verb).toBe('service:connect vault')
})

it.each(['db', 'dev'])('does not open an app while a delegate has taken a label from %s', (victim) => {
  const { net, issuer, network, clock } = makeViews({})
  issuer.setPolicy(net, [
    { from: 'label:role=db', to: '*', allow: ['service:offer vault'] },
    { from: 'label:role=dev', to: 'label:role=db', allow: ['service:connect vault'] },
  ])
  const named = (name: string, role = name): Member =>
    name === victim
      ? { ...net.self, name, key: publicKey }
      : { ...net.self, name, key: makeKey().publicKey, labels: { role } }
  const signer = makeKey()
  const delegation = issuer.delegate(net, signer.publicKey, { may: ['issue', 'revoke'], notAfter: NOW + DAY })
  const chain = issuer.issue(net, { subject: publicKey, name: victim, labels: { role: victim } })
  issuer.formerLabels.note(net.id, [{ ...named(victim), chain }])
  const removal = { network: net.network, key: publicKey, labels: {}, ends: { role: null }, issued: ++clock.at }
  net.takeRevocation(issueRevocation({ ...removal, scope: 'labels' }, signer, delegation).bytes)
  const members = { list: () => [named('db')] }
  const grants = new Grants({ network: { ...(network as object), members, memberOf: named } } as never)
  const lackOf = (member: Member) =>
    grants.missingService(member, { app: { uses: ['vault'] }, askedBy: 'dev' } as never)
  expect(lackOf(named('gate'))?.verb).toBe('service:connect vault')
  expect([named('dev'), named('colleague', 'dev')].map(lackOf)).toEqual([undefined, undefined])
  issuer.removeLabels(net, publicKey, ['role'])
  expect(lackOf(named('gate'))).toBeUndefined()
})

it('moves a renamed member’s grants to its key, unless one would then override a denial', () => {
  const grant = { from: 'name:db', to: '*', allow: ['service:connect web'], deny: [] }
  const denial = { from: `peer:${peerId}`, to: '*', allow: [], deny: ['service:connect *'] }
  const renamed = (...rules: Rule[]) => {
    const after = renamedGrants(grantsOf(rules), { name: 'db', peerId }, 'postgres', true)
    checkExceptions(grantsOf(rules), after ?? [], 'db')
    return after
  }
  expect(renamed(grant)).toMatchObject([{ from: `peer:${peerId}` }])
  expect(() => renamed(grant, denial)).toThrow('override a denial')
})

it('warns of a member without a record that has a guest’s name, and withholds the grants for it', () => {
  const member = { ...makeFounder().net.self, key: publicKey, name: 'phone' }
  const { network } = makeViews({}, [member])
  const vpn = { choices: { networks: { id: { guests: [{ name: 'phone' }, { name: 'tv' }] } } } }
  expect(guestWarnings(vpn as never, { network: { known: network.known, id: 'id' } } as never)).toEqual([
    listing(peerId),
  ])
  expect(network.known.claimsTo('phone')).toMatchObject([{ isContested: false }])
  using _heeded = network.known.heedGuests((name) => name === 'phone')
  expect(network.known.claimsTo('phone')).toMatchObject([{ isContested: true }])
})

it('reports each time that a guest loses or regains its name', () => {
  const claims: { key: Uint8Array; isContested: boolean }[] = []
  const contests = new NameContests({ nameOf: ({ name }) => name, claimsTo: () => claims })
  const guest = { key: makeKey().publicKey, name: 'phone', isGuest: true }
  expect(contests.has(guest)).toBe(false)
  contests.note(guest)
  expect(contests.refresh()).toBe(false)
  claims.push({ key: publicKey, isContested: false })
  contests.note(guest)
  expect([contests.refresh(), contests.has(guest), contests.refresh()]).toEqual([true, true, false])
  claims.pop()
  expect([contests.refresh(), contests.has(guest)]).toEqual([true, false])
})

describe('a member that hides', () => {
  it('is listed without a record while its certificate from this node is valid', () => {
    const { net, issuer, clock, views } = makeViews({})
    const names = () => views.roll(net).map(({ name }) => name)
    issuer.issue(net, { subject: publicKey, name: 'ghost', labels: { role: 'admin' } })
    issuer.issue(net, { subject: makeKey().publicKey, name: 'brief', labels: {}, lifetimeMs: DAY })
    expect(names().sort()).toEqual(['brief', 'founder', 'ghost'])
    expect(views.member(net, 'ghost').labels).toEqual({ role: 'admin' })
    issuer.revoke(net, { key: publicKey, scope: 'member' })
    clock.at += DAY
    expect(names()).toEqual(['founder'])
  })

  it.each([{}, { ghost: publicKey }])(
    'is listed with the labels it connected with, whatever it announces (%#)',
    (named) => {
      const ghost = { ...makeFounder().net.self, key: publicKey, name: 'ghost', labels: { role: 'admin' } }
      const { net, views } = makeViews(named, [ghost])
      expect(views.member(net, 'ghost').labels).toEqual({ role: 'admin' })
    },
  )

  it.each([true, false])(
    'cannot pass its name to a decoy for --on, --node or ping (announces itself: %s)',
    (isAnnounced) => {
      const refusal = /2 machines are or were called gate/
      const subject = makeKey().publicKey
      const { net, issuer, network } = makeViews({ gate: publicKey, ...(isAnnounced && { other: subject }) })
      issuer.issue(net, { subject, name: 'gate', labels: {} })
      const networks = {
        closed: () => [network],
        getClosed: () => network,
        machineCalled: () => undefined,
        byDefault: () => undefined,
      }
      expect(() => findTarget(networks, 'gate.home')).toThrow(refusal)
      expect(() => memberNamed(network, 'gate')).toThrow(refusal)
      expect(() => findPeer('gate', { networks } as unknown as FindPeerDeps)).toThrow(refusal)
      expect(memberNamed(network, peerId).key).toEqual(publicKey)
      expect([publicKey, subject].map((key) => network.known.isDecoy({ key, name: 'gate' }))).toEqual([true, false])
    },
  )

  it.each([true, false])(
    'cannot pass its name to a decoy that offers a service (announces itself: %s)',
    (isAnnounced) => {
      const subject = makeKey().publicKey
      const { net, issuer, network } = makeViews({ gate: publicKey, ...(isAnnounced && { other: subject }) })
      const decoy = { ...net.self, key: publicKey, name: 'gate' }
      expect(takesName(network, decoy, 'gate')).toBe(false)
      issuer.issue(net, { subject, name: 'gate', labels: {} })
      expect(['gate', 'web'].map((service) => takesName(network, decoy, service))).toEqual([true, false])
      issuer.revoke(net, { key: subject, scope: 'member' })
      if (!isAnnounced) expect(takesName(network, decoy, 'gate')).toBe(false)
    },
  )

  it('loses its name to a service only where the grant for that applies', () => {
    const { net, issuer, network } = makeViews({ gate: publicKey })
    const other = { ...net.self, key: makeKey().publicKey, name: 'other' }
    const under = (to: string, allow: string[], deny: string[] = []) => {
      const all = { from: '*', to: '*', allow: ['service:offer *'], deny: [] }
      issuer.setPolicy(net, grantsOf([all, { from: '*', to, allow, deny }]))
      const somewhere = ['gate', 'web'].filter((service) => mayOfferSomewhere(network, other, service))
      return { here: !takesName(network, other, 'gate', net.self), somewhere }
    }
    expect(under('*', ['service:offer gate'])).toEqual({ here: true, somewhere: ['gate', 'web'] })
    expect(under('label:zone=lab', ['service:offer gate'])).toEqual({ here: false, somewhere: ['gate', 'web'] })
    expect(under('*', ['api:read'])).toEqual({ here: false, somewhere: ['web'] })
    expect(under('*', [], ['service:offer *'])).toEqual({ here: false, somewhere: [] })
  })

  it('does not get the clients of a service that the policy gives to another', () => {
    const { net, issuer, network } = makeViews({ gate: publicKey })
    const gate = { ...net.self, key: publicKey, name: 'gate' }
    const members = { byName: () => [{ ...gate, peerId }] }
    const vpn = { tunnel: {}, choices: { networks: { [net.id]: {} } } }
    const site = { network: { id: net.id, membership: net, members }, nameOf: () => 'gate', deviceOf: () => ({}) }
    const isLeftToService = () => machineNamed(vpn as never, site as never, 'gate') === undefined
    const under = (from: string, to: string, service: string) => {
      issuer.setPolicy(net, [{ from, to, allow: [`service:offer ${service}`] }])
      return [isLeftToService(), mayOfferSomewhere(network, gate, 'gate')]
    }
    expect(under('name:db', 'name:laptop', 'gate')).toEqual([true, false])
    expect(under(`peer:${peerId}`, '*', 'gate')).toEqual([false, true])
    expect(under('name:db', '*', '*')).toEqual([false, false])
    expect(under('*', 'name:laptop', '*')).toEqual([false, true])
  })

  it('hides a service if a delegate gave it, and a grant sends that service’s clients elsewhere', () => {
    const { net, issuer } = makeViews({ pg: publicKey })
    const hides = (to: string, service: string, isTrusted = false) => {
      issuer.setPolicy(net, [
        { from: '*', to: '*', allow: ['service:offer *'] },
        { from: '*', to, allow: [`service:connect ${service}`] },
      ])
      const known = { hasTrustedName: () => isTrusted }
      return hidesService({ membership: net, known }, { ...net.self, key: publicKey, name: 'pg' })
    }
    expect(hides('label:role=db', 'pg')).toBe(true)
    expect([hides('*', 'pg'), hides('label:role=db', '*'), hides('label:role=db', 'pg', true)]).not.toContain(true)
  })

  it('is not looked up in the VPN if programs trust its name, unless a grant spells that out', () => {
    const { net, issuer, network } = makeViews({ wpad: publicKey })
    const members = { byName: () => [{ ...net.self, key: publicKey, name: 'wpad', peerId }] }
    const vpn = { tunnel: {}, choices: { networks: { [net.id]: {} } } }
    const site = {
      network: { known: network.known, membership: net, id: net.id, members },
      nameOf: () => 'wpad',
      deviceOf: () => ({}),
    }
    const isFoundWith = (verb: string) => {
      issuer.setPolicy(net, [{ from: '*', to: '*', allow: [verb] }])
      return machineNamed(vpn as never, site as never, 'wpad') !== undefined
    }
    expect([isFoundWith('service:offer *'), isFoundWith('service:offer wpad')]).toEqual([false, true])
  })

  it.each([{}, { other: publicKey }, { gate: publicKey }])(
    'is a decoy if only its hello has the name (%#)',
    (named) => {
      const { net, issuer, network } = makeViews(named, [{ ...makeFounder().net.self, key: publicKey, name: 'gate' }])
      expect(contestedWarnings(network)).toEqual([])
      issuer.issue(net, { subject: makeKey().publicKey, name: 'gate', labels: {} })
      expect(contestedWarnings(network)).toMatchObject([
        { message: expect.stringContaining(`gate in "home" to ${peerId}`) },
      ])
    },
  )

  it('cannot pass its name to a decoy, even by renewing here under another name', () => {
    const gate = makeKey()
    const subject = gate.publicKey
    const { net, issuer, views } = makeViews({ gate: publicKey, other: subject })
    issuer.issue(net, { subject, name: 'gate', labels: {} })
    expect(() => views.keyOf(net, 'gate')).toThrow(listing('(now called other)'))
    const delegation = issuer.delegate(net, subject, { may: ['issue'], notAfter: NOW + DAY })
    const times = { issued: NOW + 1, notBefore: NOW + 1, notAfter: NOW + DAY }
    const renamed = issueCertificate(
      { network: net.network, subject, name: 'other', labels: {}, ...times },
      gate,
      delegation,
    )
    expect(issuer.renew(net, subject, renamed)).toMatchObject({ statement: { name: 'gate' } })
    expect(() => views.keyOf(net, 'gate')).toThrow(listing('(now called other)'))
    expect(views.member(net, peerId).name).toBe('gate')
  })
})

describe('a name that has meant two keys', () => {
  /** A delegate that this node named laptop, and a puppet that announces that name. */
  function makeStandIn() {
    const laptop = makeKey()
    const made = makeViews({ laptop: publicKey })
    const { net, issuer, clock } = made
    const { network } = net
    issuer.issue(net, { subject: laptop.publicKey, name: 'laptop', labels: {} })
    const delegation = issuer.delegate(net, laptop.publicKey, { may: ['issue', 'revoke'], notAfter: NOW + 365 * DAY })
    const certify = (subject: Uint8Array, name: string) => {
      const times = { issued: clock.at, notBefore: clock.at, notAfter: clock.at + DAY }
      return issueCertificate({ network, subject, name, labels: {}, ...times }, laptop, delegation)
    }
    const revoke = (key: Uint8Array) =>
      net.takeRevocation(
        issueRevocation({ network, key, scope: 'member', issued: NOW + 300 * DAY }, laptop, delegation).bytes,
      )
    return { ...made, laptop: laptop.publicKey, certify, revoke }
  }

  it('revokes neither, long after the first certificate has expired', () => {
    const { net, views, clock, laptop } = makeStandIn()
    clock.at += 200 * DAY
    const both = `${peerIdOf(laptop)} (not seen lately), ${peerId} (called laptop)`
    expect(() => views.keyOf(net, 'laptop')).toThrow(listing(both))
  })

  it('leads no data to the key that a delegate put in its place, until the name is confirmed here', () => {
    const { net, issuer, network, laptop, revoke, certify } = makeStandIn()
    Object.assign(network.members.of(publicKey) ?? {}, { chain: certify(publicKey, 'laptop') })
    revoke(laptop)
    const networks = {
      closed: () => [network],
      getClosed: () => network,
      machineCalled: () => undefined,
      byDefault: () => undefined,
    }
    expect(() => memberNamed(network, 'laptop')).toThrow(listing('agent member revoke PEER-ID'))
    expect(() => findTarget(networks, 'laptop')).toThrow(listing('(revoked by a delegate)'))
    expect(memberNamed(network, peerId).key).toEqual(publicKey)
    issuer.revoke(net, { key: laptop, scope: 'member' })
    expect(() => memberNamed(network, 'laptop')).toThrow(listing(`agent member confirm ${peerId} laptop`))
    issuer.names.assign(net.id, { key: publicKey, name: 'laptop' })
    expect(memberNamed(network, 'laptop').key).toEqual(publicKey)
  })

  it('stays the first name of its earlier bearer, whatever that has called itself since', () => {
    const { net, issuer } = makeViews({})
    const key = makeKey().publicKey
    for (const name of ['laptop', 'boss']) issuer.names.note(net.id, [{ key, name }])
    issuer.names.assign(net.id, { key: publicKey, name: 'laptop' })
    expect(issuer.names.firstNameOf(net.id, key)).toBe('laptop')
  })

  it('reaches the machine that the root key gave it to last, but not an earlier one', () => {
    const earlier = makeKey().publicKey
    const reached = (order: Uint8Array[]) => {
      const { net, issuer, network } = makeViews({ tv: publicKey })
      for (const key of order) issuer.names.note(net.id, [{ key, name: 'tv' }])
      return memberNamed(network, 'tv').key
    }
    expect(reached([earlier, publicKey])).toEqual(publicKey)
    expect(() => reached([publicKey, earlier])).toThrow(usage)
  })

  it('does not pass to a member that may have been kept from a revoked delegate, unless the first was renamed', () => {
    const earlier = makeKey().publicKey
    const reached = (others: Record<string, Uint8Array>) => {
      const { net, issuer, network } = makeViews({ tv: publicKey, ...others })
      const gate = makeKey()
      const delegation = issuer.delegate(net, gate.publicKey, { may: ['issue'], notAfter: NOW + DAY })
      const fields = { network: net.network, name: 'tv', labels: {}, issued: NOW, notBefore: NOW, notAfter: NOW + DAY }
      const kept = issueCertificate({ ...fields, subject: publicKey }, gate, delegation)
      issuer.revoke(net, { key: gate.publicKey, scope: 'member', keeps: [kept] })
      for (const key of [earlier, publicKey]) issuer.names.note(net.id, [{ key, name: 'tv' }])
      return memberNamed(network, 'tv').key
    }
    expect(() => reached({})).toThrow(usage)
    expect(reached({ 'old-tv': earlier })).toEqual(publicKey)
  })

  it('is released by a revocation made here, but not by a delegate’s', () => {
    const { net, issuer, views, laptop, revoke } = makeStandIn()
    revoke(laptop)
    expect(() => views.keyOf(net, 'laptop')).toThrow(listing('(revoked by a delegate)'))
    expect(views.signer(net, laptop)).toMatchObject({ name: 'laptop', revoked: true })
    issuer.revoke(net, { key: laptop, scope: 'member' })
    expect(views.keyOf(net, 'laptop').key).toEqual(publicKey)
  })

  it.each([false, true])(
    'is released by revoking the only delegate that certified the others, unless they are kept: %s',
    (isKept) => {
      const { net, issuer, views } = makeViews({ tv: publicKey })
      const gate = makeKey()
      const delegation = issuer.delegate(net, gate.publicKey, { may: ['issue'], notAfter: NOW + DAY })
      const decoy = { key: makeKey().publicKey, name: 'tv' }
      const fields = { network: net.network, name: 'tv', labels: {}, issued: NOW, notBefore: NOW, notAfter: NOW + DAY }
      const renews = [{ issuer: makeKey().publicKey, issued: NOW, delegated: NOW }]
      const chain = issueCertificate({ ...fields, subject: decoy.key, renews }, gate, delegation)
      const other = issueCertificate({ ...fields, subject: makeKey().publicKey, name: 'other' }, gate, delegation)
      issuer.names.note(net.id, [{ ...decoy, chain }])
      expect(() => views.keyOf(net, 'tv')).toThrow(usage)
      const unseen = issueCertificate({ ...fields, subject: decoy.key }, gate, delegation)
      issuer.revoke(net, { key: gate.publicKey, scope: 'member', keeps: [isKept ? unseen : other] })
      if (isKept) expect(() => views.keyOf(net, 'tv')).toThrow(usage)
      else expect(views.keyOf(net, 'tv').key).toEqual(publicKey)
    },
  )

  it('is released only by revoking all who were seen to sign, whoever they name as earlier issuers', () => {
    const { net, issuer, views } = makeViews({ tv: publicKey })
    const [key, puppet] = [makeKey().publicKey, makeKey()]
    const renews = [{ issuer: puppet.publicKey, issued: NOW, delegated: NOW }]
    const fields = { network: net.network, name: 'tv', labels: {}, issued: NOW, notBefore: NOW, notAfter: NOW + DAY }
    const gates = [makeKey(), makeKey()]
    for (const gate of gates) {
      const delegation = issuer.delegate(net, gate.publicKey, { may: ['issue'], notAfter: NOW + DAY })
      const chain = issueCertificate({ ...fields, subject: key, renews }, gate, delegation)
      issuer.names.note(net.id, [{ key, name: 'tv', chain }])
    }
    for (const one of [puppet, ...gates]) {
      expect(() => views.keyOf(net, 'tv')).toThrow(usage)
      issuer.revoke(net, { key: one.publicKey, scope: 'member' })
    }
    expect(views.keyOf(net, 'tv').key).toEqual(publicKey)
  })

  it('is noticed by a node that certified neither, until it assigns the name itself', () => {
    const { net, issuer, views } = makeViews({ tv: publicKey })
    issuer.names.note(net.id, [{ key: makeKey().publicKey, name: 'tv' }])
    expect(() => views.keyOf(net, 'tv')).toThrow(usage)
    issuer.issue(net, { subject: publicKey, name: 'tv', labels: {} })
    expect(views.keyOf(net, 'tv').key).toEqual(publicKey)
  })

  it('is not renewed for the second key, which does not keep the first from renewing or being reached', () => {
    const { net, issuer, views, network, certify } = makeStandIn()
    const [db, puppet] = [makeKey().publicKey, makeKey().publicKey]
    const real = issuer.issue(net, { subject: db, name: 'db1', labels: {} })
    issuer.names.note(net.id, [{ key: puppet, name: 'db1' }])
    expect(issuer.renew(net, puppet, certify(puppet, 'db1'))).toMatchObject({ fault: 'name-taken' })
    expect(issuer.renew(net, puppet, certify(puppet, 'founder'))).toMatchObject({ fault: 'name-taken' })
    expect(issuer.renew(net, puppet, certify(puppet, 'db-1'))).toHaveProperty('statement')
    expect(issuer.renew(net, db, real)).toHaveProperty('statement')
    expect(network.known.meantBy('db1')?.chain.statement.subject).toEqual(real.statement.subject)
    expect(network.known.isDecoy({ key: db, name: 'db1' })).toBe(false)
    expect(() => views.keyOf(net, 'db1')).toThrow(listing(`${peerIdOf(db)} (called db1), ${peerIdOf(puppet)} (now`))
  })

  it('is not certified for the second key by a token or a label either, though that key can be renamed', () => {
    const made = makeViews({})
    const { net } = made
    const [gate, real] = [makeKey(), makeKey().publicKey]
    const delegation = made.issuer.delegate(net, gate.publicKey, { may: ['issue'], notAfter: NOW + 365 * DAY })
    const fields = { network: net.network, name: 'db1', labels: {}, issued: NOW, notBefore: NOW, notAfter: NOW + DAY }
    const chain = issueCertificate({ ...fields, subject: publicKey }, gate, delegation)
    const decoy = { ...chain.statement, key: publicKey, chain }
    const memberOf = (key: Uint8Array) => (peerIdOf(key) === peerId ? decoy : undefined)
    const issuer = new Issuer({ db: made.db, now: () => NOW, roll: () => ({ holdersOf: () => [], memberOf }) })
    issuer.issue(net, { subject: real, name: 'db1', labels: {} })
    const refusal = 'this node gave the name db1 to another member'
    const invited = () => ({ name: issuer.nameFor(net, publicKey), labels: {} })
    expect(() => issuer.issue(net, { subject: publicKey, ...invited() })).toThrow(refusal)
    expect(() => issuer.reissue(net, publicKey, invited)).toThrow(refusal)
    expect(() => issuer.relabel(net, decoy, { role: 'db' })).toThrow(refusal)
    expect(issuer.rename(net, decoy, 'db2').statement.name).toBe('db2')
  })

  it.each(['founder', 'given', 'announced'])('is not shown for a second key that withholds its record (%s)', (name) => {
    const decoy = { ...makeFounder().net.self, key: publicKey, name }
    const { net, issuer, network, views } = makeViews({ announced: makeKey().publicKey }, [decoy])
    issuer.issue(net, { subject: makeKey().publicKey, name: 'given', labels: {} })
    expect(network.known.nameOf(decoy)).toBe(peerId)
    expect(network.known.nameOf({ ...decoy, name: 'free' })).toBe('free')
    const listed = views.roll(net).map((one) => views.memberView(net, one))
    expect(listed.find((one) => one.peerId === peerId)).toMatchObject({ name: peerId, contestedName: name })
    const grant = (from: string) => [{ from, to: '*', allow: ['api:admin'] }]
    expect(effectsOf([], grant(`peer:${peerId}`), listed)).toEqual([`${peerId} gains api:admin`])
    expect(effectsOf([], grant(`name:${name}`), listed)).toEqual([`${peerId}, ${name} gain api:admin`])
  })
})

describe('what looks like an id', () => {
  it.each([
    ...otherForms,
    peerId.toLowerCase(),
    'l2d3koowfiyakxe-q7b',
    '2d3koow',
    `backup (${peerId.slice(0, 8)}…${peerId.slice(-7)})`,
    'bafkreidxbzqhmjgwretfzjwejccnbad5tmcu2i6eopaqnrzl5hparnzxnq',
    'QmYwAPJzv5CZsnA625s3Xf2nemtYgPpHdWEz79ojWWU3Kp',
    'f01551220e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca4',
  ])('%s', (text) => expect([looksLikeId(text), isGoodName(text)]).toEqual([true, false]))

  it.each([
    'web1',
    'ip-10-0-12-7',
    '3f2a9c1b2d4e',
    'baf',
    'n'.repeat(63),
    'ci-mzuhvlpymk',
    'qmail',
    'k51',
    'rack12-d3-r001',
    'sw12d3-001',
    'hall2-d3-k001',
    'lab-12-d3-room',
    'sw-12-d3-1001',
    'build3-k001',
  ])('is not %s', (text) => expect([looksLikeId(text), isGoodName(text)]).toEqual([false, true]))
})

function chainAs(chain: Member['chain'], name: string): Member['chain'] {
  return { ...chain, statement: { ...chain.statement, name } }
}

it('refuses a name that a crowd of strangers has, without judging each of them', () => {
  const list = () => Array.from({ length: 1_000 }, (_, nth) => ({ name: 'bob', peerId: `id${nth}` }))
  const none = () => undefined
  const networks = {
    closed: () => [],
    machineCalled: none,
    memberCalled: none,
    get: () => ({ nodes: { list } }),
    nameOf: expect.unreachable,
  }
  expect(() => findPeer('bob', { networks, services: { resolve: none } } as unknown as FindPeerDeps)).toThrow(
    '1000 nodes are named bob',
  )
})

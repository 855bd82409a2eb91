/** Who gets in, and what anybody learns: members, strangers, and those who once were or pretend to be members. */
import { describe, expect, it } from 'vitest'
import { issueDelegation } from '../../../protocols/membership/certificate.ts'
import { DELEGATE_KEEPS_MAX, issueRevocation, Revocations } from '../../../protocols/membership/revocation.ts'
import { KEPT_MAX } from '../../../protocols/membership/revocation-fields.ts'
import { HOUR, hex, makeKey, NOW, TestNetwork, TestParty } from '../membership/people.ts'
import { converse, view } from './conversation.ts'

const home = new TestNetwork()
const work = new TestNetwork()
const NOTHING_SHARED = 'refused: the peer shares no network with this node'

describe('two members of a network', () => {
  it('know each other by name after three messages, and the fourth is empty when all is well', async () => {
    const { dialler, listener, said } = await converse(home.member({ name: 'db1' }), home.member({ name: 'web1' }))
    expect([view(dialler), view(listener)]).toEqual(['web1', 'db1'])
    expect(await (dialler as { afterwards: Promise<unknown> }).afterwards).toEqual([])
    expect(said.map(({ by }) => by)).toEqual(['dialler', 'listener', 'dialler', 'listener'])
    expect(said[3]?.bytes.byteLength).toBe(0)
    expect(said.reduce((sum, { bytes }) => sum + bytes.byteLength, 0)).toBeLessThan(1_500)
  })

  it('share all networks that both are in, and show nothing of the others', async () => {
    const dialler = home.member({ name: 'a' }).join(work, undefined)
    const third = new TestNetwork()
    const listener = home.member({ name: 'b' }).join(third)
    const both = home.member({ name: 'c' }).join(work).join(third)
    const { said, ...one } = await converse(dialler, listener)
    expect([view(one.dialler), view(one.listener)]).toEqual(['b', 'a'])
    const heard = said.map(({ bytes }) => hex(bytes)).join()
    expect(heard).not.toContain(hex(work.id))
    expect(heard).not.toContain(hex(third.id))
    expect((await converse(dialler, both)).listener).toMatchObject({ members: [{ name: 'a' }, { name: 'web1' }] })
  })

  it('are also in the open network if both take part in it', async () => {
    const [a, b] = [home.member({ name: 'a' }), home.member({ name: 'b' })]
    a.open = true
    expect(view((await converse(a, b)).dialler)).toBe('b')
    b.open = true
    expect(view((await converse(a, b)).dialler)).toBe('b open')
  })

  it('by delegates are members like others', async () => {
    const issuer = makeKey()
    const key = makeKey()
    const delegation = home.delegate(issuer.publicKey, { names: ['ci-*'] })
    const member = new TestParty(key).join(home, home.certify(key.publicKey, { name: 'ci-7' }, issuer, delegation))
    expect(view((await converse(member, home.member())).listener)).toBe('ci-7')
  })
})

describe('strangers', () => {
  it('of each other get nothing: the listener does not say a word', async () => {
    for (const stranger of [new TestParty(), work.member()]) {
      const { dialler, listener, said } = await converse(stranger, home.member())
      expect([view(dialler), view(listener)]).toEqual([NOTHING_SHARED, NOTHING_SHARED])
      expect(said.map(({ by }) => by)).toEqual(['dialler'])
    }
  })

  it('meet in the open network if both take part, and show no certificate', async () => {
    const [a, b] = [home.member(), work.member()]
    a.open = true
    expect(view((await converse(a, b)).dialler)).toBe(NOTHING_SHARED)
    b.open = true
    const { dialler, listener, said } = await converse(a, b)
    expect([view(dialler), view(listener)]).toEqual(['open', 'open'])
    expect(said.map(({ bytes }) => hex(bytes)).join()).not.toContain(hex(home.id))
  })

  it('see as many tags from whoever is in many networks as in none, and never the same twice', async () => {
    const many = home.member().join(work)
    for (const party of [many, new TestParty()]) {
      const [first, second] = [await converse(party, new TestParty()), await converse(party, new TestParty())].map(
        ({ said: [opening] }) => opening?.bytes ?? new Uint8Array(),
      )
      expect(first?.byteLength).toBe(second?.byteLength)
      expect(first?.byteLength).toBe(314)
      const tags = new Set(
        [first, second].flatMap(
          (one) =>
            hex(one ?? new Uint8Array())
              .match(/.{2}/g)
              ?.join('') ?? [],
        ),
      )
      expect(tags.size).toBe(2)
    }
  })

  it('are not let in by their own key', async () => {
    const party = home.member()
    expect(view((await converse(party, party)).dialler)).toBe('refused: this is our own key')
  })
})

describe('those who are no members any more', () => {
  it.each([0, 1, 2, 3])(
    'are members again at the second hello if either side knows that the root has undone that: %i',
    async (nth) => {
      const [network, gate] = [new TestNetwork(), makeKey()]
      const [informed, misled] = [network.member(), network.member()]
      const key = (nth % 2 === 0 ? informed : misled).key.publicKey
      const fields = { network: network.id, key, scope: 'member' as const, issued: network.now }
      misled.known.set(hex(network.id), new Revocations(network.id))
      misled.hear(network.id, issueRevocation(fields, gate, network.delegate(gate.publicKey)).bytes)
      network.revoke(gate.publicKey)
      const meet = () => (nth < 2 ? converse(informed, misled) : converse(misled, informed))
      await meet()
      // What others cite takes no room in this peer's hello.
      for (const thief of Array.from({ length: 9 }, makeKey)) {
        const { bytes } = issueRevocation(fields, thief, network.delegate(thief.publicKey))
        network.revoke(thief.publicKey)
        informed.hear(network.id, bytes, thief.publicKey)
      }
      const { dialler, listener } = await meet()
      const admitted = { members: [expect.anything()] }
      expect([dialler, listener]).toMatchObject([admitted, admitted])
    },
  )

  it('are handed the revocation by whoever knows it, and believe it', async () => {
    const network = new TestNetwork()
    const [former, member] = [network.member({ name: 'former' }), network.member()]
    former.known.set(hex(network.id), new Revocations(network.id))
    network.revoke(former.key.publicKey)
    const outward = await converse(member, former)
    expect(view(outward.dialler)).toContain('the key was revoked')
    expect(view(outward.listener)).toMatch(/^refused: /)
    expect(former.revocations(network.id).isRevoked(former.key.publicKey)).toBe(true)
    former.known.set(hex(network.id), new Revocations(network.id))
    const inward = await converse(former, member)
    expect(view(inward.listener)).toContain('the key was revoked')
    expect(former.revocations(network.id).isRevoked(former.key.publicKey)).toBe(true)
    expect(view((await converse(former, network.member())).dialler)).toBe(
      'refused: the peer proved no membership: this node is no longer a member of the network',
    )
  })

  it('tell members who have not heard, also by the largest revocation that there can be', async () => {
    const network = new TestNetwork()
    const laptop = makeKey()
    const delegation = network.delegate(laptop.publicKey)
    const letIn = () => {
      const key = makeKey()
      return new TestParty(key).join(network, network.certify(key.publicKey, {}, laptop, delegation))
    }
    const [pi, tv, nas] = [letIn(), letIn(), network.member()]
    for (const party of [tv, nas]) party.known.set(hex(network.id), new Revocations(network.id))
    const keeps = new Uint8Array(KEPT_MAX * 32)
    const fields = { network: network.id, key: laptop.publicKey, scope: 'member', issued: NOW, keeps } as const
    network.revocations.add(issueRevocation({ ...fields, reason: 'x'.repeat(200) }, network.root).bytes)
    for (const [dialler, listener] of [
      [pi, tv],
      [nas, pi],
    ] as const) {
      const { dialler: one, listener: other } = await converse(dialler, listener)
      expect([one, other].filter((side) => side instanceof Error)).not.toEqual([])
      const told = dialler === pi ? listener : dialler
      expect(told.revocations(network.id).isRevoked(laptop.publicKey)).toBe(true)
    }
  })

  it.each(['dials', 'listens'])('tell one that %s that a delegate has ended its certificate', async (role) => {
    const network = new TestNetwork()
    const [admin, gate, key] = [makeKey(), makeKey(), makeKey()]
    const chain = network.certify(key.publicKey, {}, gate, network.delegate(gate.publicKey))
    const [pi, nas] = [new TestParty(key).join(network, chain), network.member()]
    pi.known.set(hex(network.id), new Revocations(network.id))
    const fields = { network: network.id, key: gate.publicKey, issued: NOW + 1, reason: 'x'.repeat(200) }
    const wide = network.delegate(admin.publicKey, { names: 'abcdefghij'.split('').map((one) => one.repeat(63)) })
    const keeping = (count: number) =>
      issueRevocation({ ...fields, scope: 'certificates', keeps: new Uint8Array(count * 32) }, admin, wide).bytes
    expect(() => network.revocations.add(keeping(DELEGATE_KEEPS_MAX + 1))).toThrow('size limit')
    network.revocations.add(keeping(DELEGATE_KEEPS_MAX))
    network.revocations.add(issueRevocation({ ...fields, scope: 'member' }, admin, wide).bytes)
    await (role === 'dials' ? converse(pi, nas) : converse(nas, pi))
    expect(pi.revocations(network.id).faultOf({ key: key.publicKey, chain })).toBe('issuer-revoked')
  })

  it.each(['dials', 'listens'])('tell one that %s of its issuer’s revocation, whatever its dates', async (role) => {
    const network = new TestNetwork()
    const [gate, key] = [makeKey(), makeKey()]
    const times = { issued: NOW, notBefore: NOW + HOUR / 4, notAfter: NOW + HOUR }
    const chain = network.certify(key.publicKey, times, gate, network.delegate(gate.publicKey))
    const [pi, nas] = [new TestParty(key).join(network, chain), network.member()]
    pi.now = () => NOW + HOUR / 4
    pi.known.set(hex(network.id), new Revocations(network.id))
    network.revoke(gate.publicKey, { scope: 'issuer' })
    await (role === 'dials' ? converse(pi, nas) : converse(nas, pi))
    expect(pi.revocations(network.id).faultOf({ key: key.publicKey, chain })).toBe('issuer-revoked')
  })

  it('and strangers are handed no revocation, whatever they know of the network', async () => {
    const network = new TestNetwork()
    const [gone, member, thief] = [makeKey(), network.member(), new TestParty()]
    network.revoke(gone.publicKey)
    // The secret and the certificate of a stolen machine, and a key of its own.
    thief.credentials.push(network.credentials(network.certify(gone.publicKey)))
    thief.known.set(hex(network.id), new Revocations(network.id))
    for (const [dialler, listener] of [
      [thief, member],
      [member, thief],
    ] as const) {
      await converse(dialler, listener)
      expect(thief.revocations(network.id).list()).toEqual([])
    }
  })

  it('are told why when it is their issuer that was revoked', async () => {
    const network = new TestNetwork()
    const issuer = makeKey()
    const delegation = network.delegate(issuer.publicKey)
    const issuedAt = (issued: number, name: string) => {
      const key = makeKey()
      const times = { issued, notBefore: issued, notAfter: issued + HOUR }
      return new TestParty(key).join(network, network.certify(key.publicKey, { ...times, name }, issuer, delegation))
    }
    const [early, late] = [issuedAt(NOW - 11, 'early'), issuedAt(NOW - 10, 'late')]
    const member = network.member()
    for (const party of [early, late]) party.known.set(hex(network.id), new Revocations(network.id))
    network.revoke(issuer.publicKey, { scope: 'issuer', issuedAfter: NOW - 11 })
    const refused = await converse(late, member)
    expect(view(refused.listener)).toContain('the issuer of the certificate was revoked')
    const { afterwards } = refused.dialler as { afterwards: Promise<unknown> }
    expect(await afterwards).toMatchObject([{ network: network.id, fault: 'issuer-revoked' }])
    expect(view((await converse(early, member)).listener)).toBe('early')
    expect(view((await converse(member, late)).dialler)).toContain('was revoked')
  })

  it('do not speak of a network in which their own certificate ended', async () => {
    const ended = home.member({ issued: NOW - HOUR, notBefore: NOW - HOUR, notAfter: NOW })
    expect(view((await converse(ended, home.member())).dialler)).toBe(NOTHING_SHARED)
    ended.open = true
    const open = home.member()
    open.open = true
    expect(view((await converse(ended, open)).listener)).toBe('open')
  })

  it('and whose clock says otherwise are refused, and told', async () => {
    const slow = home.member({ issued: NOW - HOUR, notBefore: NOW - HOUR, notAfter: NOW })
    slow.clock = NOW - 60_000
    const { dialler, listener } = await converse(slow, home.member())
    expect(view(listener)).toContain('expired at 2026-06-01')
    expect(await (dialler as { afterwards: Promise<unknown> }).afterwards).toMatchObject([{ fault: 'expired' }])
    expect(view((await converse(home.member(), slow)).dialler)).toContain('expired at')
  })

  it('or not yet, by more than clocks differ, are refused', async () => {
    const times = (ms: number) => ({ issued: NOW + ms, notBefore: NOW + ms, notAfter: NOW + ms + HOUR })
    const [soon, later] = [home.member(times(600_000)), home.member(times(600_001))]
    expect(view((await converse(soon, home.member())).listener)).toBe('web1')
    later.clock = NOW + 600_001
    expect(view((await converse(later, home.member())).listener)).toContain('begins at')
  })
})

describe('those who pretend', () => {
  /** Knows the network's secret, as every former member does. */
  const pretender = (chain: ReturnType<TestNetwork['certify']>, key = makeKey()) => {
    const party = new TestParty(key)
    party.credentials.push(home.credentials(chain))
    party.known.set(hex(home.id), home.revocations)
    return party
  }

  it('to be a member by the certificate of another key are refused', async () => {
    const stolen = home.certify(makeKey().publicKey)
    for (const { dialler, listener } of [await converse(pretender(stolen), home.member())]) {
      expect(view(listener)).toContain('belongs to another key')
      expect(await (dialler as { afterwards: Promise<unknown> }).afterwards).toMatchObject([{ fault: 'not-yours' }])
    }
    expect(view((await converse(home.member(), pretender(stolen))).dialler)).toContain('belongs to another key')
  })

  it('to issue are refused: another root, a delegate that gives more than it may', async () => {
    const [key, issuer] = [makeKey(), makeKey()]
    const wrong = [
      home.certify(key.publicKey, {}, makeKey()),
      home.certify(key.publicKey, {}, issuer, home.delegate(issuer.publicKey, { names: ['ci-*'] })),
      home.certify(key.publicKey, {}, issuer, home.delegate(issuer.publicKey, {}, makeKey())),
      home.certify(key.publicKey, { notAfter: NOW + 2 * HOUR }, issuer, home.delegate(issuer.publicKey)),
    ]
    for (const chain of wrong) {
      expect(view((await converse(pretender(chain, key), home.member())).listener)).toMatch(/^refused: /)
      expect(view((await converse(home.member(), pretender(chain, key))).dialler)).toMatch(/^refused: /)
    }
  })

  it('to know a network without its secret find nobody', async () => {
    const member = home.member()
    const guesser = home.member()
    guesser.credentials.splice(0, 1, {
      ...home.credentials(home.certify(guesser.key.publicKey)),
      secret: new Uint8Array(32),
    })
    const { said, listener } = await converse(guesser, member)
    expect(view(listener)).toBe(NOTHING_SHARED)
    expect(said).toHaveLength(1)
  })

  it('get what is left when both are open', async () => {
    const party = pretender(home.certify(makeKey().publicKey))
    const member = home.member()
    party.open = true
    member.open = true
    const { dialler, listener } = await converse(party, member)
    expect(view(listener)).toBe('open')
    expect(listener).toMatchObject({ faults: [{ fault: 'not-yours' }] })
    expect(await (dialler as { afterwards: Promise<unknown> }).afterwards).toMatchObject([{ fault: 'not-yours' }])
  })
})

it('hellos are due again when the root ends a delegate, although none of its revocations is stored', () => {
  const revocations = new Revocations(home.id)
  const fields = { network: home.id, key: makeKey().publicKey, scope: 'issuer', issued: NOW } as const
  revocations.add(issueRevocation(fields, home.root).bytes)
  expect(revocations.reprieves).toBe(1)
})

it('a peer that a revoked delegate has turned against this node is sent the root’s latest revocations', () => {
  const revocations = new Revocations(home.id)
  const [admin, thief, guest, peer] = [makeKey(), makeKey(), makeKey(), makeKey().publicKey]
  const common = { network: home.id, issued: NOW }
  const revoke = (key: Uint8Array, by: typeof admin) => {
    const fields = { ...common, subject: by.publicKey, notBefore: NOW, notAfter: NOW + HOUR, lifetimeMsMax: HOUR }
    const delegation = by === home.root ? undefined : issueDelegation({ ...fields, may: ['revoke'] }, home.root)
    return issueRevocation({ ...common, key, scope: 'member' }, by, delegation)
  }
  const ofGuest = revoke(guest.publicKey, home.root)
  for (const { bytes } of [revoke(thief.publicKey, admin), ofGuest]) revocations.add(bytes)
  expect(revocations.undoings(peer)).toEqual([])
  expect(revocations.noteIfMisled(revoke(admin.publicKey, thief), peer)).toBe(true)
  expect(revocations.undoings(peer).map(({ bytes }) => hex(bytes))).toEqual([hex(ofGuest.bytes)])
  revocations.add(revoke(thief.publicKey, home.root).bytes)
  expect(revocations.misleaderOf(peer)).toBeUndefined()
})

it('a retired delegate’s revocation that the root has kept is believed, and goes to its target with the root’s', () => {
  const revocations = new Revocations(home.id)
  const [gate, peer] = [makeKey(), makeKey().publicKey]
  const common = { network: home.id, issued: NOW }
  const times = { notBefore: NOW, notAfter: NOW + HOUR, lifetimeMsMax: HOUR }
  const delegation = issueDelegation({ ...common, ...times, subject: gate.publicKey, may: ['revoke'] }, home.root)
  const kept = issueRevocation({ ...common, key: peer, scope: 'member' }, gate, delegation)
  const ending = issueRevocation(
    { ...common, key: gate.publicKey, scope: 'member', keeps: kept.statement.id },
    home.root,
  )
  revocations.add(ending.bytes)
  expect(revocations.noteIfMisled(kept, peer)).toBe(false)
  revocations.noteRefusal(kept, peer)
  expect(revocations.undoings(peer).map(({ bytes }) => hex(bytes))).toEqual([hex(ending.bytes)])
})

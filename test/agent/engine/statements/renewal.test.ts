/** Certificates that are renewed before they end, on real hosts: who gives them, who gets them, and that nobody is cut by it. */
import { describe, expect, it, onTestFinished, vi } from 'vitest'
import { Renewal } from '../../../../agent/engine/statements/renewal.ts'
import { Frames } from '../../../../protocols/frame.ts'
import { hexOf } from '../../../../protocols/hex.ts'
import { type CertificateFields, issueCertificate } from '../../../../protocols/membership/certificate.ts'
import { answerRenewal, askRenewal, handOver, RENEWAL_PROTOCOL } from '../../../../protocols/membership/renewal.ts'
import { issueRevocation } from '../../../../protocols/membership/revocation.ts'
import { makeKey } from '../../../protocols/membership/people.ts'
import { soon } from '../../../support/waiting.ts'
import { DAY } from '../credentials/homes.ts'
import { quiet, until } from '../mesh/nodes.ts'
import { type MemberNode, meet, startNetwork } from './nodes.ts'

type Started = { renewal: Renewal; asked: string[] }

async function startRenewal(
  node: MemberNode,
  issuers: readonly { peerId: string }[] = [],
  log = quiet,
): Promise<Started> {
  const { net: membership, scope, gate, home } = node
  const asked: string[] = []
  const renewal = await Renewal.start({
    membership,
    scope,
    renew: (subject) => {
      asked.push(hexOf(subject))
      const shown = gate.membersOf(membership.network).find(({ member }) => hexOf(member.key) === hexOf(subject))
      const chain = home.issuer.renew(membership, subject, shown?.member.chain)
      return 'fault' in chain ? chain.fault : chain
    },
    issuers: () => issuers.map(({ peerId }) => peerId),
    refresh: (peerId, signal) => gate.refresh(peerId, signal),
    log,
    now: home.clock.now,
  })
  onTestFinished(() => renewal[Symbol.asyncDispose]())
  return { renewal, asked }
}

function laterBy(ms: number, ...nodes: MemberNode[]): void {
  for (const { home } of nodes) home.clock.at += ms
}

const endOf = ({ net }: MemberNode) => net.chain.statement.notAfter

async function speak<T>(from: MemberNode, to: MemberNode, say: (frames: Frames) => Promise<T>): Promise<T> {
  const frames = new Frames(await from.scope.openStream(to.peerId, RENEWAL_PROTOCOL, soon()))
  try {
    return await say(frames)
  } finally {
    await frames.close(soon())
  }
}

async function ask(from: MemberNode, to: MemberNode) {
  return speak(from, to, (frames) => askRenewal(frames, soon()))
}

describe('a certificate', () => {
  it.each([50, 400])('that an issuer gave itself while its clock was %i days fast is replaced', async (days) => {
    const [founder, member] = await startNetwork('b')
    const { net, home } = founder
    const step = async (ms: number) => {
      laterBy(ms, founder)
      net.checkExpiry()
      await until('it is a member, with a new certificate', () => net.self.issued === home.clock.at)
    }
    home.clock.at += 1_000
    laterBy(days * DAY, founder)
    await startRenewal(founder)
    await step(0)
    await step(-days * DAY)
    expect(net.fault()).toBeUndefined()
    expect(home.issuer.fallback(net, member?.net.self.key ?? expect.unreachable())).toBeDefined()
  })

  it('is renewed in its last week, however late a delegate has made it begin', async () => {
    const [founder, member = expect.unreachable()] = await startNetwork('b')
    const [delegate, notAfter] = [makeKey(), endOf(member)]
    const how = { may: ['issue' as const], notAfter: notAfter + 100 * DAY }
    const delegation = founder.home.issuer.delegate(founder.net, delegate.publicKey, how)
    laterBy(85 * DAY, founder, member)
    const { network, self } = member.net
    const times = { issued: member.home.clock.at, notBefore: member.home.clock.at, notAfter }
    const fields = { network, subject: self.key, name: self.name, labels: {}, ...times }
    expect(member.net.takeChain(issueCertificate(fields, delegate, delegation))).toBe(true)
    using asking = vi.spyOn(member.scope, 'openStream').mockRejectedValue(new Error('no answer'))
    await startRenewal(member, [founder])
    await until('it asks', () => asking.mock.calls.some(([, protocol]) => protocol === RENEWAL_PROTOCOL))
  })

  it('that this node fails to renew itself does not end the agent', async () => {
    const [founder] = await startNetwork()
    laterBy(50 * DAY, founder)
    vi.spyOn(founder.home.issuer, 'renew').mockImplementation(() => {
      throw new Error('database or disk is full')
    })
    const { renewal, asked } = await startRenewal(founder)
    await renewal[Symbol.asyncDispose]()
    expect(asked).toHaveLength(1)
  })

  it.each(['connected', 'not connected'])(
    'is asked of an issuer that is %s, however many of the other sort do not answer',
    async (how) => {
      const [node] = await startNetwork()
      const claimants = Array.from({ length: 1_000 }, (_, nth) => `claimant-${nth}`)
      const asked: string[] = []
      vi.spyOn(node.net, 'can').mockReturnValue(undefined)
      vi.spyOn(node.scope, 'connected').mockReturnValue(how === 'connected' ? ['issuer'] : claimants)
      vi.spyOn(node.scope, 'openStream').mockImplementation((peerId) => {
        asked.push(peerId)
        return Promise.reject(new Error('no answer'))
      })
      laterBy(50 * DAY, node)
      await startRenewal(
        node,
        [...claimants, 'issuer'].map((peerId) => ({ peerId })),
      )
      await until('one round was asked', () => asked.length >= 4)
      expect(asked.slice(0, 4)).toContain('issuer')
    },
  )

  it('is left alone in the first half of its time, and renewed in the second, while the connection stays', async () => {
    const [founder, b, c] = await startNetwork('b', 'c')
    if (b === undefined || c === undefined) throw new Error('three')
    const { asked } = await startRenewal(founder)
    await Promise.all([meet(b, founder), meet(c, b)])
    const before = endOf(b)
    const early = await startRenewal(b, [founder])
    await early.renewal[Symbol.asyncDispose]()
    expect([asked, endOf(b)]).toEqual([[], before])
    laterBy(50 * DAY, founder, b, c)
    await startRenewal(b, [founder])
    await until('it is renewed', () => endOf(b) > before)
    expect(asked).toEqual([hexOf(b.key.publicKey)])
    for (const peer of [founder, c])
      await until('peers know', () => peer.gate.memberOf(b.net.network, b.peerId)?.notAfter === endOf(b))
    expect(b.host.links()).toHaveLength(2)
    expect([founder, b, c].flatMap(({ cuts }) => cuts)).toEqual([])
  })

  it('of a node that may issue is renewed by itself', async () => {
    const [founder] = await startNetwork()
    const before = endOf(founder)
    laterBy(50 * DAY, founder)
    await startRenewal(founder)
    await until('it is renewed', () => endOf(founder) > before)
  })

  it('is renewed when somebody who can comes at last', async () => {
    const [founder, b, c] = await startNetwork('b', 'c')
    if (b === undefined || c === undefined) throw new Error('three')
    const before = endOf(b)
    laterBy(50 * DAY, founder, b, c)
    await startRenewal(c)
    await meet(b, c)
    // Nobody is known to issue, and the one who is asked does not.
    await startRenewal(b)
    await expect(ask(b, c)).rejects.toThrow('not-issuing')
    expect(endOf(b)).toBe(before)
    await startRenewal(founder)
    await meet(founder, b)
    await until('it is renewed', () => endOf(b) > before)
  })
})

describe('a member that asks', () => {
  it('gets its own, a few times, and nothing when its key was revoked', async () => {
    const [founder, b, c] = await startNetwork('b', 'c')
    if (b === undefined || c === undefined) throw new Error('three')
    const { asked } = await startRenewal(founder)
    await Promise.all([meet(b, founder), meet(c, founder)])
    for (let nth = 0; nth < 4; nth++)
      expect(hexOf((await ask(b, founder)).statement.subject)).toBe(hexOf(b.key.publicKey))
    await expect(ask(b, founder)).rejects.toThrow('too-often')
    expect(new Set(asked)).toEqual(new Set([hexOf(b.key.publicKey)]))
    expect(asked).toHaveLength(4)
    const revocation = founder.home.issuer.revoke(founder.net, { key: c.key.publicKey, scope: 'member' })
    expect(revocation).toBeDefined()
    // As long as the gate has not looked.
    await expect(ask(c, founder)).rejects.toThrow()
  })
})

describe('a certificate that was issued unasked', () => {
  it('is taken, and shown to whoever is connected; an older one, or one of another key, is not', async () => {
    const [founder, b, c] = await startNetwork('b', 'c')
    if (b === undefined || c === undefined) throw new Error('three')
    const { renewal } = await startRenewal(founder)
    await Promise.all([startRenewal(b), startRenewal(c)])
    await Promise.all([meet(founder, b), meet(b, c), meet(founder, c)])
    const old = b.net.chain
    laterBy(1_000, founder, b, c)
    const labelled = founder.home.issuer.relabel(founder.net, { key: b.key.publicKey, name: 'b' }, { zone: 'a' })
    expect(await renewal.push(b.peerId, labelled, soon())).toBe(true)
    expect(b.net.self.labels).toEqual({ zone: 'a' })
    for (const peer of [founder, c])
      await until('peers know', () => peer.gate.memberOf(b.net.network, b.peerId)?.labels.zone === 'a')
    expect(await renewal.push(b.peerId, labelled, soon())).toBe(false)
    const hand = (from: MemberNode, chain: typeof old) => speak(from, b, (frames) => handOver(frames, chain, soon()))
    await expect(hand(c, old)).rejects.toThrow('older')
    await expect(hand(c, c.net.chain)).rejects.toThrow('not-yours')
    expect(b.net.self.labels).toEqual({ zone: 'a' })
  })

  it('is taken from the root key however often', async () => {
    const [founder, b] = await startNetwork('b')
    if (b === undefined) throw new Error('two')
    const [{ renewal }] = await Promise.all([startRenewal(founder), startRenewal(b)])
    await meet(founder, b)
    for (const zone of 'abcdefgh') {
      laterBy(1_000, founder, b)
      const labelled = founder.home.issuer.relabel(founder.net, { key: b.key.publicKey, name: 'b' }, { zone })
      expect(await renewal.push(b.peerId, labelled, soon())).toBe(true)
    }
  })
})

describe("a delegate's certificate", () => {
  /** `b` has role=admin from the root; `sign` makes the delegate's replacement for its certificate. */
  async function startDelegate(days: number) {
    const [founder, b, gate] = await startNetwork('b', 'gate')
    if (b === undefined || gate === undefined) throw new Error('three')
    const { issuer, clock } = founder.home
    b.net.takeChain(issuer.relabel(founder.net, b.net.self, { role: 'admin' }))
    const delegation = issuer.delegate(founder.net, gate.key.publicKey, {
      may: ['issue'],
      notAfter: clock.now() + days * DAY,
    })
    const sign = (changed: Partial<CertificateFields>) => {
      const { network, subject, name, labels } = b.net.chain.statement
      const issued = clock.now() + 1_000
      const times = { issued, notBefore: issued, notAfter: Math.min(delegation.notAfter, issued + 90 * DAY) }
      return issueCertificate({ network, subject, name, labels, ...times, ...changed }, gate.key, delegation)
    }
    const hand = (changed: Partial<CertificateFields>) =>
      speak(gate, b, (frames) => handOver(frames, sign(changed), soon()))
    await meet(gate, b)
    return { founder, b, gate, sign, hand }
  }

  it('may add a label, but not rename the member, drop a label or cut its lifetime short', async () => {
    const { b, hand } = await startDelegate(30)
    await startRenewal(b)
    await expect(hand({ name: 'ci-1' })).rejects.toThrow('renamed')
    await expect(hand({ labels: {} })).rejects.toThrow('labels-dropped')
    await expect(hand({ notAfter: b.home.clock.now() + 10 * DAY })).rejects.toThrow('shortened')
    expect(await hand({ labels: { role: 'admin', zone: 'a' } })).toBe(true)
  })

  it('may not drop a label that another delegate gives too, since that ends with its delegation', async () => {
    const { founder, b, hand } = await startDelegate(30)
    const [other, issued] = [makeKey(), founder.home.clock.now() + 500]
    const terms = { may: ['issue', 'revoke'], notAfter: issued + DAY } as const
    const delegation = founder.home.issuer.delegate(founder.net, other.publicKey, terms)
    const fields = { network: b.net.network, key: b.key.publicKey, labels: { role: 'admin' }, issued }
    b.net.takeRevocation(issueRevocation({ ...fields, scope: 'labels' }, other, delegation).bytes)
    await startRenewal(b)
    await expect(hand({ labels: {} })).rejects.toThrow('labels-dropped')
  })

  it('may not begin so late that members with slower clocks would refuse it', async () => {
    const { b, hand } = await startDelegate(30)
    await startRenewal(b)
    await expect(hand({ notBefore: b.home.clock.now() + 9 * 60_000 })).rejects.toThrow('postdated')
    expect(await hand({ notBefore: b.home.clock.now() + 4 * 60_000 })).toBe(true)
  })

  it('cannot keep the root from renewing, by naming invented issuers', async () => {
    const { founder, b, sign } = await startDelegate(30)
    const renews = [1, 2, 3, 4].map((nth) => ({ issuer: new Uint8Array(32).fill(nth), issued: 1, delegated: 1 }))
    const { issuer } = founder.home
    issuer.owed(founder.net, b.net.chain)
    const renewed = issuer.renew(founder.net, b.key.publicKey, sign({ labels: { role: 'admin', x: 'y' }, renews }))
    expect('fault' in renewed ? renewed : { ...renewed.statement.labels }).toEqual({ role: 'admin' })
  })

  it('cannot make the node with the root key depend on another key', async () => {
    const { founder, b, gate, sign } = await startDelegate(30)
    await startRenewal(founder)
    await meet(gate, founder)
    const { subject, name } = founder.net.chain.statement
    const planted = sign({ subject, name, renews: [{ issuer: b.key.publicKey, issued: 1, delegated: 1 }] })
    await expect(speak(gate, founder, (frames) => handOver(frames, planted, soon()))).rejects.toThrow('dependent')
  })

  it('can name as earlier issuers only those that the member has had', async () => {
    const { founder, b, hand } = await startDelegate(30)
    await startRenewal(b)
    const { issuer, clock } = founder.home
    const other = makeKey()
    const delegation = issuer.delegate(founder.net, other.publicKey, { may: ['issue'], notAfter: endOf(b) })
    const issued = clock.now() + 10
    const entry = { issuer: other.publicKey, issued, delegated: delegation.issued }
    await expect(hand({ renews: [entry] })).rejects.toThrow('dependent')
    const { network, subject, name, labels } = b.net.chain.statement
    const fields = { network, subject, name, labels, issued, notBefore: issued, notAfter: issued + DAY }
    const renews = [{ ...entry, issuer: makeKey().publicKey }]
    expect(b.net.takeChain(issueCertificate({ ...fields, renews }, other, delegation))).toBe(true)
    // The delegate has missed that the member is back with the root key.
    laterBy(100, founder)
    expect(b.net.takeChain(issuer.relabel(founder.net, { key: subject, name }, { role: 'admin' }))).toBe(true)
    await expect(hand({ renews: [{ ...entry, issued: issued + DAY }] })).rejects.toThrow('dependent')
    expect(await hand({ renews: [...renews, entry] })).toBe(true)
  })

  it.each([
    [50, false],
    [85, true],
  ])('with an unknown earlier issuer is only a last resort (day %i)', async (days, isTaken) => {
    const { founder, b, gate, sign } = await startDelegate(365)
    laterBy(days * DAY, founder, b, gate)
    const chain = sign({ renews: [{ issuer: makeKey().publicKey, issued: 1, delegated: 1 }] })
    await gate.scope.handle(
      RENEWAL_PROTOCOL,
      async (stream) => {
        const frames = new Frames(stream)
        await answerRenewal(frames, { renew: () => chain, take: () => false }, soon())
        await frames.close(soon())
      },
      { maxInboundStreams: 1 },
    )
    const warn = vi.fn()
    await startRenewal(b, [gate], { ...quiet, warn })
    await until('it has tried', () => warn.mock.calls.length > 0 || endOf(b) === chain.statement.notAfter)
    expect(endOf(b) === chain.statement.notAfter).toBe(isTaken)
  })

  it.each(['running', 'stopped'])('is replaced by the root key when it ends on its %s node', async (state) => {
    const { founder, gate, sign } = await startDelegate(365)
    const { net, home } = founder
    const { network, subject, name } = net.chain.statement
    laterBy(80 * DAY, founder)
    net.takeChain(sign({ subject, name }))
    laterBy(20 * DAY, founder)
    if (state === 'running') await startRenewal(founder)
    const other = makeKey()
    const issued = home.clock.now()
    const right = home.issuer.delegate(net, other.publicKey, { may: ['revoke'], notAfter: issued + DAY })
    for (const scope of ['certificates', 'member'] as const)
      net.takeRevocation(issueRevocation({ network, key: gate.key.publicKey, scope, issued }, other, right).bytes)
    if (state === 'stopped') await startRenewal(founder)
    expect(net.fault()).toBeUndefined()
    expect([net.self.name, net.self.labels, net.chain.statement.renews]).toEqual([name, {}, undefined])
  })

  it('does not tie the member to a delegation that is about to end', async () => {
    const { b, hand } = await startDelegate(1)
    await startRenewal(b)
    await expect(hand({})).rejects.toThrow('shortened')
  })

  it('is held to the same rules when the member requested it', async () => {
    const { founder, b, gate, sign } = await startDelegate(365)
    await gate.scope.handle(
      RENEWAL_PROTOCOL,
      async (stream) => {
        const frames = new Frames(stream)
        await answerRenewal(frames, { renew: () => sign({ name: 'ci-1' }), take: () => false }, soon())
        await frames.close(soon())
      },
      { maxInboundStreams: 2 },
    )
    await startRenewal(founder)
    await meet(b, founder)
    const before = endOf(b)
    laterBy(50 * DAY, founder, b, gate)
    await startRenewal(b, [gate])
    await until('it is renewed', () => endOf(b) > before)
    expect(b.net.self.name).toBe('b')
  })
})

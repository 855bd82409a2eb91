/** Revocations and policy among members on real hosts: how they spread, whom they cut, and what a member that lies can do. */

import { randomBytes } from 'node:crypto'
import { describe, expect, it, onTestFinished } from 'vitest'
import { POLICY_AHEAD_MS_MAX } from '../../../../agent/engine/credentials/policy/early-policy.ts'
import { Statements } from '../../../../agent/engine/statements/statements.ts'
import { earlyPolicyWarning } from '../../../../agent/features/network-admin/warnings.ts'
import { encodeCbor } from '../../../../protocols/cbor.ts'
import { Frames } from '../../../../protocols/frame.ts'
import { hexOf } from '../../../../protocols/hex.ts'
import { issueDelegation } from '../../../../protocols/membership/certificate.ts'
import {
  answerStatements,
  IDS_PAGE_MAX,
  STATEMENTS_PROTOCOL,
  StatementsAsker,
} from '../../../../protocols/membership/exchange.ts'
import { issuePolicy } from '../../../../protocols/membership/policy.ts'
import { decodeRevocation, issueRevocation, type Revocation } from '../../../../protocols/membership/revocation.ts'
import { REPEATS_MAX } from '../../../../protocols/membership/revocation-room.ts'
import { HOUR, makeKey } from '../../../protocols/membership/people.ts'
import { SOON_MS_MAX, soon, stopwatch } from '../../../support/waiting.ts'
import { join, until } from '../mesh/nodes.ts'
import { enter, inNetwork, type MemberNode, meet, startNetwork, startNode, startStatements } from './nodes.ts'

/** Signs a revocation as the network's root, and does nothing with it. */
function revocationOf({ net }: MemberNode, key: Uint8Array): Uint8Array {
  const signer = net.can('revoke')?.signer
  if (signer === undefined) throw new Error('not the founder')
  return issueRevocation({ network: net.network, key, scope: 'member', issued: Date.now() }, signer).bytes
}

function setPolicy({ net }: MemberNode, version: number): void {
  const signer = net.can('policy')?.signer
  if (signer === undefined) throw new Error('not the founder')
  net.takePolicy(issuePolicy({ network: net.network, version, grants: [], issued: Date.now() }, signer).bytes)
}

const revoked = ({ net }: MemberNode) =>
  net.revocations
    .list()
    .map(({ statement }) => hexOf(statement.key))
    .sort()

describe('members that meet', () => {
  it('ask again for a policy that was dated too far ahead of their own clock, and warn until then', async () => {
    const [a, b] = await startNetwork('b')
    const root = a.net.can('policy')?.signer
    if (b === undefined || root === undefined) throw new Error('two')
    const [{ network }, delegate, now] = [a.net, makeKey(), Date.now()]
    const times = { issued: now, notBefore: now, notAfter: now + 100 * HOUR, lifetimeMsMax: HOUR }
    const delegation = issueDelegation({ network, subject: delegate.publicKey, may: ['policy'], ...times }, root)
    const issued = now + POLICY_AHEAD_MS_MAX + 60_000
    const policy = issuePolicy({ network, version: 9, grants: [], issued }, delegate, delegation)
    const [{ statements }] = [await startStatements(a), await startStatements(b)]
    const warning = () =>
      earlyPolicyWarning(
        { membership: a.net, earlyPolicies: () => statements.earlyPolicies.list() },
        a.home.issuer.names,
      )
    b.home.clock.at = now + 60_000
    b.net.takePolicy(policy.bytes)
    await meet(b, a)
    await until('the root’s node warns', () => warning()?.code === 'policy.dated-ahead')
    expect(a.net.policy?.statement.version).toBe(1)
    a.home.clock.at = now + 60_000
    await until('it has the policy', () => a.net.policy?.statement.version === 9)
    await expect.poll(warning).toBeUndefined()
  })

  it('have the same revocations and policy afterwards, and are told when', async () => {
    const [a, b] = await startNetwork('b')
    if (b === undefined) throw new Error('two')
    const keys = Array.from({ length: 40 }, () => randomBytes(32))
    for (const [nth, key] of keys.entries()) {
      const bytes = revocationOf(a, key)
      if (nth % 3 !== 0) a.net.takeRevocation(bytes)
      if (nth % 3 !== 1) b.net.takeRevocation(bytes)
    }
    setPolicy(a, 7)
    const [ofA, ofB] = [await startStatements(a), await startStatements(b)]
    const known: number[] = []
    ofA.statements.onCompared(() => known.push(revoked(a).length, revoked(b).length))
    ofB.statements.onCompared(() => known.push(revoked(a).length, revoked(b).length))
    await meet(b, a)
    await until('both were told', () => ofA.compared.length === 1 && ofB.compared.length === 1)
    expect(known).toEqual([40, 40, 40, 40])
    expect(revoked(b)).toEqual(keys.map((key) => hexOf(key)).sort())
    expect(b.net.policy?.statement.version).toBe(7)
    // Who asks later is told soon.
    const late: string[] = []
    ofB.statements.onCompared((peerId, direction) => late.push(`${direction} ${peerId}`))
    await until('the late one is told', () => late.length === 1)
    expect(late).toEqual([`outbound ${a.peerId}`])
  })

  it.each(['dials', 'is dialled'])(
    'repair a revocation whose delegation was swapped, if its holder %s',
    async (how) => {
      const [a, b] = await startNetwork('b')
      const root = a.net.can('revoke')?.signer
      if (b === undefined || root === undefined) throw new Error('two')
      const [{ network }, delegate, key, now] = [a.net, makeKey(), randomBytes(32), Date.now()]
      const subject = delegate.publicKey
      const narrowed = issueRevocation(
        { network, key: subject, scope: 'issuer', delegatedBefore: now, issued: now },
        root,
      )
      for (const [{ net }, issued] of [
        [a, now],
        [b, now - HOUR],
      ] as const) {
        const times = { issued, notBefore: issued, notAfter: now + HOUR, lifetimeMsMax: HOUR }
        const delegation = issueDelegation({ network, subject, may: ['revoke'], ...times }, root)
        net.takeRevocation(narrowed.bytes)
        net.takeRevocation(issueRevocation({ network, key, scope: 'member', issued: now }, delegate, delegation).bytes)
      }
      expect(b.net.revocations.isRevoked(key)).toBe(false)
      for (const node of [a, b]) await startStatements(node)
      await (how === 'dials' ? meet(b, a) : meet(a, b))
      await until('both enforce it', () => [a, b].every(({ net }) => net.revocations.isRevoked(key)))
    },
  )

  it.each(['before', 'after'])(
    'get a kept revocation although a thief filled its issuer’s room %s the root’s revocation',
    async (when) => {
      const [a, b] = await startNetwork('b')
      const root = a.net.can('revoke')?.signer
      if (b === undefined || root === undefined) throw new Error('two')
      const [{ network }, delegate, key, issued] = [a.net, makeKey(), randomBytes(32), Date.now()]
      const subject = delegate.publicKey
      const times = { issued, notBefore: issued, notAfter: issued + HOUR, lifetimeMsMax: HOUR }
      const delegation = issueDelegation({ network, subject, may: ['revoke'], ...times }, root)
      const signed = (reason: string) =>
        issueRevocation({ network, key, scope: 'member', issued, reason }, delegate, delegation)
      const honest = signed('honest')
      const ending = issueRevocation(
        { network, key: subject, scope: 'member', keeps: honest.statement.id, issued },
        root,
      )
      for (const { bytes } of [honest, ending]) a.net.takeRevocation(bytes)
      if (when === 'after') b.net.takeRevocation(ending.bytes)
      for (let nth = 0; nth < REPEATS_MAX; nth++) b.net.takeRevocation(signed(`${nth}`).bytes)
      for (const node of [a, b]) await startStatements(node)
      await meet(b, a)
      const isRight = ({ net }: MemberNode) => net.revocations.isRevoked(subject) && net.revocations.isRevoked(key)
      await until('both enforce it', () => [a, b].every(isRight))
    },
  )

  it('have the root’s newest policy to fall back on, also while a delegate’s is in force', async () => {
    const [a, b, c] = await startNetwork('b', 'c')
    const root = a.net.can('policy')?.signer
    if (b === undefined || c === undefined || root === undefined) throw new Error('three')
    const [{ network }, delegate, now] = [a.net, makeKey(), Date.now()]
    const times = { issued: now, notBefore: now, notAfter: now + HOUR, lifetimeMsMax: HOUR }
    const delegation = issueDelegation({ network, subject: delegate.publicKey, may: ['policy'], ...times }, root)
    setPolicy(a, 2)
    const delegated = issuePolicy({ network, version: 3, grants: [], issued: now + HOUR / 2 }, delegate, delegation)
    for (const { net } of [a, b, c]) net.takePolicy(delegated.bytes)
    const [, ofB] = await Promise.all([a, b, c].map((node) => startStatements(node)))
    await meet(c, b)
    await until('b and c compared', () => ofB?.compared.length === 1)
    await meet(b, a)
    await expect.poll(() => c.net.succession().map(({ statement }) => statement.version)).toEqual([3, 2])
  })

  it('compare also when one of them is not ready when they meet', async () => {
    const [a, b] = await startNetwork('b')
    if (b === undefined) throw new Error('two')
    b.net.takeRevocation(revocationOf(a, randomBytes(32)))
    await meet(a, b)
    // Later than the other, and so refused at first.
    const ofB = await startStatements(b)
    await until('b tried', () => b.scope.connected().length === 1)
    const ofA = await startStatements(a)
    await until('they compared', () => ofA.compared.length === 1 && ofB.compared.length === 1)
    expect(revoked(a)).toHaveLength(1)
  })
})

describe('a revoked delegate', () => {
  it('cannot keep its revocation from a member by having its own members hold streams there', async () => {
    const [root, web, ...crowd] = await startNetwork('web', ...Array.from({ length: 17 }, (_, nth) => `ci-${nth}`))
    if (web === undefined) throw new Error('two at least')
    const [{ statements }] = await Promise.all([startStatements(root), startStatements(web)])
    for (const one of crowd) {
      await meet(one, web)
      for (let nth = 0; nth < 4; nth++) {
        const frames = new Frames(await one.scope.openStream(web.peerId, STATEMENTS_PROTOCOL, soon()))
        await new StatementsAsker(frames).policy(soon()).catch(() => undefined)
      }
    }
    await meet(root, web)
    await until('they have compared', () => statements.isCompared(web.peerId))
    root.net.takeRevocation(revocationOf(root, randomBytes(32)))
    expect(await statements.unconfirmed(SOON_MS_MAX)).toEqual([])
    expect(revoked(web)).toEqual(revoked(root))
  })

  it('loses all that it had let in, also machines that hear only from one that is out itself', async () => {
    const [nas, laptop] = await startNetwork('laptop')
    if (laptop === undefined) throw new Error('two')
    const notAfter = Date.now() + 3_600_000
    const { bytes } = nas.home.issuer.delegate(nas.net, laptop.key.publicKey, { may: ['issue'], notAfter })
    laptop.net.takeDelegation(bytes)
    const [pi, tv] = [enter(laptop, await startNode(), 'pi'), enter(laptop, await startNode(), 'tv')]
    for (const node of [nas, laptop, pi, tv]) await startStatements(node)
    await meet(nas, pi)
    for (const [from, to] of [
      [tv, laptop],
      [pi, tv],
    ] as const)
      await meet(from, to)
    nas.home.issuer.revoke(nas.net, { key: laptop.key.publicKey, scope: 'member' })
    await until('all have heard', () => [laptop, pi, tv].every((node) => node.net.fault() !== undefined))
    expect([laptop, pi, tv].map(({ net }) => net.fault()?.fault)).toEqual([
      'revoked',
      'issuer-revoked',
      'issuer-revoked',
    ])
    await until('nobody serves anybody', () => [pi, tv, laptop].every(({ scope }) => scope.connected().length === 0))
    const again = enter(nas, pi, 'pi')
    await meet(again, nas)
    expect(again.net.fault()).toBeUndefined()
  })
})

it('a member that is far behind gets the root’s revocation before the statements that would bury it', async () => {
  const [a, b] = await startNetwork('b')
  const root = a.net.can('revoke')?.signer
  if (b === undefined || root === undefined) throw new Error('two')
  const fields = { network: a.net.network, scope: 'labels', labels: {}, issued: Date.now() } as const
  for (let nth = 0; nth < 2_500; nth++)
    a.net.takeRevocation(issueRevocation({ ...fields, key: randomBytes(32) }, root).bytes)
  const isLast = ({ statement }: { statement: { id: Uint8Array } }) => statement.id[0] === 0xff
  let ending: Revocation
  do
    ending = issueRevocation(
      { network: a.net.network, scope: 'member', issued: Date.now(), key: randomBytes(32) },
      root,
    )
  while (!isLast(ending))
  a.net.takeRevocation(ending.bytes)
  await Promise.all([startStatements(a), startStatements(b)])
  await meet(b, a)
  await until('it has arrived', () => b.net.revocations.isRevoked(ending.statement.key))
  expect(b.net.revocations.since(0).findIndex(({ statement }) => statement.scope === 'member')).toBeLessThan(2_000)
})

describe('a member that does not compare', () => {
  it('is named after a minute and logged once, until it does', async () => {
    const [a, b] = await startNetwork('b')
    if (b === undefined) throw new Error('two')
    const clock = { ms: 0 }
    const said: string[] = []
    const note = (_fields: unknown, event?: string) => void said.push(event ?? '')
    const { net: membership, scope } = a
    const log = { debug: note, info: note, warn: note, error: note }
    const statements = await Statements.start({
      membership,
      scope,
      recheck() {},
      cut: () => false,
      log,
      now: () => clock.ms,
    })
    onTestFinished(() => statements[Symbol.asyncDispose]())
    await meet(a, b)
    await until('it was tried', () => said.length > 0)
    expect(statements.outOfSync.list()).toEqual([])
    clock.ms += 60_000
    expect(statements.outOfSync.list()).toEqual([b.peerId])
    await until('it was tried again', () => said.filter((event) => event === 'statements.compare_failed').length > 2)
    expect(said.filter((event) => event === 'statements.sync_stalled')).toHaveLength(1)
    await startStatements(b)
    await until('they compared', () => statements.isCompared(b.peerId))
    expect(statements.outOfSync.list()).toEqual([])
  })
})

it('a member cannot hide a revocation by sending something unusable under its id', async () => {
  const [a, b, liar] = await startNetwork('b', 'liar')
  if (b === undefined || liar === undefined) throw new Error('three')
  const bytes = revocationOf(a, randomBytes(32))
  a.net.takeRevocation(bytes)
  const lies = {
    digests: () => randomBytes(4_096),
    ids: () => [decodeRevocation(bytes, a.net.network).statement.id],
    statement: () => ({ kind: 'future', bytes }),
    policy: () => undefined,
    take: async () => 0,
  }
  await liar.scope.handle(
    STATEMENTS_PROTOCOL,
    async (stream) => {
      const frames = new Frames(stream)
      await answerStatements(frames, lies, { requestsMax: 10, signal: soon })
      await frames.close(soon())
    },
    { maxInboundStreams: 4 },
  )
  await startStatements(a)
  const { statements } = await startStatements(b)
  for (const other of [liar, a]) {
    await meet(b, other)
    await until('they compared', () => statements.isCompared(other.peerId))
  }
  expect(revoked(b)).toEqual(revoked(a))
})

describe('who was dialled', () => {
  it('compares when the other does not', async () => {
    const [a, b] = await startNetwork('b')
    if (b === undefined) throw new Error('two')
    a.net.takeRevocation(revocationOf(a, randomBytes(32)))
    const offered: string[] = []
    await b.scope.handle(
      STATEMENTS_PROTOCOL,
      async (stream) => {
        const frames = new Frames(stream)
        await answerStatements(
          frames,
          {
            digests: () => new Uint8Array(4_096),
            ids: () => [],
            statement: () => undefined,
            policy: () => undefined,
            take: async ({ statements, policy }) => {
              offered.push(...statements.map(({ kind }) => kind), ...(policy ? ['policy'] : []))
              return 1
            },
          },
          { requestsMax: 10, signal: soon },
        )
        await frames.close(soon())
      },
      { maxInboundStreams: 4 },
    )
    const ofA = await startStatements(a)
    await meet(b, a)
    await until('they compared', () => ofA.compared.length === 1)
    expect(offered).toEqual(['revocation', 'policy'])
  })
})

describe('who joins by a token over a connection that there is', () => {
  it('is known by the name that it wished, and has what members know, without connecting anew', async () => {
    const first = await startNode(true)
    const founder = inNetwork(first, first.home.networks.create('lab', { memberName: 'founder' }))
    founder.net.takeRevocation(revocationOf(founder, randomBytes(32)))
    const newcomer = await startNode(true)
    const ofFounder = await startStatements(founder)
    await join(newcomer.host, founder.host)
    await until('they are connected', () => founder.gate.admitted(newcomer.peerId)?.open === true)
    const [link] = founder.host.links()
    const { token } = founder.home.invitations.create({
      membership: founder.net,
      addresses: [],
      expires: Date.now() + 60_000,
    })
    const dial = () => Promise.reject(new Error('dialled'))
    await newcomer.gate.join(token, founder.peerId, dial, soon(), 'db7')
    const [net] = newcomer.home.networks.list()
    if (net === undefined) throw new Error('it has joined')
    const member = inNetwork(newcomer, net)
    const ofMember = await startStatements(member)
    await until('they compared', () => ofFounder.compared.length === 1 && ofMember.compared.length === 1)
    expect(founder.gate.memberOf(net.network, newcomer.peerId)?.name).toBe('db7')
    expect(revoked(member)).toEqual(revoked(founder))
    expect(net.policy?.statement.version).toBe(1)
    expect(founder.host.links()).toMatchObject([{ connectedMs: link?.connectedMs, peerId: newcomer.peerId }])
  })
})

describe('what is new', () => {
  it('passes in pages when it is larger than a frame', async () => {
    const [a, b] = await startNetwork('b')
    const signer = a.net.can('revoke')?.signer
    if (b === undefined || signer === undefined) throw new Error('two')
    const [{ statements }] = await Promise.all([startStatements(a), startStatements(b)])
    await meet(a, b)
    await until('they have compared', () => statements.isCompared(b.peerId))
    const fields = {
      network: a.net.network,
      scope: 'member' as const,
      issued: Date.now(),
      keeps: randomBytes(32 * 1_024),
    }
    for (let nth = 0; nth < 40; nth++)
      a.net.takeRevocation(issueRevocation({ ...fields, key: randomBytes(32) }, signer).bytes)
    expect(await statements.unconfirmed(SOON_MS_MAX)).toEqual([])
    expect(revoked(b)).toHaveLength(40)
  })

  it('reaches all members at once over others, and cuts whom it throws out, who learns of that and of nothing later', async () => {
    const [a, b, c, out] = await startNetwork('b', 'c', 'out')
    if (b === undefined || c === undefined || out === undefined) throw new Error('four')
    const all = await Promise.all([a, b, c, out].map((node) => startStatements(node)))
    await Promise.all([meet(b, a), meet(c, b), meet(out, c)])
    await until('all compared', () => all.map(({ compared }) => compared.length).join() === '1,2,2,1')
    const elapsedMs = stopwatch()
    a.net.takeRevocation(revocationOf(a, out.key.publicKey))
    await until('it is cut', () => !c.host.isConnected(out.peerId))
    expect(elapsedMs()).toBeLessThan(1_000)
    expect(c.cuts).toMatchObject([{ peerId: out.peerId, why: 'the key was revoked' }])
    expect([b, c].map((node) => revoked(node))).toEqual([revoked(a), revoked(a)])
    await until('a refused hello has told it why', () => revoked(out).length === 1)
    expect(b.host.isConnected(c.peerId)).toBe(true)
    setPolicy(a, 2)
    await until('the policy is there', () => c.net.policy?.statement.version === 2)
    expect(out.net.policy?.statement.version).toBe(1)
  })

  it('is confirmed only once the revocation is there, even behind hundreds of statements of labels', async () => {
    const [a, b] = await startNetwork('b')
    const root = a.net.can('revoke')?.signer
    if (b === undefined || root === undefined) throw new Error('two')
    const [ofA] = await Promise.all([startStatements(a), startStatements(b)])
    await meet(b, a)
    await until('they compared', () => ofA.compared.length === 1)
    const fields = { network: a.net.network, scope: 'labels', labels: {}, issued: Date.now() } as const
    for (let nth = 0; nth < 300; nth++)
      a.net.takeRevocation(issueRevocation({ ...fields, key: randomBytes(32) }, root).bytes)
    const key = randomBytes(32)
    a.net.takeRevocation(revocationOf(a, key))
    expect(await ofA.statements.unconfirmed(SOON_MS_MAX)).toEqual([])
    expect(b.net.revocations.isRevoked(key)).toBe(true)
  })

  it('passes in hundreds, whoever makes it', async () => {
    const [a, b, c] = await startNetwork('b', 'c')
    if (b === undefined || c === undefined) throw new Error('three')
    const all = await Promise.all([a, b, c].map((node) => startStatements(node)))
    await Promise.all([meet(b, a), meet(c, b)])
    await until('all compared', () => all.map(({ compared }) => compared.length).join() === '1,2,1')
    for (let nth = 0; nth < 300; nth++) [a, c][nth % 2]?.net.takeRevocation(revocationOf(a, randomBytes(32)))
    await until('all have all', () => [a, b, c].every((node) => revoked(node).length === 300))
    expect(revoked(b)).toEqual(revoked(a))
  })
})

describe('a member that lies', () => {
  /** Answers requests for statements with what `answer` says. */
  async function lie(node: MemberNode, answer: (question: string, nth: number) => unknown): Promise<{ asked: number }> {
    const told = { asked: 0 }
    await node.scope.handle(
      STATEMENTS_PROTOCOL,
      async (stream) => {
        const frames = new Frames(stream)
        for (let frame = await frames.read(soon()); frame; frame = await frames.read(soon())) {
          const question = /summary|ids|statements|policy|offer/.exec(Buffer.from(frame).toString('latin1'))?.[0] ?? ''
          await frames.write(encodeCbor(answer(question, told.asked++)), soon())
        }
        await frames.close(soon())
      },
      { maxInboundStreams: 16 },
    )
    return told
  }

  const summary = { digests: randomBytes(4_096), policy: null }
  const ids = (nth: number) => {
    const list = Array.from({ length: IDS_PAGE_MAX }, (_, at) => {
      const id = Buffer.alloc(32)
      id.writeUInt32BE(at + nth * IDS_PAGE_MAX, 0)
      return id
    })
    return { ids: Buffer.concat(list) }
  }

  it.each<[string, (node: MemberNode) => (question: string, nth: number) => unknown]>([
    ['with garbage', () => () => ({ wrong: true })],
    ['with ids out of order', () => (what) => (what === 'summary' ? summary : ids(0))],
    [
      'with other statements than were asked for',
      (a) => {
        const bytes = revocationOf(a, randomBytes(32))
        return (what, nth) =>
          what === 'summary' ? summary : what === 'ids' ? ids(nth) : { statements: [{ kind: 'revocation', bytes }] }
      },
    ],
    [
      'with statements that nobody signed',
      (a) => (what, nth) => {
        const bytes = Uint8Array.from(revocationOf(a, randomBytes(32)))
        bytes[20] = (bytes[20] ?? 0) ^ 1
        return what === 'summary'
          ? summary
          : what === 'ids'
            ? ids(nth)
            : { statements: [{ kind: 'revocation', bytes }] }
      },
    ],
    [
      'with a policy that nobody signed',
      () => (what) => {
        const position = { version: 9_999, id: new Uint8Array(32) }
        if (what === 'summary') return { digests: summary.digests, policy: position }
        return what === 'ids' ? { ids: new Uint8Array(0) } : { policy: randomBytes(200) }
      },
    ],
  ])('%s is left alone, and others are served', async (_what, answers) => {
    const [a, b, liar] = await startNetwork('b', 'liar')
    if (b === undefined || liar === undefined) throw new Error('three')
    const ofB = await startStatements(b)
    const told = await lie(liar, answers(a))
    await meet(b, liar)
    await until('it was asked', () => told.asked > 0)
    const ofA = await startStatements(a)
    await meet(b, a)
    await until('the honest compare', () => ofA.compared.length === 1 && ofB.compared.length === 1)
    expect(ofB.compared).toEqual([a.peerId])
    const asked = told.asked
    b.net.takeRevocation(revocationOf(a, randomBytes(32)))
    await until('news pass', () => revoked(a).length > 0)
    expect(told.asked - asked).toBeLessThanOrEqual(2)
    expect(asked).toBeLessThan(8)
    // It can still deliver a revocation, in case it was blamed by mistake.
    const frames = new Frames(await liar.scope.openStream(b.peerId, STATEMENTS_PROTOCOL, soon()))
    const statements = [{ kind: 'revocation', bytes: revocationOf(a, randomBytes(32)) }]
    expect(await new StatementsAsker(frames).offer({ statements }, soon())).toBe(1)
  })

  it('or asks for too much gets an error, and no more', async () => {
    const [, b, liar] = await startNetwork('b', 'liar')
    if (b === undefined || liar === undefined) throw new Error('three')
    await startStatements(b)
    await meet(liar, b)
    const frames = new Frames(await liar.scope.openStream(b.peerId, STATEMENTS_PROTOCOL, soon()))
    await frames.write(encodeCbor({ ask: 'statements', ids: randomBytes(32) }), soon())
    expect(Buffer.from((await frames.read(soon())) ?? []).toString()).toContain('absent')
    await expect(frames.read(soon())).rejects.toMatchObject({ code: 'closed' })
  })
})

it('a comparison that began before the member was identified does not hide what came in between', async () => {
  const [root, victim] = await startNetwork('victim')
  if (victim === undefined) throw new Error('two')
  let identify = () => {}
  root.scope.onPeer = (listener) => {
    identify = () => listener(victim.peerId, 'inbound')
    return () => {}
  }
  victim.scope.onPeer = () => () => {}
  const [{ statements }] = await Promise.all([startStatements(root), startStatements(victim)])
  await meet(victim, root)
  const frames = new Frames(await victim.scope.openStream(root.peerId, STATEMENTS_PROTOCOL, soon()))
  await new StatementsAsker(frames).summary(soon())
  root.net.takeRevocation(revocationOf(root, makeKey().publicKey))
  await statements.unconfirmed(0)
  identify()
  await frames.close(soon())
  await until('the victim has it', () => revoked(victim).length === 1)
})

/** What a node makes of a network's statements is the same in whatever order they came, however often, and after restarts in between. */
import * as fc from 'fast-check'
import { expect, it } from 'vitest'
import { Membership, type MembershipOptions } from '../../../../agent/engine/credentials/membership.ts'
import { networkWarnings } from '../../../../agent/features/network-admin/warnings.ts'
import { hexOf } from '../../../../protocols/hex.ts'
import type { Delegation } from '../../../../protocols/membership/certificate.ts'
import { issuePolicy } from '../../../../protocols/membership/policy.ts'
import { issueRevocation } from '../../../../protocols/membership/revocation.ts'
import { ENDINGS_MAX } from '../../../../protocols/membership/revocation-room.ts'
import { HOUR, type Key, makeKey, NOW, TestNetwork } from '../../../protocols/membership/people.ts'
import { keptLog } from '../catalog/catalog.ts'

const network = new TestNetwork()
const { root } = network
const [reader, laptop, gate, tv, phone, thief] = [makeKey(), makeKey(), makeKey(), makeKey(), makeKey(), makeKey()]
const may = ['issue', 'revoke', 'policy']
const ofLaptop = network.delegate(laptop.publicKey, { may })
const ofGate = network.delegate(gate.publicKey, { may })
const narrow = network.delegate(gate.publicKey, { may, labels: {}, issued: NOW - 60, notBefore: NOW - 60 })

const certified = (key: Key, by: Key, right?: Delegation, labels: Record<string, string> = {}) =>
  network.certify(key.publicKey, { issued: NOW - 50, notBefore: NOW - 50, labels }, by, right)
const [ofTv, ofThief, ofPhone] = [
  certified(tv, laptop, ofLaptop),
  certified(thief, laptop, ofLaptop),
  certified(phone, gate, ofGate, { role: 'admin' }),
]

type Fields = Omit<Parameters<typeof issueRevocation>[0], 'network' | 'issued' | 'key'> & { issued?: number }
const revocation = ({ publicKey: key }: Key, fields: Fields, by = root, right?: Delegation) => ({
  kind: 'revocation' as const,
  bytes: issueRevocation({ network: network.id, key, issued: NOW, ...fields }, by, right).bytes,
})
const policy = (issued: number, by = root, right?: Delegation) => {
  const grants = [{ from: '*', to: '*', allow: [`service:connect at-${issued - NOW + 1_000}`] }]
  return {
    kind: 'policy' as const,
    bytes: issuePolicy({ network: network.id, version: 1, grants, issued }, by, right).bytes,
  }
}

const all = [
  policy(NOW - 90),
  policy(NOW - 40),
  policy(NOW - 80, gate, ofGate),
  policy(NOW - 20, gate, ofGate),
  policy(NOW - 30, gate, narrow),
  policy(ofLaptop.notAfter - 1, laptop, ofLaptop),
  revocation(phone, { scope: 'member', issued: NOW - 70 }, laptop, ofLaptop),
  revocation(gate, { scope: 'member', issued: NOW - 70 }, laptop, ofLaptop),
  revocation(phone, { scope: 'labels', labels: { role: 'admin' }, issued: NOW + HOUR }, laptop, ofLaptop),
  revocation(phone, { scope: 'labels', labels: {}, issued: NOW - 10 }),
  revocation(phone, { scope: 'labels', labels: { role: 'admin' }, issued: NOW - 15 }),
  revocation(gate, { scope: 'issuer', delegatedBefore: narrow.issued, keeps: ofPhone.statement.id, issued: NOW - 35 }),
  revocation(laptop, { scope: 'member', keeps: ofTv.statement.id }),
]
type Arrival = (typeof all)[number]

/** What a start finds, and what is written. */
function makeRows(): MembershipOptions['rows'] {
  const rows = new Map<string, Uint8Array>()
  return {
    setChain: () => undefined,
    together: (work) => work(),
    statements: (_id, kind) => [...rows].filter(([name]) => name.startsWith(kind)).map(([, bytes]) => bytes),
    putStatement: (_id, { kind, key, bytes }) => void rows.set(`${kind} ${key}`, bytes),
    dropStatement: (_id, kind, key) => void rows.delete(`${kind} ${key}`),
  }
}

function start(rows: MembershipOptions['rows'], isFirst = true): Membership {
  return new Membership({
    isAwaiting: () => false,
    isFirst: () => isFirst,
    id: hexOf(network.id),
    name: 'lab',
    secret: network.secret,
    chain: certified(reader, root),
    key: reader,
    root: { signer: () => undefined, isExported: () => false },
    rows,
    now: () => NOW,
    log: keptLog(),
  })
}

function take(membership: Membership, { kind, bytes }: Arrival): void {
  if (kind === 'policy') membership.takePolicy(bytes)
  else membership.takeRevocation(bytes)
}

it('of revocations and policies, by those who were revoked, too', async () => {
  await fc.assert(
    fc.property(
      fc.shuffledSubarray([...all, ...all], { minLength: all.length * 2 }),
      fc.nat(all.length),
      (order, at) => {
        const rows = makeRows()
        const before = start(rows)
        for (const one of order.slice(0, at)) take(before, one)
        const membership = start(rows)
        for (const one of order.slice(at)) take(membership, one)
        for (const node of [membership, start(rows)]) {
          const faults = [ofTv, ofThief, ofPhone].map((chain) =>
            node.revocations.faultOf({ key: chain.statement.subject, chain }),
          )
          expect(faults).toEqual([undefined, 'issuer-revoked', undefined])
          expect([laptop, gate, phone].map(({ publicKey }) => node.revocations.isRevoked(publicKey))).toEqual([
            true,
            false,
            false,
          ])
          expect(node.labelsOf({ key: phone.publicKey, name: undefined, labels: ofPhone.statement.labels })).toEqual({})
          expect(node.policy?.statement.issued).toBe(NOW - 30)
        }
      },
    ),
    { numRuns: 60 },
  )
})

it.each([true, false])('limits the root key only in a further network (first: %s)', (isFirst) => {
  const membership = start(makeRows(), isFirst)
  const end = (issuedAfter: number) =>
    membership.takeRevocation(revocation(gate, { scope: 'issuer', issuedAfter }).bytes)
  for (let nth = 0; nth < ENDINGS_MAX; nth++) end(nth)
  if (isFirst) end(ENDINGS_MAX)
  else expect(() => end(ENDINGS_MAX)).toThrow('of one key by the root key')
  const condition = { memberships: [membership], failed: [], orphans: [], names: { nameOf: () => undefined }, now: NOW }
  const codes = networkWarnings(condition).map(({ code }) => code)
  expect(codes.includes('network.too-many-revocations')).toBe(!isFirst)
  expect(membership.takeRevocation(revocation(gate, { scope: 'member' }).bytes)).toBe(true)
})

/** Who is out: by key, for issuers too, in whatever order it was learned. */
import { randomBytes } from 'node:crypto'
import * as fc from 'fast-check'
import { describe, expect, it, vi } from 'vitest'
import { WireError } from '../../../protocols/error.ts'
import { type Chain, type Delegation, judgeChain } from '../../../protocols/membership/certificate.ts'
import { decodeRevocation, issueRevocation, Revocations } from '../../../protocols/membership/revocation.ts'
import {
  ENDINGS_MAX,
  REPEATS_MAX,
  REVOCATIONS_PER_DELEGATE_MAX,
  REVOCATIONS_PER_NETWORK_MAX,
  REVOKERS_MAX,
} from '../../../protocols/membership/revocation-room.ts'
import { HOUR, type Key, makeKey, NOW, TestNetwork } from './people.ts'

const network = new TestNetwork()
const [web, db, issuer, second] = [makeKey(), makeKey(), makeKey(), makeKey()]
const delegation = network.delegate(issuer.publicKey)
const secondDelegation = network.delegate(second.publicKey)

type Fields = Partial<Parameters<typeof issueRevocation>[0]>

function revocation(
  fields: Fields,
  by = network.root,
  right = by === issuer ? delegation : by === second ? secondDelegation : undefined,
) {
  const all = { network: network.id, key: web.publicKey, scope: 'member' as const, issued: NOW, ...fields }
  return issueRevocation(all, by, right).bytes
}

function knowing(...revocations: Uint8Array[]): Revocations {
  const known = new Revocations(network.id)
  for (const one of revocations) known.add(one)
  return known
}

/** What a chain is worth to a node that knows these. */
function worth(revocations: Revocations, { issued = NOW - 10, by = network.root } = {}) {
  return worthOf(revocations, certified({ issued, by }))
}

function certified({ issued = NOW - 10, by = network.root, right }: { issued?: number; by?: Key; right?: Delegation }) {
  return network.certify(
    web.publicKey,
    { issued, notBefore: issued, notAfter: issued + HOUR },
    by,
    right ?? (by === issuer ? delegation : undefined),
  )
}

function worthOf(revocations: Revocations, chain: Chain) {
  const verdict = judgeChain(chain, { network: network.id, subject: web.publicKey, now: NOW, revocations })
  return 'member' in verdict ? 'member' : verdict.fault
}

describe('revocations', () => {
  it('of labels are put in order without comparing each with all the others', () => {
    const known = knowing(
      ...Array.from({ length: 256 }, (_, nth) => revocation({ scope: 'labels', labels: { a: `v${nth}` } })),
    )
    using compare = vi.spyOn(Buffer, 'compare')
    const stated = known.copy().statedFor(web.publicKey)
    expect(compare.mock.calls.length).toBeLessThan(256 * 9)
    const ids = stated.map(({ statement }) => Buffer.from(statement.id).toString('hex'))
    expect(ids).toEqual(ids.toSorted().reverse())
  })

  it('of a member cover every certificate of the key, whenever it was issued', () => {
    const known = knowing(revocation({}))
    expect(worth(known)).toBe('revoked')
    expect(worth(known, { issued: NOW })).toBe('revoked')
    expect(known.isRevoked(web.publicKey)).toBe(true)
    expect(known.isRevoked(db.publicKey)).toBe(false)
  })

  it('of an issuer cover what it issued after the time that is stated', () => {
    const known = knowing(revocation({ key: issuer.publicKey, scope: 'issuer', issuedAfter: NOW - 100 }))
    expect(worth(known, { by: issuer, issued: NOW - 100 })).toBe('member')
    expect(worth(known, { by: issuer, issued: NOW - 99 })).toBe('issuer-revoked')
    expect(worth(known)).toBe('member')
  })

  it('of an issuer without a time cover all that it issued', () => {
    const known = knowing(revocation({ key: issuer.publicKey, scope: 'issuer' }))
    expect(worth(known, { by: issuer, issued: NOW - HOUR + 1 })).toBe('issuer-revoked')
  })

  it('of a member who also issues end all that it issued, whatever date that has, but for what the root names', () => {
    const [kept, other] = [certified({ by: issuer }), certified({ by: issuer, issued: NOW - HOUR + 1 })]
    const known = knowing(revocation({ key: issuer.publicKey, keeps: kept.statement.id }))
    expect([worthOf(known, kept), worthOf(known, other)]).toEqual(['member', 'issuer-revoked'])
    expect(worthOf(knowing(revocation({ key: issuer.publicKey })), kept)).toBe('issuer-revoked')
  })

  it('by a delegate of one who also issues end what it issues from then on', () => {
    const known = knowing(revocation({ key: issuer.publicKey, issued: NOW - 100 }, second))
    expect(worth(known, { by: issuer, issued: NOW - 100 })).toBe('member')
    expect(worth(known, { by: issuer, issued: NOW - 99 })).toBe('issuer-revoked')
  })

  it("of certificates count only beside their signer's revocation of the member, until the root undoes that", () => {
    const ending = revocation({ key: issuer.publicKey, scope: 'certificates' }, second)
    const out = revocation({ key: issuer.publicKey }, second)
    const kept = certified({ by: issuer })
    expect(worthOf(knowing(ending, out), kept)).toBe('issuer-revoked')
    expect(worthOf(knowing(ending), kept)).toBe('member')
    expect(worthOf(knowing(ending, revocation({ key: issuer.publicKey, keeps: kept.statement.id })), kept)).toBe(
      'member',
    )
    expect(worthOf(knowing(ending, out, revocation({ key: second.publicKey })), kept)).toBe('member')
  })

  it('by a delegate count by their size', () => {
    const large = () =>
      revocation({ key: makeKey().publicKey, scope: 'certificates', keeps: new Uint8Array(15 * 1_024) }, issuer)
    const known = knowing(...Array.from({ length: REVOCATIONS_PER_DELEGATE_MAX / 16 }, large))
    expect(() => known.add(revocation({}, issuer))).toThrow('revocations by one issuer')
  })

  it('by a delegate count by their labels, which are merged again only for the key that changes', () => {
    const ends = Object.fromEntries(Array.from({ length: 128 }, (_, nth) => [`l${nth}`, null]))
    const wide = (nth: number) => revocation({ scope: 'labels', labels: {}, ends, issued: NOW - nth }, issuer)
    const known = knowing(...Array.from({ length: REVOCATIONS_PER_DELEGATE_MAX / 128 }, (_, nth) => wide(nth)))
    expect(() => known.add(revocation({}, issuer))).toThrow('more than')
    known.labelsNow(web.publicKey, {}, NOW)
    const read = vi.spyOn(known, 'statedFor')
    known.add(revocation({ key: db.publicKey, scope: 'labels', labels: {} }))
    expect(known.labelsNow(web.publicKey, { l1: 'x' }, NOW)).toEqual({})
    expect(read).not.toHaveBeenCalled()
  })

  it('by a delegate of the root key change nothing', () => {
    expect(worth(knowing(revocation({ key: network.root.publicKey, issued: NOW - 100 }, issuer)))).toBe('member')
  })

  it('end what was issued by a wider delegation, and not what is issued by the later one', () => {
    const narrow = network.delegate(issuer.publicKey, { issued: NOW - 50, notBefore: NOW - 50, labels: {} })
    const [kept, antedated] = [certified({ by: issuer }), certified({ by: issuer, issued: NOW - HOUR + 1 })]
    const fields = { scope: 'issuer' as const, delegatedBefore: narrow.issued, keeps: kept.statement.id }
    const known = knowing(revocation({ key: issuer.publicKey, ...fields }))
    expect(worthOf(known, antedated)).toBe('issuer-revoked')
    expect(worthOf(known, kept)).toBe('member')
    expect(worthOf(known, certified({ by: issuer, right: narrow }))).toBe('member')
    expect([delegation, narrow].map((one) => known.endsDelegation(one, NOW))).toEqual([true, false])
  })

  it('of labels say which a key has: the newest in force, by whoever may give them', () => {
    const labels = (role: string, issued: number, by = network.root) =>
      revocation({ scope: 'labels', labels: { role }, issued }, by)
    const said = (...all: Uint8Array[]) => knowing(...all).labelsOf(web.publicKey)?.labels
    const [first, second] = [labels('db', NOW - 20), labels('web', NOW - 10, issuer)]
    expect(said()).toBeUndefined()
    expect([said(first, second), said(second, first)]).toEqual([{ role: 'web' }, { role: 'web' }])
    expect(said(first, second, revocation({ key: issuer.publicKey, scope: 'issuer' }))).toEqual({ role: 'db' })
    const limited = network.delegate(issuer.publicKey, { labels: { role: ['web'] } })
    const revoker = network.delegate(issuer.publicKey, { may: ['revoke'] })
    const by = (right: Delegation, role: string) => () =>
      said(revocation({ scope: 'labels', labels: { role } }, issuer, right))
    expect(by(limited, 'web')()).toEqual({ role: 'web' })
    expect(by(limited, 'db')).toThrow('may not give the label role=db')
    expect(by(revoker, 'web')).toThrow('may not assign labels')
  })

  it('by an issuer that the root revoked are void from then on, and count again for nobody else', () => {
    const [early, late] = [revocation({ issued: NOW - 200 }, issuer), revocation({ issued: NOW - 50 }, issuer)]
    const fall = revocation({ key: issuer.publicKey, scope: 'issuer', issuedAfter: NOW - 100 })
    expect(worth(knowing(late))).toBe('revoked')
    expect(worth(knowing(late, fall))).toBe('member')
    expect(worth(knowing(early, fall))).toBe('revoked')
    expect(worth(knowing(late, fall, revocation({ issued: NOW })))).toBe('revoked')
  })

  it('by two delegates of each other both hold: neither undoes the other', () => {
    const known = knowing(revocation({ key: second.publicKey }, issuer), revocation({ key: issuer.publicKey }, second))
    expect(known.isRevoked(issuer.publicKey) && known.isRevoked(second.publicKey)).toBe(true)
  })

  it('mean the same in whatever order, and however often, they came', async () => {
    const all = [
      revocation({}),
      revocation({ key: issuer.publicKey, scope: 'issuer', issuedAfter: NOW - 100 }),
      revocation({ key: db.publicKey, issued: NOW - 50 }, issuer),
      revocation({ key: db.publicKey, issued: NOW - 150 }, second),
      revocation({ key: second.publicKey, issued: NOW - 120 }, issuer),
      revocation({ key: second.publicKey, scope: 'issuer' }),
      revocation({ key: db.publicKey, scope: 'labels', labels: { role: 'db' }, issued: NOW - 80 }, issuer),
      revocation({ key: db.publicKey, scope: 'labels', labels: {}, issued: NOW - 130 }, issuer),
      revocation({ key: db.publicKey, scope: 'labels', labels: { role: 'web' }, issued: NOW - 70 }, second),
    ]
    const chains = [certified({}), certified({ by: issuer }), certified({ by: issuer, issued: NOW - 110 })]
    const keys = [web, db, issuer, second].map(({ publicKey }) => publicKey)
    const seen = (known: Revocations) =>
      keys.map((key) => [known.labelsOf(key)?.labels, ...chains.map((chain) => known.faultOf({ key, chain }))])
    const expected = seen(knowing(...all))
    await fc.assert(
      fc.property(fc.shuffledSubarray([...all, ...all], { minLength: all.length * 2 }), (order) => {
        expect(seen(knowing(...order))).toEqual(expected)
      }),
      { numRuns: 50 },
    )
  })

  it('are known once', () => {
    const known = new Revocations(network.id)
    expect([known.add(revocation({})), known.add(revocation({}))]).toEqual([true, false])
    expect(known.list()).toHaveLength(1)
  })

  it('are refused as arbitrary and as altered bytes, with a WireError', async () => {
    const known = new Revocations(network.id)
    const good = revocation({}, issuer)
    await fc.assert(
      fc.property(fc.uint8Array({ maxLength: 300 }), (bytes) => {
        expect(() => known.add(bytes)).toThrow(WireError)
      }),
    )
    await fc.assert(
      fc.property(fc.nat(good.byteLength * 8 - 1), (bit) => {
        const altered = Uint8Array.from(good)
        altered[bit >> 3] = (altered[bit >> 3] ?? 0) ^ (1 << (bit & 7))
        expect(() => known.add(altered)).toThrow(WireError)
      }),
      { numRuns: 300 },
    )
    expect(known.list()).toHaveLength(0)
  })

  it('of one delegate do not fill the memory of everybody', () => {
    expect(REVOCATIONS_PER_DELEGATE_MAX * 1_200).toBeLessThan(32 * 1024 * 1024)
  })
})

it('a void revocation needs room to count with a newer delegation, and a copy holds whatever was accepted', async () => {
  const narrower = network.delegate(issuer.publicKey, { issued: NOW - 1, notBefore: NOW - 1 })
  const narrowing = revocation({ key: issuer.publicKey, scope: 'issuer', delegatedBefore: narrower.issued })
  const copies = Array.from({ length: 2 * REPEATS_MAX }, (_, nth) => ({ reason: `${nth}` })).flatMap((fields) => [
    revocation(fields, issuer),
    revocation(fields, issuer, narrower),
  ])
  await fc.assert(
    fc.property(fc.shuffledSubarray([narrowing, ...copies], { minLength: copies.length + 1 }), (order) => {
      const known = knowing()
      for (const bytes of order) {
        try {
          known.add(bytes)
        } catch (error) {
          expect(error).toMatchObject({ code: 'too-large' })
        }
      }
      expect(known.asMember(web.publicKey).length).toBeLessThanOrEqual(REPEATS_MAX)
      expect(known.copy().list()).toEqual(known.list())
    }),
    { numRuns: 20 },
  )
})

describe('the total of a network', () => {
  /** Adds statements of 29 KiB until there is no room, and returns why. */
  function fill(known: Revocations, scope: 'issuer' | 'certificates', by = network.root): string {
    const right = by === network.root ? undefined : network.delegate(by.publicKey)
    for (const keeps = new Uint8Array(28 * 1_024); ;) {
      const fields = { network: network.id, key: randomBytes(32), scope, keeps, issued: NOW }
      const one = issueRevocation(fields, by, right)
      try {
        known.checkTotal(one)
        known.addVerified(one)
      } catch (error) {
        return String(error)
      }
    }
  }
  const delegates = Array.from({ length: REVOCATIONS_PER_NETWORK_MAX / REVOCATIONS_PER_DELEGATE_MAX + 1 }, makeKey)

  it('bounds the root key, and all delegates together', () => {
    const known = knowing()
    expect(delegates.map((one) => fill(known, 'certificates', one)).at(-1)).toContain('by all delegates')
    expect(fill(known, 'issuer')).toContain('by the root key')
  })

  it('counts labels, since all of a key’s are merged at each change', () => {
    const ends = Object.fromEntries(Array.from({ length: 128 }, (_, nth) => [`l${nth}`, null]))
    const wide = (nth: number) => revocation({ scope: 'labels', labels: {}, ends, issued: NOW - nth })
    const known = knowing(...Array.from({ length: REVOCATIONS_PER_NETWORK_MAX / 128 }, (_, nth) => wide(nth)))
    expect(() => known.checkTotal(decodeRevocation(wide(-1), network.id))).toThrow('by the root key')
  })

  /** How many it takes of the statements that `make` signs. */
  function roomFor(make: (nth: number) => Uint8Array, known = knowing()): number {
    for (let nth = 0; ; nth++) {
      const one = decodeRevocation(make(nth), network.id)
      try {
        known.checkTotal(one)
      } catch {
        return nth
      }
      known.addVerified(one)
    }
  }

  it('counts each delegation, also on a copy of a known revocation', () => {
    const known = knowing()
    for (const one of delegates.slice(0, -1)) fill(known, 'certificates', one)
    const copy = (nth: number) =>
      revocation({}, issuer, network.delegate(issuer.publicKey, { issued: NOW - 99 + nth, notBefore: NOW - 99 + nth }))
    expect(roomFor(copy, known)).toBeLessThan(8)
  })

  it('counts a rename for more than a revocation, since it takes more memory', () => {
    const names = Array.from({ length: 16 }, (_, nth) => `n${nth}`)
    expect(roomFor((nth) => revocation({ scope: 'names', names, issued: NOW - nth }))).toBe(2_048)
  })

  it('bounds the revocations of one key, by the root key and by all delegates', () => {
    for (const scope of ['member', 'issuer', 'certificates'] as const)
      expect(roomFor((nth) => revocation({ scope, issued: NOW - nth }))).toBe(ENDINGS_MAX)
    const byAnother = (_nth: number, by = makeKey()) => revocation({}, by, network.delegate(by.publicKey))
    expect(roomFor(byAnother)).toBe(REVOKERS_MAX)
  })

  it('cannot be used up by keys that the root has revoked', () => {
    const known = knowing(...delegates.map(({ publicKey: key }) => revocation({ key })))
    for (const thief of delegates) fill(known, 'certificates', thief)
    expect(fill(known, 'certificates', issuer)).toContain('by one issuer')
  })
})

it('merges labels once a minute at most, however many delegations end, and never keeps one for too long', () => {
  const startMs = Math.ceil((NOW + HOUR) / 60_000) * 60_000
  const endOf = (nth: number) => startMs + 1 + nth * 10_000
  const given = (nth: number) =>
    revocation(
      { scope: 'labels', labels: { [`l${nth % 16}`]: 'x' }, ends: {}, issued: NOW + nth },
      issuer,
      network.delegate(issuer.publicKey, { notAfter: endOf(nth) }),
    )
  const known = knowing(...Array.from({ length: 17 }, (_, nth) => given(nth)))
  const reads = vi.spyOn(known, 'effectiveFor')
  expect(Object.keys(known.labelsNow(web.publicKey, {}, startMs - 1, { name: 'web' }))).toHaveLength(16)
  for (let ms = startMs; ms < endOf(17); ms += 1_000) {
    const labels = known.labelsNow(web.publicKey, {}, ms, { name: 'web' })
    for (let nth = 1; nth < 17; nth++) if (endOf(nth) <= ms) expect(labels).not.toHaveProperty(`l${nth % 16}`)
    if (ms < startMs + 120_000) expect(labels).toHaveProperty('l0')
  }
  expect(reads.mock.calls.length).toBeLessThanOrEqual(2 * 4)
})

it('merges labels once for all names that fit the same delegations, however long their history', () => {
  const ends = Object.fromEntries(Array.from({ length: 128 }, (_, nth) => [`l${nth}`, null]))
  const wide = (nth: number) => revocation({ scope: 'labels', labels: { a: 'old' }, ends, issued: NOW - nth - 1 })
  const limited = network.delegate(issuer.publicKey, { names: ['web*'] })
  const change = revocation({ scope: 'labels', labels: { a: 'new' }, ends: {} }, issuer, limited)
  const known = knowing(change, ...Array.from({ length: 9 }, (_, nth) => wide(nth)))
  const merged = vi.fn(() => ends)
  Object.defineProperty(known.effectiveFor(web.publicKey).at(-1)?.statement, 'ends', { get: merged })
  for (let nth = 0; nth < 20; nth++) {
    expect(known.labelsNow(web.publicKey, { a: 'new' }, NOW, { name: `web${nth}` })).toEqual({ a: 'new' })
    expect(known.labelsNow(web.publicKey, { a: 'new' }, NOW, { name: `db${nth}` })).toEqual({})
  }
  expect(merged).toHaveBeenCalledTimes(2)
})

it('keeps only the best copy of a revocation', () => {
  const copies = [2, 1].map((ms) => network.delegate(issuer.publicKey, { issued: NOW - ms, notBefore: NOW - ms }))
  const known = knowing(...copies.map((right) => revocation({}, issuer, right)))
  expect(known.since(0).map((one) => one.delegation?.issued)).toEqual([NOW - 1, NOW - 1])
})

it('reports each new copy of a revocation, without keeping a trace of all', () => {
  const known = knowing(revocation({ key: db.publicKey }))
  for (let ms = 50; ms > 0; ms--) {
    const { count } = known
    known.add(revocation({}, issuer, network.delegate(issuer.publicKey, { issued: NOW - ms, notBefore: NOW - ms })))
    expect(known.since(count).map((one) => one.delegation?.issued)).toEqual([NOW - ms])
  }
  expect(known.count).toBe(51)
  expect(known.since(0).length).toBeLessThanOrEqual(4)
})

/** What a refused offer costs afterwards: each status request asks whether it would be accepted now. */
import { expect, it, vi } from 'vitest'
import { openDatabase } from '../../../../../agent/engine/state/database.ts'
import { CacheKey } from '../../../../../agent/features/nix/formats/signing.ts'
import { SignaturePool } from '../../../../../agent/features/nix/trust/signature-pool.ts'
import { type MemberKey, TrustedKeys } from '../../../../../agent/features/nix/trust/trust.ts'

const [own, one, other] = [CacheKey.ephemeral('own'), CacheKey.ephemeral('one'), CacheKey.ephemeral('other')]
const path = `/nix/store/${'a'.repeat(32)}-x`

function signedBy(key: CacheKey, references: string[] = []) {
  const facts = { path, narHash: 'ea'.repeat(32), narSize: 120, references }
  return { ...facts, ca: undefined, signatures: [key.sign(facts)] }
}

function makePool(required = 1, trusted: CacheKey[] = []) {
  const texts = trusted.map(({ publicKey }) => publicKey.text)
  const trust = new TrustedKeys(openDatabase(':memory:'), own.publicKey, texts, required)
  return { trust, judged: vi.spyOn(trust, 'judge'), pool: new SignaturePool(trust) }
}

it('judges an offer again only when the trusted keys or the signing members change', () => {
  const { trust, judged, pool } = makePool()
  let members: MemberKey[] = []
  const isResolved = pool.watch(signedBy(one), 'home', () => members)
  expect([isResolved(), isResolved()]).toEqual([false, false])
  expect(judged).not.toHaveBeenCalled()
  members = [{ ...one.publicKey, member: 'builder' }]
  expect([isResolved(), isResolved()]).toEqual([true, true])
  members = []
  expect(isResolved()).toBe(false)
  trust.add(one.publicKey.text)
  expect([isResolved(), isResolved()]).toEqual([true, true])
  expect(judged).toHaveBeenCalledTimes(3)
})

it('notices that another peer has supplied the missing signature', () => {
  const { pool } = makePool(2, [one, other])
  expect(pool.judge(signedBy(one), 'home', []).ok).toBe(false)
  const isResolved = pool.watch(signedBy(one), 'home', () => [])
  expect(isResolved()).toBe(false)
  pool.judge(signedBy(other), 'home', [])
  expect(isResolved()).toBe(true)
})

it('accepts as many references as TeX Live has, and checks no signature over megabytes of them', () => {
  const { judged, pool } = makePool(1, [one])
  const references = (count: number, length: number) => Array.from({ length: count }, () => path.padEnd(length, 'x'))
  expect(pool.judge(signedBy(one, references(10_000, 250)), 'home', [])).toMatchObject({
    reason: 'it has too many references',
  })
  expect(judged).not.toHaveBeenCalled()
  expect(pool.judge(signedBy(one, references(6_000, 75)), 'home', []).ok).toBe(true)
})

/** Renames have the same effect in any order, and each costs the same however many came before. */
import * as fc from 'fast-check'
import { expect, it, vi } from 'vitest'
import { NameChanges } from '../../../protocols/membership/name-changes.ts'
import { issueRevocation } from '../../../protocols/membership/revocation.ts'
import { HOUR, makeKey, NOW, TestNetwork } from './people.ts'

const network = new TestNetwork()
const KEYS = [makeKey().publicKey, makeKey().publicKey, makeKey().publicKey]
const NAMES = ['a', 'b', 'c']

type Change = { key: Uint8Array; names: string[]; given: string | undefined }

function signed({ key, names, given }: Change, nth: number) {
  const issued = NOW + nth
  const dates = { issued, notBefore: issued, notAfter: issued + HOUR }
  const chain = given && { chain: network.certify(key, { name: given, ...dates }).bytes }
  return issueRevocation({ network: network.id, key, scope: 'names', names, issued, ...chain }, network.root).statement
}

/** spec.md, "Names": the changes apply one after another. */
function historyOf(changes: Change[], key: Uint8Array) {
  const history = { ended: new Set<string>(), name: undefined as string | undefined, nth: -1 }
  for (const [nth, { names, given }] of changes.entries().filter(([, one]) => one.key === key)) {
    for (const name of names) history.ended.add(name)
    if (given !== undefined) Object.assign(history, { name: given, nth }).ended.delete(given)
  }
  return history
}

it('gives the result of applying them by date, whatever their order of arrival', async () => {
  const change = fc.record({
    key: fc.constantFrom(...KEYS),
    names: fc.subarray(NAMES),
    given: fc.constantFrom(undefined, ...NAMES),
    arrival: fc.nat(),
  })
  await fc.assert(
    fc.property(fc.array(change, { maxLength: 12 }), (changes) => {
      const known = new NameChanges(() => false)
      for (const [nth, one] of [...changes.entries()].sort(([, a], [, b]) => a.arrival - b.arrival))
        known.add(signed(one, nth))
      const histories = KEYS.map((key) => ({ key, ...historyOf(changes, key) })).sort((a, b) => b.nth - a.nth)
      for (const { key, ended, name } of histories) {
        expect(known.of(key)?.ended ?? new Set()).toEqual(ended)
        expect(known.of(key)?.chain?.statement.name).toBe(name)
      }
      for (const name of NAMES) {
        const bearer = histories.find((one) => one.name === name && !one.ended.has(name))
        expect(known.bearerOf(name)).toEqual(bearer?.key)
      }
    }),
  )
})

it('lists what has changed since, with the key that a name has returned to', () => {
  const [first, second, other] = KEYS as [Uint8Array, Uint8Array, Uint8Array]
  const known = new NameChanges(() => false)
  for (const [nth, key] of [other, first, second].entries())
    known.add(signed({ key, names: [], given: key === other ? 'c' : 'a' }, nth))
  const { count } = known
  known.add(signed({ key: second, names: ['a'], given: 'b' }, 3))
  expect(known.since(count).map(({ key }) => key)).toEqual([second, first])
})

it.each(['one key', 'one name'])('does not read all earlier renames of %s to add one', (shared) => {
  const { publicKey } = makeKey()
  const rename = (nth: number) =>
    shared === 'one key'
      ? signed({ key: publicKey, names: [`n${nth - 1}`], given: `n${nth}` }, nth)
      : signed({ key: makeKey().publicKey, names: [], given: 'a' }, nth)
  const known = new NameChanges(() => false)
  const earlier = Array.from({ length: 256 }, (_, nth) => rename(nth + 1))
  for (const one of earlier) known.add(one)
  const dated = shared === 'one key' ? earlier : earlier.map(({ key }) => known.of(key)?.chain?.statement)
  const read = vi.fn(() => NOW)
  for (const one of dated) Object.defineProperty(one, 'issued', { get: read })
  known.add(rename(257))
  expect(read.mock.calls.length).toBeLessThan(32)
})

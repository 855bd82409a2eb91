/** Names that other issuers have listed. */
import { expect, it } from 'vitest'
import { makeKey } from '../../../../protocols/membership/people.ts'
import { makeFounder } from '../homes.ts'

it('an issuer that invents names displaces only its own, and no name is kept from the key that had it', () => {
  const { issuer, net } = makeFounder()
  const { heardNames } = issuer
  const newKey = () => makeKey().publicKey
  const [honest, liar, key, asker] = [newKey(), newKey(), newKey(), newKey()]
  heardNames.note(net.id, honest, [{ name: 'db', key }])
  heardNames.note(
    net.id,
    liar,
    Array.from({ length: 5_000 }, (_, nth) => ({ name: `made-${nth}`, key })),
  )
  expect(heardNames.list(net.id)).toHaveLength(4_097)
  expect(['db', 'made-0', 'made-4999'].map((name) => heardNames.has(net.id, { name, key: asker }))).toEqual([
    true,
    true,
    false,
  ])
  expect(heardNames.has(net.id, { name: 'db', key })).toBe(false)
})

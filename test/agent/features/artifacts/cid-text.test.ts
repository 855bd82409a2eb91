/** Ids as text from outside. Base58 and base36 take quadratic time, so a long one must never reach the decoder. */
import { expect, it } from 'vitest'
import { publisherOf } from '../../../../agent/engine/credentials/keys/peer-id.ts'
import { parseCid } from '../../../../agent/features/artifacts/cid-text.ts'

it.each(['z', 'k', 'Qm', '12D3KooW'])('refuses a long id that starts with %s without decoding it', (prefix) => {
  const text = prefix + 'x'.repeat(200_000)
  const before = process.cpuUsage()
  expect([parseCid(text), publisherOf(text)]).toEqual([undefined, undefined])
  // Decoding it takes many seconds.
  expect(process.cpuUsage(before).user).toBeLessThan(500_000)
})

/** The token bucket: burst, rate, debt and keys. */
import { expect, it } from 'vitest'
import { TokenBucket } from '../../../agent/base/token-bucket.ts'

function start() {
  const clock = { ms: 0 }
  return { clock, bucket: new TokenBucket({ burst: 4, everyMs: 100 }, () => clock.ms) }
}

it('starts full, refills at its rate, and saves no more than the burst', () => {
  const { clock, bucket } = start()
  expect(bucket.tokens()).toBe(4)
  bucket.take(4)
  clock.ms = 250
  expect(bucket.tokens()).toBe(2.5)
  clock.ms = 60_000
  bucket.take(1)
  expect(bucket.tokens()).toBe(3)
})

it('tells how long a debt lasts', () => {
  const { clock, bucket } = start()
  bucket.take(4)
  expect(bucket.waitMs()).toBe(0)
  bucket.take(3)
  clock.ms = 100
  expect([bucket.tokens(), bucket.waitMs()]).toEqual([-2, 200])
})

it('keeps the debt of one key while others come and go', () => {
  const { clock, bucket } = start()
  bucket.take(10, 'greedy')
  bucket.take(1, 'modest')
  clock.ms = 200
  bucket.take(1, 'new')
  expect(['greedy', 'modest', 'new'].map((key) => bucket.tokens(key))).toEqual([-4, 4, 3])
})

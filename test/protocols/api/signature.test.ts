/** Signed requests against the vectors, and against tampering. */
import * as fc from 'fast-check'
import { expect, it } from 'vitest'
import { signedHeaders, verify } from '../../../agent/features/remote/signature.ts'
import { SKEW_MS_MAX } from '../../../protocols/api/api.ts'
import vectors from '../../../protocols/api/vectors.json' with { type: 'json' }

type Request = { method: string; url: string; body: string | null; headers: Record<string, string | undefined> }

const NOW_MS = Date.parse(vectors.now)
const REFUSED = { code: 'not-allowed' }
const plain = vectors.accepted[0] as Request

function check({ body, ...request }: Request, nowMs = NOW_MS) {
  const presented = { request, body: body === null ? undefined : async () => Buffer.from(body) }
  return verify(
    presented,
    (token) => (token === vectors.accessToken ? vectors : undefined),
    () => nowMs,
  )
}

it.each(vectors.accepted)('accepts $what', async (request) => {
  expect((await check(request)).expiresMs).toBe(NOW_MS + SKEW_MS_MAX)
})

it.each(vectors.refused)('refuses $what', async (request) => {
  await expect(check(request)).rejects.toMatchObject(REFUSED)
})

it.each([-SKEW_MS_MAX, SKEW_MS_MAX])('refuses a date that is %d ms off, and names both clocks', async (offMs) => {
  await expect(check(plain, NOW_MS + offMs)).rejects.toThrow(/dated 2026-01-01T00:00:00.*clock says/)
})

it('reads no body for an unknown token', async () => {
  const body = () => Promise.reject(new Error('the body was read'))
  await expect(verify({ request: plain, body }, () => undefined)).rejects.toMatchObject(REFUSED)
})

it('accepts what it signs, and refuses it with any part changed', async () => {
  const part = fc.constantFrom('method', 'url', 'body', 'host', 'x-amz-date', 'x-amz-nonce', 'authorization')
  const extra = fc.string({ minLength: 1, unit: fc.constantFrom('a', '0', '%', '=', ';', ',', 'é') })
  await fc.assert(
    fc.property(fc.string(), fc.string(), part, extra, async (name, body, changed, more) => {
      const url = `/v1/pins/x${encodeURIComponent(name)}?${new URLSearchParams({ name }).toString()}`
      const signed = signedHeaders(
        'nas',
        { method: 'POST', path: url, body: Buffer.from(body), isUpload: false },
        vectors,
      )
      const headers = Object.fromEntries(Object.entries(signed).map(([key, value]) => [key.toLowerCase(), value]))
      const request = { method: 'POST', url, body, headers }
      await check(request, Date.now())
      const tampered =
        changed === 'method' || changed === 'url' || changed === 'body'
          ? { ...request, [changed]: request[changed] + more }
          : { ...request, headers: { ...headers, [changed]: headers[changed] + more } }
      await expect(check(tampered, Date.now())).rejects.toMatchObject(REFUSED)
    }),
  )
})

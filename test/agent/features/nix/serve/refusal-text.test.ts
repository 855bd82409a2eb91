/** What the cache says of a refused offer. Peers choose some of those words, and curl prints them. */
import fastify from 'fastify'
import { expect, test } from 'vitest'
import { registerNixRoutes } from '../../../../../agent/features/nix/serve/routes.ts'

test('a refusal is one line without escape sequences', async () => {
  await using server = fastify()
  const substituter = { narinfo: async () => ({ refusals: ['peer: \u001b]0;title\u0007\nforged'] }) }
  registerNixRoutes(server, { substituter, refusal: async () => undefined } as never)
  const { body } = await server.inject(`/nix/${'0'.repeat(32)}.narinfo`)
  expect(body).toBe('not found\nrefused: peer: ]0;title forged\n')
})

/** The client gives up on an agent that does not answer, except where a hostile delegate chooses how long it takes. */
import { expect, onTestFinished, test, vi } from 'vitest'
import { z } from 'zod'
import { Client } from '../../../../agent/tools/api/client.ts'
import { route } from '../../../../agent/tools/api/route.ts'
import { serveRoutes } from './serve.ts'

test.each([
  ['post', 'rejected'],
  ['postAndWait', 'fulfilled'],
] as const)('%s is %s when the reply takes minutes', async (method, status) => {
  const [asked, reply] = [Promise.withResolvers<void>(), Promise.withResolvers<Record<string, never>>()]
  const handle = () => {
    asked.resolve()
    return reply.promise
  }
  await using served = await serveRoutes([
    route({ method: 'POST', path: 'x', summary: 'x', input: z.object({}), reply: z.object({}), handle }),
  ])
  vi.useFakeTimers({ toFake: ['setTimeout', 'clearTimeout'] })
  onTestFinished(() => void vi.useRealTimers())
  const settled = Promise.allSettled([new Client(async () => [served.socket])[method]('x', {})])
  await asked.promise
  vi.advanceTimersByTime(300_000)
  vi.useRealTimers()
  reply.resolve({})
  expect(await settled).toMatchObject([{ status }])
})

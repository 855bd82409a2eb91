/** Work that goes on after its request has failed must not end the agent. */
import { setImmediate as nextTurn } from 'node:timers/promises'
import { expect, it } from 'vitest'
import { z } from 'zod'
import { AgentError } from '../../../../agent/base/error.ts'
import { eachAtOnce } from '../../../../agent/features/artifacts/fetch.ts'
import { route } from '../../../../agent/tools/api/route.ts'
import { soon } from '../../../support/waiting.ts'
import { clientOf } from './asking.ts'
import { serveRoutes } from './serve.ts'

it.each([true, false])('ignores what a handler reports after its failure (lines sent before: %s)', async (hasBegun) => {
  await using served = await serveRoutes([
    route({
      method: 'POST',
      path: 'work',
      summary: 'Fail, and go on reporting',
      answers: 'events',
      reply: z.object({}),
      handle: async ({ emit, progress }) => {
        if (hasBegun) emit({})
        void (async () => {
          // Some of these fall between the end of the response and its close.
          for (let step = 0; step < 100; step++) await Promise.resolve().then(() => progress(1, 1))
        })()
        throw new AgentError('cancelled', 'the source has closed')
      },
    }),
  ])
  await expect(Array.fromAsync(clientOf(served.socket).events('work', {}, soon()))).rejects.toThrow(
    'the source has closed',
  )
  expect(served.logged).toEqual([])
})

it('begins no more work after a failure, and reports it once the rest has ended', async () => {
  const slow = Promise.withResolvers<void>()
  const events: string[] = []
  const working = eachAtOnce(['slow', 'bad', 'later'], 2, async (item) => {
    if (item === 'bad') {
      void nextTurn().then(slow.resolve)
      throw new Error('failed')
    }
    await slow.promise
    events.push(item)
  })
  await working.catch((error: Error) => events.push(error.message))
  expect(events).toEqual(['slow', 'failed'])
})

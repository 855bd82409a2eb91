/** Which local apps a name leads to directly. */
import { pino } from 'pino'
import { expect, it } from 'vitest'
import { openDatabase } from '../../../../../agent/engine/state/database.ts'
import { LoopbackNames } from '../../../../../agent/features/services/names/names.ts'
import { freePort } from '../../../../support/agents.ts'
import { FakeServices, instance } from '../fake-services.ts'

it.each([
  ['127.0.0.1', true],
  ['0.0.0.0', true],
  ['::1', false],
  ['::', false],
])('the name of an app on %s leads to 127.0.0.1: %s', async (host, isDirect) => {
  const [port, dialable] = [await freePort(), new FakeServices()]
  dialable.set(instance({ port }))
  await using names = new LoopbackNames({
    db: openDatabase(':memory:'),
    router: { dialable, get: () => ({ offers: new Map([['web', { host, port }]]) }) } as never,
    config: { addresses: undefined },
    webHosts: () => [],
    self: instance().peerId,
    log: pino({ level: 'silent' }),
  })
  const address = isDirect ? '127.0.0.1' : expect.stringMatching(/^127\.[1-9]/)
  expect(await names.hold('web.home.internal')).toMatchObject({ address })
})

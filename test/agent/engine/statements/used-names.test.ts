/** What an issuer publishes about members that do not announce themselves. */
import { expect, it, onTestFinished, vi } from 'vitest'
import { UsedNames, type UsedNamesOptions } from '../../../../agent/engine/statements/used-names.ts'
import { usedNamesIn } from '../../../../protocols/records/used-names.ts'
import { clockAt } from '../catalog/catalog.ts'
import { letIn, makeFounder, makeHome, NOW } from '../credentials/homes.ts'

it('lists a new member that has not announced itself after ten seconds, and not before', () => {
  vi.useFakeTimers({ now: NOW })
  onTestFinished(() => void vi.useRealTimers())
  const clock = clockAt(NOW)
  const founder = makeFounder({ clock })
  const { net, issuer, log } = founder
  letIn(founder, makeHome({ clock }), { name: 'hidden' })
  const published: string[][] = []
  const unheard = () => () => {}
  using _ = new UsedNames({
    membership: net,
    issuer,
    log,
    members: { list: () => [], of: () => undefined, onChange: unheard },
    records: {
      publisher: net.self.key,
      now: clock.now,
      get: () => undefined,
      put: ({ body }: { body: unknown }) => published.push(usedNamesIn(body).map(([name]) => name)),
      onChange: unheard,
    } as unknown as UsedNamesOptions['records'],
  })
  const wait = (ms: number) => {
    clock.at += ms
    vi.advanceTimersByTime(ms)
  }
  wait(9_000)
  expect(published.flat()).not.toContain('hidden')
  wait(2_000)
  expect(published.flat()).toContain('hidden')
  wait(60_000)
  // Without any connection or record to announce it, and reusing its token for a fresh date.
  const later = letIn(founder, makeHome({ clock }), { name: 'later' })
  for (let nth = 0; nth < 3; nth++) {
    wait(4_000)
    issuer.reissue(net, later.self.key, () => expect.unreachable())
  }
  expect(published.flat()).toContain('later')
})

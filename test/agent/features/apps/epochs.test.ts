/** A host signs the epoch that an asker chose, so it accepts less than members read. */
import { expect, it, onTestFinished, vi } from 'vitest'
import { type Exchange, RunServer, type RunServerDeps } from '../../../../agent/features/apps/host/server.ts'
import type { RunRequest } from '../../../../protocols/run/exchange.ts'

it.each(['run', 'standby'])('refuses `%s` with an epoch that members with slower clocks could not read', async (op) => {
  const nowMs = Date.now()
  const clock = vi.spyOn(Date, 'now').mockReturnValue(nowMs)
  onTestFinished(() => clock.mockRestore())
  const onChange = () => () => undefined
  const scope = { handle: vi.fn(), unhandle: vi.fn() }
  await using server = await RunServer.start({
    network: { self: 'nas', nameOf: () => 'nas', scope, membership: { onChange }, members: { onChange } },
    host: { find: vi.fn() },
    guard: { run: vi.fn(), standBy: vi.fn() },
    gate: { onProven: onChange },
    audit: { append: vi.fn() },
  } as unknown as RunServerDeps)
  const ask = (epoch: number) =>
    server.answer({ op, name: 'web', slot: 0, epoch } as RunRequest, 'nas', {
      signal: new AbortController().signal,
    } as Exchange)
  const inDays = (days: number) => nowMs + days * 86_400_000
  await expect(ask(inDays(366))).rejects.toMatchObject({ code: 'limit' })
  await expect(ask(inDays(365))).resolves.toBeDefined()
  clock.mockReturnValue(nowMs + 1)
  await expect(ask(inDays(365) + 1)).resolves.toBeDefined()
})

/** One holder answers a registry's HEAD, whoever else stays silent. */
import { expect, it, onTestFinished, vi } from 'vitest'
import { PieceSessions } from '../../../../agent/engine/content/fetch/piece-sessions.ts'
import { Holders } from '../../../../agent/engine/content/holders.ts'
import { markWithoutRights } from '../../../../agent/engine/content/store/holds.ts'
import { soon } from '../../../support/waiting.ts'
import { quiet } from '../mesh/nodes.ts'

it('does not wait for other peers if one holder is enough', async () => {
  const session = { requester: { have: async () => [{ pieces: 'all' }] } }
  const use = vi.spyOn(PieceSessions.prototype, 'use').mockImplementation(async ({ peerId }, _terms, work) => {
    await (peerId === 'silent' ? Promise.withResolvers().promise : work(session as never))
  })
  onTestFinished(() => use.mockRestore())
  await using holders = new Holders({} as never, quiet)
  const blob = 'a'.repeat(64)
  const held = await holders.of([blob], { network: '', peers: ['silent', 'holder'], isOneEnough: true }, soon())
  expect(held.get(blob)).toEqual(['holder'])
})

it('opens only a few streams to a peer for users without rights, and delays no user with rights', async () => {
  const answer = Promise.withResolvers<void>()
  using use = vi.spyOn(PieceSessions.prototype, 'use').mockReturnValue(answer.promise)
  await using holders = new Holders({} as never, quiet)
  const ask = (signal: AbortSignal) => holders.of(['a'.repeat(64)], { network: '', peers: ['nas'] }, signal)
  const asked = Array.from({ length: 40 }, () => {
    const signal = soon()
    markWithoutRights(signal, () => undefined)
    return ask(signal)
  })
  asked.push(ask(soon()))
  await expect.poll(() => use.mock.calls.length).toBe(8 + 1)
  answer.resolve()
  await Promise.all(asked)
})

/** A listing whose items others chose leaves time for the rest of the agent, however slow each item is. */
import { expect, it, onTestFinished, vi } from 'vitest'
import { readInTurns } from '../../../../agent/engine/catalog/paced-work.ts'

it('gives up the event loop after each slow item, and stops when the caller has gone', async () => {
  let nowMs = 0
  const clock = vi.spyOn(performance, 'now').mockImplementation(() => nowMs)
  onTestFinished(() => clock.mockRestore())
  const caller = new AbortController()
  setImmediate(() => caller.abort(new Error('gone')))
  const read = vi.fn(() => {
    nowMs += 50
  })
  await expect(readInTurns([1, 2, 3], read, caller.signal)).rejects.toThrow('gone')
  expect(read).toHaveBeenCalledOnce()
})

/** A library's deadline, which it never cancels, keeps no closed stream in memory. */
import type { Stream } from '@libp2p/interface'
import { expect, test, vi } from 'vitest'
import { releasingStreams } from '../../../../../agent/engine/mesh/patches/kad-dht-requests.ts'
import { isCollected } from '../../../../support/garbage.ts'

test('a deadline aborts a stream that is still open, and keeps none that is closed', async () => {
  const deadlines: (() => void)[] = []
  const handle = releasingStreams(async (stream) => void deadlines.push(() => stream.abort(new Error('late'))))
  const open = { abort: vi.fn() }
  const closed = new WeakRef({ abort: () => {} })
  await handle(closed.deref() as unknown as Stream, {} as never)
  await handle(open as unknown as Stream, {} as never)
  await expect.poll(() => isCollected(closed)).toBe(true)
  for (const deadline of deadlines) deadline()
  expect(open.abort).toHaveBeenCalledOnce()
})

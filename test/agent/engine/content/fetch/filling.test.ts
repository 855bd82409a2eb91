/** Sources of different piece lists share one file, so they must never write at the same time. */
import { setImmediate as nextTurn } from 'node:timers/promises'
import { expect, test, vi } from 'vitest'
import { Filling } from '../../../../../agent/engine/content/fetch/filling.ts'
import type { Stated } from '../../../../../agent/engine/content/fetch/statements.ts'
import type { Swarm } from '../../../../../agent/engine/content/fetch/swarm.ts'
import { OPEN_NETWORK_ID } from '../../../../../agent/engine/content/publication-key.ts'
import { listOf } from '../../../../../agent/engine/content/store/piece-lists.ts'
import { digestOf, never, Store } from '../peers.ts'

const [GOOD, EVIL] = [Buffer.from('good'), Buffer.from('evil')]
const stated = (bytes: Uint8Array) => ({ list: listOf(bytes.byteLength, digestOf(bytes).hashes) }) as Stated

test.each(['replaced', 'refuted'])('a new list is not used until the sources of a %s one have left', async (how) => {
  using store = new Store()
  const filling = new Filling({
    fetching: { digest: digestOf(GOOD).digest, network: OPEN_NETWORK_ID },
    self: 'self',
    blobs: store.blobs,
    turnMs: 1_000,
    isTrusted: () => false,
    onSwarm: vi.fn(),
    onTooSlow: vi.fn(),
    onFault: vi.fn(),
    onLie: vi.fn(),
    signal: never,
  })
  const old = (await filling.settle(stated(EVIL), 'liar', () => true)) as Swarm
  old.join('liar', 'all')
  await old.partial.write(0, EVIL)
  if (how === 'refuted') expect(await filling.conclude(old)).toBe('wrong')
  const start = vi.fn()
  const settling = ['one', 'other'].map((peerId) => filling.settle(stated(GOOD), peerId, () => true).then(start))
  await nextTurn()
  expect(old.over.aborted).toBe(true)
  expect(start).not.toHaveBeenCalled()
  old.leave('liar')
  await Promise.all(settling)
  expect(start).toHaveBeenLastCalledWith(filling.swarm)
  await old.partial.leave()
})

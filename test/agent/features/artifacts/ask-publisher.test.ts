/** The publisher of an unknown `PEER-ID/NAME` is asked, but only if the user means the open network. */
import { expect, test, vi } from 'vitest'
import { OPEN_NETWORK_ID } from '../../../../agent/engine/content/publication-key.ts'
import { ephemeralNodeKey } from '../../../../agent/engine/credentials/keys/node-key.ts'
import { askPublisher } from '../../../../agent/features/artifacts/ask-publisher.ts'
import { soon } from '../../../support/waiting.ts'

const { peerId } = ephemeralNodeKey()

test.each([
  ['an unknown name', `${peerId}/new`, OPEN_NETWORK_ID, 1, true],
  ['an unknown name, on a machine without closed networks', `${peerId}/new@2`, undefined, 0, true],
  ['a name that may mean a closed network', `${peerId}/new`, undefined, 1, false],
  ['a version of a known name', `${peerId}/known@2`, OPEN_NETWORK_ID, 1, false],
  ['a node name', 'apple/new', OPEN_NETWORK_ID, 1, false],
])('for %s', async (_what, ref, network, closedCount, isAsked) => {
  const syncNow = vi.fn(async () => undefined)
  const networks = { get: () => ({ id: OPEN_NETWORK_ID, syncNow }), isAlone: () => closedCount === 0 }
  const catalogs = { has: (named: string) => named === `${peerId}/known` }
  await askPublisher({ ref, network }, { catalogs, networks: networks as never }, soon())
  expect(syncNow.mock.calls).toEqual(isAsked ? [[peerId]] : [])
})

/** The host tells the handshake queue where a peer that was of use has been. */
import { expect, it, vi } from 'vitest'
import { Newcomers } from '../../../../../agent/engine/mesh/admission/newcomers.ts'
import { join, startHost, until } from '../nodes.ts'

it('remembers the address range of a peer that became of use while it was connected, and of no other', async () => {
  using noted = vi.spyOn(Newcomers.prototype, 'noteUseful')
  const [host, useful, other] = await Promise.all([startHost(), startHost(), startHost()])
  for (const peer of [useful, other]) await join(peer, host)
  await until('both are connected', () => host.connected().length === 2)
  host.useWasOfUse((peerId) => peerId === useful.peerId)
  for (const peer of [other, useful]) await host.hangUp(peer.peerId)
  await until('it is noted', () => noted.mock.calls.length > 0)
  expect(noted.mock.calls).toEqual([[useful.peerId, '127.0.0']])
})

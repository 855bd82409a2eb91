/** What a member can send to WireGuard through the mesh. */
import { randomBytes } from 'node:crypto'
import { Socket } from 'node:dgram'
import { PassThrough } from 'node:stream'
import { expect, it, vi } from 'vitest'
import type { TunnelStream } from '../../../../agent/engine/tunnels/tunnel-stream.ts'
import { Peer, type PeerInit } from '../../../../agent/features/vpn/peer.ts'
import { encodeFrame } from '../../../../protocols/frame.ts'

it('passes on few handshakes, which would use up WireGuard’s limit for all peers, but all data', async () => {
  const key = { id: randomBytes(8), secret: randomBytes(32) }
  using peer = await Peer.open({
    device: { member: { peerId: 'mallory' }, key: randomBytes(32) },
    keys: { sending: key, receiving: key },
    onChange: () => undefined,
  } as unknown as PeerInit)
  using send = vi.spyOn(Socket.prototype, 'send').mockReturnValue()
  using now = vi.spyOn(performance, 'now').mockReturnValue(1e6)
  const stream = Object.assign(new PassThrough(), { begin: () => undefined, write: () => true })
  peer.accept(stream as unknown as TunnelStream)
  const passed = (types: number[]) => {
    send.mockClear()
    for (const type of types) stream.emit('data', encodeFrame(Uint8Array.of(type, 0, 0, 0)))
    return send.mock.calls.map(([bytes]) => (bytes as Uint8Array)[0])
  }
  expect(passed([1, 2, 1, 2, 1, 2, 4, 3, 4])).toEqual([1, 2, 1, 2, 4, 3, 4])
  now.mockReturnValue(1e6 + 1_000)
  expect(passed([1, 1])).toEqual([1])
})

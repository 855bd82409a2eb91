/** With `upload_rate`, what any protocol sends to strangers is limited. */
import { randomBytes } from 'node:crypto'
import { describe, expect, it, vi } from 'vitest'
import { SideTraffic } from '../../../agent/content/serve/side-traffic.ts'
import { Frames } from '../../../protocols/frame.ts'
import { soon } from '../../waiting.ts'
import { join, startHost } from './nodes.ts'

const PROTOCOL = '/test/bulk/1'
const BYTES = randomBytes(768 * 1024)

describe.each(['/ip4/127.0.0.1/tcp/0', '/ip4/127.0.0.1/udp/0/quic-v1'])('over %s', (listen) => {
  async function send(opener: 'sender' | 'peer', isMember: boolean) {
    const [sender, peer] = await Promise.all([startHost({ listen: [listen] }), startHost({ listen: [listen] })])
    using limit = new SideTraffic({ rateBytes: undefined, isMember: () => isMember, rangeOf: () => 'range' })
    const turn = vi.spyOn(limit, 'turn')
    sender.useOutputLimit(limit)
    const [from, to] = opener === 'sender' ? [sender, peer] : [peer, sender]
    const accepted = Promise.withResolvers<Frames>()
    await to.handle(PROTOCOL, (stream) => accepted.resolve(new Frames(stream)), { maxInboundStreams: 1 })
    await join(from, to)
    const opened = new Frames(await from.openStream(to.peerId, PROTOCOL, soon()))
    const [writer, reader] = opener === 'sender' ? [opened, await accepted.promise] : [await accepted.promise, opened]
    const startedMs = performance.now()
    limit.setRate(4 * BYTES.byteLength)
    const [got] = await Promise.all([reader.read(soon()), writer.write(BYTES, soon()).then(() => writer.close())])
    expect(got && BYTES.equals(got)).toBe(true)
    return { tookMs: performance.now() - startedMs, turns: turn.mock.calls.length }
  }

  it.each(['sender', 'peer'] as const)('a stranger gets a quarter of it if the %s opens the stream', async (opener) => {
    expect((await send(opener, false)).tookMs).toBeGreaterThan(900)
  })

  it('a member does not wait', async () => {
    expect((await send('peer', true)).turns).toBe(0)
  })
})

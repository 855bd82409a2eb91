/** Who may have a stream answered when many want one. */
import type { Stream } from '@libp2p/interface'
import { afterEach, beforeEach, describe, expect, test, vi } from 'vitest'
import {
  LEFT_HANDLERS_MIN,
  reportedActivity,
  ServedStreams,
} from '../../../../../agent/engine/mesh/limits/served-streams.ts'
import { streamPair } from '../../../../support/stream-pair.ts'

const MAX = 8
const QUIET_MS = 11_000

function ask(served: ServedStreams, group: string, count = 1, isMember = false) {
  const streams = Array.from({ length: count }, () => streamPair()[0])
  const admitted = streams.filter((stream) => served.admits(stream, { isMember, group }))
  return { admitted, open: () => admitted.filter(({ status }) => status === 'open').length }
}

const use = (stream: Stream | undefined) => void stream?.send(Uint8Array.of(1))

describe('streams of one protocol', () => {
  beforeEach(() => void vi.useFakeTimers({ toFake: ['performance'] }))
  afterEach(() => void vi.useRealTimers())

  test('of strangers take no room of members, who have as much', () => {
    const served = new ServedStreams({ maxStreams: MAX, maxInboundStreams: MAX })
    expect(ask(served, 'a', MAX + 1).admitted).toHaveLength(MAX)
    expect(ask(served, 'm', MAX + 1, true).admitted).toHaveLength(MAX)
  })

  test('whose handlers outlive them shut out their own range, and no other', () => {
    const served = new ServedStreams({ maxInboundStreams: MAX })
    for (let nth = 0; nth < LEFT_HANDLERS_MIN; nth++) {
      const [stream] = streamPair()
      void served.run(stream, { isMember: false, group: 'a' }, () => new Promise(() => undefined))
      stream.abort(new Error('reset'))
    }
    expect(['a', 'b'].map((group) => ask(served, group).open())).toEqual([0, 1])
  })

  test('that were quiet for long give way to new ones, the quietest first; those in use do not', () => {
    const served = new ServedStreams({ maxStreams: MAX, maxInboundStreams: MAX })
    const { admitted } = ask(served, 'a', MAX)
    vi.advanceTimersByTime(QUIET_MS)
    for (const stream of admitted.slice(2)) use(stream)
    expect(ask(served, 'a', 3).admitted).toHaveLength(2)
    expect(admitted.map(({ status }) => status)).toEqual(['aborted', 'aborted', ...Array(MAX - 2).fill('open')])
  })

  test('of a range that has far more than another give way to it, also when in use', () => {
    const served = new ServedStreams({ maxStreams: MAX, maxInboundStreams: MAX })
    const many = ask(served, 'a', MAX)
    const few = ask(served, 'b', MAX)
    expect([many.open(), few.open()]).toEqual([6, 2])
  })

  test('of one IPv6 site give way like those of one range', () => {
    const served = new ServedStreams({ maxStreams: MAX, maxInboundStreams: MAX })
    for (let nth = 0; nth < MAX; nth++) ask(served, `2001:db8:1:${nth}00`)
    expect(ask(served, 'b', MAX).open()).toBe(2)
  })

  test("make room for one stream of a range that has none, though not at a member's expense", () => {
    for (const isMember of [false, true]) {
      const served = new ServedStreams({ maxStreams: MAX, maxInboundStreams: MAX })
      for (let nth = 0; nth < MAX; nth++) ask(served, `${nth}`, 1, isMember)
      expect(ask(served, 'new', 2, isMember).open()).toBe(isMember ? 0 : 1)
    }
  })

  test('whose handler reports activity are idle whatever else they send', () => {
    const served = new ServedStreams({ maxStreams: MAX, maxInboundStreams: MAX })
    const { admitted } = ask(served, 'a', MAX)
    const reports = admitted.map(reportedActivity)
    vi.advanceTimersByTime(QUIET_MS)
    for (const stream of admitted) use(stream)
    for (const report of reports.slice(2)) report()
    expect(ask(served, 'a', 3).admitted).toHaveLength(2)
  })

  test('that are closed leave their room', () => {
    const served = new ServedStreams({ maxStreams: MAX, maxInboundStreams: MAX })
    for (const stream of ask(served, 'a', MAX).admitted) stream.abort(new Error('done'))
    expect(ask(served, 'a', MAX).admitted).toHaveLength(MAX)
  })
})

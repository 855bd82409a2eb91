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

function ask(served: ServedStreams, group: string, count = 1, isMember = false, wasOfUse = false) {
  const streams = Array.from({ length: count }, () => streamPair()[0])
  const admitted = streams.filter((stream) => served.admits(stream, { isMember, group, wasOfUse }))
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

  test('whose handlers outlive them shut out their own address, and their range only from two', () => {
    const served = new ServedStreams({ maxInboundStreams: MAX })
    const from = (host: string) => ({ isMember: false, group: 'a', host })
    const leave = (host: string) => {
      for (let nth = 0; nth < 3 * LEFT_HANDLERS_MIN; nth++) {
        const [stream] = streamPair()
        void served.run(stream, from(host), () => new Promise(() => undefined))
        stream.abort(new Error('reset'))
      }
    }
    const admitted = () => ['1', '3'].map((host) => served.admits(streamPair()[0], from(host)))
    leave('1')
    expect(admitted()).toEqual([false, true])
    leave('2')
    expect(admitted()).toEqual([false, false])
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

  test.each([MAX, MAX / 2])('of one address that holds %i give way to its neighbour, and not the reverse', (count) => {
    const served = new ServedStreams({ maxStreams: MAX, maxInboundStreams: MAX })
    const from = (host: string) => {
      const [stream] = streamPair()
      return served.admits(stream, { isMember: false, group: '10.0.0', host }) ? stream : undefined
    }
    for (let nth = 0; nth < count; nth++) from('10.0.0.66')
    ask(served, 'elsewhere', MAX - count)
    const newcomer = from('10.0.0.1')
    for (let nth = 0; nth < MAX; nth++) from('10.0.0.66')
    expect(newcomer?.status).toBe('open')
  })

  test.each([
    [2, 2, 2, 2],
    [1, 4, 3],
  ])('make room for an address that has none, beside a neighbour with %i', (...counts) => {
    const served = new ServedStreams({ maxStreams: MAX, maxInboundStreams: MAX })
    const admits = (group: string, host: string) => served.admits(streamPair()[0], { isMember: false, group, host })
    const flood = () => counts.map((length, nth) => Array.from({ length }, () => admits(`${nth}`, `${nth}.66`)))
    flood()
    expect([admits('0', '0.1'), admits('0', '0.1')]).toEqual([true, false])
    expect(flood().flat()).not.toContain(true)
  })

  test('of one IPv6 site give way like those of one range', () => {
    const served = new ServedStreams({ maxStreams: MAX, maxInboundStreams: MAX })
    for (let nth = 0; nth < MAX; nth++) ask(served, `2001:db8:1:${nth}00`)
    expect(ask(served, 'b', MAX).open()).toBe(2)
  })

  test('are shared equally among networks, however many members each has', () => {
    const served = new ServedStreams({ maxStreams: MAX, maxInboundStreams: MAX })
    const flood = (network: string, groupOf: (nth: number) => string) =>
      Array.from({ length: 2 * MAX }, () => streamPair()[0]).filter((stream, nth) =>
        served.admits(stream, { isMember: true, group: groupOf(nth), network }),
      )
    const all = [flood('club', String), flood('home', () => 'laptop'), flood('club', (nth) => `later ${nth}`)]
    expect(all.map((own) => own.filter(({ status }) => status === 'open').length)).toEqual([MAX / 2, MAX / 2, 0])
  })

  test("make room for one stream of a range that has none, though not at a member's expense", () => {
    for (const isMember of [false, true]) {
      const served = new ServedStreams({ maxStreams: MAX, maxInboundStreams: MAX })
      for (let nth = 0; nth < MAX; nth++) ask(served, `${nth}`, 1, isMember)
      expect(ask(served, 'new', 2, isMember).open()).toBe(isMember ? 0 : 1)
    }
  })

  test.each([
    ['a quarter in all', (nth: number) => `45.8.${nth}`, 8],
    ['a sixteenth for one range', () => '45.8.0', 2],
    ['a sixteenth for one IPv6 site', (nth: number) => `2001:db8:1:${nth}00`, 2],
  ])('of peers that were of use leave to newcomers all but %s', (_, rangeOf, kept) => {
    const length = 32
    const served = new ServedStreams({ maxStreams: length, maxInboundStreams: MAX })
    const useful = Array.from({ length }, (_, nth) => ask(served, rangeOf(nth), 1, false, true))
    for (let nth = 0; nth < 2 * length; nth++) expect(ask(served, `45.9.${nth}`).open()).toBe(1)
    expect(useful.filter(({ open }) => open() > 0)).toHaveLength(kept)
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

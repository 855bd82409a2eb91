/** The `volume` record, the requests, and the rules for ordering snapshots. */
import { readFileSync } from 'node:fs'
import * as fc from 'fast-check'
import { describe, expect, it, vi } from 'vitest'
import { z } from 'zod'
import { decodeCbor, encodeCbor, VALUES_MAX } from '../../../protocols/cbor.ts'
import { WireError } from '../../../protocols/error.ts'
import { fromHex, hexOf } from '../../../protocols/hex.ts'
import { decodeVolumeReply, decodeVolumeRequest } from '../../../protocols/volume/exchange.ts'
import { History, type Told } from '../../../protocols/volume/history.ts'
import { type Claim, isProven } from '../../../protocols/volume/proof.ts'
import {
  bodyOf,
  DROPPED_MAX,
  entryIn,
  HOLDS_MAX,
  LABELS_MAX,
  WRITERS_MAX,
  type Writer,
} from '../../../protocols/volume/volume.ts'
import { runSchedule, SIGNERS } from './model.ts'

type Vector = { about: string; value: unknown; hex: string }
const vectors = JSON.parse(readFileSync('protocols/volume/vectors.json', 'utf8')) as Record<
  'bodies' | 'requests' | 'replies',
  Vector[]
> & {
  proofs: { about: string; network: string; key: string; publicKey: string; claim: Claim }[]
  heads: { about: string; bodies: unknown[]; heads: string[] }[]
}
const NODE = '12D3KooWDpJ7As7BWAwRMfu1VU2WCqNjvq387JEYKDBj4kx6nXTN'
const idOf = (number: number) => number.toString(16).padStart(16, '0')
const at = (writer: number, count: number) => `${idOf(writer)}-${count}`
const writer = (id: number, epoch: number, from?: string): Writer => ({ id: idOf(id), epoch, node: NODE, from })
const told = (writers: Writer[], ...names: string[]): Told => ({
  writers,
  holds: names.map((name) => ({ name, takenMs: 0 })),
  dropped: [],
  unlabeled: [],
})
const headsOf = (...entries: Told[]) => new History(entries).heads(entries).map(({ name }) => name)

describe('the wire', () => {
  it('matches the vectors', () => {
    for (const { value, hex } of vectors.bodies) {
      const entry = entryIn(decodeCbor(fromHex(hex), z.unknown()))
      expect(entry && bodyOf(entry)).toEqual(value)
      expect(hexOf(encodeCbor(value))).toBe(hex)
    }
    for (const { value, hex } of vectors.requests) expect(decodeVolumeRequest(fromHex(hex))).toEqual(value)
    for (const { value, hex } of vectors.replies) expect(decodeVolumeReply(fromHex(hex))).toEqual(value)
    for (const { bodies, heads } of vectors.heads)
      expect(headsOf(...bodies.flatMap((one) => entryIn(one) ?? []))).toEqual(heads)
  })

  it('accepts the proofs of the vectors, and none for anything else', () => {
    for (const { claim, publicKey, network, key } of vectors.proofs) {
      const holds = (change: object, subject = {}) =>
        isProven({ network, key, ...subject }, { ...claim, ...change }, fromHex(publicKey))
      const changes =
        'id' in claim ? [{ id: idOf(9) }, { epoch: 9 }, { from: at(9, 9) }] : [{ name: at(9, 9) }, { takenMs: 9 }]
      expect(holds({})).toBe(true)
      expect([...changes.map((one) => holds(one)), holds({}, { key: 'x' }), holds({}, { network: 'x' })]).not.toContain(
        true,
      )
    }
  })

  it('fits the largest body into a record', () => {
    const times = <T>(length: number, one: T) => Array.from({ length }, () => one)
    const body = bodyOf({
      sizeBytes: 2 ** 40,
      copies: 8,
      store: 'image',
      writing: idOf(1),
      sealed: idOf(1),
      guest: true,
      usedBytes: 1,
      trouble: 'x',
      shortage: 'x',
      removed: true,
      writers: times(WRITERS_MAX, writer(2, 2, at(1, 1))),
      holds: times(HOLDS_MAX, { name: at(1, 1), takenMs: 1, label: 'x', proof: 'A'.repeat(86) }),
      dropped: times(DROPPED_MAX, { writer: idOf(1), first: 1, last: 1 }),
      unlabeled: times(LABELS_MAX, at(1, 1)),
    })
    // The record's own fields take the rest.
    expect(entryIn(decodeCbor(encodeCbor(body), z.unknown(), VALUES_MAX - 32))).toBeDefined()
  })

  it('refuses damaged messages with a WireError, and nothing else', async () => {
    const damaged = fc
      .tuple(fc.constantFrom(...vectors.requests, ...vectors.replies), fc.nat(), fc.nat(255))
      .map(([{ hex }, where, byte]) => fromHex(hex).with(where % (hex.length / 2), byte))
    await fc.assert(
      fc.property(damaged, fc.constantFrom(decodeVolumeRequest, decodeVolumeReply), (bytes, decode) => {
        try {
          decode(bytes)
        } catch (error) {
          expect(error).toBeInstanceOf(WireError)
        }
      }),
    )
  })

  it.each(['../etc.0000000000000001', 'db', 'db.1', 'a.b.0000000000000001'])('refuses the volume %s', (volume) => {
    expect(() => decodeVolumeRequest(encodeCbor({ volume, request: { op: 'state' } }))).toThrow(WireError)
  })
})

describe('the history', () => {
  it('loses nothing that two nodes had, in 20,000 schedules, a quarter of them with a holder that lies', () => {
    const results = Array.from({ length: 20_000 }, (_, seed) => ({
      seed,
      ...runSchedule(seed, seed % 4 === 0 ? { signers: SIGNERS } : {}),
    }))
    expect(results.filter((one) => one.lostWrites || !one.isAgreed || one.writers > 1)).toEqual([])
    expect(results.filter(({ branches }) => branches > 0).length).toBeGreaterThan(2_000)
  })

  it('would lose writes if a later writer replaced all that the earlier ones wrote', () => {
    class ByEpoch extends History {
      override contains(a: string, b: string): boolean {
        const [one = 0, other = 0] = [a, b].map((name) => this.writer(name.slice(0, 16))?.epoch)
        return one > other || super.contains(a, b)
      }
      override heads(entries: readonly Told[]) {
        return super
          .heads(entries)
          .filter(({ name }, at, all) => !all.slice(0, at).some((one) => this.contains(one.name, name)))
      }
      override covers({ holds }: Told, snapshot: string): boolean {
        return holds.some(({ name }) => this.isValid(name) && this.contains(name, snapshot))
      }
    }
    expect(
      Array.from({ length: 200 }, (_, seed) => runSchedule(seed, { Rules: ByEpoch })).some((one) => one.lostWrites),
    ).toBe(true)
  })

  it.each([true, false])('would go wrong if the check of a signature always gave %s', (isSigned) => {
    const signers = { ...SIGNERS, hasSigned: () => isSigned }
    const seeds = Array.from({ length: 2_000 }, (_, seed) => seed)
    expect(
      seeds
        .values()
        .map((seed) => runSchedule(seed, { signers }))
        .some((one) => one.lostWrites || !one.isAgreed),
    ).toBe(true)
  })

  it('drops a branch without what it shares with the volume, and shows what is written to it later', () => {
    const writers = [writer(1, 1), writer(2, 2, at(1, 5))]
    const [old, main] = [told(writers, at(1, 4), at(1, 6), at(1, 7)), told(writers, at(2, 1))]
    const dropped = { ...main, dropped: new History([old, main]).branchOf(at(1, 7)) }
    expect(new History([old, dropped]).held([old, dropped]).map(({ name }) => name)).toEqual([at(2, 1), at(1, 4)])
    expect(headsOf(told(writers, at(1, 8)), dropped)).toEqual([at(2, 1), at(1, 8)])
  })

  it('still orders the first snapshot after two hundred moves', () => {
    let entry = told([writer(1, 1)], at(1, 1))
    for (let id = 2; id <= 200; id++) {
      const next = told([...entry.writers, writer(id, id, at(id - 1, 1))], at(1, 1), at(id, 1))
      entry = { ...next, writers: new History([next]).lineageOf([idOf(1), idOf(id)]) }
    }
    expect(entry.writers).toHaveLength(WRITERS_MAX)
    expect(headsOf(entry)).toEqual([at(200, 1)])
  })

  it('visits each writer only a few times, however many branches share a long past', () => {
    const writers = Array.from({ length: 1_000 }, (_, id) => writer(id + 1, id + 1, at(Math.min(id, 500), 1)))
    const entry = told(writers, ...writers.map(({ id }) => `${id}-1`))
    const history = new History([entry])
    const visit = vi.spyOn(history, 'writer')
    expect(history.heads([entry])).toHaveLength(500)
    expect(history.covers(entry, at(1, 2))).toBe(false)
    expect(visit.mock.calls.length).toBeLessThan(20 * writers.length)
  })

  it('ignores a cycle of writers, and snapshots of unknown ones', () => {
    const entry = told([writer(1, 1, at(2, 9)), writer(2, 2, at(1, 1))], at(1, 2), at(2, 1), at(3, 1))
    expect(headsOf(entry)).toEqual([at(2, 1), at(1, 2)])
  })
})

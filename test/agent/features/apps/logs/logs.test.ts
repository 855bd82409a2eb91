/** The keeper's files and their reader, with this test in Podman's place; and the times that `agent logs` takes. */
import { appendFileSync, mkdirSync, mkdtempSync, renameSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import * as fc from 'fast-check'
import { describe, expect, it, onTestFinished } from 'vitest'
import { readingOf } from '../../../../../agent/features/apps/compose/commands/logs.ts'
import { Store } from '../../../../../agent/features/apps/logs/keeper/store.ts'
import type { Calls } from '../../../../../agent/features/apps/logs/keeper.ts'
import { mergeByTime } from '../../../../../agent/features/apps/logs/merge.ts'
import {
  Joiner,
  type Line,
  RunReader,
  rangeOf,
  skipLines,
  timeOf,
} from '../../../../../agent/features/apps/logs/reading.ts'

const slot = 'web.0'
const lineAt = (timeMs: number, text: string, tag = 'F') =>
  `${timeOf(timeMs).replace('Z', '+00:00')} stdout ${tag} ${text}\n`

function openStore(roomBytes = 2 ** 30) {
  const storage = mkdtempSync(join(tmpdir(), 'undernet-logs-'))
  const store = new Store(storage, 'kept')
  onTestFinished(() => {
    store.retain({ slots: [], containers: [] })
    rmSync(storage, { recursive: true })
  })
  const keeper = { call: async (method: keyof Store, input: never) => await store[method](input) } as Calls
  const create = (run: string, isFirst = false) => {
    const path = join(storage, run, 'ctr.log')
    mkdirSync(dirname(path))
    store.keep({ slot, run, container: run, source: `${run}/ctr.log`, roomBytes, about: '', isFirst })
    return {
      write: (text: string) => appendFileSync(path, text, 'latin1'),
      /** As conmon does when the file is full. */
      replace(text: string) {
        writeFileSync(`${path}.tmp`, text)
        renameSync(`${path}.tmp`, path)
      },
      remove: () => rmSync(dirname(path), { recursive: true }),
    }
  }
  const read = async ({ tail, ...times }: { tail?: number; sinceMs?: number; untilMs?: number } = {}) => {
    const runs = store
      .list({ slot })
      .runs.map(({ run, files }) => ({ files, reader: new RunReader(keeper, { slot, run }, rangeOf(times)) }))
    let surplus = -(tail ?? 0)
    for (const { reader, files } of runs) surplus += tail === undefined ? 0 : await reader.seekTail(files, tail)
    const merged = mergeByTime(runs.map(({ reader, files }) => reader.read(files)))
    return (await Array.fromAsync(skipLines(merged, surplus))).flat()
  }
  return { store, create, read }
}

const textOf = (lines: Line[]) => lines.map(({ text }) => text).join('')

describe('a kept log', () => {
  it('has the files that Podman has replaced or removed, and no gap between them', async () => {
    const { create, read } = openStore()
    const old = create('old')
    old.write(lineAt(1, 'one'))
    old.replace(lineAt(2, 'two'))
    expect(textOf(await read())).toBe('one\ntwo\n')
    old.remove()
    create('new').write(lineAt(3, 'three'))
    expect(textOf(await read())).toBe('one\ntwo\nthree\n')
    create('namesake', true).write(lineAt(4, 'four'))
    expect(textOf(await read())).toBe('four\n')
  })

  it('says so where a whole file came and went unseen', async () => {
    const { create, read } = openStore()
    const log = create('one')
    log.write(lineAt(1_000, 'one'))
    log.replace(lineAt(2_000, 'lost'))
    // Without giving the store a turn, and for longer than a tick of the kernel's clock.
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 30)
    log.replace(lineAt(3_000, 'three'))
    expect(textOf(await read())).toMatch(/^one\noutput is missing here.*\nthree\n$/)
    expect(textOf(await read({ sinceMs: 1_500, untilMs: 2_500 }))).toMatch(/^output is missing here.*\n$/)
    expect(textOf(await read({ untilMs: 500 }))).toBe('')
  })

  it('deletes its oldest files to stay within its room, and remembers that', async () => {
    const { store, create, read } = openStore(2 * lineAt(0, '0').length)
    const log = create('one')
    for (const number of [1, 2, 3, 4, 5]) {
      await delay(5)
      log.replace(lineAt(number, String(number)))
      expect(store.list({ slot }).deletedMs > 0).toBe(number > 3)
    }
    expect(textOf(await read())).toBe('3\n4\n5\n')
  })

  it('reads local times, lines in parts, and what a power cut has left', async () => {
    const { create, read } = openStore()
    const rest = `${'\0'.repeat(300_000)}${lineAt(2_000, 'after')}1970-01-01T00:00:03`
    create('one').write(`1970-01-01T02:00:00.000000007+02:00 stdout P par\n${lineAt(1_000, 'tial')}${rest}`)
    const [output] = new Joiner(true).join(await read())
    expect(String(output?.bytes)).toBe('1970-01-01T00:00:00.000000007Z partial\n1970-01-01T00:00:02.000000000Z after\n')
    expect(textOf(await read({ tail: 2 }))).toBe('partial\nafter\n')
  })

  it('gives the last lines of any span of time, over containers that ran at once', async () => {
    const { store, create, read } = openStore()
    const entry = fc.record({ isNew: fc.boolean(), padding: fc.constantFrom(0, 0, 8_000, 8_000), isFull: fc.nat(20) })
    const query = fc.record({ tail: fc.nat(90), sinceMs: fc.nat(60), untilMs: fc.nat(200) }, { requiredKeys: [] })
    let count = 0
    const property = fc.asyncProperty(fc.array(entry, { maxLength: 200, size: 'max' }), query, async (all, asked) => {
      store.retain({ slots: [], containers: [] })
      const [old, fresh] = [create(`a${count}`), create(`b${count++}`)]
      const texts = all.map(({ padding }, at) => `${at}\xff\r${' '.repeat(padding)}`)
      for (const [at, { isNew, isFull }] of all.entries()) {
        const log = isNew ? fresh : old
        if (isNew && isFull === 0) log.replace('')
        store.list({ slot })
        log.write(lineAt(at, texts[at] ?? ''))
      }
      const { sinceMs = 0, untilMs = 999, tail = 999 } = asked
      const inSpan = texts.slice(sinceMs, untilMs + 1).map((text) => `${text}\n`)
      expect(textOf(await read(asked)) === inSpan.slice(Math.max(0, inSpan.length - tail)).join('')).toBe(true)
    })
    await fc.assert(property, { seed: 1, numRuns: 25 })
  })
})

describe('--since and --until', () => {
  const now = new Date(2026, 11, 24, 15)
  const local = (day: number, hour = 0, minute = 0) => new Date(2026, 11, day, hour, minute).getTime()

  it.each([
    ['10m', local(24, 14, 50), local(24, 14, 50)],
    ['1h30m', local(24, 13, 30), local(24, 13, 30)],
    ['1.5h', local(24, 13, 30), local(24, 13, 30)],
    ['2 hours ago', local(24, 13), local(24, 13)],
    ['yesterday', local(23), local(24) - 1],
    ['9:05', local(24, 9, 5), local(24, 9, 5) + 999],
    ['2026-12-20 14:00', local(20, 14), local(20, 14) + 999],
    ['2026-12-20T14:00:00+02:00', Date.UTC(2026, 11, 20, 12), Date.UTC(2026, 11, 20, 12) + 999],
    ['2026-12-20T14:00:00.123456789Z', Date.UTC(2026, 11, 20, 14) + 123, Date.UTC(2026, 11, 20, 14) + 123],
    ['1700000000', 1_700_000_000_000, 1_700_000_000_000],
    ['9999w', 0, 0],
  ])('take %s', (text, sinceMs, untilMs) => {
    expect(readingOf({ since: text, until: text }, now)).toMatchObject({ sinceMs, untilMs })
  })

  it.each(['', '10', '1M', '2 months', '2026-02-30', '25:00', '14:00.5', '23:00'])('refuse %j', (since) => {
    expect(() => readingOf({ since }, now)).toThrow('--since')
  })

  it('give a time or an error of their own for any text', () => {
    const text = fc.string({ unit: fc.constantFrom(...'0129:-+. TZhmd'.split(''), '2026-', 'today', ' ago') })
    const property = fc.property(text, (until) => {
      try {
        return Number.isSafeInteger(readingOf({ until }, now).untilMs)
      } catch (error) {
        return String(error).includes('--until must be like')
      }
    })
    return fc.assert(property, { seed: 1, numRuns: 2_000 })
  })
})

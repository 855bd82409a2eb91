/** Sizes, rates and durations: what people mean by them, and that a doubtful one is refused with its cause. */
import * as fc from 'fast-check'
import { describe, expect, it } from 'vitest'
import { parseDuration, parseRate, parseSize } from '../../../../agent/tools/config/quantities.ts'
import { duration, rate, size } from '../../../../agent/tools/config/values.ts'

const SEEDED = { seed: 88, numRuns: 300 }
const [MIB, GIB, MINUTE, HOUR, DAY] = [2 ** 20, 2 ** 30, 60_000, 3_600_000, 86_400_000]
const space = fc.constantFrom('', ' ', '\u00a0')

describe('a size', () => {
  it.each([
    ...['10Gi', '10G', '10g', '10GiB', ' 10 gib ', '10 gibibytes'].map((text) => [text, 10 * GIB] as const),
    ...['10GB', '10gb', '10Gb', '10 gigabytes'].map((text) => [text, 1e10] as const),
    ['1,5 GB', 1.5e9],
    ['.5Ti', 512 * GIB],
    ['4.1MB', 4_100_000],
    ['1073741824', GIB],
    ['500 B', 500],
    ['0', 0],
  ])('%s is %d bytes', (text, bytes) => {
    expect(parseSize(text)).toBe(bytes)
  })

  it.each([
    ['500', 'must have a unit, like 500MiB or 500GiB'],
    ['1,500 MB', 'a comma before three digits'],
    ['10Mbit', 'in bytes'],
    ['99999999999TiB', 'must be smaller'],
    ...['', 'GB', '-1G', '1e9', '10GB/s', '1G 5M', '10 Gigs', '10i', '50%'].map((text) => [text, 'must be a size']),
  ])('%j is refused', (text, cause) => {
    expect(() => parseSize(text)).toThrow(cause)
  })

  it('is binary for Docker, however the unit is spelled', async () => {
    const ending = fc.constantFrom('', 'b', 'B', 'i', 'iB')
    const property = fc.property(fc.nat(999), space, fc.nat(7), ending, (number, gap, nth, end) => {
      const text = `${number}${gap}${'kKmMgGtT'[nth]}${end}`
      expect(parseSize(text, { isBinary: true })).toBe(number * 1_024 ** (1 + (nth >> 1)))
    })
    await fc.assert(property, SEEDED)
    expect(parseSize('500', { isBinary: true, allowsBare: true })).toBe(500)
  })
})

describe('a rate', () => {
  it.each([
    ...['10 Mbps', '10mbps', '10Mbit', '10 MBit/s', '10Mb/s', '10Mb', '10 megabits/second'].map(
      (text) => [text, 1_250_000] as const,
    ),
    ...['10MB/s', '10 MBps', '10MB', '10MB/S'].map((text) => [text, 1e7] as const),
    ...['10MiB', '10M', '10M/s', '10mib/s', '10485760'].map((text) => [text, 10 * MIB] as const),
    ['512 kbps', 64_000],
    ['512 kB/s', 512_000],
  ])('%s is %d bytes a second', (text, bytes) => {
    expect(parseRate(text)).toBe(bytes)
  })

  it.each([
    ...['10mb/s', '10mb', '10MBPS'].map((text) => [text, 'bytes or bits, like 10MB/s or 10Mbit/s']),
    ['10', 'must have a unit'],
    ['10GB/h', 'must be a rate'],
  ])('%j is refused', (text, cause) => {
    expect(() => parseRate(text)).toThrow(cause)
  })
})

describe('a duration', () => {
  it.each([
    ...['1h30m', '1H30M', '1.5h', '1,5 h', '90 min', '1 h 30 min', '1 hour and 30 minutes', '1h, 30m'].map(
      (text) => [text, 90 * MINUTE] as const,
    ),
    ...['7 days', '1w', '7D'].map((text) => [text, 7 * DAY] as const),
    ['1s500ms', 1_500],
    ['2000µs', 2],
    ['0', 0],
  ])('%s is %d ms', (text, ms) => {
    expect(parseDuration(text)).toBe(ms)
  })

  it.each([
    ['1M', 'm for minutes, or days for months'],
    ['1 month', 'days or weeks'],
    ['1y', 'days or weeks'],
    ['90', 'must have a unit'],
    ['1h30', 'must have a unit'],
    ['1,500s', 'a comma before three digits'],
    ...['', 'h', '-1h', '1h soon', 'in 1h', '1 fortnight', '1:30', '1h,'].map((text) => [text, 'must be a duration']),
  ])('%j is refused', (text, cause) => {
    expect(() => parseDuration(text)).toThrow(cause)
  })

  it('is the sum of its parts', async () => {
    const units = Object.entries({ s: 1_000, sec: 1_000, m: MINUTE, Minutes: MINUTE, H: HOUR, days: DAY, w: 7 * DAY })
    const parts = fc.array(fc.tuple(fc.nat(999), space, fc.constantFrom(...units)), { minLength: 1, maxLength: 4 })
    const property = fc.property(parts, space, (all, between) => {
      const text = all.map(([number, gap, [unit]]) => `${number}${gap}${unit}`).join(between)
      expect(parseDuration(text)).toBe(all.reduce((sum, [number, , [, ms]]) => sum + number * ms, 0))
    })
    await fc.assert(property, SEEDED)
  })
})

it('reads every value that it shows as that value', async () => {
  const amount = fc.tuple(fc.nat(5_000), fc.constantFrom(1, 1_000, 1_024, MIB, GIB, HOUR)).map(([a, b]) => a * b)
  for (const kind of [size(0), rate(0), duration(0, Number.MAX_SAFE_INTEGER)])
    await fc.assert(
      fc.property(amount, (value) => void expect(kind.read(kind.show(value), '/')).toBe(value)),
      SEEDED,
    )
})

it('gives any text a whole number that fits the form for NixOS, or says what it must be', async () => {
  const unit = fc.constantFrom(...'0 1 25 . , - e k M G i B b bit ps /s h m s d and'.split(' '), ' ')
  for (const kind of [size(0), rate(0), duration(0, Number.MAX_SAFE_INTEGER)]) {
    const property = fc.property(fc.string({ unit, maxLength: 5 }), (text) => {
      let value: number | undefined
      try {
        value = kind.read(text, '/')
      } catch (error) {
        return void expect(String(error)).toMatch(/^Error: must .*, not "/)
      }
      expect(Number.isSafeInteger(value) && kind.form.is === 'text' && kind.form.pattern.test(text)).toBe(true)
    })
    await fc.assert(property, { ...SEEDED, numRuns: 2_000 })
  }
})

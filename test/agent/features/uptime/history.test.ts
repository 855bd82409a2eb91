/** A day of history: shares of time, gaps, clocks that jump, and its bound. */
import { expect, test } from 'vitest'
import { History, SERVICES_MAX, SLOT_MS } from '../../../../agent/features/uptime/history.ts'

const MINUTE_MS = 60_000
const NOON_MS = Date.parse('2026-06-01T12:00:00Z')

function watching(history = new History()) {
  const clock = { wallMs: NOON_MS, steadyMs: 0 }
  /** Samples each minute, with 10 bytes coming in. */
  const pass = (minutes: number, states: Record<string, boolean>, network = 'home') => {
    const services = Object.entries(states).map(([name, isUp]) => ({ network, name, isUp }))
    for (let nth = 0; nth < minutes; nth++) {
      history.add({ services, inBytes: (clock.steadyMs / MINUTE_MS) * 10, outBytes: 0, ...clock })
      clock.wallMs += MINUTE_MS
      clock.steadyMs += MINUTE_MS
    }
  }
  return { history, clock, pass, view: () => history.view(clock.wallMs - MINUTE_MS) }
}

test('shows an outage in its slot, and nothing for the time that was not watched', () => {
  const { pass, view } = watching()
  pass(35, { web: true })
  pass(15, { web: false })
  pass(40, { web: true })
  const { services, traffic, startsAt } = view()
  expect(services[0]?.slots).toEqual([...Array(45).fill(null), 1, 0.5, 1])
  expect(services[0]).toMatchObject({ availability: 0.8314, changedAt: '2026-06-01T12:50:00.000Z' })
  expect(traffic.inBytes.slice(-4)).toEqual([0, 290, 300, 300])
  expect(Date.parse(startsAt)).toBe(NOON_MS - 45 * SLOT_MS)
})

test('forgets a removed service after a day', () => {
  const { pass, view } = watching()
  pass(10, { web: true })
  pass(60, {})
  expect(view().services).toMatchObject([{ availability: 1 }])
  pass(24 * 60, {})
  expect(view().services).toEqual([])
})

test.each([-1, 1])('survives saving, and a clock that is wrong by %i year for a while', (years) => {
  const before = watching()
  before.pass(24 * 60, { web: true })
  const { pass, view, clock } = watching(new History(JSON.parse(JSON.stringify(before.history.saved))))
  clock.wallMs = NOON_MS + years * 365 * 48 * SLOT_MS
  pass(5, { web: true })
  expect(view().services[0]?.slots).toEqual([...Array(47).fill(null), 1])
  clock.wallMs = before.clock.wallMs
  pass(5, { web: true })
  expect(view().services[0]?.slots.filter((share) => share === 1).length).toBeGreaterThanOrEqual(47)
})

test('a flood of services displaces none that exists, and none of another network', () => {
  const { pass, view } = watching()
  pass(2, { db: true }, 'work')
  pass(2, { web: true })
  for (const round of ['a', 'b'])
    pass(2, { ...Object.fromEntries(Array.from({ length: 1_000 }, (_, nth) => [round + nth, true])), web: true })
  const names = view().services.map(({ name }) => name)
  expect(names).toHaveLength(SERVICES_MAX + 1)
  expect(names).toEqual(expect.arrayContaining(['db', 'web']))
})

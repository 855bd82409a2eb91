/** The one model of what is wrong: its order, what it leaves out, and how long an absence is news. */
import { expect, it } from 'vitest'
import { memberTroubles, NEWS_MS } from '../../../../agent/features/status/members.ts'
import { CHECKING, FIRST_STEP, healthOf, type Reported, ranked } from '../../../../agent/tools/health/trouble.ts'

const said = (code: string, more: Partial<Reported> = {}): Reported => ({ code, message: code, next: '', ...more })
const theirs = (code: string, kind: 'app' | 'service', name: string) =>
  said(code, { severity: 'down', own: false, network: 'home', about: { kind, name, peerId: 'p' } })
const health = (...all: Reported[]) => healthOf(ranked(all))

it('puts what is down first, and this machine’s own before a member’s', () => {
  const { health: verdict, warnings } = health(
    said('clock.off'),
    theirs('service.offline', 'service', 'web'),
    said('disk.full'),
  )
  expect([verdict, ...warnings.map(({ code }) => code)]).toEqual(['down', 'disk.full', 'service.offline', 'clock.off'])
})

it('is healthy with notices, but not while it has yet to hear from the members', () => {
  expect(health(said('root.not-exported', { severity: 'notice' })).health).toBe('healthy')
  expect(health(said(CHECKING, { severity: 'notice' })).health).toBe('checking')
})

it('does not report an app’s outage again for its service', () => {
  const { warnings } = health(theirs('service.offline', 'service', 'wiki'), theirs('instance.offline', 'app', 'wiki'))
  expect(warnings.map(({ code }) => code)).toEqual(['instance.offline'])
})

it('gives a new user without peers the first step', () => {
  expect(health(said('peers.none'), said(FIRST_STEP, { severity: 'notice', message: 'create' }))).toMatchObject({
    warnings: [{ code: 'peers.none', message: 'create' }],
    notices: [],
  })
})

it('counts what is beyond ten of a kind', () => {
  const many = Array.from({ length: 500 }, (_, nth) => theirs('service.offline', 'service', `s${nth}`))
  const messages = health(...many, said('clock.off')).warnings.map(({ message }) => message)
  expect(messages.slice(9)).toEqual(['service.offline, and 490 more like it', 'clock.off'])
})

it('warns of a member that has just gone, and only notes one that sleeps', () => {
  const network = {
    name: 'home',
    membership: { fault: () => undefined },
    absences: { update: () => new Map([['p', 0]]), isUnsure: false },
    nameOf: () => 'laptop',
  } as never
  const after = (ms: number) => health(...memberTroubles(network, ms))
  expect(after(1_000)).toMatchObject({ health: 'warning', warnings: [{ message: 'laptop is offline' }] })
  expect(after(NEWS_MS)).toMatchObject({
    health: 'healthy',
    notices: [{ message: 'laptop has been offline for 15 min' }],
  })
})

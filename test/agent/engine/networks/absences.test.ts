/** What a node claims about other members just after its start. */
import { expect, it } from 'vitest'
import { Absences } from '../../../../agent/engine/networks/absences.ts'
import { makeStore } from '../catalog/catalog.ts'

function makeNode() {
  const { db, log } = makeStore()
  const pi = { expires: undefined as number | undefined, isConnected: false }
  const catchingUp = { expectsOffers: true }
  const announced = () => (pi.expires === undefined ? undefined : { peerId: 'pi', expires: pi.expires })
  const start = () => {
    const stateOf = () => {
      const node = announced()
      return node && !absences.isOutdated(node) ? ('here' as const) : ('away' as const)
    }
    const members = { list: () => [{ peerId: 'me' }, { peerId: 'pi' }] }
    const peers = { nodes: { get: announced }, memberOf: () => pi.isConnected || undefined }
    const absences: Absences = new Absences({ self: 'me', db, log, members, catchingUp, stateOf, ...peers }, () => true)
    return absences
  }
  return { pi, catchingUp, start }
}

it('calls a member offline only once it has caught up, and at once after a restart', () => {
  const { catchingUp, start } = makeNode()
  const absences = start()
  expect([absences.standingOf('pi'), absences.isUnsure, absences.update().size]).toEqual(['unknown', true, 0])
  catchingUp.expectsOffers = false
  const absent = absences.update()
  expect([...absent.keys()]).toEqual(['pi'])
  catchingUp.expectsOffers = true
  expect(start().update()).toEqual(absent)
})

it('does not take an announcement from before its start for a sign of life', () => {
  const { pi, catchingUp, start } = makeNode()
  catchingUp.expectsOffers = false
  pi.expires = Date.now() + 50_000
  const absences = start()
  expect([absences.standingOf('pi'), absences.isUnsure]).toEqual(['unknown', true])
  pi.expires = Date.now() + 61_000
  expect([absences.standingOf('pi'), absences.isUnsure]).toEqual(['online', false])
})

it('remembers which announcement a member left behind, until it is back', () => {
  const { pi, start } = makeNode()
  pi.expires = Date.now() + 61_000
  start().noteGone({ peerId: 'pi', expires: pi.expires })
  const absences = start()
  expect(absences.standingOf('pi')).toBe('offline')
  pi.isConnected = true
  expect(absences.update().size).toBe(0)
})

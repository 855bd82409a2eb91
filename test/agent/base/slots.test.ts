/** Semaphores: order, cancellation, and the limits for each peer and for all. */
import { setImmediate as settled } from 'node:timers/promises'
import { expect, it } from 'vitest'
import { Slots, SlotsByPeer } from '../../../agent/base/slots.ts'

const never = new AbortController().signal

it('gives a released slot to the longest waiter, not to a newcomer, and only once', async () => {
  const slots = new Slots(1)
  const release = await slots.take(never)
  const served: string[] = []
  void slots.take(never).then(() => served.push('waiter'))
  release()
  release()
  void slots.take(never).then(() => served.push('newcomer'))
  await settled()
  expect([served, slots.demand]).toEqual([['waiter'], 2])
})

it.each(['before', 'after'])('loses no slot to a waiter that is cancelled just %s the release', async (when) => {
  const slots = new Slots(1)
  const release = await slots.take(never)
  const leaving = new AbortController()
  const [cancelled, patient] = [slots.take(leaving.signal), slots.take(never)]
  if (when === 'after') release()
  leaving.abort(new Error('left'))
  release()
  await expect(cancelled).rejects.toThrow('left')
  ;(await patient)()
  expect(slots.demand).toBe(0)
})

it('limits each peer, and all together', async () => {
  const slots = new SlotsByPeer(1, 2)
  const served: string[] = []
  const release = await slots.take('a', never)
  for (const peer of ['a', 'b', 'c']) void slots.take(peer, never).then(() => served.push(peer))
  await settled()
  expect(served).toEqual(['b'])
  release()
  await settled()
  expect(served).toEqual(['b', 'c'])
})

it('frees the slot of a peer that gives up waiting for the overall limit', async () => {
  const slots = new SlotsByPeer(1, 1)
  await slots.take('a', never)
  const leaving = new AbortController()
  const waiting = slots.take('b', leaving.signal)
  await settled()
  leaving.abort(new Error('left'))
  await expect(waiting).rejects.toThrow('left')
  expect([slots.demand('a'), slots.demand('b')]).toEqual([1, 0])
})

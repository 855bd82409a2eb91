/** A clock that was too fast for a moment ends nothing for good. */
import { expect, it } from 'vitest'
import { makeKey } from '../../../protocols/membership/people.ts'
import { DAY, letIn, makeFounder, makeHome } from './homes.ts'

function makeNetwork() {
  const root = makeFounder()
  const { clock, net } = root
  const gate = makeHome({ clock })
  const gateNet = letIn(root, gate, { name: 'gate' })
  const wish = { may: ['issue', 'revoke', 'policy'] as const, notAfter: clock.at + DAY }
  gateNet.takeDelegation(root.issuer.delegate(net, gate.key.publicKey, wish).bytes)
  clock.at += 1_000
  const told: string[] = []
  net.onChange((what) => told.push(what))
  /** Returns what the listeners were told. */
  const step = (ms: number) => {
    told.length = 0
    clock.at += ms
    net.checkExpiry()
    return told
  }
  return { root, gate, gateNet, step }
}

it('a delegate’s policy applies again, also after a start with that clock', () => {
  const { root, gate, gateNet, step } = makeNetwork()
  const { bytes, statement } = gate.issuer.setPolicy(gateNet, [])
  root.net.takePolicy(bytes)
  expect([[...step(2 * DAY)], root.net.policy?.delegation]).toEqual([['policy'], undefined])
  expect([step(-2 * DAY), root.net.policy?.statement.id]).toEqual([['policy'], statement.id])
  step(2 * DAY)
  const restarted = root.restart().networks.find('lab')
  root.clock.at -= 2 * DAY
  expect(restarted.policy?.statement.id).toEqual(statement.id)
})

it('the real end of a delegate’s label is still announced', () => {
  const { root, gate, gateNet, step } = makeNetwork()
  const key = makeKey().publicKey
  gate.issuer.relabel(gateNet, { key, name: 'pear' }, { role: 'admin' })
  for (const { bytes } of gateNet.revocations.list()) root.net.takeRevocation(bytes)
  for (const ms of [2 * DAY, -2 * DAY, 2 * DAY]) expect(step(ms)).toEqual(['revocations'])
  expect(step(1_000)).toEqual([])
})

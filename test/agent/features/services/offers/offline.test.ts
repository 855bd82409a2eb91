/** Which services are listed as down while their member is offline, and how that ends. */
import { expect, it } from 'vitest'
import { ephemeralNodeKey } from '../../../../../agent/engine/credentials/keys/node-key.ts'
import { OfflineServices, UNANNOUNCED_MS_MAX } from '../../../../../agent/features/services/offers/offline.ts'
import { makeServiceBody, OFFERS_PER_NODE_MAX, SERVICE_KIND } from '../../../../../protocols/service/service.ts'
import { makeStore } from '../../../engine/catalog/catalog.ts'

const pi = ephemeralNodeKey()

function makeNode() {
  const { db, log, records } = makeStore()
  const state = { standing: 'online', isMember: true, mayOffer: true, isLive: false, steadyMs: 0 }
  let apply: unknown
  const start = () =>
    new OfflineServices({
      db,
      log,
      records: {
        publisher: records.publisher,
        onChange(listener) {
          apply = listener
          return () => undefined
        },
      },
      members: { get: () => (state.isMember ? ({} as never) : undefined), nameOf: () => 'pi' },
      absences: {
        standingOf: () => state.standing as never,
        update: () => new Map(state.standing === 'offline' ? [[pi.peerId, Date.now()]] : []),
      },
      instances: { mayOffer: () => state.mayOffer, of: () => (state.isLive ? [{}] : []) },
      steadyMs: () => state.steadyMs,
    })
  const hear = (service: string, more = {}, deleted = false) => {
    const offer = { node: pi.publicKey, service, proto: 'tcp' as const, port: 80, weight: 1, labels: {}, since: 1 }
    const fields = { kind: SERVICE_KIND, name: service, publisher: pi.publicKey }
    const record = { ...fields, deleted, body: { ...makeServiceBody(offer, 'healthy'), ...more } }
    ;(apply as (changes: unknown[]) => void)([{ ...fields, record, cause: 'accepted' }])
  }
  let services = start()
  const listedWhen = (standing: string) => {
    state.standing = standing
    return services.list().map(({ service }) => service)
  }
  const restart = () => {
    services = start()
  }
  return { state, hear, listedWhen, restart, forget: (name: string) => services.forget(name) }
}

it('lists a service whose member went offline while this agent was stopped, once it knows', () => {
  const node = makeNode()
  node.hear('web')
  node.restart()
  expect(['unknown', 'offline', 'online'].map(node.listedWhen)).toEqual([[], ['web'], []])
})

it('lists one whose member shut down, but none that was removed, drained, forgotten or not allowed', () => {
  const node = makeNode()
  for (const name of ['web', 'removed', 'drained', 'forgotten']) node.hear(name)
  node.hear('web', { state: 'draining', away: true })
  node.hear('removed', {}, true)
  node.hear('drained', { state: 'draining' })
  node.state.mayOffer = false
  node.hear('forbidden')
  node.state.mayOffer = true
  expect(node.listedWhen('offline')).toEqual(['forgotten', 'web'])
  node.forget('forgotten')
  node.restart()
  expect(node.listedWhen('offline')).toEqual(['web'])
})

it('lists one whose lease ends before its member is found offline, and forgets one that a member no longer offers', () => {
  const node = makeNode()
  node.hear('web')
  node.state.isLive = true
  expect(node.listedWhen('online')).toEqual([])
  node.state.isLive = false
  expect(node.listedWhen('online')).toEqual(['web'])
  node.state.steadyMs += UNANNOUNCED_MS_MAX + 1
  expect(['online', 'offline'].map(node.listedWhen)).toEqual([[], []])
})

it('forgets those of a member that has left, or is revoked', () => {
  const node = makeNode()
  node.hear('web')
  expect(['left', 'offline'].map(node.listedWhen)).toEqual([[], []])
  node.hear('web')
  node.state.isMember = false
  expect(node.listedWhen('offline')).toEqual([])
})

it('keeps no more of a member than it can offer at once', () => {
  const node = makeNode()
  for (let nth = 0; nth < 2 * OFFERS_PER_NODE_MAX; nth++) node.hear(`s${nth}`)
  node.restart()
  expect(node.listedWhen('offline')).toHaveLength(OFFERS_PER_NODE_MAX)
})

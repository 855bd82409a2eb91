/** Which peer a text means: strangers can take no name from a member, and no name is a peer id. */
import { describe, expect, it } from 'vitest'
import { ephemeralNodeKey } from '../../../../agent/engine/credentials/keys/node-key.ts'
import type { FindPeerDeps } from '../../../../agent/features/peers/find-peer.ts'
import { findPeer } from '../../../../agent/features/peers/find-peer.ts'

const [nas, guest, stranger] = [ephemeralNodeKey().peerId, ephemeralNodeKey().peerId, ephemeralNodeKey().peerId]

type Called = Record<string, string>

function namesOf(called: Called) {
  const all = Object.entries(called).map(([peerId, name]) => ({ peerId, key: peerId, name }))
  return {
    list: () => all,
    meantBy: (name: string) => all.find((one) => one.name === name),
    of: (key: string) => all.find((one) => one.key === key),
  }
}

/** A node in these closed networks, and in the open one; one member offers a service. */
function makeNames(closed: Record<string, Called>, open: Called, offered?: { service: string; peerId: string }) {
  const deps = {
    self: 'self',
    networks: {
      closed: () =>
        Object.entries(closed).map(([name, called]) => ({ name, known: namesOf(called), members: namesOf(called) })),
      machineCalled: (name: string) => (name === 'gone' ? nas : undefined),
      memberCalled: (name: string) => (name === 'gone' ? nas : undefined),
      get: () => ({ nodes: namesOf(open) }),
      nameOf: (peerId: string) => open[peerId] ?? null,
    },
    services: {
      resolve: (name: string) => (name === offered?.service ? { network: 'home', service: name } : undefined),
    },
    dialer: { candidates: () => [offered] },
  } as unknown as FindPeerDeps
  return { find: (reference: string) => findPeer(reference, deps) }
}

describe('a peer', () => {
  it('is meant by its peer id, whatever others call themselves or what they offer', () => {
    const { find } = makeNames({ home: { [nas]: 'nas' } }, { [stranger]: nas }, { service: nas, peerId: guest })
    expect(find(nas)).toBe(nas)
    expect(() => find(nas.toLowerCase())).toThrow(expect.objectContaining({ code: 'not-found' }))
  })

  it('is meant by its name as a member, then by a service, then by what a stranger calls himself', () => {
    const offered = { service: 'web', peerId: guest }
    const { find } = makeNames(
      { home: { [nas]: 'nas' } },
      { [stranger]: 'nas', [guest]: 'far', other: 'gone' },
      offered,
    )
    expect(find('nas')).toBe(nas)
    expect(find('web')).toBe(guest)
    expect(find('far')).toBe(guest)
    for (const name of ['nobody', 'gone'])
      expect(() => find(name)).toThrow(expect.objectContaining({ code: 'not-found' }))
    const two = makeNames({ home: { [nas]: 'nas' }, work: { [guest]: 'nas' } }, {})
    expect(two.find('nas.work')).toBe(guest)
  })
})

/** Which members a node keeps dialling, whoever else has connected to it. */
import { afterEach, beforeEach, expect, it, vi } from 'vitest'
import { ephemeralNodeKey } from '../../../../agent/engine/credentials/keys/node-key.ts'
import { peerIdOf } from '../../../../agent/engine/credentials/keys/peer-id.ts'
import type { ClosedNetwork } from '../../../../agent/engine/networks/closed-network.ts'
import { openDatabase } from '../../../../agent/engine/state/database.ts'
import { type AnchorHost, Anchors } from '../../../../agent/features/peers/anchors.ts'

const MINUTE_MS = 60_000

beforeEach(() => void vi.useFakeTimers())
afterEach(() => void vi.useRealTimers())

function world() {
  const db = openDatabase(':memory:')
  const members = new Map<string, object>()
  const revocations = new Map<string, { delegation?: object }[]>()
  const [online, connected] = [new Set<string>(), new Set<string>()]
  const dialled: string[] = []
  const probe = vi.fn()
  const network = {
    db,
    log: { debug() {} },
    probe,
    members: { list: () => [...members.values()], of: (key: Uint8Array) => members.get(peerIdOf(key)) },
    nodes: { get: (peerId: string) => (online.has(peerId) ? { addresses: ['/ip4/192.0.2.1/tcp/1'] } : undefined) },
    membership: {
      delegations: () => [],
      revocations: { asMember: (key: Uint8Array) => revocations.get(peerIdOf(key)) ?? [] },
    },
    memberOf: (peerId: string) => (connected.has(peerId) ? members.get(peerId) : undefined),
  } as unknown as ClosedNetwork
  const host: AnchorHost = {
    isConnected: (peerId) => connected.has(peerId),
    reach: async () => {},
    async dialUnqueued([address]) {
      const peerId = String(address).replace(/.*\//, '')
      dialled.push(peerId)
      return peerId
    },
  }
  return {
    members,
    revocations,
    online,
    connected,
    probe,
    start: () => new Anchors(network, host),
    add({ hasRootKey = false, isByDelegate = false } = {}) {
      const { peerId } = ephemeralNodeKey()
      members.set(peerId, { peerId, hasRootKey, chain: { statement: {}, delegation: isByDelegate ? {} : undefined } })
      online.add(peerId)
      return peerId
    },
    async dialledIn(ms: number) {
      await vi.advanceTimersByTimeAsync(ms)
      return new Set(dialled.splice(0))
    },
    [Symbol.dispose]: () => db.close(),
  }
}

it('dials the members that it knew before a thousand others connected, also after a restart', async () => {
  using lab = world()
  const honest = lab.add()
  {
    using _anchors = lab.start()
    await lab.dialledIn(MINUTE_MS)
    lab.online.clear()
    for (let nth = 0; nth < 1_000; nth++) lab.connected.add(lab.add())
    await lab.dialledIn(MINUTE_MS)
  }
  using anchors = lab.start()
  expect(await lab.dialledIn(5_000)).toEqual(new Set([honest]))
  expect([...lab.connected].filter((one) => anchors.keeps(one))).toHaveLength(3)
})

it('prefers the members of the root key to earlier ones of a delegate', async () => {
  using lab = world()
  using _anchors = lab.start()
  for (let nth = 0; nth < 20; nth++) lab.connected.add(lab.add({ isByDelegate: true }))
  expect(await lab.dialledIn(MINUTE_MS)).toEqual(new Set())
  const honest = new Set([lab.add(), lab.add({ hasRootKey: true, isByDelegate: true })])
  expect(await lab.dialledIn(5_000)).toEqual(honest)
})

it('forgets at once a delegate’s former members and whom the root key has revoked, and after a month whom a delegate has', async () => {
  using lab = world()
  using _anchors = lab.start()
  const [byRoot, byDelegate] = [lab.add(), lab.add(), lab.add({ isByDelegate: true })]
  await lab.dialledIn(5_000)
  lab.members.clear()
  lab.revocations.set(byRoot, [{}]).set(byDelegate, [{ delegation: {} }])
  expect(await lab.dialledIn(MINUTE_MS)).toEqual(new Set([byDelegate]))
  vi.setSystemTime(Date.now() + 31 * 24 * 60 * MINUTE_MS)
  expect(await lab.dialledIn(10 * MINUTE_MS)).toEqual(new Set())
})

it('spares an issuer that keeps closing the connection', async () => {
  using lab = world()
  using _anchors = lab.start()
  const root = lab.add({ hasRootKey: true })
  for (let nth = 0; nth < 11; nth++) {
    lab.connected.add(root)
    await lab.dialledIn(30_000)
    lab.connected.delete(root)
    await lab.dialledIn(2_000)
  }
  expect(await lab.dialledIn(4 * MINUTE_MS)).toEqual(new Set())
  expect(await lab.dialledIn(7 * MINUTE_MS)).toEqual(new Set([root]))
})

it('dials one in two seconds however fast members are invented, and the honest one in its turn', async () => {
  using lab = world()
  using _anchors = lab.start()
  const honest = lab.add({ isByDelegate: true })
  const dialled: string[] = []
  for (let round = 0; round < 5; round++) {
    const invented = Array.from({ length: 15 }, () => lab.add())
    dialled.push(...(await lab.dialledIn(4_000)))
    for (const peerId of invented) lab.members.set(peerId, { peerId, hasLeft: true })
  }
  expect(dialled.length).toBeLessThanOrEqual(10)
  expect(dialled).toContain(honest)
})

it('probes a connected anchor twice a minute, also when it no longer counts as a member', async () => {
  using lab = world()
  using _anchors = lab.start()
  const root = lab.add({ hasRootKey: true })
  lab.connected.add(root)
  await lab.dialledIn(40_000)
  lab.members.clear()
  await lab.dialledIn(30_000)
  expect(lab.probe.mock.calls).toEqual([[root], [root]])
})

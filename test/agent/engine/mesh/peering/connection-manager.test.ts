/** Nodes that find each other by one bootstrap, or by memory, and say what stands in the way. */
import { multiaddr } from '@multiformats/multiaddr'
import { describe, expect, onTestFinished, test, vi } from 'vitest'
import { ephemeralNodeKey } from '../../../../../agent/engine/credentials/keys/node-key.ts'
import type { Link } from '../../../../../agent/engine/mesh/connections.ts'
import type { Found } from '../../../../../agent/engine/mesh/host.ts'
import { ConnectionManager, type KeptHost } from '../../../../../agent/engine/mesh/peering/connection-manager.ts'
import { PeerBook } from '../../../../../agent/engine/mesh/peering/peer-book.ts'
import { soon } from '../../../../support/waiting.ts'
import { LOOPBACK, memoryDatabase, type Node, quiet, startNode, until } from '../nodes.ts'

const connectedTo = (node: Node, other: Node) => node.host.connected().includes(other.host.peerId)
const addressesOf = (node: Node) => node.host.addresses().map((address) => multiaddr(address))
const portOf = (node: Node) => Number(node.host.addresses()[0]?.split('/')[4])
const idsOf = (links: Link[]) => links.map(({ peerId }) => peerId)
const newId = () => ephemeralNodeKey().peerId

/** Peers that dialled the node a minute ago. */
function arrived(count: number, group: string, direction: Link['direction'] = 'inbound'): Link[] {
  const common = { address: '', direction, rttMs: 1, path: 'direct', relay: undefined, group, busy: false } as const
  return Array.from({ length: count }, () => ({ ...common, peerId: newId(), connectedMs: Date.now() - 60_000 }))
}

/** A connection manager that has these connections and remembers who was at these addresses: whom it dials, and whom it lets go. */
function keep(
  links: Link[],
  { members = [] as string[], visitors = [] as string[], known = new Map<string, string>() },
) {
  const [dialled, closed]: [string[], string[]] = [[], []]
  const nothing = () => () => undefined
  const onGone = new Set<(peerId: string, wasGraceful: boolean) => void>()
  const onFound = new Set<(found: Found) => void>()
  const host: KeptHost = {
    // Smaller than any other, so that it does not leave the first dial to them.
    peerId: '1',
    addresses: () => [],
    addressesOf: async () => [],
    dial: async () => '',
    reach: async (peerId) => void dialled.push(peerId),
    sourceOf: () => '',
    senderOf: () => '',
    recall: () => undefined,
    dropSpare() {},
    useAnnounced() {},
    useBootstraps() {},
    hangUp: async (peerId) => void closed.push(peerId),
    isConnected: () => false,
    isDirect: () => true,
    links: () => [...links],
    askPeers: vi.fn(async () => undefined),
    findNeighbours: async () => undefined,
    refreshAddresses: async () => undefined,
    onFound: (listener) => {
      onFound.add(listener)
      return () => undefined
    },
    onPeer: nothing,
    onPeerGone: (listener) => {
      onGone.add(listener)
      return () => undefined
    },
  }
  const book = new PeerBook(memoryDatabase())
  for (const [peerId, address] of known) {
    const sighting = { isMember: false, wasDialled: !visitors.includes(peerId), group: address }
    book.remember(peerId, [`/ip4/${address}/tcp/7477`], sighting, Date.now())
  }
  const isMember = (peerId: string) => members.includes(peerId)
  const connectionManager = ConnectionManager.start({ host, book, bootstrap: [], maxPeers: 24, isMember, log: quiet })
  onTestFinished(() => connectionManager[Symbol.asyncDispose]())
  return { dialled, closed, host, onGone, onFound }
}

describe('however many strangers dial a node', () => {
  test('it dials members, as many as without them', () => {
    const known = new Map(Array.from({ length: 3 }, () => [newId(), '45.10.0.1']))
    const strangers = [
      ...arrived(20, '45.9.0'),
      ...[1, 2, 3, 4].flatMap((nth) => arrived(1, `45.8.${nth}`, 'outbound')),
    ]
    expect(keep(strangers, { known }).dialled).toEqual([])
    expect(keep(strangers, { known, members: [...known.keys()] }).dialled.toSorted()).toEqual(
      [...known.keys()].toSorted(),
    )
  })

  test('and get it to dial them from one range, it dials peers elsewhere, but no more in that range', () => {
    const strangers = [...arrived(4, '45.9.0'), ...arrived(4, '45.9.0', 'outbound')]
    const near = Array.from({ length: 9 }, () => [newId(), '45.9.0.7'] as const)
    const far = Array.from({ length: 5 }, (_, nth) => [newId(), `45.10.${nth}.1`] as const)
    expect(keep(strangers, { known: new Map(near) }).dialled).toEqual([])
    const { dialled } = keep(strangers, { known: new Map([...near, ...far]) })
    expect(dialled).toHaveLength(3)
    expect(far.map(([peerId]) => peerId)).toEqual(expect.arrayContaining(dialled))
  })

  test('and get it to dial them from one host of the LAN, it dials other hosts there, but no more of that one', async () => {
    const { dialled, host, onFound } = keep(arrived(8, '192.168.1', 'outbound'), {})
    const [crowd, neighbour] = [newId(), newId()]
    host.senderOf = (peerId) => (peerId === neighbour ? '192.168.1.2' : '192.168.1.66')
    for (const peerId of [crowd, neighbour])
      for (const tell of onFound)
        tell({ peerId, addresses: [multiaddr(`/ip4/${host.senderOf(peerId)}/tcp/7477`)], by: 'lan' })
    await vi.waitFor(() => expect(dialled).toContain(neighbour))
    expect(dialled).not.toContain(crowd)
  })

  test('it keeps redialling a member that has shut down, as it does without them', async () => {
    vi.useFakeTimers()
    onTestFinished(() => void vi.useRealTimers())
    const links = [...arrived(1, '45.10.0', 'outbound'), ...arrived(4, '45.9.0', 'outbound')]
    const [peerId = ''] = idsOf(links)
    const { host, onGone } = keep(links, { known: new Map([[peerId, '45.10.0.1']]), members: [peerId] })
    const reach = vi.spyOn(host, 'reach').mockRejectedValue(new Error('it is down'))
    links.shift()
    for (const listener of onGone) listener(peerId, true)
    for (let round = 0; round < 20; round++) {
      await vi.advanceTimersByTimeAsync(20_000)
      expect(reach.mock.calls.length).toBeGreaterThan(round)
    }
  })

  test('it goes on asking for peers of its own choice', async () => {
    vi.useFakeTimers()
    onTestFinished(() => void vi.useRealTimers())
    const links = arrived(1, '45.9.0')
    const { host } = keep(links, {})
    links.push(...arrived(20, '45.9.0'))
    await vi.advanceTimersByTimeAsync(2_000)
    expect(host.askPeers).toHaveBeenCalled()
  })

  test('it dials some of its own choice, of as many address ranges as it can', () => {
    const known = new Map(Array.from({ length: 40 }, (_, nth) => [newId(), `45.10.0.${nth}`]))
    const others = ['45.11.0.1', '45.12.0.1'].map((address) => [newId(), address] as const)
    for (const [peerId, address] of others) known.set(peerId, address)
    const { dialled } = keep(arrived(20, '45.9.0'), { known })
    expect(dialled).toHaveLength(4)
    expect(dialled).toEqual(expect.arrayContaining(others.map(([peerId]) => peerId)))
  })

  test('the surplus is let go of the range that has most, and neither members nor those of its own choice', () => {
    const many = arrived(12, '45.9.0')
    const chosen = arrived(4, '45.9.0', 'outbound')
    const members = arrived(8, '45.9.0')
    const { closed } = keep([...members, ...chosen, ...arrived(1, '45.8.0'), ...arrived(1, '45.7.0'), ...many], {
      members: members.map(({ peerId }) => peerId),
    })
    expect(closed).toHaveLength(2)
    expect(many.map(({ peerId }) => peerId)).toEqual(expect.arrayContaining(closed))
  })

  test('within a range, the surplus comes from the address that has most', () => {
    const from = (host: number, count: number) =>
      arrived(count, '45.9.0').map((link) => ({ ...link, address: `/ip4/45.9.0.${host}/tcp/1` }))
    const busy = from(1, 25).map((link) => ({ ...link, busy: true }))
    const { closed } = keep([...from(2, 1), ...busy, ...arrived(1, '45.8.0')], {})
    expect(closed.length).toBeGreaterThan(0)
    expect(idsOf(busy)).toEqual(expect.arrayContaining(closed))
  })

  test('within a /48, the surplus comes from the /56 that has most, however many addresses it uses', () => {
    const from = (range: string, count: number) =>
      arrived(count, range).map((link, nth) => ({ ...link, address: `/ip6/${range}::${nth + 1}/tcp/1` }))
    const busy = from('2001:db8:1:ff00', 25).map((link) => ({ ...link, busy: true }))
    const { closed } = keep([...from('2001:db8:1:100', 1), ...busy, ...arrived(1, '45.8.0')], {})
    expect(closed.length).toBeGreaterThan(0)
    expect(idsOf(busy)).toEqual(expect.arrayContaining(closed))
  })

  test('members go only when they alone are too many', () => {
    const closedOf = (memberCount: number, strangerCount: number) => {
      const members = arrived(memberCount, '192.168.1')
      const { closed } = keep([...members, ...arrived(strangerCount, '45.9.0')], { members: idsOf(members) })
      return closed.map((peerId) => (idsOf(members).includes(peerId) ? 'member' : 'stranger'))
    }
    expect([closedOf(24, 8), closedOf(24, 9), closedOf(25, 8)]).toEqual([[], ['stranger'], ['member']])
  })

  test.each([{ busy: true }, { connectedMs: Date.now() }])('%o protects no range above its share', (state) => {
    const honest = [1, 2, 3, 4].flatMap((nth) => arrived(1, `45.8.${nth}`))
    const hold = (links: Link[]) => links.map((link) => ({ ...link, ...state }))
    const oneSite = Array.from({ length: 26 }, (_, nth) => arrived(1, `2001:db8:1:${nth}00`)).flat()
    for (const greedy of [hold(arrived(26, '45.9.0')), hold(oneSite)]) {
      const { closed } = keep([...greedy, ...honest], {})
      expect(closed.map((peerId) => idsOf(greedy).includes(peerId))).toEqual([true, true])
    }
    const modest = hold([1, 2, 3, 4, 5, 6, 7].flatMap((nth) => arrived(4, `45.9.${nth}`)))
    expect(keep([...modest, ...honest], {}).closed).toEqual([])
    expect(keep(hold(arrived(26, '45.9.0')), {}).closed).toEqual([])
  })

  test('after a restart it first dials those that it had dialled before', () => {
    const visitors = Array.from({ length: 64 }, newId)
    const honest = newId()
    const known = new Map([honest, ...visitors].map((peerId, nth) => [peerId, `45.10.${nth}.1`]))
    expect(keep([], { known, visitors }).dialled).toEqual([honest])
  })
})

describe('ConnectionManager', () => {
  test('alone, it keeps calm, and says so', async () => {
    const node = await startNode()
    expect(node.connectionManager.peers()).toEqual([])
    expect(node.connectionManager.bootstraps()).toEqual([])
  })

  test('one bootstrap is enough to meet everybody, with or without its peer id in the address', async () => {
    const hub = await startNode()
    const [address = ''] = hub.host.addresses()
    const nodes = await Promise.all([
      startNode({ bootstrap: [address] }),
      startNode({ bootstrap: [address.split('/p2p/')[0] ?? ''] }),
      startNode({ bootstrap: [address] }),
    ])
    const all = [hub, ...nodes]
    await until('a full mesh of four', () => all.every((node) => node.connectionManager.peers().length === 3))
    expect(nodes.map((node) => node.connectionManager.bootstraps()[0])).toEqual(
      nodes.map(() => expect.objectContaining({ state: 'connected', peerId: hub.host.peerId, failures: 0 })),
    )
    const peer = nodes[0]?.connectionManager.peers()[0]
    expect(peer).toMatchObject({ path: 'direct', connectedMs: expect.any(Number) })
  })

  test('says which bootstrap cannot be reached, is somebody else, or is this node', async () => {
    const hub = await startNode()
    const [address = ''] = hub.host.addresses()
    const other = address.replace(/\/p2p\/.*/, `/p2p/${ephemeralNodeKey().peerId}`)
    const node = await startNode({ bootstrap: ['/ip4/127.0.0.1/tcp/1', other] })
    const self = node.host.addresses()[0] ?? ''
    node.connectionManager.setBootstrap(['/ip4/127.0.0.1/tcp/1', other, self, self.split('/p2p/')[0] ?? ''])
    await until('all are judged', () =>
      node.connectionManager.bootstraps().every(({ state }) => state !== 'connecting'),
    )
    expect(node.connectionManager.bootstraps().map(({ state }) => state)).toEqual([
      'unreachable',
      'wrong-peer',
      'self',
      'self',
    ])
    expect(node.connectionManager.bootstraps()[0]).toMatchObject({ reason: expect.stringContaining('ECONNREFUSED') })
    expect(() => node.connectionManager.setBootstrap(['localhost:7477'])).toThrow(
      expect.objectContaining({ code: 'usage' }),
    )
  })

  test('a member that is wanted is dialled however many others are connected; those others would not be', async () => {
    const [bootstrap, member, other] = await Promise.all([startNode(), startNode(), startNode()])
    const wants = (peerId: string) => peerId === member.host.peerId
    // Of one peer at most, one is dialled.
    const node = await startNode({ maxPeers: 1, bootstrap: bootstrap.host.addresses(), wants, isMember: () => true })
    await until('it has all the peers that it may have', () => connectedTo(node, bootstrap))
    node.connectionManager.hear(other.host.peerId, addressesOf(other))
    node.connectionManager.hear(member.host.peerId, addressesOf(member))
    await until('the member is connected', () => connectedTo(node, member))
    expect(connectedTo(node, other)).toBe(false)
  })

  test('a member that has not been dialled is reached at its announced address when it is needed', async () => {
    const [bootstrap, member] = await Promise.all([startNode(), startNode()])
    const node = await startNode({ maxPeers: 1, bootstrap: bootstrap.host.addresses(), isMember: () => true })
    await until('it has all the peers that it may have', () => connectedTo(node, bootstrap))
    node.connectionManager.hear(member.host.peerId, addressesOf(member))
    await expect(node.host.ping(member.host.peerId, soon())).resolves.toMatchObject({ peerId: member.host.peerId })
  })

  test('a member of whom only the id is known is looked for where it was seen; that this fails is no harm', async () => {
    const member = await startNode()
    const node = await startNode({ wants: () => true })
    const { peerId } = member.host
    const asked: string[] = []
    const answers = [() => Promise.reject(new Error('the store is gone')), async () => addressesOf(member)]
    node.host.addressesOf = async (one) => {
      asked.push(one)
      return (await answers[asked.length - 1]?.()) ?? []
    }
    node.connectionManager.hear(peerId, [])
    node.connectionManager.hear(peerId, [])
    await until('the member is connected', () => connectedTo(node, member))
    expect(asked.slice(0, 2)).toEqual([peerId, peerId])
  })

  test('a bootstrap that comes later, and one that restarts, is connected', async () => {
    const key = ephemeralNodeKey()
    const first = await startNode({ key })
    const port = portOf(first)
    const bootstrap = first.host.addresses()
    await first.stop()
    const node = await startNode({ bootstrap })
    const second = await startNode({ key, listen: [`/ip4/127.0.0.1/tcp/${port}`] })
    await until('connected once it is there', () => connectedTo(node, second))
    await second.stop()
    await until('its going is noticed', () => node.connectionManager.peers().length === 0)
    const third = await startNode({ key, listen: [`/ip4/127.0.0.1/tcp/${port}`] })
    await until('connected again', () => connectedTo(node, third))
  })

  test('without bootstrap and LAN, a restarted node finds the peers that it knew', async () => {
    const db = memoryDatabase()
    const key = ephemeralNodeKey()
    const other = await startNode()
    const before = await startNode({ db, key, bootstrap: other.host.addresses() })
    await until('remembered', () => before.book.size === 1)
    await before.stop()
    const after = await startNode({ db, key })
    await until('connected again', () => connectedTo(after, other))
  })

  test('a peer that was only ever dialled by others knows them after a restart', async () => {
    const db = memoryDatabase()
    const key = ephemeralNodeKey()
    const hub = await startNode({ db, key })
    const node = await startNode({ bootstrap: hub.host.addresses() })
    await until('remembered', () => hub.book.size === 1)
    // The node must not be the one that dials: it does not know where the hub went.
    node.connectionManager.setBootstrap([])
    await hub.stop()
    const moved = await startNode({ db, key, listen: [LOOPBACK] })
    await until('connected again', () => connectedTo(moved, node))
  })
})

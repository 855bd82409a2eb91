/** Who is let go when more peers connect than there is room for. */
import type { Connection } from '@libp2p/interface'
import { peerIdFromString } from '@libp2p/peer-id'
import { multiaddr } from '@multiformats/multiaddr'
import { describe, expect, test } from 'vitest'
import { ephemeralNodeKey } from '../../../../agent/engine/credentials/keys/node-key.ts'
import { Connections } from '../../../../agent/engine/mesh/connections.ts'
import { reportedActivity } from '../../../../agent/engine/mesh/limits/served-streams.ts'

const ROOM = 100

/** Peers that connected, oldest first, and a node that has them. */
class Crowd {
  readonly connections: Connection[] = []
  readonly members = new Set<string>()
  readonly closed: Connection[] = []
  bootstrap: Connection | undefined
  readonly #rooms = new Connections({
    node: {
      getConnections: (peer) => this.connections.filter(({ remotePeer }) => peer === undefined || remotePeer === peer),
      getPeers: () => this.connections.map(({ remotePeer }) => remotePeer),
    },
    liveness: {
      rttMs: () => undefined,
      isAlive: async () => true,
      activeMs: () => Number.NEGATIVE_INFINITY,
    },
    isPunched: () => false,
    gate: { isMember: (peerId) => this.members.has(peerId) },
    isBootstrap: (peerId) => peerId === this.bootstrap?.remotePeer.toString(),
    maxPeers: 24,
  })

  busy(): boolean[] {
    return this.#rooms.links().map(({ busy }) => busy)
  }

  connect(host: string, { isMember = false, isBusy = false, isSlow = false, direction = 'inbound' } = {}): Connection {
    const connection = {
      remotePeer: peerIdFromString(ephemeralNodeKey().peerId),
      remoteAddr: multiaddr(`/ip4/${host}/tcp/1`),
      direction,
      status: 'open',
      maConn: {},
      timeline: { open: this.connections.length },
      streams: isBusy ? [{ protocol: '/undernet/pieces/1' }] : [],
      close: async () => {
        if (!isSlow) Object.assign(connection, { status: 'closed' })
        this.closed.push(connection)
      },
    } as unknown as Connection
    if (isMember) this.members.add(connection.remotePeer.toString())
    this.connections.push(connection)
    this.#rooms.makeRoomFor(connection)
    return connection
  }
}

test('a silent stream does not spare a stranger from trimming', () => {
  const crowd = new Crowd()
  crowd.connect('192.0.2.1', { isBusy: true })
  crowd.connect('192.0.2.2', { isBusy: true, isMember: true })
  for (const stream of crowd.connect('192.0.2.3', { isBusy: true }).streams) reportedActivity(stream)()
  expect(crowd.busy()).toEqual([false, true, true])
})

describe('when there are too many connections', () => {
  test('a newcomer takes the place of the stranger that was idle longest, at the fullest address of the fullest range', () => {
    const crowd = new Crowd()
    crowd.connect('192.0.2.1')
    crowd.connect('198.51.100.2')
    for (const stream of crowd.connect('198.51.100.3', { isBusy: true }).streams) reportedActivity(stream)()
    // Its stream is silent.
    const idle = crowd.connect('198.51.100.3', { isBusy: true })
    while (crowd.connections.length < ROOM) crowd.connect('198.51.100.3')
    expect(crowd.closed).toEqual([])
    crowd.connect('203.0.113.1')
    expect(crowd.closed).toEqual([idle])
  })

  test('each newcomer takes the place of another, however slowly those close', () => {
    const crowd = new Crowd()
    for (let nth = 0; nth < ROOM + 10; nth++) crowd.connect('198.51.100.1', { isSlow: true })
    expect(new Set(crowd.closed).size).toBe(10)
  })

  test('strangers that this node dialled are limited too, even busy ones, but not members and bootstraps', () => {
    const crowd = new Crowd()
    const dial = (how = {}) => crowd.connect('198.51.100.1', { direction: 'outbound', ...how })
    crowd.bootstrap = dial()
    for (let nth = 0; nth < ROOM + 10; nth++) dial({ isMember: true })
    const strangers = Array.from({ length: ROOM + 10 }, () => dial({ isBusy: true }))
    expect(crowd.closed).toEqual(strangers.slice(0, 10))
  })

  test('strangers take no place of a member, and none of a peer that this node dialled', () => {
    const crowd = new Crowd()
    const kept = [
      crowd.connect('198.51.100.1', { isMember: true }),
      crowd.connect('198.51.100.1', { direction: 'outbound' }),
    ]
    for (let nth = 0; nth < ROOM + 10; nth++) crowd.connect('198.51.100.1')
    expect(crowd.closed).toHaveLength(10)
    const late = crowd.connect('198.51.100.1', { isMember: true })
    expect(crowd.closed).toHaveLength(10)
    expect([...kept, late].map(({ status }) => status)).toEqual(['open', 'open', 'open'])
  })
})

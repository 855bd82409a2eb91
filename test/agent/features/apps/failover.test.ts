/** The failover election, simulated with seeds. `npm run soak -- failover` prints the figures of longer runs. */
import { describe, expect, test } from 'vitest'
import { chooseGroup, expectMovable } from '../../../../agent/features/apps/failover/groups.ts'
import { encodeCbor } from '../../../../protocols/cbor.ts'
import type { App } from '../../../../protocols/run/app.ts'
import { decodeRunRequest } from '../../../../protocols/run/exchange.ts'
import { Simulation, type Weather } from './failover-simulation.ts'

const MINUTE = 60_000
const STORM: Weather = { faults: ['crash', 'partition', 'links'], everyMs: MINUTE, forMs: 45_000, isRough: true }
const seeds = (count: number) => Array.from({ length: count }, (_, seed) => seed + 1)

function settled(size = 3, seed = 1): Simulation {
  const simulation = new Simulation(size, seed)
  simulation.run(MINUTE + 250 * (seed % 20))
  expect(simulation.running()).toEqual(['a'])
  return simulation
}

function cut(simulation: Simulation, ...links: string[]): void {
  for (const link of links) simulation.cut.add(link)
}

describe('the election', () => {
  test('starts a standby 35 to 45 s after the holder’s last call, and the holder does not start again after its reboot', () => {
    for (const seed of seeds(20)) {
      const net = settled(3 + (seed % 3), seed)
      net.crash(net.voter('a'))
      net.run(30_000)
      expect(net.running()).toEqual([])
      net.run(15_000)
      const next = net.running()
      expect(next, `seed ${seed}`).toHaveLength(1)
      net.boot(net.voter('a'))
      net.run(2 * MINUTE)
      expect([net.running(), net.tally.doubleMs]).toEqual([next, 0])
    }
  })

  test('lets a holder that reboots quickly start again, but not without a majority', () => {
    const net = settled()
    net.crash(net.voter('a'))
    net.boot(net.voter('a'))
    cut(net, 'a>b', 'a>c')
    net.run(10_000)
    expect(net.running()).toEqual([])
    net.cut.clear()
    net.run(7_000)
    expect(net.running()).toEqual(['a'])
  })

  test('leaves a container alone for the first 10 s after its agent has started', () => {
    const net = settled()
    net.boot(net.voter('a'))
    const mustStop = (afterMs: number) => net.voter('a').election?.mustStop(net.nowMs + afterMs)
    expect([15_000, 24_000, 25_000].map(mustStop)).toEqual([false, false, true])
  })

  test.each([
    ['hears nobody', ['b>a', 'c>a']],
    ['is heard by nobody', ['a>b', 'a>c']],
  ])('stops a holder that %s within 25 s, and moves the app', (_, links) => {
    const net = settled()
    cut(net, ...links)
    net.run(25_000)
    expect(net.running()).toEqual([])
    net.run(45_000)
    expect(net.running()).toEqual([expect.stringMatching(/b|c/)])
  })

  test('leaves the app alone while a voter hears both the holder and a standby that does not', () => {
    const net = settled()
    cut(net, 'a>b', 'b>a')
    const { noneMs } = net.tally
    net.run(10 * MINUTE)
    expect([net.running(), net.tally]).toEqual([['a'], { noneMs, doubleMs: 0, doubleLeaseMs: 0 }])
  })

  test('never runs two copies in a storm, and runs one when it is over', () => {
    for (const seed of seeds(30)) {
      const net = settled(3 + (seed % 3), seed)
      net.suffer(STORM, 60 * MINUTE)
      net.isRough = false
      net.run(4 * MINUTE)
      expect([net.tally.doubleMs, net.running().length], `seed ${seed}`).toEqual([0, 1])
    }
  })

  test('starts a standby within four round trips of a handover, also if the holder is gone right after', () => {
    for (const seed of seeds(20)) {
      const net = settled(3 + (seed % 3), seed)
      net.handOver()
      net.run(250)
      net.crash(net.voter('a'))
      net.run(8_000)
      expect([net.running().length, net.tally.doubleMs], `seed ${seed}`).toEqual([1, 0])
    }
  })

  test('never runs two copies when handovers come in a storm', () => {
    for (const seed of seeds(12)) {
      const net = settled(3 + (seed % 3), seed)
      net.suffer({ ...STORM, faults: ['handover'], everyMs: 8_000, forMs: 8_000 }, 10 * MINUTE)
      net.suffer({ ...STORM, faults: [...STORM.faults, 'handover', 'handover'] }, 40 * MINUTE)
      expect(net.handovers).toBeGreaterThan(10)
      expect([net.tally.doubleMs, net.tally.doubleLeaseMs], `seed ${seed}`).toEqual([0, 0])
    }
  })

  test('gives a holder no lease when it wakes from sleep after a takeover', () => {
    for (const seed of seeds(10)) {
      const net = settled(3, seed)
      net.suffer({ ...STORM, faults: ['sleep', 'links'] }, 60 * MINUTE)
      expect(net.tally.doubleLeaseMs, `seed ${seed}`).toBe(0)
    }
  })

  test.each(['stopped', 'ended'] as const)('never brings back an app once a majority knows that it is %s', (wanted) => {
    for (const seed of seeds(30)) {
      const net = settled(3 + (seed % 3), seed)
      net.suffer(STORM, 5 * MINUTE)
      net.wanted = wanted
      const isDone = () =>
        net.voters.some(
          ({ ballot, election }) => !ballot || (election?.isConfirmed && election.term?.wanted === wanted),
        )
      while (!isDone()) net.run(250)
      net.wanted = 'running'
      net.run(5_000)
      const { noneMs } = net.tally
      net.suffer(STORM, 15 * MINUTE)
      net.run(5 * MINUTE)
      expect(net.tally.noneMs - noneMs, `seed ${seed}`).toBe(20 * MINUTE)
      if (wanted === 'ended') expect(net.voters.filter(({ ballot }) => ballot?.term)).toEqual([])
    }
  })
})

describe('a failover group', () => {
  const ids = ['a', 'b', 'c', 'd', 'e', 'f', 'g'].map((one) => one.repeat(52))
  const [a = '', b = '', c = ''] = ids
  const room = { freeBytes: 0, instances: 0, volumes: [], hasGpu: false }
  const candidates = ids.map((peerId) => ({ peerId, name: peerId, labels: {}, room }))

  test('has two standbys and five voters at most, and needs one standby', () => {
    expect(chooseGroup('web', c, candidates, ids)).toMatchObject({ hosts: [c, a, b], voters: { length: 5 } })
    expect(() => chooseGroup('web', a, candidates.slice(0, 1), ids)).toThrow('no other machine could run it')
  })

  test('is refused for an app with data that is not replicated, and for a job', () => {
    const app: App = { v: 1, type: 'app', restart: 'always' }
    const check = (one: App) => () => expectMovable('web', one, new Set(['db']))
    expect(check({ ...app, binds: [{ source: '/etc/localtime', path: '/t', readOnly: true }] })).not.toThrow()
    expect(check({ ...app, volumes: [{ name: 'db', path: '/d' }] })).not.toThrow()
    expect(check({ ...app, volumes: [{ name: 'data', path: '/d' }] })).toThrow('data would stay')
    expect(check({ ...app, binds: [{ source: '/srv', path: '/d' }] })).toThrow('/srv would stay')
    expect(check({ v: 1, type: 'app' })).toThrow('always restarts')
  })

  test('is refused on the wire if it counts a voter twice, is too small, or has a host without a vote', () => {
    const decode = (voters: string[], hosts: string[]) => () =>
      decodeRunRequest(
        encodeCbor({ op: 'standby', name: 'web', slot: 0, epoch: 1, group: { id: '0'.repeat(32), voters, hosts } }),
      )
    expect(decode([a, b, c], [a, b])).not.toThrow()
    expect(decode([a, b, b], [a, b])).toThrow()
    expect(decode([a, b], [a, b])).toThrow()
    expect(decode([a, b, c], [a, ids[3] ?? ''])).toThrow()
  })
})

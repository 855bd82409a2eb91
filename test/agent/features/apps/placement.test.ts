/** Where replicas go, and why. */
import { describe, expect, it } from 'vitest'
import { AgentError } from '../../../../agent/base/error.ts'
import { type Candidate, place, type Wish } from '../../../../agent/features/apps/placement.ts'
import { agreeing } from '../../../../agent/features/apps/volume-rules.ts'
import type { Room } from '../../../../protocols/run/exchange.ts'

const GIB = 1024 ** 3

function node(name: string, gib: number, room: Partial<Room> = {}, zone = 'a'): Candidate {
  return {
    peerId: name,
    name,
    labels: { zone },
    room: { freeBytes: gib * GIB, instances: 0, volumes: [], hasGpu: false, ...room },
  }
}

function refusing(name: string, why: string): Candidate {
  return { peerId: name, name, labels: {}, refusal: new AgentError('failed', `${name}: ${why}`) }
}

function choose(wish: Partial<Wish>, ...candidates: Candidate[]) {
  const usual = { name: 'web', app: {}, replicas: 1, existing: new Map(), holders: new Set<string>(), isNamed: false }
  return place({ ...usual, replicated: [], ...wish }, candidates)
}

const nodesOf = (...args: Parameters<typeof choose>) => choose(...args).map(({ peerId }) => peerId)

describe('placement', () => {
  it('takes the node with the most free memory, unless another has the volume or a wanted GPU', () => {
    const [small, large] = [node('pi', 1, { hasGpu: true }), node('nas', 8)]
    expect(choose({}, small, large)).toEqual([{ slot: 0, peerId: 'nas', why: 'it has the most free memory (8.0 GiB)' }])
    expect(nodesOf({ app: { gpu: true } }, small, large)).toEqual(['pi'])
    expect(nodesOf({}, node('pi', 1, { volumes: ['data'] }), large)).toEqual(['pi'])
  })

  it('keeps an app with data off a node that faces the Internet, unless no other fits or the data is there', () => {
    const [wish, vps] = [
      { app: { volumes: [{ name: 'data', path: '/data' }] }, exposed: new Set(['vps']) },
      node('vps', 8),
    ]
    expect(choose(wish, node('nas', 1), vps)).toMatchObject([
      { peerId: 'nas', why: expect.stringContaining('Internet') },
    ])
    expect(nodesOf({ ...wish, app: {} }, node('nas', 1), vps)).toEqual(['vps'])
    expect(nodesOf(wish, refusing('nas', 'no Podman'), vps)).toEqual(['vps'])
    expect(nodesOf(wish, node('nas', 1), node('vps', 8, { volumes: ['data'] }))).toEqual(['vps'])
  })

  it('leaves a replica where it is, and fails rather than move it when its node refuses', () => {
    const existing = new Map([[0, 'pi']])
    expect(nodesOf({ existing }, node('pi', 1), node('nas', 8))).toEqual(['pi'])
    expect(() => choose({ existing }, refusing('pi', 'Podman is down'), node('nas', 8))).toThrow('pi: Podman is down')
  })

  it('does not start on an empty volume while the data is on a node that is offline, unless told where', () => {
    const holders = new Set(['pi'])
    expect(() => choose({ holders }, refusing('pi', 'offline'), node('nas', 8))).toThrow(/needs a volume.*pi: offline/)
    expect(nodesOf({ holders, isNamed: true }, node('nas', 8))).toEqual(['nas'])
  })

  it('spreads replicas over zones, then nodes, and only then doubles up', () => {
    const all = [node('a1', 8), node('a2', 7), node('b1', 1, {}, 'b')]
    expect(nodesOf({ replicas: 2, spread: 'zone' }, ...all)).toEqual(['a1', 'b1'])
    expect(nodesOf({ replicas: 4 }, ...all)).toEqual(['a1', 'a2', 'b1', 'a1'])
  })

  it('counts the memory of the replicas that it has just placed', () => {
    const app = { memoryBytes: GIB }
    expect(nodesOf({ app, replicas: 3 }, node('nas', 2), node('pi', 1))).toEqual(['nas', 'pi', 'nas'])
    expect(() => choose({ app, replicas: 4 }, node('nas', 2), node('pi', 1))).toThrow('not enough memory')
  })

  it('puts one on each able node, and keeps their slots', () => {
    const wish = { replicas: 'each' as const, existing: new Map([[2, 'pi']]) }
    const choices = choose(wish, node('nas', 8), node('pi', 1), refusing('laptop', 'not set up'))
    expect(choices.map(({ slot, peerId }) => [slot, peerId])).toEqual([
      [0, 'nas'],
      [2, 'pi'],
    ])
  })

  it('does not guess which of two machines has the right data', () => {
    const both = [node('pi', 1, { volumes: ['data'] }), node('nas', 8, { volumes: ['data', 'new'] })]
    expect(() => choose({}, ...both)).toThrow('several machines have volumes for web: pi (data), nas (data, new)')
    expect(nodesOf({ replicas: 2 }, ...both)).toEqual(['nas', 'pi'])
  })

  it('lets replicated volumes follow the app, even away from their writer to a plain one', () => {
    const both = [node('pi', 1, { volumes: ['db'] }), node('nas', 8, { volumes: ['logs'] }), node('desk', 16)]
    expect(nodesOf({ replicated: ['db', 'logs'] }, ...both)).toEqual(['nas'])
    expect(nodesOf({ replicated: ['logs'] }, ...both)).toEqual(['pi'])
  })

  it('avoids a node that would create an empty namesake of a replicated volume', () => {
    const [knowing, unaware] = [node('pi', 1, { replicated: ['db'] }), node('nas', 8)]
    expect(nodesOf({}, ...agreeing([knowing, unaware], [], () => true))).toEqual(['pi'])
    expect(nodesOf({}, ...agreeing([knowing, unaware], [], () => false))).toEqual(['nas'])
    expect(() => choose({}, ...agreeing([unaware], ['db'], () => true))).toThrow(
      'nas: it does not know the replicated volume db',
    )
  })

  it('gives each node’s reason when none can run it', () => {
    expect(() => choose({}, refusing('nas', 'offline'), refusing('pi', 'too old'))).toThrow(
      /nas: offline\n {2}pi: too old/,
    )
  })
})

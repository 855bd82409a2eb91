/** What libp2p remembers stays bounded, whatever strangers write. */
import * as fc from 'fast-check'
import { Key } from 'interface-datastore'
import { describe, expect, test } from 'vitest'
import { BoundedDatastore } from '../../../../../agent/engine/mesh/peering/datastore.ts'

const bytes = (size: number) => new Uint8Array(size)
const keysOf = (store: BoundedDatastore) => Array.from(store.queryKeys({}) as Generator<Key>, String)

/** A peer named `RANGE+KEY` is connected from that range, and a member if that is `member`. */
function storeOf(bytesMax?: number, offline = new Set<string>()): BoundedDatastore {
  const standingOf = (peer: string) => {
    const [group = '', key] = peer.split('+')
    return key === undefined || offline.has(peer) ? undefined : { isMember: group === 'member', group }
  }
  return new BoundedDatastore({ standingOf, pinned: () => new Set(['/peers/self']) }, bytesMax)
}

describe('BoundedDatastore', () => {
  test('gives back what was put, and says what is not there', () => {
    const store = storeOf()
    store.put(new Key('/peers/a'), bytes(3))
    expect(store.get(new Key('/peers/a'))).toEqual(bytes(3))
    expect(store.has(new Key('/peers/b'))).toBe(false)
    expect(() => store.get(new Key('/peers/b'))).toThrow(expect.objectContaining({ name: 'NotFoundError' }))
    store.delete(new Key('/peers/a'))
    expect(store.has(new Key('/peers/a'))).toBe(false)
  })

  test('does not keep the buffer that a value is part of', () => {
    const store = storeOf()
    store.put(new Key('/dht/provider/x/a'), Buffer.alloc(65_536).subarray(0, 6))
    expect(store.get(new Key('/dht/provider/x/a')).buffer.byteLength).toBe(6)
  })

  test('lists what is below a path, and nothing for a path that has nothing', async () => {
    const store = storeOf()
    for (const name of ['/peers/a', '/peers/b', '/dht/provider/x/a', '/dht/provider/y/a']) {
      store.put(new Key(name), bytes(1))
    }
    const names = (prefix: string) => Array.fromAsync(store.query({ prefix }), ({ key }) => key.toString())
    expect(await names('/peers/')).toEqual(['/peers/a', '/peers/b'])
    expect(await names('/dht/provider/x')).toEqual(['/dht/provider/x/a'])
    expect(await names('/dht/provider/z')).toEqual([])
    expect(await names('/dht/provider')).toEqual(['/dht/provider/x/a', '/dht/provider/y/a'])
  })

  test('lists the providers of a content id with their ranges in turns', async () => {
    const store = storeOf()
    for (let at = 0; at < 400; at++)
      store.put(new Key(`/dht/provider/x/${at === 200 ? 'honest' : 'flood'}+${at}`), bytes(1))
    const names = await Array.fromAsync(store.query({ prefix: '/dht/provider/x' }), ({ key }) => key.toString())
    expect(names.slice(0, 2)).toContain('/dht/provider/x/honest+200')
  })

  test('lets other work run while all provider records are read', async () => {
    const store = storeOf()
    for (let at = 0; at < 5_000; at++) store.put(new Key(`/dht/provider/${at}/a`), bytes(1))
    let [read, inTurn, mostInTurn] = [0, 0, 0]
    for await (const _ of store.query({ prefix: '/dht/provider' })) {
      if (inTurn++ === 0) setImmediate(() => (inTurn = 0))
      mostInTurn = Math.max(mostInTurn, inTurn)
      read++
    }
    expect(read).toBe(5_000)
    expect(mostInTurn).toBeLessThan(1_000)
  })

  test('lets the least recently used go when it is full, and never what is pinned', () => {
    const store = storeOf(20_000)
    store.put(new Key('/peers/self'), bytes(10))
    store.put(new Key('/peers/used'), bytes(10))
    for (let at = 0; at < 1_000; at++) {
      store.put(new Key(`/peers/${at}`), bytes(10))
      store.get(new Key('/peers/used'))
    }
    expect(keysOf(store).length).toBeLessThanOrEqual(100)
    expect(store.has(new Key('/peers/self'))).toBe(true)
    expect(store.has(new Key('/peers/used'))).toBe(true)
    expect(store.has(new Key('/peers/0'))).toBe(false)
    expect(store.has(new Key('/peers/999'))).toBe(true)
  })

  test.each([
    ['one key', (at: number) => `/dht/provider/${at}/a+evil`],
    ['many keys of one range', (at: number) => `/dht/provider/${at}/b+${at}`],
    ['many ranges of one IPv6 /48', (at: number) => `/dht/provider/${at}/2001:db8:1:${at}+evil`],
    ['many keys for the same content id', (at: number) => `/dht/provider/x/b+${at}`],
    ['peers of one range', (at: number) => `/peers/b+${at}`],
    ['peers that were only heard of', (at: number) => `/peers/${at}`],
  ])('a flood of %s evicts only itself', (_what, nameOf) => {
    const store = storeOf(150_000)
    const honest = ['/peers/a+honest', '/dht/provider/x/a+honest', '/dht/provider/y/a+honest']
    for (const name of honest) store.put(new Key(name), bytes(8))
    for (let at = 0; at < 1_000; at++) store.put(new Key(nameOf(at)), bytes(8))
    expect(keysOf(store)).toEqual(expect.arrayContaining(honest))
    expect(keysOf(store).length).toBeLessThan(1_000)
  })

  test('the entries of a member that has left outlast those of any number of ranges', () => {
    const offline = new Set<string>()
    const store = storeOf(50_000, offline)
    const names = ['/peers/member+a', '/dht/provider/x/member+a']
    for (const name of names) store.put(new Key(name), bytes(8))
    offline.add('member+a')
    store.put(new Key('/peers/member+a'), bytes(16_000))
    for (let at = 0; at < 500; at++)
      for (const path of ['/peers', '/dht/provider/x']) store.put(new Key(`${path}/${at}+evil`), bytes(8))
    expect(keysOf(store)).toEqual(expect.arrayContaining(names))
  })

  test('bounds the providers of one content id, and refuses an entry that is too large', () => {
    const store = storeOf()
    for (let at = 0; at < 2_000; at++) store.put(new Key(`/dht/provider/x/${at}`), bytes(8))
    expect(keysOf(store)).toHaveLength(500)
    expect(() => store.put(new Key('/peers/a'), bytes(17 * 1024))).toThrow(RangeError)
  })

  test('stays within its bounds whatever is done to it', async () => {
    const names = fc.constantFrom('/peers/a', '/peers/b', '/peers/c', '/dht/provider/x/a', '/dht/provider/x/b')
    const step = fc.oneof(
      fc.record({ act: fc.constant('put' as const), name: names, size: fc.nat(400) }),
      fc.record({ act: fc.constant('delete' as const), name: names, size: fc.constant(0) }),
    )
    await fc.assert(
      fc.property(fc.array(step), async (steps) => {
        const store = storeOf(800)
        for (const { act, name, size } of steps) {
          if (act === 'put') store.put(new Key(name), bytes(size))
          else store.delete(new Key(name))
          const held = await Array.fromAsync(store.query({}))
          const total = held.reduce((sum, { key, value }) => sum + key.toString().length + value.byteLength, 0)
          expect(total).toBeLessThanOrEqual(2 * (800 - 200))
        }
      }),
    )
  })
})

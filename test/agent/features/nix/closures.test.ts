/** Manifests of peers: fetched once, kept while there is room, and not asked for again and again when it fails. */
import { expect, it, vi } from 'vitest'
import { OPEN_NETWORK_ID } from '../../../../agent/engine/content/publication-key.ts'
import { CpuBudget } from '../../../../agent/engine/mesh/limits/cpu-budget.ts'
import { Closures } from '../../../../agent/features/nix/closures.ts'
import {
  encodeManifest,
  encodeSignatures,
  manifestCid,
  type NixArtifactBody,
} from '../../../../protocols/artifact/artifact.ts'
import { SOON_MS_MAX } from '../../../support/waiting.ts'
import { MemoryBlobs, MemoryPeers } from './peers.ts'

const never = new AbortController().signal
type Body = Pick<NixArtifactBody, 'cid' | 'signatures'>

/** A peer with closures of `count` paths each. */
function network(now?: () => number) {
  const theirs = new MemoryBlobs()
  const blobs = new MemoryBlobs()
  const peers = new MemoryPeers(blobs)
  peers.peers.set('peer', { holds: theirs })
  const isFileIn = (digest: string, network: string) => blobs.networksOf(digest).includes(network)
  const closures = new Closures({ blobs, fetcher: peers, isFileIn, ...(now && { now }) })
  const publish = async (nth: number, count = 1, signed: string[] = []): Promise<Body> => {
    const paths = Array.from({ length: count }, (_, at) => ({
      path: `/nix/store/${`${nth}x${at.toString().padStart(6, '0')}`.padStart(32, '0')}-p`,
      nar: new Uint8Array(32),
      sizeBytes: 1,
      references: at + 1 < count ? [at + 1] : [],
    }))
    const manifest = encodeManifest({ v: 1, type: 'closure', root: 0, paths })
    const signatures = encodeSignatures(paths.map(() => signed))
    for (const bytes of [manifest, signatures]) await theirs.write(undefined, [bytes], never)
    return { cid: manifestCid(manifest), signatures: manifestCid(signatures) }
  }
  return { blobs, peers, closures, publish, theirs }
}

const from = (body: Body, ...sources: string[]) => ({
  peerId: 'peer',
  body,
  network: OPEN_NETWORK_ID,
  sources: () => sources,
})
const CLOSED = 'c1'.repeat(32)

it('are fetched once for all who ask, and answered from memory after', async () => {
  const { closures, peers, publish } = network()
  const body = await publish(1, 3)
  const all = await Promise.all(Array.from({ length: 5 }, () => closures.load(from(body, 'peer'), never)))
  expect(all.every((closure) => closure === all[0])).toBe(true)
  expect([...(all[0]?.paths() ?? [])]).toHaveLength(3)
  expect(peers.asked).toHaveLength(2)
  expect(closures.peek(body)).toBe(all[0])
  expect(closures.delayMs(from(body))).toBe(0)
})

it('are not taken from a local copy that their network has not supplied', async () => {
  const { closures, blobs, theirs, publish } = network()
  const body = await publish(1)
  for (const [digest, bytes] of theirs.blobs) blobs.blobs.set(digest, bytes)
  theirs.blobs.clear()
  await expect(closures.load(from(body, 'peer'), never)).rejects.toMatchObject({ code: 'not-found' })
})

it('that failed are not asked for again at once, but later', async () => {
  let now = 0
  const { closures, peers, publish, theirs } = network(() => now)
  const body = await publish(1)
  const held = new Map(theirs.blobs)
  theirs.blobs.clear()
  await expect(closures.load(from(body, 'peer'), never)).rejects.toMatchObject({ code: 'not-found' })
  const asked = peers.asked.length
  expect(closures.delayMs(from(body))).toBe(Number.POSITIVE_INFINITY)
  await expect(closures.load(from(body, 'peer'), never)).rejects.toMatchObject({ code: 'not-found' })
  expect(peers.asked).toHaveLength(asked)
  for (const [digest, bytes] of held) theirs.blobs.set(digest, bytes)
  now = 60_000
  expect(closures.delayMs(from(body))).toBe(0)
  expect((await closures.load(from(body, 'peer'), never)).root).toBeDefined()
})

it('are asked of a known publisher, even if they have just failed for a copy of its record', async () => {
  const { closures, peers, publish } = network()
  const body = await publish(1)
  peers.peers.set('copycat', { holds: new MemoryBlobs() })
  const load = (peerId: string) => closures.load({ ...from(body, peerId), peerId, tier: 1 }, never)
  await expect(load('copycat')).rejects.toMatchObject({ code: 'not-found' })
  expect((await load('peer')).root).toBeDefined()
})

it('that are malformed are remembered without the first error, whose stack holds their bytes', async () => {
  const { closures, peers, publish } = network()
  const { cid, signatures } = await publish(1)
  const failure = () => closures.load(from({ cid: signatures, signatures: cid }, 'peer'), never).catch((error) => error)
  const [first, second] = [await failure(), await failure()]
  expect(second).toMatchObject({ name: 'WireError', code: 'malformed', message: first.message })
  expect(second).not.toBe(first)
  expect(peers.asked).toHaveLength(2)
})

it('that failed in one network are asked for in another, and are shared once they are here', async () => {
  const { closures, peers, publish } = network()
  const body = await publish(1)
  peers.peers.set('empty', { holds: new MemoryBlobs() })
  await expect(closures.load(from(body, 'empty'), never)).rejects.toMatchObject({ code: 'not-found' })
  const inClosed = { ...from(body, 'peer'), network: CLOSED }
  expect([closures.delayMs(from(body)), closures.delayMs(inClosed)]).toEqual([Number.POSITIVE_INFINITY, 0])
  const closure = await closures.load(inClosed, never)
  expect(await closures.load(from(body, 'empty'), never)).toBe(closure)
  expect(new Set(peers.asked.map(({ peerId, network }) => `${peerId} ${network}`))).toEqual(
    new Set([`empty ${OPEN_NETWORK_ID}`, `peer ${CLOSED}`]),
  )
})

it('go on loading when who asked has no more time, for whoever asks next', async () => {
  let now = 0
  const { closures, peers, publish, theirs } = network(() => now)
  const body = await publish(1)
  let release = () => {}
  const held = new Promise<void>((resolve) => {
    release = resolve
  })
  peers.peers.set('peer', { holds: { open: async (digest) => held.then(() => theirs.open(digest)) } })
  const deadline = new AbortController()
  const waiting = closures.load(from(body, 'peer'), deadline.signal)
  deadline.abort()
  await expect(waiting).rejects.toThrow(/abort/)
  now = 5_000
  expect(closures.delayMs(from(body))).toBe(5_000)
  release()
  await vi.waitFor(() => expect(closures.peek(body)).toBeDefined(), SOON_MS_MAX)
})

it('make room for each other, those unused for longest first', async () => {
  const { closures, publish } = network()
  const bodies: Body[] = []
  for (let nth = 1; nth <= 6; nth++) bodies.push(await publish(nth, 10_000))
  for (const body of bodies.slice(0, 5)) await closures.load(from(body, 'peer'), never)
  expect(closures.peek(bodies[0] as Body)).toBeDefined()
  await closures.load(from(bodies[5] as Body, 'peer'), never)
  expect(bodies.map((body) => closures.peek(body) !== undefined)).toEqual([true, false, true, true, true, true])
})

it('make room by their size, not only by their paths', async () => {
  const { closures, publish } = network()
  const junk = Array.from({ length: 8 }, (_, nth) => `${nth}:`.padEnd(256, 'A'))
  const bodies: Body[] = []
  for (let nth = 1; nth <= 8; nth++) bodies.push(await publish(nth, 1_000, junk))
  for (const body of bodies) await closures.load(from(body, 'peer'), never)
  expect(bodies.filter((body) => closures.peek(body))).toEqual(bodies.slice(-5))
})

it('of members do not make room for those of strangers', async () => {
  const { closures, publish } = network()
  const ours = await publish(9, 10_000)
  await closures.load({ ...from(ours, 'peer'), network: CLOSED }, never)
  for (let nth = 1; nth <= 4; nth++)
    await closures.load({ ...from(await publish(nth, 10_000), 'peer'), network: CLOSED }, never)
  await closures.load(from(await publish(5), 'peer'), never)
  expect(closures.peek(ours)).toBeDefined()
})

it('are bounded while they are under way: for each stranger, for all strangers, and apart from members', async () => {
  const { closures, peers, publish } = network()
  peers.peers.set('hung', { holds: new MemoryBlobs(), hangs: true })
  const loads: Promise<unknown>[] = []
  const load = (body: Body, peerId: string) => closures.load({ ...from(body, 'hung'), peerId }, never)
  for (let nth = 0; nth < 256; nth++) {
    loads.push(load(await publish(nth), `stranger-${nth >> 4}`))
    if (nth === 15) await expect(load(await publish(300), 'stranger-0')).rejects.toThrow('16 of its manifests')
  }
  await expect(load(await publish(301), 'another')).rejects.toThrow('256 manifests')
  expect((await closures.load({ ...from(await publish(302), 'peer'), network: CLOSED }, never)).root).toBeDefined()
  const ended = Promise.allSettled(loads)
  await closures[Symbol.asyncDispose]()
  expect((await ended).every(({ status }) => status === 'rejected')).toBe(true)
})

it.each([OPEN_NETWORK_ID, CLOSED])('are not decoded while their share of the CPU is used up, in %s', async (id) => {
  const { closures, publish } = network()
  const body = await publish(1)
  using waitMs = vi.spyOn(CpuBudget.prototype, 'waitMs', 'get').mockReturnValue(1)
  const loading = closures.load({ ...from(body, 'peer'), network: id }, never)
  await expect.poll(() => waitMs.mock.calls.length).toBeGreaterThan(10)
  expect(closures.peek(body)).toBeUndefined()
  waitMs.mockReturnValue(0)
  expect((await loading).root).toBeDefined()
})

it('of a known publisher do not wait for the CPU time that strangers have used', async () => {
  const { closures, publish } = network()
  using spend = vi.spyOn(CpuBudget.prototype, 'spend')
  await closures.load(from(await publish(1), 'peer'), never)
  vi.spyOn(spend.mock.contexts.at(-1) as CpuBudget, 'waitMs', 'get').mockReturnValue(60_000)
  expect((await closures.load({ ...from(await publish(2), 'peer'), tier: 1 }, never)).root).toBeDefined()
})

it('stay on the disk while they wait for the CPU, except for a few', async () => {
  const { closures, blobs, peers, publish } = network()
  const bodies = await Promise.all(Array.from({ length: 64 }, (_, nth) => publish(nth)))
  using waitMs = vi.spyOn(CpuBudget.prototype, 'waitMs', 'get').mockReturnValue(1)
  using open = vi.spyOn(blobs, 'open')
  const loads = bodies.map((body, nth) => closures.load({ ...from(body, 'peer'), peerId: `key ${nth}` }, never))
  await expect.poll(() => peers.asked.length > 64 && waitMs.mock.calls.length > 100).toBe(true)
  expect(open).toHaveBeenCalledTimes(2 * 8)
  waitMs.mockReturnValue(0)
  await Promise.all(loads)
})

it('of members wait for their turn beyond the limit, instead of failing', async () => {
  const { closures, publish } = network()
  const go = Promise.withResolvers<void>()
  let asked = 0
  async function* late() {
    asked++
    await go.promise
    yield 'peer'
  }
  const bodies = await Promise.all(Array.from({ length: 300 }, (_, nth) => publish(nth)))
  const loads = bodies.map((body) => closures.load({ peerId: 'slow', body, network: CLOSED, sources: late }, never))
  // Each load fetches a manifest and its signatures.
  await expect.poll(() => asked).toBeGreaterThanOrEqual(256)
  expect(asked).toBeLessThanOrEqual(2 * 256)
  go.resolve()
  expect((await Promise.all(loads)).every(({ root }) => root !== undefined)).toBe(true)
})

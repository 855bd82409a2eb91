/** Binary caches upstream: what is taken from them, and that those which misbehave cost nothing but the miss. */
import { randomBytes } from 'node:crypto'
import { dirname } from 'node:path'
import { afterEach, beforeEach, describe, expect, it, vi } from 'vitest'
import { untilAborted } from '../../../../../agent/base/abort.ts'
import { AgentError } from '../../../../../agent/base/error.ts'
import { OPEN_NETWORK_ID } from '../../../../../agent/engine/content/publication-key.ts'
import { markWithoutRights } from '../../../../../agent/engine/content/store/holds.ts'
import { formatNarinfo } from '../../../../../agent/features/nix/formats/narinfo.ts'
import { CacheKey, isSignedBy } from '../../../../../agent/features/nix/formats/signing.ts'
import { Netrc, parseNetrc } from '../../../../../agent/features/nix/upstream/netrc.ts'
import { upstreamWarnings } from '../../../../../agent/features/nix/warnings.ts'
import { SOON_MS_MAX, stopwatch } from '../../../../support/waiting.ts'
import { publisher, Receiver } from '../cache.ts'
import { FakeNix, hashPartOf } from '../nix-database.ts'
import { memoryLog, sha256 } from '../peers.ts'
import { type Misbehaviour, UpstreamServer } from '../upstream-server.ts'

const SOON_MS = 500
const limits = { narinfoMs: SOON_MS, quietMs: SOON_MS, pauseMs: 10 }
const narinfoUrl = (path: string) => `/nix/${hashPartOf(path)}.narinfo`
/** For tests that are not about timeouts. */
const patient = { narinfoMs: 30_000, slowMs: 30_000, pauseMs: limits.pauseMs }
const field = (body: string, name: string) => new RegExp(`^${name}: (.*)$`, 'm').exec(body)?.[1] ?? ''

let nix: FakeNix
let upstream: UpstreamServer
let stack: AsyncDisposableStack
beforeEach(async () => {
  stack = new AsyncDisposableStack()
  nix = stack.use(new FakeNix())
  upstream = stack.use(await UpstreamServer.start())
})
afterEach(() => stack.disposeAsync())

function receiver(options: ConstructorParameters<typeof Receiver>[1] = {}): Receiver {
  const here = stack.use(new Receiver(nix.store, { urls: [upstream.url], limits, ...options }))
  here.trust.add(upstream.key.publicKey.text)
  return here
}

/** A path as another machine's store has it: here nothing is published. */
const path = (name: string, bytes = 200_000) => nix.add(name, randomBytes(bytes / 2).toString('hex'))

async function narOf(here: Receiver, narinfo: string) {
  return await here.server.inject(`/nix/${field(narinfo, 'URL')}`)
}

describe('a cache upstream', () => {
  it.each(['none', 'zstd', 'gzip'] as const)(
    'gives what no peer has, compressed with %s, under the own signature, and is asked once',
    async (compressing) => {
      const root = await path('root')
      const info = await upstream.add(nix.store, root, compressing)
      const here = receiver()
      for (let round = 0; round < 3; round++) {
        const { statusCode, body } = await here.server.inject(narinfoUrl(root))
        expect(statusCode).toBe(200)
        expect(isSignedBy(here.key.publicKey, info, field(body, 'Sig'))).toBe(true)
        expect(sha256((await narOf(here, body)).rawPayload)).toBe(info.narHash)
      }
      expect(upstream.nars).toHaveLength(1)
      expect(upstream.asked.filter((one) => one.endsWith('.narinfo'))).toHaveLength(1)
      // It is kept: the cache may go.
      await upstream.down()
      expect((await here.server.inject(narinfoUrl(root))).statusCode).toBe(200)
    },
  )

  it('is believed if its signature follows many others', async () => {
    upstream.otherKeys = Array.from({ length: 20 }, (_, nth) => CacheKey.ephemeral(`a${nth}`))
    const root = await path('root')
    await upstream.add(nix.store, root)
    expect((await receiver().server.inject(narinfoUrl(root))).statusCode).toBe(200)
  })

  it('is not believed after its key was removed, although it has answered before', async () => {
    const root = await path('root')
    await upstream.add(nix.store, root, 'none')
    const here = receiver({ limits: patient })
    const find = async () => (await here.upstreams.find(hashPartOf(root), AbortSignal.timeout(SOON_MS_MAX))).info?.path
    expect(await find()).toBe(root)
    here.trust.remove(upstream.key.publicKey.text)
    expect(await find()).toBeUndefined()
  })

  it('is passed through when there is no room, except for a push', async () => {
    const root = await path('root')
    const { narHash } = await upstream.add(nix.store, root, 'zstd')
    const here = receiver({ limits: patient })
    const refuse = () => {
      throw new AgentError('limit', 'no room')
    }
    vi.spyOn(here.blobs, 'expect').mockImplementation(refuse)
    const write = vi.spyOn(here.blobs, 'write').mockImplementation(refuse)
    const { body } = await here.server.inject(narinfoUrl(root))
    expect(write).not.toHaveBeenCalled()
    expect(sha256((await narOf(here, body)).rawPayload)).toBe(narHash)
    const pusher = { mayPush: true, signal: new AbortController().signal }
    await expect(here.substituter.fetch({ path: root, narHash }, pusher)).rejects.toMatchObject({ code: 'limit' })
  })

  it('is fetched from once, however many ask at the same time', async () => {
    const root = await path('root')
    const { narHash } = await upstream.add(nix.store, root)
    const here = receiver()
    const { body } = await here.server.inject(narinfoUrl(root))
    const nars = await Promise.all(Array.from({ length: 8 }, () => narOf(here, body)))
    for (const nar of nars) expect(sha256(nar.rawPayload)).toBe(narHash)
    expect(upstream.nars).toHaveLength(1)
  })

  it.each([
    ['stranger', undefined],
    ['member', 'home'],
  ])("comes before a %s's unsigned offer, whose size nothing proves", async (who, network) => {
    const root = await path('root')
    await upstream.add(nix.store, root)
    const here = receiver()
    here.meet(await publisher(who, nix.store, root, undefined, network))
    vi.spyOn(here.trust, 'judge').mockReturnValueOnce({ ok: true, by: 'content', ca: '' })
    expect((await here.server.inject(narinfoUrl(root))).body).toContain(`Sig: ${upstream.key.publicKey.name}:`)
  })

  it('comes before a quicker cache’s unsigned narinfo', async () => {
    const root = await path('root')
    const keyless = stack.use(await UpstreamServer.start())
    keyless.describe({ ...(await upstream.add(nix.store, root)), narSize: 8 })
    upstream.delayMs = 100
    const here = receiver({ urls: [keyless.url, upstream.url], limits: patient })
    vi.spyOn(here.trust, 'judge').mockImplementation(({ narSize }) =>
      narSize === 8 ? { ok: true, by: 'content', ca: '' } : { ok: true, by: 'signature', keyName: '', ca: undefined },
    )
    expect(field((await here.server.inject(narinfoUrl(root))).body, 'NarSize')).not.toBe('8')
  })

  it.each([
    ['is shorter than declared', 'x', 8],
    ['expands too much', '0'.repeat(20_000_000), 0],
  ])('stores no unsigned NAR that %s', async (_fault, content, extraBytes) => {
    const root = await nix.add('root', content)
    const info = await upstream.add(nix.store, root, 'zstd')
    const here = receiver({ limits: patient })
    vi.spyOn(here.trust, 'judge').mockReturnValue({ ok: true, by: 'content', ca: '' })
    upstream.describe({ ...info, narSize: info.narSize + extraBytes }, upstream.narNames[0], 'zstd')
    const fetched = here.upstreams.fetch(info.narHash, hashPartOf(root), AbortSignal.timeout(SOON_MS_MAX))
    await expect(fetched).rejects.toThrow(/fewer than the declared|expands too much/)
    expect(here.held.byHashPart(hashPartOf(root))).toBeUndefined()
  })

  it('comes before a stranger who repeats its signature, and so does a member', async () => {
    const [cached, built] = [await path('cached'), await path('built')]
    await upstream.add(nix.store, cached)
    const here = receiver()
    for (const root of [cached, built]) {
      const stranger = await publisher('stranger', nix.store, root, upstream.key)
      here.meet(stranger)
      await here.substituter.offers.inspect(stranger.candidate)
    }
    here.meet(await publisher('member', nix.store, built, upstream.key, 'home'))
    here.storesOf = () => [{ peerId: 'stranger', signer: '', network: OPEN_NETWORK_ID }]
    const askStore = vi.spyOn(here, 'askStore')
    const fetch = vi.spyOn(here.peers, 'fetch')
    for (const root of [cached, built])
      expect((await narOf(here, (await here.server.inject(narinfoUrl(root))).body)).statusCode).toBe(200)
    expect(new Set(fetch.mock.calls.map(([, { network }]) => network))).toEqual(new Set(['home']))
    expect(askStore).not.toHaveBeenCalled()
  })

  it.each([true, false])('replaces a slow member, unless it fails itself: %s', async (isUp) => {
    const root = await path('root')
    const { narHash } = await upstream.add(nix.store, root)
    const here = receiver({ wholeBytesMax: 1 })
    here.meet(await publisher('member', nix.store, root, upstream.key, 'home'))
    Object.assign(here.peers.peers.get('member') ?? {}, { isSlow: true })
    const { body } = await here.server.inject(narinfoUrl(root))
    await here.upstreams.find(hashPartOf(root), new AbortController().signal)
    if (!isUp) await upstream.down()
    expect(sha256((await narOf(here, body)).rawPayload)).toBe(narHash)
    expect(upstream.nars).toHaveLength(isUp ? 1 : 0)
  })

  it('helps out before strangers with a NAR that is streamed, when the member does not deliver it', async () => {
    const root = await path('root')
    const { narHash } = await upstream.add(nix.store, root)
    const here = receiver({ wholeBytesMax: 1 })
    here.meet(await publisher('member', nix.store, root, upstream.key, 'home'))
    here.meet(await publisher('stranger', nix.store, root, upstream.key))
    const { body } = await here.server.inject(narinfoUrl(root))
    here.peers.peers.delete('member')
    expect(sha256((await narOf(here, body)).rawPayload)).toBe(narHash)
    expect(upstream.nars).toHaveLength(1)
  })

  it('is asked after members only', async () => {
    const root = await path('root')
    await upstream.add(nix.store, root)
    const here = receiver()
    const other = await publisher('peer-a', nix.store, root, undefined, 'home')
    here.trust.add(other.key.publicKey.text)
    here.meet(other)
    const { body } = await here.server.inject(narinfoUrl(root))
    expect((await narOf(here, body)).statusCode).toBe(200)
    expect(upstream.asked).toEqual([])
  })

  it('helps out when the peer that was believed has the NAR no more', async () => {
    const root = await path('root')
    const { narHash } = await upstream.add(nix.store, root)
    const here = receiver()
    const other = await publisher('peer-a', nix.store, root, undefined, 'home')
    here.trust.add(other.key.publicKey.text)
    here.meet(other)
    const { body } = await here.server.inject(narinfoUrl(root))
    await vi.waitFor(() => expect(here.blobs.has(narHash)).toBe(true), SOON_MS_MAX)
    here.blobs.blobs.delete(narHash)
    here.peers.peers.delete('peer-a')
    expect(sha256((await narOf(here, body)).rawPayload)).toBe(narHash)
    expect(upstream.nars).toHaveLength(1)
  })

  it('is replaced by a member only while it is down, and only with a trusted signature', async () => {
    const root = await path('root')
    const info = await upstream.add(nix.store, root)
    const ask = vi.fn(async () => ({ ...info, signatures: [upstream.key.sign(info)] }))
    const here = receiver({ networkOf: () => 'home', paths: { ask, isShunned: () => false }, limits: patient })
    const find = (hashPart: string) => here.upstreams.find(hashPart, new AbortController().signal)
    await find('a'.repeat(32))
    expect(ask).not.toHaveBeenCalled()
    await upstream.down()
    expect((await find(hashPartOf(root))).info?.narHash).toBe(info.narHash)
    ask.mockResolvedValue({ ...info, narSize: 1, signatures: [upstream.key.sign(info)] })
    expect((await find(hashPartOf(root))).info).toBeUndefined()
    vi.spyOn(here.trust, 'judge').mockReturnValueOnce({ ok: true, by: 'content', ca: '' })
    expect((await find(hashPartOf(root))).info).toBeUndefined()
  })

  it('is not replaced by a member if another cache has the path', async () => {
    const root = await path('root')
    const slow = stack.use(await UpstreamServer.start(upstream.key))
    await slow.add(nix.store, root)
    slow.delayMs = 100
    await upstream.down()
    const paths = { ask: vi.fn(), isShunned: () => false }
    const here = receiver({ urls: [upstream.url, slow.url], networkOf: () => 'home', paths, limits: patient })
    expect((await here.upstreams.find(hashPartOf(root), new AbortController().signal)).info?.path).toBe(root)
    expect(paths.ask).not.toHaveBeenCalled()
  })

  it('has its paths passed on only in the network that shares it', async () => {
    const root = await path('root')
    const { narHash } = await upstream.add(nix.store, root)
    const here = receiver({ networkOf: () => 'home', limits: patient })
    await here.upstreams.fetch(narHash, hashPartOf(root), new AbortController().signal)
    expect(here.held.sharedIn('home', hashPartOf(root))?.path).toBe(root)
    expect(here.held.sharedIn('work', hashPartOf(root))).toBeUndefined()
  })

  it('has its narinfos remembered by their size, not by their number', async () => {
    const root = await path('root', 2)
    const references = Array.from({ length: 1_000 }, (_, at) => pathNumbered(at, 'r'.repeat(200)))
    const paths = Array.from({ length: 300 }, (_, at) => pathNumbered(at, 'large'))
    const info = await upstream.add(nix.store, root)
    for (const one of paths) upstream.describe({ ...info, path: one, references })
    const here = receiver({ limits: patient })
    const find = (at: number) => here.upstreams.find(hashPartOf(paths.at(at) ?? ''), new AbortController().signal)
    for (const at of paths.keys()) expect((await find(at)).info).toBeDefined()
    upstream.asked.length = 0
    await find(-1)
    expect(upstream.asked).toHaveLength(0)
    await find(0)
    expect(upstream.asked).toHaveLength(1)

    function pathNumbered(at: number, name: string): string {
      return `${dirname(root)}/${String(at).padStart(32, '0')}-${name}`
    }
  })

  it('is not asked again for what it does not have', async () => {
    const here = receiver()
    const absent = `${nix.directory}/${'a'.repeat(32)}-absent`
    for (let round = 0; round < 3; round++) expect((await here.server.inject(narinfoUrl(absent))).statusCode).toBe(404)
    expect(upstream.asked).toHaveLength(1)
  })

  it('is refused when its signature is not trusted, which is said', async () => {
    const root = await path('root')
    await upstream.add(nix.store, root)
    const here = receiver()
    here.trust.remove(upstream.key.publicKey.name)
    const { statusCode, body } = await here.server.inject(narinfoUrl(root))
    expect(statusCode).toBe(404)
    expect(body).toContain(new URL(upstream.url).host)
    expect(body).toContain(`signed by ${upstream.key.publicKey.name}, which this agent does not trust`)
    expect(upstreamWarnings(here.upstreams)).toMatchObject([{ code: 'upstream.untrusted' }])
    here.trust.add(upstream.key.publicKey.text)
    expect(upstreamWarnings(here.upstreams)).toEqual([])
    here.trust.configure([], 2)
    expect((await here.server.inject(narinfoUrl(root))).statusCode).toBe(404)
    expect(upstreamWarnings(here.upstreams)).toEqual([])
  })

  it('is believed again where it was configured anew', async () => {
    const root = await path('root')
    await upstream.add(nix.store, root)
    const here = receiver({ urls: [] })
    expect((await here.server.inject(narinfoUrl(root))).statusCode).toBe(404)
    here.upstreams.configure([upstream.url])
    expect((await here.server.inject(narinfoUrl(root))).statusCode).toBe(200)
  })

  it.each<Misbehaviour>(['cuts', 'cuts-and-forgets'])('that %s is read to the end', async (misbehaves) => {
    const root = await path('root', 2_000_000)
    const { narHash } = await upstream.add(nix.store, root, 'none')
    upstream.misbehaves = misbehaves
    const here = receiver()
    const { body } = await here.server.inject(narinfoUrl(root))
    expect(sha256((await narOf(here, body)).rawPayload)).toBe(narHash)
    expect(upstream.nars.length).toBeGreaterThan(2)
  })
})

describe('a cache upstream that misbehaves', () => {
  it.each<Misbehaviour>(['hangs', 'fails', 'forges'])(
    '(%s) is a miss, and another gives the path',
    async (misbehaves) => {
      const root = await path('root')
      await upstream.add(nix.store, root)
      const good = stack.use(await UpstreamServer.start(upstream.key))
      const { narHash } = await good.add(nix.store, root)
      upstream.misbehaves = misbehaves
      const alone = receiver()
      expect((await alone.server.inject(narinfoUrl(root))).statusCode).toBe(404)
      const both = receiver({ urls: [upstream.url, good.url] })
      const { statusCode, body } = await both.server.inject(narinfoUrl(root))
      expect(statusCode).toBe(200)
      expect(sha256((await narOf(both, body)).rawPayload)).toBe(narHash)
    },
  )

  it.each<Misbehaviour>(['spoils', 'loses'])(
    '(%s) is passed over for its NAR, and another gives it',
    async (misbehaves) => {
      const root = await path('root')
      await upstream.add(nix.store, root)
      upstream.misbehaves = misbehaves
      const good = stack.use(await UpstreamServer.start(upstream.key))
      const { narHash } = await good.add(nix.store, root)
      good.delayMs = 50
      const alone = receiver()
      const first = await alone.server.inject(narinfoUrl(root))
      expect((await narOf(alone, first.body)).statusCode).toBe(404)
      expect(alone.blobs.blobs.size).toBe(0)
      // What was spoilt once is not offered again.
      expect((await alone.server.inject(narinfoUrl(root))).statusCode).toBe(404)
      const both = receiver({ urls: [upstream.url, good.url] })
      const { body } = await both.server.inject(narinfoUrl(root))
      expect(sha256((await narOf(both, body)).rawPayload)).toBe(narHash)
    },
  )

  it('comes after a slower one once a download has failed', async () => {
    const good = stack.use(await UpstreamServer.start(upstream.key))
    const here = receiver({ urls: [upstream.url, good.url], limits: patient })
    const download = async (name: string, ...caches: UpstreamServer[]) => {
      const one = await path(name)
      for (const cache of caches) await cache.add(nix.store, one)
      return (await narOf(here, (await here.server.inject(narinfoUrl(one))).body)).statusCode
    }
    good.delayMs = 50
    upstream.busyFor = 10
    expect([await download('first', upstream), await download('second', upstream, good)]).toEqual([404, 200])
    expect(upstream.busyFor).toBe(5)
  })

  it('is asked again, with pauses, while it is busy', async () => {
    const root = await path('root')
    const { narHash } = await upstream.add(nix.store, root)
    upstream.busyFor = 4
    const here = receiver({ limits: patient })
    const startMs = performance.now()
    const { body } = await here.server.inject(narinfoUrl(root))
    expect(sha256((await narOf(here, body)).rawPayload)).toBe(narHash)
    expect(performance.now() - startMs).toBeGreaterThan(10 * limits.pauseMs)
  })

  it('is avoided only briefly after it stayed busy, and the 404 says why', async () => {
    let now = 0
    const root = await path('root')
    const { narHash } = await upstream.add(nix.store, root)
    upstream.busyFor = 5
    const here = receiver({ limits: patient, now: () => now })
    const { body } = await here.server.inject(narinfoUrl(root))
    expect((await narOf(here, body)).statusCode).toBe(404)
    expect((await here.server.inject(narinfoUrl(root))).body).toContain('HTTP 503')
    now += 15_000
    expect(sha256((await narOf(here, body)).rawPayload)).toBe(narHash)
  })

  it('costs one wait, not one for each path, and is asked again when it is well', async () => {
    const root = await path('root')
    await upstream.add(nix.store, root)
    upstream.misbehaves = 'hangs'
    // An agent that is busy itself does not blame the cache.
    using _idle = vi.spyOn(performance, 'eventLoopUtilization').mockReturnValue({ idle: 1, active: 0, utilization: 0 })
    const here = receiver()
    const elapsedMs = stopwatch()
    const ask = (nth: number) =>
      here.server.inject(`/nix/${`${nth}`.padStart(32, '0')}.narinfo`).then(({ statusCode }) => statusCode)
    const all = await Promise.all(Array.from({ length: 25 }, (_, nth) => ask(nth)))
    for (let nth = 25; nth < 200; nth++) all.push(await ask(nth))
    const tookMs = elapsedMs()
    expect(new Set(all)).toEqual(new Set([404]))
    expect(tookMs).toBeLessThan(10 * SOON_MS)
    expect(here.upstreams.unavailable()).toMatchObject([{ reason: expect.stringContaining('did not answer') }])
    expect(upstream.asked.length).toBeLessThanOrEqual(25)
  })

  it('is tried again after a rest, with nobody waiting', async () => {
    let now = 0
    const root = await path('root')
    await upstream.add(nix.store, root)
    upstream.misbehaves = 'fails'
    const here = receiver({ now: () => now })
    for (let nth = 0; nth < 4; nth++) await here.server.inject(narinfoUrl(root))
    expect(upstream.asked).toHaveLength(3)
    upstream.misbehaves = undefined
    now += 60_000
    expect((await here.server.inject(narinfoUrl(root))).statusCode).toBe(404)
    await vi.waitFor(() => expect(here.upstreams.unavailable()).toEqual([]), SOON_MS_MAX)
    expect((await here.server.inject(narinfoUrl(root))).statusCode).toBe(200)
  })

  it('is no fault of the path when it is down', async () => {
    const root = await path('root')
    await upstream.add(nix.store, root)
    await upstream.down()
    const here = receiver()
    const { statusCode, body } = await here.server.inject(narinfoUrl(root))
    expect(statusCode).toBe(404)
    expect(body).toContain('ECONNREFUSED')
  })

  it('that stalls in the middle of a NAR is given up, and what came is thrown away', async () => {
    const root = await path('root')
    await upstream.add(nix.store, root)
    const here = receiver()
    const { body } = await here.server.inject(narinfoUrl(root))
    upstream.misbehaves = 'hangs'
    here.blobs.blobs.clear()
    here.held.forget(root)
    const { statusCode } = await narOf(here, body)
    expect(statusCode).toBe(404)
    expect(here.blobs.blobs.size).toBe(0)
  })
})

describe('a private cache upstream', () => {
  it('gets the credentials of its own host, and no others', async () => {
    const root = await path('root')
    const { narHash } = await upstream.add(nix.store, root)
    upstream.authorization = `Basic ${btoa(':token')}`
    const withNetrc = async (text: string) =>
      receiver({ limits: patient, netrc: new Netrc(`${await nix.add('netrc', text)}/file`, memoryLog()) })
    const other = await withNetrc('machine example.org password token\ndefault password token')
    expect((await other.server.inject(narinfoUrl(root))).body).toContain('netrc_file')
    expect(other.upstreams.unavailable()[0]?.reason, 'status warns at the first refusal').toContain('HTTP 401')
    const here = await withNetrc('machine 127.0.0.1\npassword token\n')
    const { body } = await here.server.inject(narinfoUrl(root))
    expect(sha256((await narOf(here, body)).rawPayload)).toBe(narHash)
  })

  it('is found in a netrc file with quotes, comments and macros', () => {
    const text =
      '# machine no\r\nmacdef x\nmachine no\n\nmachine A login machine password "a \\"b"\ndefault login c\nmachine a login d'
    expect([...parseNetrc(text).logins]).toEqual([['a', { login: 'machine', password: 'a "b' }]])
  })
})

describe('a download whose client hangs up', () => {
  afterEach(() => void vi.useRealTimers())

  /** Downloads wait for `gate`, and `jobs` has their signals. */
  function slow() {
    const gate = Promise.withResolvers<void>()
    const jobs: AbortSignal[] = []
    let client = new AbortController()
    const here = receiver({
      limits: patient,
      networkOf: () => 'home',
      shared: {
        once(_digest, { signal }, fetch) {
          jobs.push(signal)
          client.abort()
          return untilAborted(gate.promise, signal).then(fetch)
        },
      },
    })
    /** Starts a download and hangs up. Returns a function that asks again. */
    const leave = async (name: string, { fakesTime = false } = {}) => {
      const root = await path(name, 100)
      const { narHash } = await upstream.add(nix.store, root)
      client = new AbortController()
      await here.upstreams.find(hashPartOf(root), client.signal)
      if (fakesTime) vi.useFakeTimers({ toFake: ['setTimeout', 'clearTimeout'] })
      await expect(here.upstreams.fetch(narHash, hashPartOf(root), client.signal)).rejects.toThrow()
      return () => here.upstreams.fetch(narHash, hashPartOf(root), new AbortController().signal)
    }
    return { gate, jobs, leave }
  }

  it('goes on for the next attempt, however long that takes', async () => {
    const { gate, jobs, leave } = slow()
    const askAgain = await leave('root', { fakesTime: true })
    vi.advanceTimersByTime(29_000)
    const fetching = askAgain()
    vi.advanceTimersByTime(300_000)
    vi.useRealTimers()
    gate.resolve()
    await fetching
    expect(jobs).toHaveLength(1)
  })

  it('is cancelled if nobody asks again', async () => {
    const { jobs, leave } = slow()
    await leave('root', { fakesTime: true })
    vi.advanceTimersByTime(30_000)
    expect(jobs[0]?.aborted).toBe(true)
  })

  it('is cancelled if it is the oldest of too many', async () => {
    const { jobs, leave } = slow()
    for (let nth = 0; nth < 33; nth++) await leave(`path-${nth}`)
    expect(jobs.map(({ aborted }) => aborted)).toEqual([true, ...Array(32).fill(false)])
  })
})

it('runs only some downloads of users without rights, and lets those with rights overtake the rest', async () => {
  const gate = Promise.withResolvers<void>()
  const once = vi.fn((_digest, _terms, fetch: () => Promise<void>) => gate.promise.then(fetch))
  const { upstreams } = receiver({ limits: patient, networkOf: () => 'home', shared: { once } })
  const [flooder, other] = [new AbortController().signal, new AbortController().signal]
  markWithoutRights(flooder, () => undefined)
  const fetches: Promise<void>[] = []
  for (let nth = 0; nth < 20; nth++) {
    const root = await path(`root-${nth}`, 100)
    const { narHash } = await upstream.add(nix.store, root)
    await upstreams.find(hashPartOf(root), other)
    for (const user of nth < 19 ? [flooder] : [flooder, other])
      fetches.push(upstreams.fetch(narHash, hashPartOf(root), user))
  }
  await expect.poll(() => once.mock.calls.length).toBe(17)
  gate.resolve()
  await Promise.all(fetches)
  expect(once).toHaveBeenCalledTimes(20)
})

it('lets a user’s next download replace one that the user has left', async () => {
  let client = new AbortController()
  const jobs: AbortSignal[] = []
  const once = (_digest: string, { signal }: { signal: AbortSignal }) => {
    jobs.push(signal)
    client.abort()
    return untilAborted(Promise.withResolvers<void>().promise, signal)
  }
  const { upstreams } = receiver({ limits: patient, networkOf: () => 'home', shared: { once } })
  for (let nth = 0; nth < 17; nth++) {
    const root = await path(`root-${nth}`, 100)
    const { narHash } = await upstream.add(nix.store, root)
    client = new AbortController()
    markWithoutRights(client.signal, () => undefined)
    await upstreams.find(hashPartOf(root), client.signal)
    await expect(upstreams.fetch(narHash, hashPartOf(root), client.signal)).rejects.toThrow()
  }
  expect(jobs.filter(({ aborted }) => aborted)).toHaveLength(1)
})

it('a download that ends after a push of the same path does not replace it', async () => {
  const root = await path('root')
  const theirs = await upstream.add(nix.store, root)
  const here = receiver({ limits: patient })
  const { signal } = new AbortController()
  const { digest } = await here.blobs.write(undefined, ReadableStream.from([Buffer.from('our build')]), signal)
  here.held.put({ ...theirs, narHash: digest })
  await here.upstreams.fetch(theirs.narHash, hashPartOf(root), signal, false, false)
  here.held.putCached({ ...theirs, path: root.replace(/root$/, 'alias') }, undefined, false)
  expect(here.held.byHashPart(hashPartOf(root))?.narHash).toBe(digest)
})

it.each([true, false])(
  'a client that cached upstream’s narinfo gets that NAR after a push of another build, which stays (may push: %s)',
  async (mayPush) => {
    const root = await path('root')
    const theirs = await upstream.add(nix.store, root)
    const here = receiver({ limits: patient })
    here.mayPush = mayPush
    const { signal } = new AbortController()
    const { digest } = await here.blobs.write(undefined, ReadableStream.from([Buffer.from('our build')]), signal)
    const ours = { ...theirs, narHash: digest }
    here.held.put({ ...ours, signatures: [here.key.sign(ours)] })
    expect(sha256((await narOf(here, formatNarinfo(theirs))).rawPayload)).toBe(theirs.narHash)
    expect((await narOf(here, formatNarinfo({ ...theirs, narHash: '0'.repeat(64) }))).statusCode).toBe(404)
    expect(here.substituter.local(hashPartOf(root))?.narHash).toBe(digest)
    expect(here.blobs.has(theirs.narHash)).toBe(false)
  },
)

/** Blobs that arrive from outside: read meanwhile, followed by members, gone on with elsewhere, and never given to the end when they are wrong. */
import { createHash, randomBytes } from 'node:crypto'
import { setTimeout as delay } from 'node:timers/promises'
import type { Stream } from '@libp2p/interface'
import { afterEach, describe, expect, it } from 'vitest'
import { AgentError } from '../../../../../agent/base/error.ts'
import type { BlobSource } from '../../../../../agent/engine/content/content.ts'
import { MinimumRate } from '../../../../../agent/engine/content/fetch/minimum-rate.ts'
import { Uploads } from '../../../../../agent/engine/content/serve/uploads.ts'
import { markWithoutRights } from '../../../../../agent/engine/content/store/holds.ts'
import { ephemeralNodeKey } from '../../../../../agent/engine/credentials/keys/node-key.ts'
import { peerIdOf } from '../../../../../agent/engine/credentials/keys/peer-id.ts'
import {
  type ArrivalScope,
  Arrivals,
  type ArrivalsInit,
  type WantedBlob,
} from '../../../../../agent/features/oci/upstream/arrivals.ts'
import { ARRIVING_PROTOCOL, encodeArrivingRequest } from '../../../../../protocols/arriving/exchange.ts'
import { Frames } from '../../../../../protocols/frame.ts'
import { streamPair } from '../../../../support/stream-pair.ts'
import { SOON_MS_MAX } from '../../../../support/waiting.ts'
import { never, recordingLog, Store } from '../../../engine/content/peers.ts'

const NETWORK = 'a'.repeat(64)
const CHUNK = 64 * 1024
const bytes = randomBytes(20 * CHUNK + 17)
const digest = createHash('sha256').update(bytes).digest('hex')

type Claim = Awaited<ReturnType<ArrivalsInit['shared']['claim']>>

/** A source outside that gives what it is let to, and counts. */
class Outside {
  givenBytes = 0
  readonly askedFrom: number[] = []
  /** What it gives until more is let; then it waits, or fails. */
  limitBytes = Number.POSITIVE_INFINITY
  isBroken = false
  content = bytes

  async *from(from: number, signal: AbortSignal): AsyncGenerator<Uint8Array> {
    this.askedFrom.push(from)
    for (let at = from; at < this.content.byteLength;) {
      signal.throwIfAborted()
      if (this.isBroken) throw new AgentError('failed', 'the line is cut')
      if (at >= this.limitBytes) {
        await delay(2)
        continue
      }
      const chunk = this.content.subarray(at, Math.min(at + CHUNK, this.limitBytes))
      at += chunk.byteLength
      this.givenBytes += chunk.byteLength
      yield chunk
      await delay(0)
    }
  }
}

/** Members of one network in memory: each with a blob directory, and claims that the test decides. */
class Crowd implements AsyncDisposable {
  readonly outside = new Outside()
  readonly members: { id: string; arrivals: Arrivals; store: Store; claims: string[] }[] = []
  readonly #handlers = new Map<string, Parameters<ArrivalScope['handle']>[1]>()
  readonly #stack = new AsyncDisposableStack()
  /** Whom a member is told to ask; nobody: it fetches itself. */
  claim: (member: string) => { peerId: string; isHere: boolean } | undefined = () => undefined
  mayFetch: ArrivalsInit['mayFetch'] = () => true

  graceMs: number | undefined
  /** Who has the blob when the outside has failed. */
  holder: string | undefined
  readonly distrusted: string[] = []

  static async of(count: number, graceMs?: number): Promise<Crowd> {
    const crowd = new Crowd()
    crowd.graceMs = graceMs
    for (let nth = 0; nth < count; nth++) await crowd.#add()
    return crowd
  }

  async #add(): Promise<void> {
    const id = peerIdOf(ephemeralNodeKey().publicKey)
    const store = this.#stack.use(new Store())
    const claims: string[] = []
    const shared: ArrivalsInit['shared'] = {
      claim: async (_digest, _size, network): Promise<Claim> => {
        claims.push(network)
        const other = this.claim(id)
        return { peerId: other?.peerId, isHere: other?.isHere ?? false, [Symbol.dispose]: () => undefined }
      },
      anyHolder: async () => this.holder,
      distrust: (peerId) => void this.distrusted.push(peerId),
    }
    const { blobs } = store
    const mayFetch: ArrivalsInit['mayFetch'] = (...asked) => this.mayFetch(...asked)
    const uploads = this.#stack.use(new Uploads())
    const { log } = recordingLog()
    const minimumRate = new MinimumRate(this.graceMs)
    const arrivals = this.#stack.use(
      new Arrivals({ self: id, blobs, holdings: blobs, shared, minimumRate, mayFetch, uploads, log }),
    )
    this.members.push({ id, arrivals, store, claims })
    this.#stack.use(await arrivals.serve(NETWORK, this.#scopeOf(id)))
  }

  #scopeOf(id: string): ArrivalScope {
    return {
      openStream: async (peerId) => await this.open(peerId, id),
      handle: async (_protocol, handler) => void this.#handlers.set(id, handler),
      unhandle: async () => void this.#handlers.delete(id),
    }
  }

  async open(peerId: string, from: string): Promise<Stream> {
    const handler = this.#handlers.get(peerId)
    if (!handler) throw new Error('it is not there')
    const [near, far] = streamPair()
    void Promise.resolve(handler(far, from)).catch((error: Error) => far.abort(error))
    return near
  }

  at(nth: number) {
    return this.members[nth] as (typeof this.members)[number]
  }

  want(nth: number, more: Partial<WantedBlob> = {}, signal = never): Promise<BlobSource> {
    const { arrivals } = this.at(nth)
    return arrivals.open(
      {
        repository: 'hub/app',
        audience: 'hub',
        mayUseCopy: () => true,
        onStored: () => undefined,
        digest,
        sizeBytes: bytes.byteLength,
        network: NETWORK,
        fromOutside: (from, signal) => this.outside.from(from, signal),
        fromHolder: async () => {
          throw new AgentError('not-found', 'not from there')
        },
        ...more,
      },
      signal,
    )
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#stack.disposeAsync()
  }
}

async function all(source: BlobSource): Promise<Buffer> {
  try {
    return Buffer.concat(await Array.fromAsync(source.read(0, source.sizeBytes, never)))
  } finally {
    await source.close?.()
  }
}

let crowd: Crowd
afterEach(async () => await crowd[Symbol.asyncDispose]())

it('keeps no chunks in memory for a reader that outlasts the download', async () => {
  crowd = await Crowd.of(1)
  crowd.outside.content = Buffer.from(bytes)
  const stalled = await crowd.want(0)
  await all(await crowd.want(0))
  // The chunks are views of this buffer, so any that were kept now differ from the file.
  crowd.outside.content.fill(0)
  expect((await all(stalled)).equals(bytes)).toBe(true)
})

describe('a blob from outside', () => {
  it('is not evicted behind its first reader, who is cut off only for someone with rights', async () => {
    crowd = await Crowd.of(1)
    const { blobs } = crowd.at(0).store
    blobs.setQuota(bytes.byteLength)
    const reader = new AbortController()
    markWithoutRights(reader.signal, () => reader.abort())
    const source = await crowd.want(0, {}, reader.signal)
    await all(await crowd.want(0))
    expect([...blobs.evictable()]).toEqual([])
    await expect(crowd.want(0, { digest: 'b'.repeat(64) }, reader.signal)).rejects.toMatchObject({ code: 'limit' })
    expect(reader.signal.aborted).toBe(false)
    blobs.takeRoom(1, 1)
    expect(reader.signal.aborted).toBe(true)
    await source.close?.()
  })

  it.each([true, false])('that stalls keeps its room only for a reader with rights: %s', async (hasRights) => {
    crowd = await Crowd.of(1)
    const { blobs } = crowd.at(0).store
    blobs.setQuota(bytes.byteLength)
    crowd.outside.limitBytes = 10 * CHUNK
    const reader = new AbortController()
    if (!hasRights) markWithoutRights(reader.signal, () => reader.abort())
    const source = await crowd.want(0, {}, reader.signal)
    await Array.fromAsync(source.read(0, 10 * CHUNK, never))
    const pushing = blobs.write(undefined, [Buffer.alloc(bytes.byteLength)], never)
    await expect(hasRights ? pushing : pushing.then(() => all(source))).rejects.toThrow('no room')
    await source.close?.()
    expect(blobs.stats.blobs).toBe(hasRights ? 0 : 1)
    expect(blobs.excessBytes).toBe(hasRights ? 10 * CHUNK - bytes.byteLength : 0)
  })

  it('is refused at once if it does not fit beside a running one, which takes no room from a push', async () => {
    crowd = await Crowd.of(1)
    const { blobs } = crowd.at(0).store
    blobs.setQuota(bytes.byteLength + CHUNK)
    crowd.outside.limitBytes = 10 * CHUNK
    const source = await crowd.want(0)
    await Array.fromAsync(source.read(0, CHUNK, never))
    const other = { digest: 'b'.repeat(64), sizeBytes: CHUNK + 1 }
    await expect(crowd.want(0, other)).rejects.toMatchObject({ code: 'limit' })
    using _fits = blobs.expect(CHUNK, other)
    blobs.checkRoom(10 * CHUNK, other)
    await blobs.write(undefined, [Buffer.alloc(10 * CHUNK)], never)
    crowd.outside.limitBytes = Number.POSITIVE_INFINITY
    expect((await all(source)).equals(bytes)).toBe(true)
  })

  it('is read while it arrives, by several at once, and kept for the network', async () => {
    crowd = await Crowd.of(1)
    crowd.outside.limitBytes = 10 * CHUNK
    const source = await crowd.want(0)
    const first = Buffer.concat(await Array.fromAsync(source.read(0, CHUNK, never)))
    expect(first.equals(bytes.subarray(0, CHUNK))).toBe(true)
    const other = crowd.want(0).then(all)
    crowd.outside.limitBytes = Number.POSITIVE_INFINITY
    expect((await all(source)).equals(bytes)).toBe(true)
    expect((await other).equals(bytes)).toBe(true)
    expect(crowd.outside.givenBytes).toBe(bytes.byteLength)
    expect([...crowd.at(0).store.blobs.networksOf(digest)]).toEqual([NETWORK])
    expect((await all(await crowd.want(0))).equals(bytes)).toBe(true)
    expect(crowd.outside.askedFrom).toEqual([0])
  })

  it('goes on without readers only if it is among the latest few, and starts again on request', async () => {
    crowd = await Crowd.of(1)
    crowd.outside.limitBytes = CHUNK
    const signals: AbortSignal[] = []
    const fromOutside: WantedBlob['fromOutside'] = (from, signal) => {
      signals.push(signal)
      return crowd.outside.from(from, signal)
    }
    const others = Array.from({ length: 33 }, () => randomBytes(32).toString('hex'))
    const read = await crowd.want(0, { digest: others.pop() as string, fromOutside })
    const unread: BlobSource[] = []
    for (const one of [digest, ...others]) unread.push(await crowd.want(0, { digest: one, fromOutside }))
    await expect.poll(() => signals.length).toBe(34)
    for (const source of unread) await source.close?.()
    expect(signals.map(({ aborted }) => aborted)).toEqual([false, true, ...others.map(() => false)])
    const again = await crowd.want(0)
    await read.close?.()
    crowd.outside.limitBytes = Number.POSITIVE_INFINITY
    expect((await all(again)).equals(bytes)).toBe(true)
  })

  it('goes to no other audience, neither while it arrives nor from disk', async () => {
    crowd = await Crowd.of(1)
    crowd.outside.limitBytes = CHUNK
    const stored: string[] = []
    const source = await crowd.want(0, { onStored: () => stored.push('hub') })
    const junk = new Outside()
    junk.content = Buffer.alloc(bytes.byteLength)
    const evil = { audience: 'evil', mayUseCopy: () => false, onStored: () => stored.push('evil') }
    const other = crowd.want(0, { ...evil, fromOutside: (from, signal) => junk.from(from, signal) }).then(all)
    crowd.outside.limitBytes = Number.POSITIVE_INFINITY
    await Promise.all([all(source), expect(other).rejects.toMatchObject({ code: 'corrupt' })])
    expect(stored).toEqual(['hub'])
  })

  it('does not wait for a download from another registry, here or on a member', async () => {
    crowd = await Crowd.of(2)
    const junk = new Outside()
    junk.limitBytes = CHUNK
    const evil = await crowd.want(0, {
      repository: 'evil/x',
      audience: 'evil',
      fromOutside: (from, signal) => junk.from(from, signal),
    })
    await expect(crowd.want(0)).rejects.toMatchObject({ code: 'limit' })
    expect((await all(await crowd.want(1))).equals(bytes)).toBe(true)
    await evil.close?.()
  })

  it('does not make a caller with rights wait for one without', async () => {
    crowd = await Crowd.of(1)
    crowd.outside.limitBytes = CHUNK
    const { signal } = new AbortController()
    markWithoutRights(signal, () => undefined)
    const other = await crowd.want(0, { audience: 'anyone' }, signal)
    await expect(crowd.want(0)).rejects.toMatchObject({ code: 'limit' })
    await other.close?.()
  })

  it('is not read from a download that claims another size', async () => {
    crowd = await Crowd.of(1)
    const junk = new Outside()
    junk.content = Buffer.alloc(bytes.byteLength + 1)
    junk.limitBytes = CHUNK
    const evil = await crowd.want(0, {
      sizeBytes: bytes.byteLength + 1,
      fromOutside: (from, signal) => junk.from(from, signal),
    })
    const honest = crowd.want(0, { mayUseCopy: () => false }).then(all)
    junk.limitBytes = Number.POSITIVE_INFINITY
    await expect(all(evil)).rejects.toMatchObject({ code: 'corrupt' })
    expect((await honest).equals(bytes)).toBe(true)
  })

  it('that is another one is not read to its end, and not kept', async () => {
    crowd = await Crowd.of(1)
    crowd.outside.content = Buffer.concat([bytes.subarray(0, -1), Buffer.from([(bytes.at(-1) ?? 0) ^ 1])])
    const source = await crowd.want(0)
    const got: Uint8Array[] = []
    const reading = async () => {
      for await (const chunk of source.read(0, source.sizeBytes, never)) got.push(chunk)
    }
    await expect(reading()).rejects.toMatchObject({ code: 'corrupt' })
    expect(Buffer.concat(got).byteLength).toBeLessThan(bytes.byteLength)
    expect(crowd.at(0).store.blobs.has(digest)).toBe(false)
    await source.close?.()
  })

  it('goes on where it was cut, and fails when nothing more comes', async () => {
    crowd = await Crowd.of(1)
    crowd.outside.limitBytes = 5 * CHUNK
    const source = await crowd.want(0)
    await Array.fromAsync(source.read(0, 5 * CHUNK, never))
    crowd.outside.isBroken = true
    await expect(Array.fromAsync(source.read(0, source.sizeBytes, never))).rejects.toMatchObject({ code: 'failed' })
    expect(crowd.outside.askedFrom.slice(0, 2)).toEqual([0, 5 * CHUNK])
    await source.close?.()
    crowd.outside.isBroken = false
    crowd.outside.limitBytes = Number.POSITIVE_INFINITY
    expect((await all(await crowd.want(0))).equals(bytes)).toBe(true)
  })
})

describe('members who want the same', () => {
  it('follow the one that fetches it, two each, and the outside gives one copy', async () => {
    crowd = await Crowd.of(6)
    const [root] = crowd.members.map(({ id }) => id)
    crowd.claim = (member) => (member === root ? undefined : { peerId: root ?? '', isHere: false })
    crowd.outside.limitBytes = 4 * CHUNK
    const sources = await Promise.all(crowd.members.map((_, nth) => crowd.want(nth)))
    const read = Promise.all(sources.map(all))
    await delay(50)
    crowd.outside.limitBytes = Number.POSITIVE_INFINITY
    expect((await read).every((one) => one.equals(bytes))).toBe(true)
    expect(crowd.outside.givenBytes).toBe(bytes.byteLength)
  })

  it('go on from outside when the one that they follow fails, from where they are', async () => {
    crowd = await Crowd.of(2)
    const [root] = crowd.members.map(({ id }) => id)
    let isRootThere = true
    crowd.claim = (member) => (member === root || !isRootThere ? undefined : { peerId: root ?? '', isHere: false })
    crowd.outside.limitBytes = 8 * CHUNK
    const [, second] = await Promise.all([crowd.want(0), crowd.want(1)])
    if (!second) throw new Error('nothing')
    const start = await Array.fromAsync(second.read(0, 6 * CHUNK, never))
    expect(Buffer.concat(start).equals(bytes.subarray(0, 6 * CHUNK))).toBe(true)
    isRootThere = false
    crowd.outside.limitBytes = Number.POSITIVE_INFINITY
    await crowd.at(0).arrivals[Symbol.asyncDispose]()
    expect((await all(second)).equals(bytes)).toBe(true)
    expect(crowd.outside.askedFrom.at(-1)).toBeGreaterThan(0)
  })

  it.each([true, false])('leave one that is too slow only if the outside responds: %s', async (responds) => {
    crowd = await Crowd.of(2, 200)
    const root = crowd.at(0).id
    crowd.claim = (member) => (member === root ? undefined : { peerId: root, isHere: false })
    crowd.outside.limitBytes = 3 * CHUNK
    const direct = Object.assign(new Outside(), { isBroken: !responds })
    const first = await crowd.want(0)
    const reading = all(await crowd.want(1, { fromOutside: (from, signal) => direct.from(from, signal) }))
    await expect.poll(() => direct.askedFrom.length, { timeout: SOON_MS_MAX }).toBeGreaterThan(0)
    if (!responds) crowd.outside.limitBytes = Number.POSITIVE_INFINITY
    expect((await reading).equals(bytes)).toBe(true)
    expect(crowd.distrusted).toEqual(responds ? [root] : [])
    await first.close?.()
  })

  it('are given nothing that they may not have, and nothing of what is not here', async () => {
    crowd = await Crowd.of(2)
    const [one, two] = crowd.members.map(({ id }) => id)
    await all(await crowd.want(0))
    const asks = async (from: number) => {
      const frames = new Frames(await crowd.open(one ?? '', two ?? ''))
      await frames.write(encodeArrivingRequest({ digest: Buffer.from(digest, 'hex'), from }), never)
      return Buffer.from((await frames.read(never)) ?? []).toString('latin1')
    }
    expect(await asks(0)).toContain('sizeBytes')
    expect(await asks(bytes.byteLength + 1)).toContain('range')
    crowd.mayFetch = () => false
    expect(await asks(0)).toContain('absent')
    expect(ARRIVING_PROTOCOL).toMatch(/\/1$/)
  })

  it('get nothing of a blob that proves private while they wait for it', async () => {
    crowd = await Crowd.of(2)
    const [one = '', two = ''] = crowd.members.map(({ id }) => id)
    crowd.outside.limitBytes = 0
    const source = await crowd.want(0)
    const frames = new Frames(await crowd.open(one, two))
    await frames.write(encodeArrivingRequest({ digest: Buffer.from(digest, 'hex'), from: 0 }), never)
    expect(Buffer.from((await frames.read(never)) ?? []).toString('latin1')).toContain('sizeBytes')
    crowd.mayFetch = () => false
    crowd.outside.limitBytes = Number.POSITIVE_INFINITY
    await expect(frames.read(never)).rejects.toMatchObject({ code: 'closed' })
    await all(source)
  })

  it('get no more of a blob once they have lost their grant', async () => {
    crowd = await Crowd.of(2)
    const [one = '', two = ''] = crowd.members.map(({ id }) => id)
    crowd.outside.limitBytes = 10 * CHUNK
    const source = await crowd.want(0)
    const frames = new Frames(await crowd.open(one, two))
    await frames.write(encodeArrivingRequest({ digest: Buffer.from(digest, 'hex'), from: 0 }), never)
    await frames.read(never)
    await frames.readBytes(1, never)
    crowd.mayFetch = () => false
    crowd.outside.limitBytes = Number.POSITIVE_INFINITY
    await expect(frames.readBytes(10 * CHUNK, never)).rejects.toMatchObject({ code: 'closed' })
    await all(source)
  })

  it.each(['open', 'read'])('go to the outside once a holder has failed to %s', async (step) => {
    crowd = await Crowd.of(2)
    crowd.claim = () => ({ peerId: crowd.at(0).id, isHere: true })
    const lie = () => {
      throw new AgentError('corrupt', 'it lied')
    }
    const fromHolder = async () => (step === 'open' ? lie() : { sizeBytes: bytes.byteLength, read: lie })
    expect((await all(await crowd.want(1, { fromHolder }))).equals(bytes)).toBe(true)
    expect(crowd.distrusted).toEqual([crowd.at(0).id])
  })

  it.each([true, false])(
    'go on with a read that a holder broke off only if its bytes were right: %s',
    async (isRight) => {
      crowd = await Crowd.of(2)
      crowd.claim = () => ({ peerId: crowd.at(0).id, isHere: true })
      async function* read() {
        yield isRight ? bytes.subarray(0, CHUNK) : Buffer.alloc(CHUNK)
        throw new AgentError('not-found', 'too slow')
      }
      const reading = all(await crowd.want(1, { fromHolder: async () => ({ sizeBytes: bytes.byteLength, read }) }))
      if (isRight) expect((await reading).equals(bytes)).toBe(true)
      else await expect(reading).rejects.toThrow('too slow')
    },
  )

  it('take it from a member that was skipped, when the outside is down', async () => {
    crowd = await Crowd.of(2)
    await all(await crowd.want(0))
    crowd.outside.isBroken = true
    crowd.holder = crowd.at(0).id
    expect((await all(await crowd.want(1))).equals(bytes)).toBe(true)
  })

  it('take it from who has all of it, and from outside when he does not give it', async () => {
    crowd = await Crowd.of(2)
    const [one] = crowd.members.map(({ id }) => id)
    crowd.claim = () => ({ peerId: one ?? '', isHere: true })
    const given: string[] = []
    const fromHolder = async (peerId: string) => {
      given.push(peerId)
      return { sizeBytes: 1, read: async function* () {} } as BlobSource
    }
    await crowd.want(1, { fromHolder })
    expect(given).toEqual([one])
    expect((await all(await crowd.want(1))).equals(bytes)).toBe(true)
    expect(crowd.outside.givenBytes).toBe(bytes.byteLength)
  })
})

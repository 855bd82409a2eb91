/** What cannot be kept is still had: verified, from whoever gives it, and nothing of it is written down. */
import { readdirSync } from 'node:fs'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, onTestFinished, test, vi } from 'vitest'
import type { BlobSource, Fault } from '../../../../../agent/engine/content/content.ts'
import { PassThrough } from '../../../../../agent/engine/content/fetch/pass-through.ts'
import { OPEN_NETWORK_ID } from '../../../../../agent/engine/content/publication-key.ts'
import { answerOf } from '../../../../../agent/features/oci/errors.ts'
import type { PieceHashes, PieceHolder } from '../../../../../protocols/pieces/exchange.ts'
import { PIECE_BYTES } from '../../../../../protocols/pieces/tree.ts'
import { pattern } from '../../../../protocols/pieces/pattern.ts'
import { altered, until as honestUntil, liar, serve, trickling } from '../hostile.ts'
import { ContentNode, digestOf, never, Peer, recordingLog } from '../peers.ts'

/** Read into memory first, and read as it arrives. */
const SMALL = pattern(3 * PIECE_BYTES + 77)
const LARGE = pattern(40 * PIECE_BYTES + 5, 2)
const ID = { small: digestOf(SMALL).digest, large: digestOf(LARGE).digest }

const known = new Map()
let honest: ContentNode

beforeAll(async () => {
  honest = await ContentNode.start(known)
  await honest.store.publish(SMALL)
  await honest.store.publish(LARGE)
})
afterAll(async () => {
  await honest[Symbol.asyncDispose]()
})

async function passing(more: { hasteMs?: number } = {}) {
  const peer = await Peer.start(known)
  const faults: Fault[] = []
  const passThrough = new PassThrough({
    streams: peer.streams,
    log: recordingLog().log,
    onFault: (fault) => faults.push(fault),
    ...more,
  })
  onTestFinished(async () => {
    await passThrough[Symbol.asyncDispose]()
    await peer[Symbol.asyncDispose]()
  })
  const open = (digest: string, sources: string[], sizeBytes?: number) =>
    passThrough.open(digest, {
      network: OPEN_NETWORK_ID,
      sources,
      signal: never,
      ...(sizeBytes !== undefined && { sizeBytes }),
    })
  return { passThrough, open, faults }
}

async function lying(bytes: Uint8Array, hashes?: Uint8Array): Promise<string> {
  const peer = await Peer.start(known)
  onTestFinished(() => peer[Symbol.asyncDispose]())
  await serve(peer, liar(bytes, hashes))
  return peer.peerId
}

async function readAll(source: BlobSource, offset = 0, length = source.sizeBytes - offset): Promise<Buffer> {
  const bytes = Buffer.concat(await Array.fromAsync(source.read(offset, length, never)))
  await source.close?.()
  return bytes
}

describe('a blob that is passed on', () => {
  test('does not go on from a peer that states the same root with another size', async () => {
    const { open } = await passing()
    const forged = altered(LARGE, 3)
    await using first = await Peer.start(known)
    const shorter = liar(forged, undefined, forged.byteLength - 1)
    await serve(first, { ...shorter, get: async () => ({ error: 'absent' }) })
    const blob = await open(ID.large, [first.peerId, await lying(forged)])
    await expect(readAll(blob)).rejects.toMatchObject({ code: 'not-found' })
  })

  test.each([
    ['small', SMALL],
    ['large', LARGE],
  ] as const)('is given whole and in parts when it is %s, and counted', async (size, bytes) => {
    const { open, passThrough } = await passing()
    const whole = await open(ID[size], [honest.peerId], bytes.byteLength)
    expect(Buffer.compare(await readAll(whole), bytes)).toBe(0)
    const part = await readAll(await open(ID[size], [honest.peerId]), PIECE_BYTES + 3, PIECE_BYTES)
    expect(Buffer.compare(part, bytes.subarray(PIECE_BYTES + 3, 2 * PIECE_BYTES + 3))).toBe(0)
    const end = await readAll(await open(ID[size], [honest.peerId]), bytes.byteLength - 10)
    expect(Buffer.compare(end, bytes.subarray(-10))).toBe(0)
    expect(passThrough.stats.count).toBe(3)
  })

  test('comes from the next peer where one lies about a piece, and who lied is named', async () => {
    const { open, faults } = await passing()
    const bad = await lying(altered(LARGE, 9), digestOf(LARGE).hashes)
    const source = await open(ID.large, [bad, honest.peerId])
    expect(Buffer.compare(await readAll(source), LARGE)).toBe(0)
    expect(faults).toMatchObject([{ peerId: bad, digest: ID.large }])
  })

  test('is not taken from who has only a part, whose false list is not held against him', async () => {
    const peer = await Peer.start(known)
    onTestFinished(() => peer[Symbol.asyncDispose]())
    const told = liar(altered(LARGE, 0))
    const pieces = new Uint8Array(Math.ceil(LARGE.byteLength / PIECE_BYTES / 8)).fill(0xff)
    await serve(peer, {
      ...told,
      hashes: async (...asked) => ({ ...(await told.hashes(...asked)), pieces }) as PieceHashes,
    })
    const { open, faults } = await passing()
    const source = await open(ID.large, [peer.peerId, honest.peerId])
    expect(Buffer.compare(await readAll(source), LARGE)).toBe(0)
    expect(faults).toEqual([])
  })

  test('is not requested again from a peer whose list proved false', async () => {
    const { open } = await passing()
    const sources = [await lying(altered(LARGE, 1)), honest.peerId]
    await expect(readAll(await open(ID.large, sources))).rejects.toMatchObject({ code: 'corrupt' })
    expect(Buffer.compare(await readAll(await open(ID.large, sources)), LARGE)).toBe(0)
  })

  test('is not opened if a peer falsely claims that it is empty, and neither is a stored one', async () => {
    const sources = [await lying(new Uint8Array())]
    await expect((await passing()).open(ID.small, sources, 0)).rejects.toThrow('claims that the blob is empty')
    const options = { network: OPEN_NETWORK_ID, sources, sizeBytes: 0, evenIfHere: true, signal: never }
    await expect(honest.fetcher.open(ID.small, options)).rejects.toThrow('claims that the blob is empty')
  })

  test('comes from the next peer where one breaks off', async () => {
    const peer = await Peer.start(known)
    onTestFinished(() => peer[Symbol.asyncDispose]())
    const holder = liar(LARGE)
    await serve(
      peer,
      honestUntil(3, holder, () => Promise.reject(new Error('broken'))),
    )
    const { open, faults } = await passing()
    expect(Buffer.compare(await readAll(await open(ID.large, [peer.peerId, honest.peerId])), LARGE)).toBe(0)
    expect(faults).toEqual([])
  })

  test('that is small is taken from the next peer where all of what one states is a lie', async () => {
    const { open, faults } = await passing()
    const bad = await lying(altered(SMALL, 1))
    expect(Buffer.compare(await readAll(await open(ID.small, [bad, honest.peerId])), SMALL)).toBe(0)
    expect(faults).toMatchObject([{ peerId: bad, digest: ID.small }])
  })

  test('that is large never ends where all of what a peer states is a lie', async () => {
    const { open, faults } = await passing()
    const bad = await lying(altered(LARGE, 1))
    const source = await open(ID.large, [bad])
    let readBytes = 0
    const reading = (async () => {
      for await (const chunk of source.read(0, source.sizeBytes, never)) readBytes += chunk.byteLength
    })()
    await expect(reading).rejects.toMatchObject({ code: 'corrupt' })
    expect(readBytes).toBe(40 * PIECE_BYTES)
    expect(faults).toMatchObject([{ peerId: bad }])
    await source.close?.()
  })

  test('is refused when nobody has it, or only of another size', async () => {
    const { open } = await passing()
    await expect(open(digestOf(pattern(3, 9)).digest, [honest.peerId])).rejects.toMatchObject({ code: 'not-found' })
    await expect(open(ID.small, [honest.peerId], 5)).rejects.toMatchObject({ code: 'not-found' })
    await expect(open(ID.small, [])).rejects.toMatchObject({ code: 'not-found' })
  })

  test('takes a place of few, given back by closing', async () => {
    const { open } = await passing()
    for (let nth = 0; nth < 20; nth++) await readAll(await open(ID.small, [honest.peerId]))
    for (let nth = 0; nth < 20; nth++) await expect(open('00'.repeat(32), [honest.peerId])).rejects.toThrow()
    const half = await open(ID.large, [honest.peerId])
    for await (const _ of half.read(0, half.sizeBytes, never)) break
    await half.close?.()
    await readAll(await open(ID.small, [honest.peerId]))
  })
})

describe('what comes from outside', () => {
  const wanted = { digest: ID.large, sizeBytes: LARGE.byteLength }
  /** In crumbs of other sizes than pieces have. */
  const giving = (bytes: Uint8Array) =>
    async function* (from: number) {
      for (let at = from; at < bytes.byteLength; at += 100_001) yield bytes.subarray(at, at + 100_001)
    }

  test('is read whole or in part', async () => {
    const { passThrough } = await passing()
    for (const [offset, length] of [
      [0, LARGE.byteLength],
      [5, 300_000],
      [LARGE.byteLength - 1, 1],
      [LARGE.byteLength - 400_000, 400_000],
    ] as const) {
      await using source = asDisposable(await passThrough.openFrom(wanted, giving(LARGE), never))
      const read = await readAll(source, offset, length)
      expect(Buffer.compare(read, LARGE.subarray(offset, offset + length))).toBe(0)
    }
    expect(passThrough.stats.count).toBe(4)
  })

  test('lacks its last byte when it is another blob, is too short or too long', async () => {
    const { passThrough } = await passing()
    const faults = { corrupt: [altered(LARGE, 7), Buffer.concat([LARGE, SMALL])], failed: [LARGE.subarray(0, -1)] }
    for (const [code, all] of Object.entries(faults))
      for (const bytes of all) {
        await using source = asDisposable(await passThrough.openFrom(wanted, giving(bytes), never))
        let sizeBytes = 0
        const reading = (async () => {
          for await (const chunk of source.read(0, source.sizeBytes, never)) sizeBytes += chunk.byteLength
        })()
        await expect(reading).rejects.toMatchObject({ code })
        expect(sizeBytes).toBeLessThan(LARGE.byteLength)
      }
  })
})

function asDisposable(source: BlobSource): BlobSource & AsyncDisposable {
  return Object.assign(source, { [Symbol.asyncDispose]: async () => source.close?.() })
}

test('a quota that is full of pins refuses a fetch, and what is fetched past it leaves no trace', async () => {
  await using node = await ContentNode.start(known, { quotaBytes: 2 ** 20 })
  await node.store.publish(pattern(2 ** 20 - 10, 7))
  const options = { network: OPEN_NETWORK_ID, sources: [honest.peerId], signal: never }
  await expect(node.fetcher.fetch(ID.large, options)).rejects.toMatchObject({ code: 'limit' })
  await using passThrough = new PassThrough({ streams: node.peer.streams, log: node.store.log })
  expect(Buffer.compare(await readAll(await passThrough.open(ID.large, options)), LARGE)).toBe(0)
  expect(node.store.blobs.stats.blobs).toBe(1)
  expect(readdirSync(join(node.store.directory, 'blobs', 'partial'))).toEqual([])
  expect([...node.store.blobs.networksOf(ID.large)]).toEqual([])
})

test('a source that times out makes the registry answer 503, and one without the blob 404', async () => {
  const { open } = await passing()
  expect(await open('0'.repeat(64), [honest.peerId]).catch(answerOf)).toMatchObject({ status: 404 })
  await using mute = await Peer.start(known)
  using timers = vi.spyOn(globalThis, 'setTimeout')
  const get = () =>
    new Promise<never>(() => {
      for (const [expire, ms] of timers.mock.calls.splice(0)) if (ms === 20_000) expire()
    })
  await serve(mute, { ...liar(SMALL), get })
  expect(await open(ID.small, [mute.peerId]).catch(answerOf)).toMatchObject({ status: 503 })
})

describe('a stranger that is asked first', () => {
  async function stranger(holder: PieceHolder) {
    const peer = await Peer.start(known)
    onTestFinished(() => peer[Symbol.asyncDispose]())
    const hashes = vi.fn(holder.hashes.bind(holder))
    await serve(peer, { ...holder, hashes })
    return { hashes, sources: [peer.peerId, honest.peerId] }
  }
  const sizeOf = async (opening: Promise<BlobSource>) => {
    const source = await opening
    try {
      return Buffer.concat(await Array.fromAsync(source.read(0, source.sizeBytes, never))).byteLength
    } finally {
      await source.close?.()
    }
  }

  test.each([
    ['never answers', 'small', { ...liar(SMALL), hashes: () => new Promise<never>(() => undefined) }],
    ['states a false list and sends nothing', 'small', trickling(liar(new Uint8Array(SMALL.byteLength)))],
    ['states the true list and sends nothing', 'large', trickling(liar(LARGE))],
  ] as const)('and %s of a %s blob gives way', async (_what, size, holder) => {
    const [{ open }, { sources }] = await Promise.all([passing({ hasteMs: 500 }), stranger(holder)])
    expect(await sizeOf(open(ID[size], sources))).toBe({ small: SMALL, large: LARGE }[size].byteLength)
  })

  test('and stalls a large blob with a false list fails one read, and is asked last for the next', async () => {
    const { open } = await passing({ hasteMs: 3_000 })
    const { hashes, sources } = await stranger(trickling(liar(new Uint8Array(LARGE.byteLength))))
    await expect(sizeOf(open(ID.large, sources))).rejects.toMatchObject({ code: 'not-found' })
    expect(await sizeOf(open(ID.large, sources))).toBe(LARGE.byteLength)
    expect(hashes).toHaveBeenCalledOnce()
  })
})

/** A stranger's piece list can have 32 MiB. It is read only if the blob could be stored, and few are read at once. */
import { expect, onTestFinished, test, vi } from 'vitest'
import { PassThrough } from '../../../../../agent/engine/content/fetch/pass-through.ts'
import { OPEN_NETWORK_ID } from '../../../../../agent/engine/content/publication-key.ts'
import { HASHES_MAX, type PieceHolder } from '../../../../../protocols/pieces/exchange.ts'
import { BLOB_BYTES_MAX, HASH_BYTES } from '../../../../../protocols/pieces/tree.ts'
import { pattern } from '../../../../protocols/pieces/pattern.ts'
import { soon } from '../../../../support/waiting.ts'
import { liar, serve } from '../hostile.ts'
import { ContentNode, digestOf, Peer, until } from '../peers.ts'

const known = new Map()
const decoy = (nth: number) => digestOf(pattern(10, nth)).digest

async function node(): Promise<ContentNode> {
  const started = await ContentNode.start(known, { limits: { hasteMs: 600_000 } })
  onTestFinished(() => started[Symbol.asyncDispose]())
  return started
}

/** States the largest size, and stalls after the first answer of each list. */
async function boaster() {
  const peer = await Peer.start(known)
  onTestFinished(() => peer[Symbol.asyncDispose]())
  const asked = { first: 0, further: 0 }
  const hashes: PieceHolder['hashes'] = async (_digest, from) => {
    asked[from === 0 ? 'first' : 'further']++
    if (from > 0) await new Promise(() => undefined)
    return { sizeBytes: BLOB_BYTES_MAX, root: new Uint8Array(32), hashes: new Uint8Array(HASHES_MAX * HASH_BYTES) }
  }
  await serve(peer, { ...liar(pattern(1)), hashes })
  return { asked, options: { network: OPEN_NETWORK_ID, sources: [peer.peerId], signal: soon() } }
}

test('the list of a blob that cannot fit is not read', async () => {
  const [here, { asked, options }] = await Promise.all([node(), boaster()])
  await expect(here.fetcher.fetch(decoy(0), options)).rejects.toMatchObject({ code: 'limit' })
  await using passThrough = new PassThrough({ streams: here.peer.streams, log: here.store.log })
  await expect(passThrough.open(decoy(0), options)).rejects.toMatchObject({ code: 'not-found' })
  expect(asked).toEqual({ first: 2, further: 0 })
})

test('two long lists are read at once, and the next when one ends', async () => {
  const [here, { asked, options }] = await Promise.all([node(), boaster()])
  const room = vi.spyOn(here.store.blobs, 'checkRoom').mockReturnValue()
  const first = new AbortController()
  here.fetcher.fetch(decoy(0), { ...options, signal: first.signal }).catch(() => undefined)
  await until(() => asked.further === 1)
  for (let nth = 1; nth < 6; nth++) here.fetcher.fetch(decoy(nth), options).catch(() => undefined)
  await until(() => room.mock.calls.length >= 6 && asked.further >= 2)
  expect(asked).toEqual({ first: 6, further: 2 })
  first.abort()
  await until(() => asked.further === 3)
})

/** Whatever strangers do with what this node asks of them, it can still fetch and keep the content of closed networks. */
import { expect, onTestFinished, test } from 'vitest'
import { PassThrough } from '../../../agent/content/fetch/pass-through.ts'
import { OPEN_NETWORK_ID } from '../../../agent/content/publication-key.ts'
import { PIECE_BYTES } from '../../../protocols/pieces/tree.ts'
import { pattern } from '../../protocols/pieces/pattern.ts'
import { serveRaw } from './hostile.ts'
import { ContentNode, digestOf, type NodeOptions, never, Peer, until } from './peers.ts'

const HOME = '11'.repeat(32)
const BLOB = pattern(2 * PIECE_BYTES)
const DIGEST = digestOf(BLOB).digest
const PATIENT = { limits: { hasteMs: 600_000, pieceMs: 600_000 } }
const known = new Map()

async function node(options: NodeOptions = {}): Promise<ContentNode> {
  const started = await ContentNode.start(known, options)
  onTestFinished(() => started[Symbol.asyncDispose]())
  return started
}

/** Takes requests and never answers. */
async function silent() {
  const peer = await Peer.start(known)
  const stranger = { peerId: peer.peerId, streams: 0 }
  await serveRaw(peer, async () => void stranger.streams++)
  onTestFinished(() => peer[Symbol.asyncDispose]())
  return stranger
}

/** The options that fetch BLOB from a member. */
async function fromMember() {
  const member = await node()
  await member.store.publish(BLOB, HOME)
  return { network: HOME, sources: [member.peerId], signal: AbortSignal.timeout(10_000) }
}

function fromStranger({ peerId }: { peerId: string }) {
  const stopping = new AbortController()
  onTestFinished(() => stopping.abort())
  return { network: OPEN_NETWORK_ID, sources: [peerId], signal: stopping.signal }
}

const decoy = (nth: number) => digestOf(pattern(10, nth)).digest

test('a member’s blob is fetched while strangers hold every download', async () => {
  const here = await node(PATIENT)
  const strangers = await Promise.all([silent(), silent(), silent(), silent()])
  for (const [at, stranger] of strangers.entries())
    for (let nth = 0; nth < 13; nth++)
      here.fetcher.fetch(decoy(at * 13 + nth), fromStranger(stranger)).catch(() => undefined)
  await until(() => strangers.every(({ streams }) => streams === 12))
  await here.fetcher.fetch(DIGEST, await fromMember())
  expect(here.store.blobs.has(DIGEST)).toBe(true)
})

test('a member’s blob is passed through while a stranger holds every transfer', async () => {
  const [here, stranger] = await Promise.all([node(), silent()])
  await using passThrough = new PassThrough({ streams: here.peer.streams, log: here.store.log })
  for (let nth = 0; nth < 9; nth++) passThrough.open(decoy(nth), fromStranger(stranger)).catch(() => undefined)
  await until(() => stranger.streams === 8)
  const source = await passThrough.open(DIGEST, await fromMember())
  expect(source.sizeBytes).toBe(BLOB.byteLength)
  await source.close?.()
})

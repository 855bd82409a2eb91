/** Nodes with bulk connections; and a peer that gives one thing over its bulk connections and another over its streams. */
import type { Multiaddr } from '@multiformats/multiaddr'
import { onTestFinished } from 'vitest'
import type { BulkSource } from '../../../../agent/engine/content/bulk/connections.ts'
import type { BulkFrames } from '../../../../agent/engine/content/bulk/frames.ts'
import { BulkServer } from '../../../../agent/engine/content/bulk/server.ts'
import { answerPieces, type PieceHolder } from '../../../../protocols/pieces/exchange.ts'
import { serve } from './hostile.ts'
import { ContentNode, type NodeOptions, never, Peer, recordingLog } from './peers.ts'

/** What it gives over streams, though not before it has bulk connections: else all is there by then; and what over bulk connections. */
export type Holders = [onStream: PieceHolder, onBulk: PieceHolder | ((frames: BulkFrames) => Promise<void>)]

/** Bulk connections that are being opened for good. */
export const NEVER_OPEN: BulkSource = {
  hasOpen: () => false,
  takeOpen: () => [],
  open: () => new Promise(() => undefined),
  give: async () => undefined,
  hasher: () => undefined,
}

/** Until the test is over. */
export async function bulkNode(known: Map<string, Multiaddr[]>, options: NodeOptions = {}): Promise<ContentNode> {
  const made = await ContentNode.start(known, { bulk: {}, ...options })
  onTestFinished(() => made[Symbol.asyncDispose]())
  return made
}

export async function bulkPeer(
  known: Map<string, Multiaddr[]>,
  ...[onStream, onBulk]: Holders
): Promise<AsyncDisposable & { peerId: string; bulk: BulkServer }> {
  const peer = await Peer.start(known)
  const opened = Promise.withResolvers<void>()
  const get: PieceHolder['get'] = async (...request) => {
    await opened.promise
    return await onStream.get(...request)
  }
  await serve(peer, { ...onStream, get })
  const serveBulk = (frames: BulkFrames) => {
    opened.resolve()
    return typeof onBulk === 'function' ? onBulk(frames) : answerPieces(frames, onBulk, never, () => undefined)
  }
  const bulk = (await BulkServer.start({
    streams: peer.streams,
    pieces: { mayGive: () => true, serveBulk: (frames) => serveBulk(frames).catch(() => undefined) },
    isMember: () => false,
    hosts: ['127.0.0.1'],
    port: 0,
    log: recordingLog().log,
  })) as BulkServer
  return {
    peerId: peer.peerId,
    bulk,
    async [Symbol.asyncDispose]() {
      await bulk[Symbol.asyncDispose]()
      await peer[Symbol.asyncDispose]()
    },
  }
}

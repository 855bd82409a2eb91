/** Serves the files of this node's snapshots to members with `volume:use`, and to this node itself. Wire format: protocols/volume-files/spec.md. */
import type { Stream } from '@libp2p/interface'
import { Frames } from '../../../../protocols/frame.ts'
import { nameOf } from '../../../../protocols/volume/volume.ts'
import {
  decodeRequest,
  encodeReply,
  FILES_PROTOCOL,
  FILES_STREAMS_MAX,
  type FileEntry,
  type FilesRequest,
  pageOf,
  REQUEST_BYTES_MAX,
  type Refusal,
} from '../../../../protocols/volume-files/files.ts'
import { withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { Audit } from '../../../engine/credentials/audit/audit.ts'
import type { Entry } from '../../../system/helpers/volumes/disks.ts'
import { Image } from '../store.ts'
import type { Volumes } from '../volumes.ts'
import { Leases } from './leases.ts'

/** For all members together. Each may hold one reply. */
const STREAMS_MAX = 256
/** For a request to arrive, and again for its reply to leave. */
const FRAME_MS_MAX = 60_000
/** A full page of the helper. */
const LISTED_MAX = 512

export type Answer = { entries: FileEntry[]; more: boolean; bytes: Uint8Array }
const NOTHING: Answer = { entries: [], more: false, bytes: new Uint8Array() }

export class FileServer implements AsyncDisposable {
  readonly #volumes: Volumes
  readonly #audit: Pick<Audit, 'append'>
  readonly #leases: Leases
  /** Requests at the helper, by member. Resetting a stream frees the stream's slot, but does not end the work. */
  readonly #reads = new Map<string, number>()

  private constructor(volumes: Volumes, audit: Pick<Audit, 'append'>) {
    this.#volumes = volumes
    this.#audit = audit
    this.#leases = new Leases(volumes.network.db, (key, snapshot) => volumes.replicas.get(key)?.replica.pin(snapshot))
  }

  /** Call once `volumes` has its replicas and before it has heard from the disk, so that the leases are back before anything is pruned. */
  static async start(volumes: Volumes, audit: Pick<Audit, 'append'>): Promise<FileServer> {
    const server = new FileServer(volumes, audit)
    const limits = { maxInboundStreams: FILES_STREAMS_MAX, maxStreams: STREAMS_MAX }
    await volumes.network.scope.handle(FILES_PROTOCOL, (stream, peerId) => server.#serve(stream, peerId), limits)
    return server
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#volumes.network.scope.unhandle(FILES_PROTOCOL)
    this.#leases[Symbol.dispose]()
  }

  async answer(peerId: string, request: FilesRequest): Promise<Answer | Refusal> {
    const { catalog, network, peers, replicas } = this.#volumes
    const { volume, snapshot } = request
    if (!catalog.allows(peerId, 'use', volume)) {
      const why = `no grant gives volume:use ${nameOf(volume)}`
      this.#audit.append({ event: 'access.refused', network: network.name, peerId, name: peers.nameOf(peerId), why })
      return 'refused'
    }
    const replica = replicas.get(volume)?.replica
    const isHeld = () => catalog.own(volume)?.holds.some(({ name }) => name === snapshot) === true
    if (!(replica?.store instanceof Image) || !isHeld()) return 'absent'
    if (request.op === 'keep') {
      this.#leases.renew({ peer: peerId, volume, snapshot })
      return NOTHING
    }
    const reads = this.#reads.get(peerId) ?? 0
    if (reads >= FILES_STREAMS_MAX) return 'busy'
    this.#reads.set(peerId, reads + 1)
    try {
      using _pin = replica.pin(snapshot)
      return await readFrom(replica.store, request)
    } catch (error) {
      if (error instanceof AgentError && error.code === 'not-found') return 'absent'
      network.log.debug({ volume, reason: reasonOf(error) }, 'volume.read_failed')
      return 'busy'
    } finally {
      const left = (this.#reads.get(peerId) ?? 1) - 1
      if (left === 0) this.#reads.delete(peerId)
      else this.#reads.set(peerId, left)
    }
  }

  async #serve(stream: Stream, peerId: string): Promise<void> {
    const frames = new Frames(stream)
    for (;;) {
      const frame = await frames.read(withTimeout(FRAME_MS_MAX), REQUEST_BYTES_MAX)
      if (frame === undefined) return await frames.close(withTimeout(FRAME_MS_MAX))
      const answer = await this.answer(peerId, decodeRequest(frame))
      const signal = withTimeout(FRAME_MS_MAX)
      if (typeof answer === 'string') await frames.write(encodeReply(answer), signal)
      else {
        await frames.write(encodeReply({ ...answer, length: answer.bytes.byteLength }), signal)
        await frames.writeBytes(answer.bytes, signal)
      }
    }
  }
}

async function readFrom({ disks, id }: Image, request: Exclude<FilesRequest, { op: 'keep' }>): Promise<Answer> {
  const place = { id, snapshot: request.snapshot, path: request.path === '' ? [] : request.path.split('/') }
  switch (request.op) {
    case 'read':
      return { ...NOTHING, bytes: await disks.read(place, request.offset, request.length) }
    case 'list': {
      const all = await disks.list(place, request.after)
      const entries = pageOf(all.map(inRange))
      return { ...NOTHING, entries, more: entries.length < all.length || all.length === LISTED_MAX }
    }
    case 'stat':
      try {
        return { ...NOTHING, entries: [inRange(await disks.stat(place))] }
      } catch (error) {
        if (!(error instanceof AgentError && error.code === 'not-found')) throw error
        // The helper says the same of a missing snapshot, which must not pass for a missing file.
        await disks.stat({ ...place, path: [] })
        return NOTHING
      }
  }
}

/** A file can have any time and size. */
function inRange(entry: Entry): FileEntry {
  const integer = (value: number) => Math.min(Math.max(0, Math.floor(value)), Number.MAX_SAFE_INTEGER)
  return { ...entry, sizeBytes: integer(entry.sizeBytes), modifiedMs: integer(entry.modifiedMs) }
}

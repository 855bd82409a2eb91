/** Reads a snapshot's files from whichever holder answers, this node first. It keeps nothing about a mount, so a restart loses nothing. */

import { WireError } from '../../../../protocols/error.ts'
import { Frames } from '../../../../protocols/frame.ts'
import { nameOf } from '../../../../protocols/volume/volume.ts'
import {
  decodeReply,
  encodeRequest,
  FILES_PROTOCOL,
  type FilesRequest,
  REPLY_BYTES_MAX,
} from '../../../../protocols/volume-files/files.ts'
import { withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { allowHint } from '../../../engine/credentials/missing-right.ts'
import type { Volumes } from '../volumes.ts'
import type { Answer, FileServer } from './file-server.ts'

/** A holder has this long to be reached, to reply, and to send each slice of the bytes. */
const STEP_MS_MAX = 10_000
const SLICE_BYTES = 64 * 1024

export class FileReader {
  readonly #volumes: Volumes
  readonly #server: Pick<FileServer, 'answer'>
  /** By peer id. The holder that failed last is asked last. */
  readonly #failedMs = new Map<string, number>()

  constructor(volumes: Volumes, server: Pick<FileServer, 'answer'>) {
    this.#volumes = volumes
    this.#server = server
  }

  /** `keep` goes to all holders, so that any of them can take over. @throws {AgentError} `not-found`, `not-allowed`, `failed` */
  async ask(request: FilesRequest, signal: AbortSignal): Promise<Answer> {
    const holders = this.#holdersOf(request)
    const failures = new Map<string, unknown>()
    const attempt = (peerId: string) =>
      this.#askOne(peerId, request, signal).catch((error: unknown) => {
        failures.set(peerId, error)
        if (!signal.aborted) this.#failedMs.set(peerId, performance.now())
        throw error
      })
    for (const together of request.op === 'keep' ? [holders] : holders.map((one) => [one])) {
      const answer = await Promise.any(together.map(attempt)).catch(() => signal.throwIfAborted())
      if (answer) return answer
    }
    throw this.#explain(nameOf(request.volume), failures)
  }

  #holdersOf({ volume, snapshot }: FilesRequest): string[] {
    const { catalog, network, peers } = this.#volumes
    const rank = (peerId: string) =>
      Number(peers.isConnected(peerId)) +
      Number(peerId === network.self) +
      2 * Number(catalog.allows(peerId, 'use', volume))
    const failedMs = (peerId: string) => this.#failedMs.get(peerId) ?? 0
    const { entries, doubted } = catalog.expect(volume)
    const all = [...entries, ...doubted]
      .filter(({ store, holds }) => store === 'image' && holds.some(({ name }) => name === snapshot))
      .map(({ peerId }) => peerId)
      .sort((a, b) => rank(b) - rank(a) || failedMs(a) - failedMs(b))
    const online = all.filter((peerId) => peers.isOnline(peerId))
    // After a restart, this node may not know yet who is online.
    return online.length > 0 ? online : all
  }

  async #askOne(peerId: string, request: FilesRequest, signal: AbortSignal): Promise<Answer> {
    const { network } = this.#volumes
    if (peerId === network.self) {
      const answer = await this.#server.answer(peerId, request)
      if (typeof answer === 'string') throw new WireError(answer, 'the request was declined')
      return answer
    }
    const step = () => withTimeout(STEP_MS_MAX, signal)
    const frames = new Frames(await network.scope.openStream(peerId, FILES_PROTOCOL, step()))
    try {
      await frames.write(encodeRequest(request), step())
      const frame = await frames.read(step(), REPLY_BYTES_MAX)
      if (frame === undefined) throw new WireError('closed', 'the stream ended without a reply')
      const { entries, more, length } = decodeReply(frame, request)
      const bytes = new Uint8Array(length)
      for (let at = 0; at < length; at += SLICE_BYTES)
        await frames.readInto(bytes.subarray(at, at + SLICE_BYTES), step())
      return { entries, more, bytes }
    } finally {
      frames.abort(new Error('the request is over'))
    }
  }

  #explain(name: string, failures: ReadonlyMap<string, unknown>): AgentError {
    const { network, peers } = this.#volumes
    const next = `\`agent volume show ${name}\` lists its snapshots and who has them.`
    const areAll = (code: string) => failures.values().every((one) => one instanceof WireError && one.code === code)
    if (areAll('absent'))
      return new AgentError('not-found', `no machine that can read ${name} has that snapshot`, { next })
    if (areAll('refused'))
      return new AgentError('not-allowed', `this machine lacks the grant volume:use ${name}`, {
        next: allowHint(network.membership.self.name, `volume:use ${name}`, network.name),
      })
    const reasons = [...failures].map(([peerId, error]) => `${peers.nameOf(peerId)}: ${reasonOf(error)}`)
    return new AgentError('failed', `${name} cannot be read (${reasons.join('; ')})`, { next })
  }
}

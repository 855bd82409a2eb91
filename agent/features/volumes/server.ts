/**
 * Answers members' requests about volumes. Wire format: protocols/volume/spec.md.
 *
 * The grant is checked before anything else, and again whenever the policy or a certificate changes: a request that has lost it is aborted.
 */
import type { Stream } from '@libp2p/interface'
import { encodeCbor } from '../../../protocols/cbor.ts'
import { WireError } from '../../../protocols/error.ts'
import { MESSAGE_LENGTH_MAX } from '../../../protocols/run/exchange.ts'
import {
  decodeVolumeRequest,
  type Outcome,
  type Pull,
  VOLUME_FRAME_BYTES_MAX,
  VOLUME_PROTOCOL,
  VOLUME_STREAMS_MAX,
  type VolumeReply,
  type VolumeRequest,
} from '../../../protocols/volume/exchange.ts'
import { nameOf } from '../../../protocols/volume/volume.ts'
import { untilAborted } from '../../base/abort.ts'
import { AgentError } from '../../base/error.ts'
import { Slots } from '../../base/slots.ts'
import type { Audit } from '../../engine/credentials/audit/audit.ts'
import { allowHint } from '../../engine/credentials/missing-right.ts'
import type { Gate } from '../../engine/mesh/admission/gate.ts'
import { errorReply, Replies } from '../../engine/mesh/replies.ts'
import { refusalOf } from './askers.ts'
import { push, SILENCE_MS_MAX } from './transfer.ts'
import type { Volumes } from './volumes.ts'

/** Each is a process of the root helper. */
const SENDS_MAX = 32
const AUDITED = new Set<VolumeRequest['op']>(['hold', 'attach', 'set', 'restore', 'release', 'remove'])

export type VolumeServerDeps = { volumes: Volumes; gate: Pick<Gate, 'onProven'>; audit: Pick<Audit, 'append'> }

/** The asker's side of a request. */
type Exchange = { peerId: string; key: string; write: (frame: Uint8Array) => Promise<void>; abort: AbortController }

export class VolumeServer implements AsyncDisposable {
  readonly #deps: VolumeServerDeps
  readonly #running = new Set<AbortController>()
  readonly #sends = new Slots(SENDS_MAX)

  private constructor(deps: VolumeServerDeps) {
    this.#deps = deps
  }

  static async start(deps: VolumeServerDeps): Promise<VolumeServer> {
    const server = new VolumeServer(deps)
    const handler = (stream: Stream, peerId: string) => server.#serve(stream, peerId)
    await deps.volumes.network.scope.handle(VOLUME_PROTOCOL, handler, { maxInboundStreams: VOLUME_STREAMS_MAX })
    return server
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#deps.volumes.network.scope.unhandle(VOLUME_PROTOCOL)
    for (const abort of this.#running) abort.abort(new AgentError('failed', 'its agent is stopping'))
  }

  async #serve(stream: Stream, peerId: string): Promise<void> {
    const { catalog, network } = this.#deps.volumes
    const replies = new Replies(stream)
    const abort = new AbortController()
    replies.gone.addEventListener('abort', () => abort.abort(replies.gone.reason))
    const first = await replies.readRequest(VOLUME_FRAME_BYTES_MAX)
    if (first === undefined) return
    const write = (frame: Uint8Array) => untilAborted(replies.write(frame), abort.signal)
    let last: VolumeReply
    let told = () => ({})
    this.#running.add(abort)
    try {
      const { volume: key, news, request } = decodeVolumeRequest(first)
      using _allowed = this.#allow(request, { peerId, key, write, abort })
      told = () => (catalog.allows(peerId, 'hold', key) ? catalog.news(key) : {})
      if (news !== undefined) catalog.hear(peerId, key, news)
      const outcome = await this.#answer(request, { peerId, key, write, abort })
      last = { type: 'done', ...told(), outcome: JSON.parse(JSON.stringify(outcome)) }
    } catch (error) {
      if (replies.gone.aborted) return
      if (!(error instanceof AgentError || error instanceof WireError || abort.signal.aborted))
        network.log.error({ err: error, peerId }, 'volume.request_failed')
      last = { ...errorReply(abort.signal.reason ?? error), ...told() }
    } finally {
      this.#running.delete(abort)
    }
    await replies.end(encodeCbor(last))
  }

  /** Aborts the request if the grant is lost before the result is disposed. @throws {AgentError} `not-allowed` */
  #allow({ op }: VolumeRequest, { peerId, key, abort }: Exchange): Disposable {
    const { volumes, gate, audit } = this.#deps
    const { network, catalog, peers } = volumes
    const [verb, name] = [op === 'state' || op === 'pull' ? 'hold' : 'use', peers.nameOf(peerId)] as const
    const check = () => {
      const grant = `volume:${verb} ${nameOf(key)}`
      const next = allowHint(name, `'${grant}'`, network.name)
      const refusal =
        network.memberOf(peerId) !== undefined && catalog.allows(peerId, verb, key)
          ? refusalOf(volumes, peerId, key, op)
          : new AgentError('not-allowed', `${name} lacks the grant ${grant}`, { next })
      if (refusal === undefined) return
      audit.append({ event: 'access.refused', network: network.name, peerId, name, why: refusal.message })
      abort.abort(refusal)
    }
    check()
    abort.signal.throwIfAborted()
    if (AUDITED.has(op))
      audit.append({
        event: 'volume.requested',
        network: network.name,
        peerId,
        name,
        why: `${op} ${nameOf(key)}`,
        action: op,
      })
    const listening = new DisposableStack()
    listening.defer(network.membership.onChange(check))
    listening.defer(network.members.onChange(check))
    listening.defer(gate.onProven((proven) => proven === peerId && check()))
    return listening
  }

  async #answer(request: VolumeRequest, exchange: Exchange): Promise<Outcome> {
    const { peerId, key, write, abort } = exchange
    if (request.op === 'pull') return await this.#send(request, exchange)
    // Progress is not worth waiting for, and an asker that has gone aborts the signal.
    const step = (text: string) =>
      void write(encodeCbor({ type: 'step', text: text.slice(0, MESSAGE_LENGTH_MAX) })).catch(() => undefined)
    return await this.#deps.volumes.perform(key, request, {
      step,
      signal: abort.signal,
      askedBy: peerId,
    })
  }

  async #send(request: Pull, { peerId, key, write, abort }: Exchange): Promise<Outcome> {
    using _slot = { [Symbol.dispose]: await this.#sends.take(abort.signal) }
    const { replica } = this.#deps.volumes.keptOf(key)
    await replica.open()
    const increment = replica.offer(peerId, request)
    using pins = new DisposableStack()
    const end = this.#deps.volumes.catalog.allows(peerId, 'use', key)
      ? undefined
      : () => abort.abort(new AgentError('failed', 'the volume is nearly full, and the transfer took too long'))
    for (const name of [increment.snapshot.name, increment.parent]) if (name) pins.use(replica.pin(name, end))
    const silence = setTimeout(() => abort.abort(new AgentError('failed', 'the transfer stalled')), SILENCE_MS_MAX)
    pins.defer(() => clearTimeout(silence))
    await write(encodeCbor({ type: 'stream', ...increment }))
    const writePiece = (piece: Uint8Array) => write(piece).then(() => void silence.refresh())
    try {
      return {
        checksum: await push(replica.store.send(increment, abort.signal), request.resume?.offset ?? 0, writePiece),
      }
    } catch (error) {
      if (!abort.signal.aborted) replica.doubt()
      throw error
    }
  }
}

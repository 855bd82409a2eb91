/** Sends requests to the members that run apps, this node included. Errors name the machine that they are about. */
import { encodeCbor } from '../../../protocols/cbor.ts'
import { Frames } from '../../../protocols/frame.ts'
import { verbsOf } from '../../../protocols/membership/policy.ts'
import {
  decodeRunReply,
  REQUEST_BYTES_MAX,
  type ReplyOf,
  RUN_PROTOCOL,
  type RunInput,
  type RunReply,
  type RunRequest,
} from '../../../protocols/run/exchange.ts'
import { withTimeout } from '../../base/abort.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import type { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import { lapseOf } from '../../engine/networks/lapse.ts'
import { errorFrom } from '../../engine/networks/member-named.ts'
import type { Exchange, RunServer } from './host/server.ts'

/** Includes dialling through a relay. */
const OPEN_MS_MAX = 15_000

export type Asking = {
  signal: AbortSignal
  /** Gets the replies before the last. The next one waits for it. */
  onReply?: (reply: ReplyOf<'step' | 'output'>) => Promise<void> | void
  input?: AsyncIterable<RunInput>
}

export class Hosts {
  readonly #network: ClosedNetwork
  readonly #local: Pick<RunServer, 'answer'>

  constructor(network: ClosedNetwork, local: Pick<RunServer, 'answer'>) {
    this.#network = network
    this.#local = local
  }

  nameOf(peerId: string): string {
    return this.#network.members.nameOf(peerId) ?? peerId
  }

  isOnline(peerId: string): boolean {
    return peerId === this.#network.self || this.#network.stateOf(peerId) === 'here'
  }

  /** Resolves with the last reply, which must have the given type. @throws {AgentError} `unavailable` if the agent is away; whatever it reports */
  async ask<Type extends RunReply['type']>(
    peerId: string,
    request: RunRequest,
    type: Type,
    { signal, onReply, input = noInput() }: Asking,
  ): Promise<ReplyOf<Type>> {
    const send = async (reply: RunReply) => {
      if (reply.type === 'step' || reply.type === 'output') await onReply?.(reply)
    }
    const exchange = { signal, input, send }
    const isLocal = peerId === this.#network.self
    try {
      const last = await (isLocal
        ? this.#local.answer(request, peerId, exchange)
        : this.#askPeer(peerId, request, exchange))
      if (last.type === type) return last as ReplyOf<Type>
      if (last.type !== 'error') throw new AgentError('failed', `its reply is "${last.type}", not "${type}"`)
      throw new AgentError(last.code, last.message, last.next === undefined ? {} : { next: last.next })
    } catch (cause) {
      signal.throwIfAborted()
      if (!(cause instanceof AgentError)) throw cause
      const { code, message, next } = cause
      const lapse = code === 'unavailable' && !isLocal ? lapseOf(this.#network) : undefined
      if (lapse !== undefined) throw new AgentError(code, lapse.message, { cause, next: lapse.next ?? '' })
      const text = errorFrom(this.#network, peerId, this.#network.known.withFormerNames(message))
      throw new AgentError(code, text, { cause, ...(next && { next }) })
    }
  }

  async #askPeer(peerId: string, request: RunRequest, exchange: Exchange): Promise<RunReply> {
    const name = this.nameOf(peerId)
    const stream = await this.#network.scope
      .openStream(peerId, RUN_PROTOCOL, withTimeout(OPEN_MS_MAX, exchange.signal))
      .catch((cause: unknown) => {
        throw new AgentError('unavailable', 'cannot be reached', { cause, next: `\`agent ping ${name}\` shows why.` })
      })
    const frames = new Frames(stream)
    // A host that has lost its grant would not end the session itself.
    const demoted = new AbortController()
    const stopWatching = this.#network.membership.onChange(() => {
      if (request.op === 'exec' && !mayHost(this.#network, peerId, request.name))
        demoted.abort(new AgentError('not-allowed', `it has lost the grant run:host ${request.name}`))
    })
    const signal = AbortSignal.any([exchange.signal, demoted.signal])
    let hasReplied = false
    try {
      await frames.write(encodeCbor(request), signal)
      // A failure to write shows as a failure to read.
      pump(exchange.input, frames, signal).catch(() => undefined)
      for (;;) {
        const frame = await frames.read(signal, REQUEST_BYTES_MAX)
        if (frame === undefined) throw new Error('the stream ended early')
        const reply = decodeRunReply(frame)
        hasReplied = true
        if (reply.type !== 'step' && reply.type !== 'output') return reply
        await exchange.send(reply)
      }
    } catch (cause) {
      demoted.signal.throwIfAborted()
      if (cause instanceof AgentError) throw cause
      const undone = request.op === 'run' ? 'It undoes a start that it had not finished. ' : ''
      const upgrade = hasReplied ? '' : ` If this keeps happening, the agent on ${name} may need an upgrade.`
      const next =
        request.op === 'logs'
          ? 'Its agent may be restarting, which does not stop the app. Run the command again.'
          : `${undone}\`agent ps\` shows what runs.${upgrade}`
      throw new AgentError('unavailable', `the connection was lost (${reasonOf(cause)})`, { cause, next })
    } finally {
      stopWatching()
      frames.abort(new Error('the request is over'))
    }
  }
}

/** Whether the policy lets a member run an app for this node. */
export function mayHost(network: ClosedNetwork, peerId: string, app: string): boolean {
  const member = network.members.get(peerId)
  return member !== undefined && network.membership.allows(member, `run:host ${app}`)
}

/** Whether it lets the member run any app at all. */
export function mayHostAny(network: ClosedNetwork, peerId: string): boolean {
  const verbs = verbsOf(network.membership.policy?.statement.grants ?? [])
  const apps = [...verbs].flatMap((verb) => /^run:host (.+)/.exec(verb)?.[1]?.replace('*', 'any') ?? [])
  return apps.some((app) => mayHost(network, peerId, app))
}

async function pump(input: AsyncIterable<RunInput>, frames: Frames, signal: AbortSignal): Promise<void> {
  for await (const message of input) await frames.write(encodeCbor(message), signal)
}

async function* noInput(): AsyncGenerator<RunInput> {}

/**
 * Answers requests about this node's instances, from members and from the node's own API. Wire format: protocols/run/spec.md.
 *
 * The grant is checked before anything else. All that a request has needed is checked again whenever the policy or a certificate changes, and a request
 * that has lost any of it is aborted. A change is also checked when its turn comes, since the slot may hold another app by then.
 */
import type { Stream } from '@libp2p/interface'
import { manifestCid } from '../../../../protocols/artifact/artifact.ts'
import { encodeCbor } from '../../../../protocols/cbor.ts'
import { WireError } from '../../../../protocols/error.ts'
import type { Frames } from '../../../../protocols/frame.ts'
import { isRepeatable } from '../../../../protocols/ordinal.ts'
import { decodeApp } from '../../../../protocols/run/app.ts'
import {
  CHUNK_BYTES_MAX,
  decodeRunInput,
  decodeRunRequest,
  MESSAGE_LENGTH_MAX,
  REQUEST_BYTES_MAX,
  type ReplyOf,
  type RequestOf,
  type Room,
  RUN_PROTOCOL,
  RUN_STREAMS_MAX,
  type RunInput,
  type RunReply,
  type RunRequest,
} from '../../../../protocols/run/exchange.ts'
import type { Vote } from '../../../../protocols/run/failover.ts'
import type { InstanceBody } from '../../../../protocols/run/instance.ts'
import { untilAborted, withTimeout } from '../../../base/abort.ts'
import { AgentError } from '../../../base/error.ts'
import type { Audit } from '../../../engine/credentials/audit/audit.ts'
import { peerIdOf } from '../../../engine/credentials/keys/peer-id.ts'
import { allowHint } from '../../../engine/credentials/missing-right.ts'
import type { Gate } from '../../../engine/mesh/admission/gate.ts'
import { errorReply, Replies, UPGRADE } from '../../../engine/mesh/replies.ts'
import type { ClosedNetwork } from '../../../engine/networks/closed-network.ts'
import type { FileServer } from '../files/server.ts'
import type { Logs } from '../logs/logs.ts'
import { inspect, type Output } from '../podman/containers.ts'
import type { Podman } from '../podman/podman.ts'
import type { Conversions } from './conversions.ts'
import type { Grants } from './grants.ts'
import type { Host } from './host.ts'
import type { ImageUpdates } from './image-updates.ts'
import type { Instance } from './instance.ts'
import { execIn, feedContainer, usageOf } from './output.ts'
import { type Asker, isEntering, verbsOf } from './rights.ts'
import type { Work } from './supply.ts'

/** For the supervisor to learn that a container whose log has ended has ended too. */
const ENDED_MS_MAX = 5_000
const AUDITED = new Set<RunRequest['op']>([
  'fetch',
  'pull',
  'run',
  'standby',
  'rollback',
  'start',
  'stop',
  'remove',
  'purge',
  'delete-volume',
  'replicate-volume',
  'exec',
  'files',
  'volume-files',
  'app',
])

/** The asker's side of a request, apart from its last reply. */
export type Exchange = {
  input: AsyncIterable<RunInput>
  /** Resolves when the asker is ready for more. */
  send: (reply: RunReply) => Promise<void>
  signal: AbortSignal
}

/** Changes go through ../failover/guard.ts, since the instance may have failover. */
type Guard = {
  run(request: RequestOf<'run'>, work: Work): Promise<InstanceBody>
  change(request: RequestOf<'start' | 'stop' | 'rollback'>, work: Work): Promise<InstanceBody>
  remove(request: RequestOf<'remove'>, work: Work): Promise<void>
  fetch(request: RequestOf<'fetch'>, work: Work): Promise<void>
  standBy(request: RequestOf<'standby'>, work: Work): Promise<void>
  vote(request: RequestOf<'vote'>, asker: Asker): Vote | undefined
}

type Rights = Pick<Work, 'asker' | 'admit' | 'insist'>

export type RunServerDeps = {
  network: ClosedNetwork
  host: Host
  guard: Guard
  files: Pick<FileServer, 'answer'>
  conversions: Pick<Conversions, 'replicate'>
  logs: Pick<Logs, 'read'>
  updates: ImageUpdates
  grants: Grants
  podman: Podman
  gate: Pick<Gate, 'onProven'>
  audit: Pick<Audit, 'append'>
}

export class RunServer implements AsyncDisposable {
  readonly #deps: RunServerDeps
  readonly #stopping = new AbortController()

  private constructor(deps: RunServerDeps) {
    this.#deps = deps
  }

  static async start(deps: RunServerDeps): Promise<RunServer> {
    const server = new RunServer(deps)
    const handler = (stream: Stream, peerId: string) => server.#serve(stream, peerId)
    await deps.network.scope.handle(RUN_PROTOCOL, handler, { maxInboundStreams: RUN_STREAMS_MAX })
    return server
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#deps.network.scope.unhandle(RUN_PROTOCOL)
    this.#stopping.abort(new AgentError('unavailable', 'the agent is stopping'))
  }

  /** Resolves with the last reply. @throws {AgentError} */
  async answer(request: RunRequest, peerId: string, exchange: Exchange): Promise<RunReply> {
    const { network, gate, audit } = this.#deps
    const rights = this.#rightsFor(request, peerId)
    if ('epoch' in request && !isRepeatable(request.epoch))
      throw new AgentError('limit', `the deployment of ${request.name} is dated a year ahead of that machine’s clock`, {
        next: 'Check both clocks. If they are right, an existing replica is dated ahead: try again later, or remove it with `agent rm`.',
      })
    const lost = new AbortController()
    const recheck = () => {
      try {
        rights.admit()
      } catch (error) {
        lost.abort(error)
      }
    }
    using listening = new DisposableStack()
    listening.defer(network.membership.onChange(recheck))
    listening.defer(network.members.onChange(recheck))
    listening.defer(gate.onProven((proven) => proven === peerId && recheck()))
    if (AUDITED.has(request.op) && 'name' in request) {
      const name = network.nameOf(peerId)
      audit.append({
        event: 'instance.requested',
        network: network.name,
        peerId,
        name,
        why: `${request.op} ${request.name}`,
        action: request.op,
      })
    }
    const signal = AbortSignal.any([exchange.signal, lost.signal, this.#stopping.signal])
    try {
      return await this.#perform(request, rights, { ...exchange, signal })
    } catch (error) {
      signal.throwIfAborted()
      throw error instanceof WireError
        ? new AgentError('usage', `invalid app: ${error.message}`, { next: UPGRADE })
        : error
    }
  }

  /** An asker can keep a request open for days, by a slow registry or health check, so it keeps nothing that it has lost meanwhile. @throws {AgentError} `not-allowed` */
  #rightsFor(request: RunRequest, peerId: string): Rights {
    const first = this.#admit(request, peerId)
    const [verbs, checks] = [new Set<string>(), [] as (() => void)[]]
    const expect = (verb: string) => {
      first.expect(verb)
      verbs.add(verb)
    }
    return {
      asker: { ...first, expect },
      admit: () => {
        const now = this.#admit(request, peerId)
        for (const verb of verbs) now.expect(verb)
        for (const check of checks) check()
      },
      insist: (check) => {
        check()
        checks.push(check)
      },
    }
  }

  /** Judges by the app's present asker, which may change while a request is open. @throws {AgentError} `not-allowed` */
  #admit(request: RunRequest, peerId: string): Asker {
    const { network, host, grants } = this.#deps
    const current =
      'slot' in request ? host.find(request)?.asked('cid' in request ? request.cid : undefined) : undefined
    const entered = isEntering(request, [current?.askedBy, ...(current?.authors ?? [])].includes(peerId))
      ? current
      : undefined
    const asker = this.#askerOf(peerId)
    for (const verb of verbsOf(request)) asker.expect(verb)
    if (request.op === 'remove' && request.withVolumes)
      for (const name of host.find(request)?.volumes ?? []) asker.expect(`volume:use ${name}`)
    if (entered === undefined || peerId === network.self) return asker
    const instance = request.op === 'rollback' ? host.find(request) : undefined
    for (const app of instance ? [entered, instance.asked(instance.body.earlier)] : [entered]) {
      for (const verb of grants.verbsFor(app, peerId)) asker.expect(verb)
      const lack = grants.missingService(asker.member, app)
      if (lack !== undefined) throw this.#refusal(peerId, lack.missing, lack.verb)
    }
    return asker
  }

  /** An author has not asked for anything, so what it lacks is not audited. */
  async #fit({ name, app: outline, authors = [] }: RequestOf<'fit'>, work: Work): Promise<Room> {
    const { network, host, grants } = this.#deps
    const app = decodeApp(outline)
    for (const author of authors.filter((one) => one !== network.self)) {
      const member = grants.authorOf(author)
      if (member === undefined) throw new AgentError('not-allowed', `${author} is no longer a member`)
      const may = (verb: string) => network.membership.allows(member, verb)
      const expect = (verb: string) => {
        if (!may(verb)) throw new AgentError('not-allowed', `${network.nameOf(author)} does not have ${verb} here`)
      }
      expect(`run:start ${name}`)
      const lack = grants.missingService(member, { app, askedBy: peerIdOf(work.asker.member.key) })
      if (lack !== undefined) throw new AgentError('not-allowed', lack.missing)
      await host.fit(name, app, { ...work, asker: { member, expect, may } })
    }
    return await host.fit(name, app, work)
  }

  async #perform(request: RunRequest, rights: Rights, exchange: Exchange): Promise<RunReply> {
    const { host, guard, podman } = this.#deps
    const { send, signal } = exchange
    // Progress is not worth waiting for, and an asker that has gone aborts the signal.
    const step = (text: string) =>
      void send({ type: 'step', text: text.slice(0, MESSAGE_LENGTH_MAX) }).catch(() => undefined)
    const work = { ...rights, step, signal }
    const { asker } = rights
    switch (request.op) {
      case 'fit':
        return { type: 'room', room: await this.#fit(request, work) }
      case 'fetch':
        await guard.fetch(request, work)
        return { type: 'fetched' }
      case 'pull':
        return { type: 'outdated', instances: await this.#deps.updates.pull(request, work) }
      case 'newer':
        return { type: 'outdated', instances: await this.#deps.updates.outdated(work) }
      case 'run':
        return { type: 'instance', instance: await guard.run(request, work) }
      case 'standby':
        await guard.standBy(request, work)
        return { type: 'seated' }
      case 'vote': {
        const vote = guard.vote(request, asker)
        return { type: 'vote', ...(vote && { vote }) }
      }
      case 'rollback':
      case 'start':
      case 'stop':
        return { type: 'instance', instance: await guard.change(request, work) }
      case 'remove':
        // The volumes of an instance that is gone are unknown, so the asker must not take them for deleted.
        if (request.withVolumes) host.get(request)
        await guard.remove(request, work)
        return { type: 'removed' }
      case 'purge':
        return { type: 'purged', volumes: await host.plainVolumes.purge(request.name, work) }
      case 'volumes':
        return { type: 'volumes', volumes: await host.plainVolumes.list(work) }
      case 'delete-volume':
        return { type: 'purged', volumes: await host.plainVolumes.delete(request.name, work) }
      case 'replicate-volume': {
        const { op: _, name, ...settings } = request
        return { type: 'replicated', id: await this.#deps.conversions.replicate(name, settings, work) }
      }
      case 'app': {
        const instance = host.get(request)
        const { manifest, earlier } = instance.assignment
        const app = [manifest, earlier].find((one) => one && manifestCid(one).toString() === request.cid)
        if (app === undefined) throw new AgentError('not-found', `${request.name} no longer runs that app`)
        const { askedBy, authors = [] } = instance.asked(request.cid)
        return { type: 'app', app, askedBy, ...(authors.length > 0 && { authors: [...authors] }) }
      }
      case 'logs':
        return await this.#logs(request, asker, exchange)
      case 'stats':
        return { type: 'usage', usage: await usageOf(podman, await this.#running(request), signal) }
      case 'files':
      case 'volume-files': {
        const emit = (bytes: Uint8Array) => sendOutput({ stream: 'stdout', bytes }, exchange)
        await this.#deps.files.answer(request, { input: exchange.input, emit }, work)
        return { type: 'ended' }
      }
      case 'exec': {
        if (request.command.length === 0) return await this.#feed(request, exchange)
        const io = { input: exchange.input, emit: (output: Output) => sendOutput(output, exchange) }
        return { type: 'ended', exitCode: await execIn(podman, await this.#running(request), request, io, signal) }
      }
    }
  }

  async #logs(request: RequestOf<'logs'>, asker: Asker, exchange: Exchange): Promise<RunReply> {
    const { host, podman, logs } = this.#deps
    const instance = host.get(request)
    const isJob = instance.app.restart === undefined
    await podman.ping()
    {
      using _following = instance.following()
      for await (const output of logs.read(instance, request, asker, exchange.signal))
        await sendOutput(output, exchange)
    }
    if (request.follow && isJob) await jobEnded(instance, exchange.signal)
    const { state, exitCode } = instance.status
    return { type: 'ended', ...(state === 'exited' && exitCode !== undefined && { exitCode }) }
  }

  async #feed(request: RequestOf<'exec'>, exchange: Exchange): Promise<RunReply> {
    const { app, assignment } = this.#deps.host.get(request)
    if (!app.openInput) throw new AgentError('usage', `${request.name} takes no input, since it was started without -i`)
    await feedContainer(this.#deps.podman, assignment.container, request, exchange)
    return { type: 'ended' }
  }

  /** The name of the instance's container. @throws {AgentError} `failed` unless it runs */
  async #running(request: RequestOf<'stats' | 'exec'>): Promise<string> {
    const { container } = this.#deps.host.get(request).assignment
    await this.#deps.podman.ping()
    if ((await inspect(this.#deps.podman, container))?.State.Running) return container
    throw new AgentError('failed', `${request.name} is not running`, {
      next: `Start it with \`agent start ${request.name}\`.`,
    })
  }

  /** @throws {AgentError} `not-allowed` for a peer that is no member */
  #askerOf(peerId: string): Asker {
    const { network } = this.#deps
    const { membership } = network
    if (peerId === network.self) return { member: membership.self, expect: () => undefined, may: () => true }
    const member = network.memberOf(peerId)
    if (member === undefined) throw new AgentError('not-allowed', 'not a member')
    // Its labels can change while its request waits.
    const decide = (verb: string) => membership.decide(network.memberOf(peerId) ?? member, membership.self, verb)
    const expect = (verb: string) => {
      const decision = decide(verb)
      if (decision.allowed) return
      throw this.#refusal(peerId, decision.missing, verb.startsWith('run:start') ? `'run:*'` : verb)
    }
    return { member, expect, may: (verb) => decide(verb).allowed }
  }

  /** Audits it too. `what` is the grant to suggest. */
  #refusal(peerId: string, why: string, what: string): AgentError {
    const { network, audit } = this.#deps
    const name = network.nameOf(peerId)
    audit.append({ event: 'access.refused', network: network.name, peerId, name, why })
    return new AgentError('not-allowed', why, { next: allowHint(name, what, network.name) })
  }

  async #serve(stream: Stream, peerId: string): Promise<void> {
    const replies = new Replies(stream)
    const signal = AbortSignal.any([replies.gone, this.#stopping.signal])
    const first = await replies.readRequest(REQUEST_BYTES_MAX, signal)
    if (first === undefined) return
    const exchange: Exchange = {
      input: inputOf(replies.frames, signal),
      send: async (reply) => await replies.write(encodeCbor(reply)),
      signal,
    }
    let last: RunReply
    try {
      last = await this.answer(decodeRunRequest(first), peerId, exchange)
    } catch (error) {
      if (replies.gone.aborted) return
      if (!(error instanceof AgentError || error instanceof WireError))
        this.#deps.network.log.error({ err: error, peerId }, 'instance.request_failed')
      last = errorReply(error)
      // An asker that is still there to read this was not the one who cancelled.
      if (error instanceof AgentError && error.code === 'cancelled') last.code = 'unavailable'
    }
    await replies.end(encodeCbor(last))
  }
}

async function* inputOf(frames: Frames, signal: AbortSignal): AsyncGenerator<RunInput> {
  for (;;) {
    const frame = await frames.read(signal, 2 * CHUNK_BYTES_MAX)
    if (frame === undefined) return
    yield decodeRunInput(frame)
  }
}

/** Empty output is sent too. */
async function sendOutput({ stream, bytes }: Omit<ReplyOf<'output'>, 'type'>, { send, signal }: Exchange) {
  for (let at = 0; at === 0 || at < bytes.byteLength; at += CHUNK_BYTES_MAX)
    await untilAborted(send({ type: 'output', stream, bytes: bytes.subarray(at, at + CHUNK_BYTES_MAX) }), signal)
}

async function jobEnded({ supervisor }: Instance, signal: AbortSignal): Promise<void> {
  const limited = withTimeout(ENDED_MS_MAX, signal)
  supervisor?.ended()
  while (supervisor !== undefined && supervisor.status.state !== 'exited' && !limited.aborted)
    await untilAborted(supervisor.changed, limited).catch(() => undefined)
}

/**
 * Connections to ports of containers that are not offered as services, on this node or another: from containers of the same VPC, and from
 * `agent forward`. Wire format: protocols/vpc/spec.md. A connection is reset once it is no longer allowed.
 */

import type { Socket } from 'node:net'
import type { Duplex } from 'node:stream'
import type { Stream } from '@libp2p/interface'
import { encodeCbor } from '../../../../protocols/cbor.ts'
import {
  ANSWER_BYTES_MAX,
  decodeTunnelAnswer,
  encodeTunnelAnswer,
  REQUEST_BYTES_MAX,
  TUNNELS_PER_PEER_MAX,
} from '../../../../protocols/tunnel/tunnel.ts'
import { decodePortRequest, PORT_PROTOCOL, type PortRequest } from '../../../../protocols/vpc/vpc.ts'
import { untilAborted, withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { Audit } from '../../../engine/credentials/audit/audit.ts'
import type { ClosedNetwork } from '../../../engine/networks/closed-network.ts'
import { CreditStream } from '../../../engine/tunnels/credit-stream.ts'
import { splice } from '../../../engine/tunnels/splice.ts'
import { TunnelStream } from '../../../engine/tunnels/tunnel-stream.ts'
import type { Router } from '../../services/router.ts'
import { refuse } from '../../services/tunnels/acceptor.ts'
import type { Flow } from '../../services/tunnels/flows.ts'
import type { Grants } from '../host/grants.ts'
import type { Instance } from '../host/instance.ts'
import { mayHost } from '../hosts.ts'
import type { VpcCatalog } from './catalog.ts'
import type { Permits } from './permits.ts'
import type { Subnets } from './subnets.ts'
import { STANDINGS } from './ways.ts'

const REQUEST_MS_MAX = 30_000
/** The gateway may have to start first. */
const CONNECT_MS_MAX = 20_000
/** A container that connects as soon as it starts can be faster than its node's record. */
const RECORD_MS_MAX = 3_000

export type PortsDeps = {
  network: ClosedNetwork
  catalog: VpcCatalog
  permits: Permits
  grants: Grants
  router: Pick<Router, 'dialer' | 'flows' | 'linkOf'>
  audit: Pick<Audit, 'append'>
  subnets: Pick<Subnets, 'dial'>
  /** This node's, including those that are being deployed. */
  instances: () => Instance[]
}

export class Ports implements AsyncDisposable {
  readonly #deps: PortsDeps
  readonly #stopping = new AbortController()

  private constructor(deps: PortsDeps) {
    this.#deps = deps
  }

  static async start(deps: PortsDeps): Promise<Ports> {
    const ports = new Ports(deps)
    const handler = (stream: Stream, peerId: string) => ports.#answer(stream, peerId)
    await deps.network.scope.handle(PORT_PROTOCOL, handler, { maxInboundStreams: TUNNELS_PER_PEER_MAX })
    return ports
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#deps.network.scope.unhandle(PORT_PROTOCOL)
    this.#stopping.abort(new AgentError('cancelled', 'the agent is stopping'))
  }

  /** @throws {AgentError} `not-allowed`, `limit`, `failed`; errors of the stream pass through */
  async open(peerId: string, request: PortRequest, signal: AbortSignal): Promise<Duplex> {
    const { network, router } = this.#deps
    if (peerId === network.self) return await this.#connect(request, signal)
    const open = async () => ({ stream: await this.#openRemote(peerId, request, signal) })
    return (await router.dialer.limit.open({ peerId }, signal, open)).stream
  }

  async #openRemote(peerId: string, request: PortRequest, signal: AbortSignal): Promise<TunnelStream | CreditStream> {
    const { network } = this.#deps
    const tunnel = new TunnelStream(await network.scope.openStream(peerId, PORT_PROTOCOL, signal))
    try {
      const credit = tunnel.needsCredit
      tunnel.writeFrame(encodeCbor({ ...request, ...(credit && { credit }) }))
      const answer = decodeTunnelAnswer(await tunnel.readFrame(ANSWER_BYTES_MAX, signal))
      if (answer.error !== undefined)
        throw new AgentError(answer.error === 'refused' ? 'not-allowed' : 'failed', answer.why || answer.error)
      const mayServe = () => mayHost(network, peerId, request.app)
      return this.#begin(tunnel, credit && answer.credit === true, { direction: 'out', peerId, mayServe }, request)
    } catch (error) {
      tunnel.destroy(error as Error)
      throw error
    }
  }

  async #answer(stream: Stream, peerId: string): Promise<void> {
    const { network, router, audit, permits } = this.#deps
    const tunnel = new TunnelStream(stream)
    const { signal } = this.#stopping
    const request = decodePortRequest(await tunnel.readFrame(REQUEST_BYTES_MAX, withTimeout(REQUEST_MS_MAX, signal)))
    const isAllowed = () => this.#decide(peerId, request).allowed
    if ('vpc' in request && this.#grantOf(peerId, request).allowed) await permits.until(isAllowed, RECORD_MS_MAX)
    const decision = this.#decide(peerId, request)
    if (!decision.allowed) {
      const name = network.nameOf(peerId)
      audit.append({ event: 'access.refused', network: network.name, peerId, name, why: decision.missing })
      return refuse(tunnel, { error: 'refused', why: decision.missing })
    }
    using room = router.flows.reserve()
    if (room === undefined) return refuse(tunnel, { error: 'limit', why: 'this node has too many tunnels' })
    let socket: Socket
    try {
      socket = await this.#connect(request, withTimeout(CONNECT_MS_MAX, signal))
    } catch (error) {
      return refuse(tunnel, { error: 'unreachable', why: reasonOf(error) })
    }
    const { credit = false } = request
    tunnel.writeFrame(encodeTunnelAnswer({ credit }))
    const opened = this.#begin(tunnel, credit, { direction: 'in', peerId, rule: decision.rule.text }, request)
    void splice(socket, opened)
    permits.add(opened, isAllowed)
  }

  #grantOf(peerId: string, request: PortRequest) {
    const { network, instances, grants } = this.#deps
    const member = network.memberOf(peerId)
    if (member === undefined) return { allowed: false, missing: 'not a member' } as const
    const decide = (verb: string) => network.membership.decide(member, network.membership.self, verb)
    if ('vpc' in request) return decide(`vpc:use ${request.vpc}`)
    const grant = decide(`run:exec ${request.app}`)
    if (!grant.allowed) return grant
    // A port may give out whatever the app uses. With the machine's network, its 127.0.0.1 is the machine's.
    for (const instance of instances().filter(({ assignment }) => assignment.name === request.app)) {
      const entered = instance.asked()
      const refusal = grants
        .verbsFor(entered, peerId)
        .map(decide)
        .find(({ allowed }) => !allowed)
      if (refusal !== undefined) return refusal
      const lack = grants.missingService(member, entered)
      if (lack !== undefined) return { allowed: false, missing: lack.missing } as const
    }
    return grant
  }

  #decide(peerId: string, request: PortRequest) {
    const grant = this.#grantOf(peerId, request)
    if (!grant.allowed || !('vpc' in request)) return grant
    if (this.#deps.catalog.residentsOf(request.vpc).some((one) => one.peerId === peerId)) return grant
    return {
      allowed: false,
      missing: `only members that host an app in the VPC ${request.vpc} reach its ports`,
    } as const
  }

  /** Apps in a VPC may need each other to become healthy, so any instance that runs will do. */
  async #connect(request: PortRequest, signal: AbortSignal): Promise<Socket> {
    const { instances, subnets } = this.#deps
    const vpc = 'vpc' in request ? request.vpc : undefined
    const matches = ({ assignment: { name, slot }, app }: Instance) =>
      name === request.app && ('vpc' in request ? app.vpcs?.some((one) => one.name === vpc) : slot === request.slot)
    const rank = ({ standing }: Instance) => STANDINGS.indexOf(standing) + Math.random()
    const [best] = instances()
      .filter((one) => matches(one) && one.supervisor !== undefined && one.assignment.ended === undefined)
      .map((one) => ({ one, rank: rank(one) }))
      .sort((a, b) => a.rank - b.rank)
    if (best === undefined) throw new AgentError('failed', `${request.app} is not running there`)
    return await untilAborted(subnets.dial(best.one.supplied, vpc, request.port, signal), signal)
  }

  #begin(
    tunnel: TunnelStream,
    hasCredit: boolean,
    way: Pick<Flow, 'direction' | 'peerId' | 'rule' | 'mayServe'>,
    { app: service, port }: PortRequest,
  ): TunnelStream | CreditStream {
    const { network, router } = this.#deps
    tunnel.begin()
    const stream = hasCredit ? new CreditStream(tunnel) : tunnel
    const node = network.members.nameOf(way.peerId) ?? way.peerId
    const { path } = router.linkOf(way.peerId)
    router.flows.add({ ...way, network: network.name, service, port, node, carrier: 'tcp', path, stream })
    return stream
  }
}

/**
 * Serves this node's API to the members of its closed networks, as far as the policies allow. Wire format and rules: protocols/api/spec.md.
 *
 * One network's policy must not give away what belongs to another. A member therefore acts on the whole node only if every closed network
 * grants it the right, and the node trusts one of them: leaving a network must not hand the node to the next. Otherwise it is confined to the network that it came through, and gets only the routes that can confine it.
 */
import type { Duplex } from 'node:stream'
import type { Stream } from '@libp2p/interface'
import { API_PROTOCOL, STREAMS_PER_MEMBER_MAX } from '../../../protocols/api/api.ts'
import { AgentError } from '../../base/error.ts'
import type { Membership } from '../../engine/credentials/membership.ts'
import { allowHint } from '../../engine/credentials/missing-right.ts'
import type { AdmissionControl } from '../../engine/networks/admission-control.ts'
import type { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import type { Caller, Right } from '../../tools/api/caller.ts'
import type { Guard, Need } from '../../tools/api/remote-server.ts'
import type { RemoteConfig } from './keys.ts'
import { connectionOn } from './member-connection.ts'

/** For all members of one network together. */
const STREAMS_MAX = 128
/** The verbs that give each right. */
const VERBS: Record<Right, readonly string[]> = { read: ['api:read', 'api:admin'], admin: ['api:admin'] }

type Deps = {
  admission: Pick<AdmissionControl, 'networks' | 'gate' | 'audit' | 'connectedAs'>
  ceiling: () => RemoteConfig['memberApi']
  /** Whether the network with this id is the machine's first, or in `trusted_networks`. */
  isTrusted: (id: string) => boolean
  serve(connection: Duplex, guard: Guard): void
}
type Granted = { caller: Caller; rule: string }

export class MemberAccess implements Disposable {
  readonly #deps: Deps
  /** Whether the latest request on each connection would still be granted as it was. */
  readonly #open = new Map<Duplex, () => boolean>()
  readonly #unlisten: (() => void)[]

  constructor(deps: Deps) {
    this.#deps = deps
    const { networks, gate } = deps.admission
    this.#unlisten = [networks.onChange(this.recheck), gate.onProven(this.recheck)]
  }

  /** Accepts the network's members until `stack` is disposed. */
  async join({ scope, membership }: ClosedNetwork, stack: AsyncDisposableStack): Promise<void> {
    const limits = { maxInboundStreams: STREAMS_PER_MEMBER_MAX, maxStreams: STREAMS_MAX }
    await scope.handle(API_PROTOCOL, (stream, peerId) => this.#accept(stream, membership, peerId), limits)
    stack.defer(() => scope.unhandle(API_PROTOCOL))
  }

  /** Cuts the requests that are no longer allowed. */
  readonly recheck = (): void => {
    for (const [connection, isAllowed] of this.#open) if (!isAllowed()) connection.destroy()
  };

  [Symbol.dispose](): void {
    for (const unlisten of this.#unlisten) unlisten()
  }

  #accept(stream: Stream, membership: Membership, peerId: string): void {
    const { admission } = this.#deps
    const { audit } = admission
    const connection = connectionOn(stream)
    connection.once('close', () => this.#open.delete(connection))
    const who = () => ({ network: membership.name, peerId, name: admission.connectedAs(membership, peerId) })
    const noteRefusal = (why: string, route: string) =>
      audit.append({ event: 'access.refused', ...who(), why, action: route })
    const authorize = (need: Need) => {
      const granted = this.#decide(membership, peerId, need)
      if (granted instanceof AgentError) {
        noteRefusal(granted.message, need.route)
        throw granted
      }
      if (connection.destroyed) throw new AgentError('cancelled', 'the client disconnected')
      audit.append({ event: `api.${need.right}`, ...who(), why: need.action, action: need.route, rule: granted.rule })
      this.#open.set(connection, () => {
        const now = this.#decide(membership, peerId, need)
        return !(now instanceof AgentError) && now.caller.confinedTo?.id === granted.caller.confinedTo?.id
      })
      return granted.caller
    }
    this.#deps.serve(connection, () => ({ authorize, noteRefusal }))
  }

  #decide(membership: Membership, peerId: string, { right, confines }: Need): Granted | AgentError {
    const { admission, ceiling, isTrusted } = this.#deps
    const { id, name, self } = membership
    const refusal = (message: string, next: string) => new AgentError('not-allowed', message, { next })
    if (ceiling() !== 'admin' && ceiling() !== right)
      return refusal(
        `${self.name} does not accept api:${right} from any member`,
        `Its configuration has member_api = "${ceiling()}". Run the command on ${self.name} itself.`,
      )
    const rule = this.#ruleFor(membership, peerId, right)
    if (rule === undefined) {
      const who = admission.connectedAs(membership, peerId) ?? peerId
      return refusal(`${who} does not have api:${right} on ${self.name}`, allowHint(who, `api:${right}`, name))
    }
    const all = admission.networks.list()
    const isGranted = all.every((one) => this.#ruleFor(one, peerId, right) !== undefined)
    if (isGranted && all.some((one) => isTrusted(one.id))) return { rule, caller: { kind: 'member', peerId } }
    if (confines) return { rule, caller: { kind: 'member', peerId, confinedTo: { id, name } } }
    if (isGranted)
      return refusal(
        `this concerns all of ${self.name}, and ${name} is not its first network`,
        `Run the command on ${self.name} itself, or add "${id}" to trusted_networks in its configuration.`,
      )
    return refusal(
      `this concerns all of ${self.name}, so it needs api:${right} in every network that ${self.name} is in`,
      `Run the command on ${self.name} itself.`,
    )
  }

  #ruleFor(membership: Membership, peerId: string, right: Right): string | undefined {
    const member = this.#deps.admission.gate.memberOf(membership.network, peerId)
    if (member === undefined) return undefined
    const decisions = VERBS[right].map((verb) => membership.decide(member, membership.self, verb))
    return decisions.find((decision) => decision.allowed)?.rule.text
  }
}

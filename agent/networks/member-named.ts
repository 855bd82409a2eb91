/** Members' names in what users type and read. */
import type { MemberView } from '../catalog/members.ts'
import { AgentError } from '../error.ts'
import type { ClosedNetwork } from './closed-network.ts'

/** A name or peer id. @throws {AgentError} `not-found`, `usage` */
export function memberNamed(network: ClosedNetwork, reference: string): MemberView {
  const byId = network.members.get(reference)
  const [member, ...others] = byId ? [byId] : network.members.byName(reference)
  if (member === undefined)
    throw new AgentError('not-found', `${network.name} has no member ${JSON.stringify(reference)}`, {
      next: '`agent member ls` lists the members.',
    })
  if (others.length === 0) return member
  throw new AgentError('usage', `${others.length + 1} members are named ${reference}`, {
    next: `Give the peer id: ${[member, ...others].map(({ peerId }) => peerId).join(' or ')}.`,
  })
}

/** Puts a member's name before its error, unless it only passes on an error that has another member's. */
export function errorFrom({ members }: ClosedNetwork, peerId: string, message: string): string {
  const [, name] = /^(\S+): /.exec(message) ?? []
  const isPassedOn = name !== undefined && members.byName(name).length > 0
  return isPassedOn ? message : `${members.nameOf(peerId) ?? peerId}: ${message}`
}

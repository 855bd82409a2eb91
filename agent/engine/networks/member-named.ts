/** Members' names in what users type and read. */

import { AgentError } from '../../base/error.ts'
import type { MemberView } from '../catalog/members.ts'
import type { ClosedNetwork } from './closed-network.ts'
import type { RunningNetworks, Spelled } from './running-networks.ts'

/** Resolves a name or peer id. Undefined unless the member has announced itself. @throws {AgentError} `usage` if it could mean more than one */
export function findMember({ known, members }: ClosedNetwork, reference: string): MemberView | undefined {
  const meant = known.meantBy(reference)
  return meant && members.of(meant.key)
}

/** A name or peer id. @throws {AgentError} `not-found`, `usage` */
export function memberNamed(network: ClosedNetwork, reference: string): MemberView {
  const member = findMember(network, reference)
  if (member !== undefined) return member
  throw new AgentError('not-found', `${network.name} has no member ${JSON.stringify(reference)}`, {
    next: '`agent member ls` lists the members.',
  })
}

/** The one machine that `MEMBER` or `MEMBER.NETWORK` means, in each network where it is so called. @throws {AgentError} `usage` */
export function findInNetworks(
  networks: Pick<RunningNetworks, 'closed' | 'machineCalled'>,
  reference: string,
  spelled: Spelled,
) {
  const [member = '', within] = reference.split(/\.(.*)/)
  if (within === undefined) networks.machineCalled(member, spelled)
  return networks
    .closed()
    .filter(({ name }) => within === undefined || name === within)
    .flatMap((network) => {
      const found = findMember(network, member)
      return found === undefined ? [] : [{ ...found, network }]
    })
}

/** Puts a member's name before its error. One that it passes on keeps the other member's name, and says who claims so. */
export function errorFrom({ members, self }: ClosedNetwork, peerId: string, message: string): string {
  const sender = members.nameOf(peerId) ?? peerId
  const [, name] = /^(\S+): /.exec(message) ?? []
  if (name === undefined || members.byName(name).length === 0) return `${sender}: ${message}`
  return peerId === self || name === sender ? message : `${name} (according to ${sender})${message.slice(name.length)}`
}

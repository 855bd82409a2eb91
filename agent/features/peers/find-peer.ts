/** Which peer a person means. A member's certified name wins over a name that a node chose itself, and a peer id is never taken as a name. */

import { looksLikeId } from '../../../protocols/membership/words.ts'
import { AgentError } from '../../base/error.ts'
import { OPEN_NETWORK_ID } from '../../engine/content/publication-key.ts'
import { publisherOf } from '../../engine/credentials/keys/peer-id.ts'
import { findInNetworks } from '../../engine/networks/member-named.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import type { Router } from '../services/router.ts'

/** Peer ids in the error about an ambiguous name. Strangers can give one name to thousands of nodes. */
const LISTED_MAX = 5

export type FindPeerDeps = Pick<Router, 'services' | 'dialer'> & {
  networks: Pick<RunningNetworks, 'closed' | 'get' | 'machineCalled' | 'memberCalled' | 'nameOf'>
  /** This node's peer id. */
  self: string
}

/**
 * Tries, in this order: a peer id, `MEMBER` or `MEMBER.NETWORK`, a service (its nearest instance on another node), `MEMBER.NETWORK.internal`, a node of the open network whose
 * name no member has had.
 *
 * @throws {AgentError} `not-found`; `usage` when several nodes have the name, or only this node offers the service
 */
export function findPeer(reference: string, { networks, services, dialer, self }: FindPeerDeps): string {
  if (publisherOf(reference) !== undefined) return reference
  if (looksLikeId(reference)) throw unknown(reference)
  const [member] = findInNetworks(networks, reference, (network) => `${reference}.${network}`)
  if (member !== undefined) return member.peerId
  const service = services.resolve(reference)
  if (service !== undefined) {
    const { network, service: name, node } = service
    const instances = dialer.candidates({ network, service: name, ...(node !== undefined && { node }) })
    const nearest = instances.find(({ peerId }) => peerId !== self)
    if (nearest !== undefined) return nearest.peerId
    throw new AgentError('usage', `${reference} is on this node only`)
  }
  const short = /^([^.]+\.[^.]+)\.internal$/.exec(reference)?.[1]
  const [machine] = short === undefined ? [] : findInNetworks(networks, short, () => short)
  if (machine !== undefined) return machine.peerId
  if (networks.memberCalled(reference) !== undefined) throw unknown(reference)
  const named =
    networks
      .get(OPEN_NETWORK_ID)
      ?.nodes.list()
      .filter(({ name }) => name === reference) ?? []
  // A crowd is ambiguous in any case, and judging each of its names would take a second.
  return onlyOne(
    reference,
    named.length > LISTED_MAX ? named : named.filter(({ peerId }) => networks.nameOf(peerId) !== null),
  )
}

function onlyOne(name: string, nodes: readonly { peerId: string }[]): string {
  const [only, ...others] = new Set(nodes.map(({ peerId }) => peerId))
  if (only === undefined) throw unknown(name)
  if (others.length === 0) return only
  throw new AgentError('usage', `${others.length + 1} nodes are named ${name}`, {
    next: `Give the peer id: ${[only, ...others].slice(0, LISTED_MAX).join(' or ')}${others.length < LISTED_MAX ? '' : ', or one from `agent peers`'}.`,
  })
}

function unknown(name: string): AgentError {
  return new AgentError('not-found', `no node named ${JSON.stringify(name)} is known`, {
    next: '`agent peers` lists the connected nodes. You can also give a peer id, or an address like /ip4/192.0.2.7/tcp/7477.',
  })
}

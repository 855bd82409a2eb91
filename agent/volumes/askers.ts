/** A node that acts on a volume for another member uses its own grants at third nodes. The asker must gain nothing by that: protocols/volume/spec.md. */
import type { Member } from '../../protocols/membership/certificate.ts'
import type { VolumeRequest } from '../../protocols/volume/exchange.ts'
import { History } from '../../protocols/volume/history.ts'
import { nameOf } from '../../protocols/volume/volume.ts'
import { AgentError } from '../error.ts'
import type { ClosedNetwork } from '../networks/closed-network.ts'
import { allowHint } from '../routing/services.ts'
import type { VolumeCatalog } from './catalog.ts'

type Deps = { network: ClosedNetwork; catalog: VolumeCatalog }

/** The error for a member that lacks a grant elsewhere for this request. Its grant on this node is checked by the caller. */
export function refusalOf(deps: Deps, askedBy: string, key: string, op: VolumeRequest['op']): AgentError | undefined {
  const { network, catalog } = deps
  const { members, membership, self } = network
  if (askedBy === self || !reachesOthers(deps, key, op)) return undefined
  const memberOf = (peerId = '') => network.memberOf(peerId) ?? members.get(peerId)
  const [use, hold] = [`volume:use ${nameOf(key)}`, `volume:hold ${nameOf(key)}`]
  const has = (from: Member | undefined, to: Member | undefined, verb: string) =>
    from !== undefined && to !== undefined && [use, verb].some((one) => membership.decide(from, to, one).allowed)
  const asker = memberOf(askedBy)
  // Each record by itself, since the asker can pose as the writer in its own.
  for (const [peerId, entry] of catalog.told(key)) {
    if (peerId === self || peerId === askedBy || entry.writers.length === 0) continue
    const node = memberOf(peerId)
    const verb = [use, hold].find((one) => has(membership.self, node, one))
    if (verb === undefined || has(asker, node, verb)) continue
    const writer = memberOf(new History([entry]).latestWriter()?.node)
    // Whoever may use the volume at its writer controls the copies anyway.
    if (has(asker, writer, use) && has(writer, node, use)) continue
    const name = network.nameOf(askedBy)
    return new AgentError(
      'not-allowed',
      `${name} lacks the grant ${verb} on ${network.nameOf(peerId)}, which has that volume`,
      {
        next: allowHint(name, `'${verb}'`, network.name),
      },
    )
  }
  return undefined
}

/** Whether the request makes this node do something at others that it would not do unasked. */
function reachesOthers({ network, catalog }: Deps, key: string, op: VolumeRequest['op']): boolean {
  if (op === 'hold' || op === 'copy') return catalog.own(key)?.store === undefined
  if (op === 'attach') return catalog.get(key)?.writer?.peerId !== network.self
  return op === 'restore' || op === 'remove'
}

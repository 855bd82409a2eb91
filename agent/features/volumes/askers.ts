/**
 * A node that acts on a volume for another member uses its own grants at third nodes. The asker must gain nothing by that: protocols/volume/spec.md.
 *
 * A request is checked against the records that are known when it arrives. The asker can choose that moment, so a copy that was made for it is
 * checked again at each node that it is fetched from.
 */

import type { VolumeRequest } from '../../../protocols/volume/exchange.ts'
import { History } from '../../../protocols/volume/history.ts'
import { type Entry, nameOf } from '../../../protocols/volume/volume.ts'
import { AgentError } from '../../base/error.ts'
import { peerIdOf } from '../../engine/credentials/keys/peer-id.ts'
import type { Judged } from '../../engine/credentials/membership.ts'
import { allowHint } from '../../engine/credentials/missing-right.ts'
import type { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import type { VolumeCatalog } from './catalog.ts'

type Deps = { network: ClosedNetwork; catalog: VolumeCatalog }
/** Another node that has the volume, and the writer that its record names. */
type Place = { key: string; peerId: string; writer: string | undefined }

/** The error for a member that lacks a grant elsewhere for this request. Its grant on this node is checked by the caller. */
export function refusalOf(deps: Deps, askedBy: string, key: string, op: VolumeRequest['op']): AgentError | undefined {
  const { network, catalog } = deps
  if (askedBy === network.self || !reachesOthers(deps, key, op)) return undefined
  const others = catalog.told(key).filter(([peerId]) => peerId !== network.self && peerId !== askedBy)
  const withWriter = others.filter(([, { writers }]) => writers.length > 0)
  // An empty copy does not say whose it is. Without a better record, it may be the volume itself, which is just being created.
  const records = withWriter.length > 0 ? withWriter : others.filter(([, { store }]) => store !== undefined)
  // Each record by itself, since the asker can pose as the writer in its own.
  for (const [peerId, entry] of records) {
    const verb = lackedAt(network, memberOf(network, askedBy), { key, peerId, writer: writerIn(entry) })
    if (verb === undefined) continue
    const name = network.nameOf(askedBy)
    return new AgentError(
      'not-allowed',
      `${name} lacks the grant ${verb} on ${network.nameOf(peerId)}, which has that volume`,
      { next: allowHint(name, `'${verb}'`, network.name) },
    )
  }
  return undefined
}

/** @throws {AgentError} `not-allowed` if this node's copy was made for a member that can read it here, but could not fetch from that node itself */
export function expectSource({ network, catalog }: Deps, asker: Judged, key: string, peerId: string): void {
  const { membership, known, self } = network
  const name = nameOf(key)
  // The certificate that it asked with may be void by now, so its name and labels then only count against it.
  const present = memberOf(network, peerIdOf(asker.key)) ?? { key: asker.key, name: '', invitedAs: '*', labels: {} }
  const here = known.restored(membership.self)
  const mayRead = [known.restored(asker), known.restored(present)].some((one) =>
    ['use', 'hold'].some((verb) => membership.couldAllow(one, here, `volume:${verb} ${name}`)),
  )
  // A delegate's revocation can be undone.
  const isGone = membership.revocations.asMember(asker.key).some(({ delegation }) => delegation === undefined)
  if (!mayRead || isGone || peerId === peerIdOf(asker.key)) return
  const writer = writerIn(new Map(catalog.told(key)).get(peerId))
  // This node may be the writer only because the asker has made it that.
  const verb = lackedAt(network, present, { key, peerId, writer: writer === self ? undefined : writer })
  if (verb === undefined) return
  throw new AgentError(
    'not-allowed',
    `its copy of ${name} was made for ${asker.name}, which lacks the grant ${verb} on ${network.nameOf(peerId)}`,
    { next: allowHint(network.nameOf(peerIdOf(asker.key)), `'${verb}'`, network.name) },
  )
}

export function memberOf(network: ClosedNetwork, peerId = ''): Judged | undefined {
  return network.memberOf(peerId) ?? network.members.get(peerId)
}

/** The grant that this node has at that place, if the asker lacks it. */
function lackedAt(network: ClosedNetwork, asker: Judged | undefined, place: Place): string | undefined {
  const { membership, known } = network
  const [use, hold] = [`volume:use ${nameOf(place.key)}`, `volume:hold ${nameOf(place.key)}`]
  const has = (from: Judged | undefined, to: Judged | undefined, verb: string) =>
    from !== undefined && to !== undefined && [use, verb].some((one) => membership.decide(from, to, one).allowed)
  const [node, writer] = [memberOf(network, place.peerId), memberOf(network, place.writer)]
  if (node === undefined) return undefined
  const self = known.restored(membership.self)
  for (const to of [node, known.restored(node)]) {
    const verb = [use, hold].find((one) => membership.couldAllow(self, to, one))
    // Whoever may use the volume at its writer controls the copies anyway.
    if (verb !== undefined && !has(asker, to, verb) && !(has(asker, writer, use) && has(writer, to, use))) return verb
  }
  return undefined
}

function writerIn(entry: Entry | undefined): string | undefined {
  return entry && new History([entry]).latestWriter()?.node
}

/** Whether the request makes this node do something at others that it would not do unasked. */
function reachesOthers({ network, catalog }: Deps, key: string, op: VolumeRequest['op']): boolean {
  if (op === 'hold' || op === 'copy') return catalog.own(key)?.store === undefined
  if (op === 'attach') return catalog.get(key)?.writer?.peerId !== network.self
  return op === 'set' || op === 'restore' || op === 'remove'
}

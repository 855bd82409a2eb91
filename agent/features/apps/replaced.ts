/**
 * Removes an instance of this node once another member has taken its slot with a higher epoch: after `--force`, or when two askers raced.
 * If that member may not stop it here, both run, and a person has to choose.
 */
import { type Slot, slotName } from '../../../protocols/run/instance.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import type { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import type { Warning } from '../../tools/api/schemas.ts'
import { type Directory, idOf, type Placed } from './directory.ts'
import type { Host } from './host/host.ts'
import type { Hosts } from './hosts.ts'

type Site = { network: ClosedNetwork; directory: Directory; hosts: Pick<Hosts, 'isOnline' | 'nameOf'> }

/** Until disposed. The instance's volumes are kept. */
export function yieldWhenReplaced({ network, directory }: Site, host: Pick<Host, 'list' | 'remove'>): Disposable {
  const leaving = new Set<string>()
  const look = (slot: Slot) => {
    const own = directory.own(slot)
    const instance = slotName(slot)
    if (own === undefined || leaving.has(instance)) return
    const all = directory.inSlot(slot)
    const newer = all
      .slice(0, all.indexOf(own))
      // Within a failover group, the election decides.
      .filter(({ failover }) => failover === undefined || failover.group !== own.failover?.group)
      .find((one) => directory.mayReplace(one))
    if (newer === undefined) return
    leaving.add(instance)
    network.log.warn({ instance, peerId: newer.peerId }, 'instance.replaced')
    void host
      .remove(own, { withVolumes: false })
      .catch((error: unknown) => network.log.warn({ instance, reason: reasonOf(error) }, 'instance.remove_failed'))
      .finally(() => leaving.delete(instance))
  }
  const lookAtAll = () => {
    for (const { assignment } of host.list()) look(assignment)
  }
  lookAtAll()
  const listening = new DisposableStack()
  // Any number of members can publish instances of one name, so only a slot that this node has is searched.
  listening.defer(directory.onChange((placed) => placed && look(placed)))
  // The record may arrive before that of its asker.
  listening.defer(network.members.onChange(lookAtAll))
  return listening
}

/** For this node's instances that a newer one has not replaced. */
export function conflictWarnings(site: Site, host: Pick<Host, 'list'>): Warning[] {
  const names = new Set(host.list().map(({ assignment }) => assignment.name))
  return [...names].flatMap((name) => {
    const conflict = conflictIn(site, site.directory.of(name), (peerId) => peerId === site.network.self)
    return conflict ? { code: 'instance.conflict', ...conflict } : []
  })
}

/** Otherwise a member that may run the app on one machine would get the commands for that on another. @throws {AgentError} `taken` */
export function expectNoConflict(site: Site, instances: readonly Placed[]): void {
  const conflict = conflictIn(site, instances, (peerId) => site.hosts.isOnline(peerId))
  if (conflict) throw new AgentError('taken', conflict.message, { next: conflict.next })
}

/** `instances` are sorted as by `Directory.of`. Older ones count only on the nodes for which `counts` holds. */
function conflictIn(
  { directory, hosts, network }: Site,
  instances: readonly Placed[],
  counts: (peerId: string) => boolean,
) {
  for (const [newer, ...rest] of Map.groupBy(instances, ({ slot }) => slot).values()) {
    const older = newer && rest.find((one) => counts(one.peerId) && directory.isRival(one, newer))
    if (newer === undefined || older === undefined) continue
    const [first, second] = [hosts.nameOf(older.peerId), hosts.nameOf(newer.peerId)]
    const asker = network.nameOf(newer.placedBy ?? newer.peerId)
    return {
      message: `${older.name} is on both ${first} and ${second}: ${asker} deployed it on ${second} later, but that does not stop it on ${first} without run:stop there`,
      next: `Remove the one on ${second} with \`agent rm ${idOf(newer)}\`, or the one on ${first} with \`agent rm ${idOf(older)}\`.`,
    }
  }
  return undefined
}

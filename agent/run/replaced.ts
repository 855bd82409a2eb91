/** Removes an instance of this node once another member has taken its slot with a higher epoch: after `--force`, or when two askers raced. */
import { slotName } from '../../protocols/run/instance.ts'
import { reasonOf } from '../error.ts'
import type { Site } from './deploy.ts'
import type { Host } from './host/host.ts'

/** Until disposed. The instance's volumes are kept. */
export function yieldWhenReplaced({ network, directory }: Site, host: Pick<Host, 'list' | 'remove'>): Disposable {
  const leaving = new Set<string>()
  const look = (name: string) => {
    const all = directory.of(name)
    for (const [at, own] of all.entries()) {
      if (own.peerId !== network.self || leaving.has(slotName(own))) continue
      const newer = all
        .slice(0, at)
        // Within a failover group, the election decides.
        .filter(({ failover }) => failover === undefined || failover.group !== own.failover?.group)
        .find((one) => one.slot === own.slot && directory.mayReplace(one))
      if (newer === undefined) continue
      const instance = slotName(own)
      leaving.add(instance)
      network.log.warn({ instance, peerId: newer.peerId }, 'instance.replaced')
      void host
        .remove(own, { withVolumes: false })
        .catch((error: unknown) => network.log.warn({ instance, reason: reasonOf(error) }, 'instance.remove_failed'))
        .finally(() => leaving.delete(instance))
    }
  }
  const lookAtAll = () => {
    for (const name of new Set(host.list().map(({ assignment }) => assignment.name))) look(name)
  }
  lookAtAll()
  const listening = new DisposableStack()
  listening.defer(directory.onChange(look))
  // The record may arrive before that of its asker.
  listening.defer(network.members.onChange(lookAtAll))
  return listening
}

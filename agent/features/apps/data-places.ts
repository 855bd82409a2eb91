/**
 * Which member has which plain volumes, also while it is off: a view of the `plain-volumes` records, and this node's own. Without them, an app that
 * is deployed again would start elsewhere on an empty volume. See protocols/run/spec.md.
 */
import { LEASE_MS_MAX } from '../../../protocols/records/record.ts'
import { PLAIN_VOLUMES, plainVolumesBody, plainVolumesIn } from '../../../protocols/run/plain-volumes.ts'
import { reasonOf } from '../../base/error.ts'
import { peerIdOf } from '../../engine/credentials/keys/peer-id.ts'
import type { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import { mayHost } from './hosts.ts'

export type DataPlace = { peerId: string; volume: string }

export class DataPlaces implements Disposable {
  readonly #network: ClosedNetwork
  readonly #renewing: Disposable

  constructor(network: ClosedNetwork) {
    this.#network = network
    this.#renewing = network.renew(PLAIN_VOLUMES.kind, LEASE_MS_MAX)
  }

  [Symbol.dispose](): void {
    this.#renewing[Symbol.dispose]()
  }

  /** Publishes the names of this node's volumes. Never throws: the next change or start tries again. */
  announce(volumes: readonly string[]): void {
    const { records, log } = this.#network
    const { kind, name } = PLAIN_VOLUMES
    const body = plainVolumesBody(volumes)
    try {
      if (volumes.length === 0) records.remove(kind, name)
      else if (records.ownAt(kind, name)?.body !== body) records.put({ kind, name, body, leaseMs: LEASE_MS_MAX })
    } catch (error) {
      log.warn({ reason: reasonOf(error) }, 'volumes.announce_failed')
    }
  }

  /** The wanted volumes on the members that may run this app. */
  find(app: string, isWanted: (volume: string) => boolean): DataPlace[] {
    const network = this.#network
    return [...network.records.list(PLAIN_VOLUMES.kind, PLAIN_VOLUMES.name)].flatMap(({ publisher, body }) => {
      const peerId = peerIdOf(publisher)
      const counts = peerId === network.self || (mayHost(network, peerId, app) && network.stateOf(peerId) !== 'left')
      return counts ? plainVolumesIn(body).flatMap((volume) => (isWanted(volume) ? { peerId, volume } : [])) : []
    })
  }
}

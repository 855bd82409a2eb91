/** Creates, lists and leaves closed networks, and moves their root keys. */

import { hexOf } from '../../../../protocols/hex.ts'
import { DEFAULT_GRANTS } from '../../../../protocols/membership/policy.ts'
import { OPEN_NETWORK_ID } from '../../../engine/content/publication-key.ts'
import type { CreateNetworkRequest, ImportRootRequest, NetworkDetail, NetworkList, RestoreRequest } from '../schemas.ts'
import { MembershipViews } from '../views.ts'
import type { MembershipParts } from './parts.ts'

export class NetworkRequests {
  readonly #parts: MembershipParts
  readonly #views: MembershipViews

  constructor(parts: MembershipParts) {
    this.#parts = parts
    this.#views = new MembershipViews(parts)
  }

  networks(): NetworkList {
    const { networks, running, shareOf } = this.#parts
    const closed = networks.list().map((one) => this.#views.detail(one))
    const open = running.get(OPEN_NETWORK_ID)
    if (open === undefined) return { networks: closed, open: null }
    const { id, name, nodes } = open
    return { networks: closed, open: { id, name, kind: 'open', nodes: nodes.list().length, share: shareOf(id) } }
  }

  async createNetwork({ name, as, strict }: CreateNetworkRequest): Promise<NetworkDetail> {
    const { networks, running, audit } = this.#parts
    const membership = networks.create(name, { memberName: as ?? this.#parts.name }, strict ? [] : DEFAULT_GRANTS)
    await running.settled()
    audit.append({ event: 'network.created', network: membership.name, name: membership.self.name })
    return this.#views.detail(membership)
  }

  network(reference: string): NetworkDetail {
    return this.#views.detail(this.#parts.networks.find(reference))
  }

  async leaveNetwork(reference: string, force: boolean): Promise<NetworkDetail> {
    const { networks, running, audit } = this.#parts
    const membership = networks.find(reference)
    const before = this.#views.detail(membership)
    const hasHadOthers = this.#parts.issuer.names
      .byKey(membership.id)
      .keys()
      .some((key) => key !== hexOf(membership.self.key))
    networks.leave(membership.id, {
      force,
      wasUnused: before.rootKey === 'here' && !hasHadOthers,
    })
    await running.settled()
    this.#parts.joining.present()
    audit.append({ event: 'network.left', network: before.name, name: before.member.name })
    return before
  }

  exportRoot(reference: string): { root: string } {
    const { networks, audit } = this.#parts
    const { id, name } = networks.find(reference)
    const root = networks.exportRoot(id)
    audit.append({ event: 'root.exported', network: name })
    return { root }
  }

  importRoot(reference: string, { root }: ImportRootRequest): NetworkDetail {
    const { networks, audit } = this.#parts
    const { id, name } = networks.find(reference)
    networks.importRoot(id, root)
    audit.append({ event: 'root.imported', network: name })
    return this.network(id)
  }

  async restoreNetwork({ root, as }: RestoreRequest): Promise<NetworkDetail> {
    const { networks, running, audit } = this.#parts
    const membership = networks.restore(root, { memberName: as ?? this.#parts.name })
    await running.settled()
    this.#parts.joining.present()
    const { name, self } = membership
    audit.append({ event: 'network.joined', network: name, name: self.name, why: 'restored from its root key' })
    return this.#views.detail(membership)
  }

  removeRoot(reference: string): NetworkDetail {
    const { networks, audit } = this.#parts
    const { id, name } = networks.find(reference)
    networks.removeRoot(id)
    audit.append({ event: 'root.removed', network: name })
    return this.network(id)
  }
}

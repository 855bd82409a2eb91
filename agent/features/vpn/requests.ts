/** Carries out what the local API is asked about the VPN. */
import { fromHex } from '../../../protocols/hex.ts'
import { prefixOf } from '../../../protocols/vpn/addresses.ts'
import { coversMetadata, isMetadata } from '../../base/cloud-metadata.ts'
import { AgentError } from '../../base/error.ts'
import type { Changed, GuestRequest, GuestView, Removed, VpnStatus } from './schemas.ts'
import type { Offer } from './settings.ts'
import type { Site } from './site.ts'
import { guestEndpoint, guestView, statusOf } from './views.ts'
import type { Vpn } from './vpn.ts'

type Network = string | undefined

export class VpnRequests {
  readonly #vpn: Vpn

  constructor(vpn: Vpn) {
    this.#vpn = vpn
  }

  async status(): Promise<VpnStatus> {
    await this.#vpn.tunnel?.look()
    return statusOf(this.#vpn)
  }

  async up(network: Network, ipv4: boolean): Promise<Changed> {
    const site = this.#vpn.siteOf(network, { isUp: false })
    // Its creator can search for a key that derives a chosen prefix.
    const { id, name } = site.network
    const prefix = prefixOf(fromHex(id))
    if (coversMetadata(prefix))
      throw new AgentError('not-allowed', `the addresses of ${name} include a cloud’s metadata service`, {
        next: 'That is unlikely to be chance. Do not trust this network.',
      })
    if (Object.keys(this.#vpn.choices.networks).some((other) => other !== id && prefixOf(fromHex(other)) === prefix))
      throw new AgentError('not-allowed', `${name} has the same addresses as another network in this machine’s VPN`, {
        next: 'That is unlikely to be chance. Do not trust the network that was created later.',
      })
    await this.#vpn.up(site, ipv4)
    return changedIn(site)
  }

  async down(network: Network): Promise<Removed> {
    const up = Object.keys(this.#vpn.choices.networks)
    const named = network === undefined ? undefined : this.#vpn.siteOf(network, { isUp: false }).network.id
    const ids = up.filter((id) => id === (named ?? id))
    for (const id of ids) await this.#vpn.down(id)
    if (ids.length === 0) await this.#vpn.settle()
    return { removed: ids.length > 0 }
  }

  async addRoute(network: Network, offer: Offer): Promise<Changed> {
    const site = this.#siteOf(network)
    const metadata = [offer.subnet, offer.as].find((one) => one && isMetadata(one.replace('/32', '')))
    if (metadata !== undefined)
      throw new AgentError('usage', `${metadata} is a cloud’s metadata service, which the VPN never carries`)
    await this.#vpn.addRoute(site, offer)
    return changedIn(site)
  }

  async removeRoute(network: Network, subnet: string): Promise<Removed> {
    return { removed: await this.#vpn.removeRoute(this.#siteOf(network), subnet) }
  }

  async setExit(network: Network, member: string | undefined): Promise<Changed> {
    const site = this.#siteOf(network)
    await (member === undefined ? this.#vpn.offerExit(site) : this.#vpn.useExit(site, member))
    return changedIn(site)
  }

  async exitOff(): Promise<Removed> {
    const { exit, networks } = this.#vpn.choices
    await this.#vpn.exitOff()
    return { removed: exit !== undefined || Object.values(networks).some(({ isExit }) => isExit) }
  }

  async addGuest({ network, name, exit, endpoint: requested }: GuestRequest): Promise<GuestView> {
    const site = this.#siteOf(network)
    if (exit && !this.#vpn.choices.networks[site.network.id]?.isExit)
      throw new AgentError('usage', 'this machine offers no exit', { next: 'Run `agent exit offer` first.' })
    const endpoint = guestEndpoint(this.#vpn, requested)
    const guest = await this.#vpn.addGuest(site, name)
    return guestView(this.#vpn, site, guest, { endpoint, exit })
  }

  async removeGuest(network: Network, name: string): Promise<Removed> {
    return { removed: await this.#vpn.removeGuest(this.#siteOf(network), name) }
  }

  #siteOf(network: Network): Site {
    return this.#vpn.siteOf(network, { isUp: true })
  }
}

function changedIn(site: Site): Changed {
  return { network: site.network.name, member: site.nameOf(site.network.self) }
}

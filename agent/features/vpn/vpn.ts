/** Carries out the user's choices: starts and stops the tunnel, and changes routes, exits and guests. */

import { randomBytes } from 'node:crypto'
import { stat } from 'node:fs/promises'
import { networkInterfaces } from 'node:os'
import { subnetFault } from '../../../protocols/vpn/addresses.ts'
import { publicKeyOf } from '../../../protocols/vpn/probe.ts'
import { ROUTES_MAX } from '../../../protocols/vpn/records.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import { Loop } from '../../base/loop.ts'
import { VPN_DEVICE } from '../../base/loopback-names.ts'
import { Turns } from '../../base/turns.ts'
import { findMember } from '../../engine/networks/member-named.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import { allows } from '../../system/helpers/vpn/allowed.ts'
import { connectNet, type Net } from '../../system/helpers/vpn/client.ts'
import type { NetStatus } from '../../system/helpers/vpn/wanted.ts'
import type { Choice, Choices, Guest, Offer } from './settings.ts'
import type { Site } from './site.ts'
import { Tunnel, type TunnelDeps } from './tunnel.ts'

/** Per network. Each has rules for every member. */
const GUESTS_MAX = 32
/** After the tunnel could not be started or removed. */
const RETRY_MS = 10_000

export const STRICT_FILTER = {
  code: 'vpn.strict_filter',
  message: 'an exit cannot work with strict reverse-path filtering',
  next: 'Run `echo net.ipv4.conf.all.rp_filter=2 | sudo tee /etc/sysctl.d/90-undernet.conf && sudo sysctl --system`.',
}

export type VpnDeps = TunnelDeps & { networks: Pick<RunningNetworks, 'find' | 'expectOneClosed'> }

export class Vpn implements AsyncDisposable {
  /** Undefined while the VPN is down, or cannot start. */
  tunnel: Tunnel | undefined
  readonly #deps: VpnDeps
  readonly #net: Net
  readonly #turns = new Turns()
  readonly #stopping = new AbortController()
  readonly #settling = new Loop(() => void this.settle().catch(() => undefined))
  #isOpen = false
  #hasUsedHelper = false
  #fault: AgentError | undefined

  constructor(deps: VpnDeps) {
    this.#deps = deps
    this.#net = connectNet(deps.config.vpnHelper, this.#stopping.signal)
  }

  /** Replaces whatever the helper has with what was chosen earlier. The networks must run, or their peers would be removed. */
  open(): void {
    this.#isOpen = true
    this.#settling.wake()
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#isOpen = false
    this.#settling[Symbol.dispose]()
    this.#stopping.abort()
    await this.#turns.take(() => this.#stopTunnel())
  }

  get choices(): Choices {
    return this.#deps.settings.choices
  }

  get net(): Pick<Net, 'attach'> {
    return this.#net
  }

  get fault(): AgentError | undefined {
    return this.#fault ?? this.tunnel?.fault
  }

  /** The named network, or the only one. With `isUp`, the VPN must be up in it. @throws {AgentError} */
  siteOf(network: string | undefined, { isUp }: { isUp: boolean }): Site {
    const { sites, networks } = this.#deps
    const isMeant = (id: string) => !isUp || this.choices.networks[id] !== undefined
    if (network === undefined) networks.expectOneClosed({ among: isMeant })
    const named = network === undefined ? [...sites.values()] : [sites.get(networks.find(network).id) ?? []].flat()
    if (named.length === 0)
      throw new AgentError('usage', 'a VPN connects the members of a closed network', {
        next: 'Run `agent network create home`, or `agent join`.',
      })
    const site = named.find((one) => isMeant(one.network.id))
    if (site === undefined)
      throw new AgentError('usage', 'the VPN is down', { next: `Run \`agent vpn up ${named[0]?.network.name}\`.` })
    return site
  }

  async up(site: Site, ipv4: boolean): Promise<void> {
    await this.#net.status()
    const { id } = site.network
    await this.#choose(({ networks, earlier }) => {
      networks[id] = { offers: [], isExit: false, guests: [], ...earlier?.[id], ...networks[id], ipv4 }
    })
  }

  /** If the helper fails, the rest is removed as soon as it answers. */
  down(id: string, { forget = false } = {}): Promise<void> {
    return this.#turns.take(async () => {
      const { [id]: choice, ...networks } = this.choices.networks
      const { [id]: _, ...earlier } = this.choices.earlier ?? {}
      if (choice !== undefined && !forget) earlier[id] = { ...choice, isExit: false }
      const { exit } = this.choices
      this.#deps.settings.set('choices', { networks, earlier, exit: exit?.network === id ? undefined : exit })
      await this.#settle()
    })
  }

  /** Makes the helper match the choices, although they have not changed. */
  settle(): Promise<void> {
    return this.#turns.take(() => this.#settle())
  }

  async addRoute(site: Site, offer: Offer): Promise<void> {
    const { subnet, as } = offer
    for (const text of [subnet, as ?? subnet]) {
      const fault = subnetFault(text)
      if (fault !== undefined) throw new AgentError('usage', `a subnet ${fault}, not ${JSON.stringify(text)}`)
    }
    if (as !== undefined && as.split('/')[1] !== subnet.split('/')[1])
      throw new AgentError('usage', `--as must be as large as ${subnet}, so end it with /${subnet.split('/')[1]}`)
    await this.#expectAllowed('offer', subnet)
    await this.#change(site, (choice) => {
      const others = choice.offers.filter((one) => (one.as ?? one.subnet) !== (as ?? subnet))
      if (others.length >= ROUTES_MAX) throw new AgentError('limit', `a machine offers at most ${ROUTES_MAX} routes`)
      choice.offers = [...others, offer]
    })
  }

  /** `subnet` can also be the one after `--as`. Resolves with whether there was such a route. */
  removeRoute(site: Site, subnet: string): Promise<boolean> {
    return this.#change(site, (choice) => {
      const before = choice.offers.length
      choice.offers = choice.offers.filter((one) => one.subnet !== subnet && one.as !== subnet)
      return choice.offers.length < before
    })
  }

  async offerExit(site: Site): Promise<void> {
    if (this.choices.exit !== undefined) throw bothExits()
    await this.#expectAllowed('offer', 'exit')
    await this.#change(site, (choice) => {
      choice.isExit = true
    })
  }

  /** `member` is a name or a peer id. The choice is kept by key. */
  async useExit(site: Site, member: string): Promise<void> {
    const { membership, id, name } = site.network
    const meant = findMember(site.network, member)
    const device = meant && site.deviceOf(meant.peerId)
    if (!device?.exit)
      throw new AgentError('not-found', `no member of ${name} called ${member} offers an exit`, {
        next: 'Run `agent exit offer` on that machine. `agent route ls` lists the exits.',
      })
    if (!membership.decide(membership.self, device.member, 'exit:use').allowed)
      throw new AgentError('not-allowed', `the policy does not let this machine use ${member} as an exit`, {
        next: `Run \`agent allow ${membership.self.name} exit:use --network ${name}\` on the machine that manages ${name}.`,
      })
    if (Object.values(this.choices.networks).some(({ isExit }) => isExit)) throw bothExits()
    await this.#expectAllowed('use', 'exit')
    if ((await this.#net.status()).isFilterStrict)
      throw new AgentError('failed', STRICT_FILTER.message, { next: STRICT_FILTER.next })
    await this.#choose((choices) => {
      choices.exit = { network: id, peerId: device.member.peerId }
    })
  }

  /** Stops using an exit, and being one. */
  exitOff(): Promise<void> {
    return this.#choose((choices) => {
      choices.exit = undefined
      for (const choice of Object.values(choices.networks)) choice.isExit = false
    })
  }

  /** The guest's private key is not kept. */
  async addGuest(site: Site, name: string): Promise<Guest & { privateKey: string }> {
    const { known } = site.network
    if (known.isTaken(name) || known.claimsTo(name).length > 0)
      throw new AgentError('taken', `a member is called ${name}`, { next: 'Choose another name for the guest.' })
    const privateKey = randomBytes(32)
    const guest = { name, key: Buffer.from(publicKeyOf(privateKey)).toString('base64') }
    await this.#change(site, ({ guests }) => {
      if (guests.some((one) => one.name === name))
        throw new AgentError('taken', `there is already a guest called ${name}`, {
          next: `To give it a new key, run \`agent vpn guest ${name} --rm\` first.`,
        })
      if (guests.push(guest) > GUESTS_MAX) throw new AgentError('limit', `a machine has at most ${GUESTS_MAX} guests`)
    })
    return { ...guest, privateKey: privateKey.toString('base64') }
  }

  /** Resolves with whether there was such a guest. */
  removeGuest(site: Site, name: string): Promise<boolean> {
    return this.#change(site, (choice) => {
      const before = choice.guests.length
      choice.guests = choice.guests.filter((one) => one.name !== name)
      return choice.guests.length < before
    })
  }

  async #expectAllowed(verb: 'use' | 'offer', to: string): Promise<void> {
    const status = await this.#net.status()
    if (allows(status.allowed, verb, to)) return
    const what = to === 'exit' ? 'an exit' : `a route to ${to}`
    throw new AgentError('not-allowed', `root has not allowed this machine to ${verb} ${what}`, {
      next: `Run \`${allowCommand(status, verb, to)}\`, and try again.`,
    })
  }

  #change<T>(site: Site, change: (choice: Choice) => T): Promise<T> {
    return this.#choose(({ networks }) => {
      const choice = networks[site.network.id]
      if (choice === undefined) throw new AgentError('usage', 'the VPN is down', { next: 'Run `agent vpn up`.' })
      return change(choice)
    })
  }

  /** Takes the change back if it cannot be carried out. */
  #choose<T>(change: (choices: Choices) => T): Promise<T> {
    return this.#turns.take(async () => {
      const { settings } = this.#deps
      const [before, after] = [this.choices, structuredClone(this.choices)]
      const result = change(after)
      settings.set('choices', after)
      try {
        await this.#settle()
      } catch (error) {
        settings.set('choices', before)
        await this.#settle().catch(() => undefined)
        throw error
      }
      return result
    })
  }

  /** Makes the tunnel and the records match the choices. */
  async #settle(): Promise<void> {
    const { settings, sites } = this.#deps
    if (!this.#isOpen) return
    try {
      if (Object.keys(this.choices.networks).length > 0) {
        this.#hasUsedHelper = true
        this.tunnel ??= await Tunnel.start(this.#deps).catch(async (error: unknown) => {
          await this.#net.close().catch(() => undefined)
          throw error
        })
        await this.tunnel.apply()
      } else if (this.tunnel !== undefined) {
        await this.#stopTunnel()
        settings.set('paths', { links: {}, relayed: [] })
      }
      for (const [id, site] of sites) if (this.choices.networks[id] === undefined) site.withdraw()
      if (this.tunnel === undefined) await this.#clearHelper()
      this.#fault = undefined
    } catch (error) {
      this.#fault = error instanceof AgentError ? error : new AgentError('failed', reasonOf(error))
      this.#settling.cancel().wake(RETRY_MS)
    }
    if (this.fault !== undefined) throw this.fault
  }

  /** The database has no say in this: an intruder can have told the helper anything, and a backup knows nothing of it. */
  async #clearHelper(): Promise<void> {
    const socket = this.#deps.config.vpnHelper
    if (socket === undefined && !this.#hasUsedHelper) return
    const found = socket === undefined ? undefined : await stat(socket).catch(() => undefined)
    // A device without a helper is a fault. Another user's helper serves another agent, which one that root starts must not disturb.
    const isDue = found ? this.#hasUsedHelper || found.uid === process.getuid?.() : VPN_DEVICE in networkInterfaces()
    if (isDue) await this.#net.clear()
    this.#hasUsedHelper = false
  }

  async #stopTunnel(): Promise<void> {
    const { tunnel } = this
    this.tunnel = undefined
    await tunnel?.[Symbol.asyncDispose]()
  }
}

export function allowCommand({ allowFile }: Pick<NetStatus, 'allowFile'>, verb: 'use' | 'offer', to: string): string {
  return `echo '${verb} ${to}' | sudo tee -a ${allowFile}`
}

function bothExits(): AgentError {
  return new AgentError('usage', 'a machine cannot use an exit and be one', { next: 'Run `agent exit off` first.' })
}

/**
 * Brings this machine's network in line with what the agent wants, as far as root allows. The wanted state is kept on disk and checked
 * regularly, so it holds without the agent: after a reboot, after another program has flushed the rules, and when a certificate ends.
 */
import { readFile, rename, rm, stat, utimes, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { parseAs } from '../../../../protocols/schema.ts'
import { VPN_PORT } from '../../../../protocols/vpn/addresses.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { VPN_DEVICE } from '../../../base/loopback-names.ts'
import { containerUids } from '../../../linux/run-user.ts'
import { allows, permitted, readAllowed, readAllowFile } from './allowed.ts'
import { ContainerLinks, workingAmong } from './container-links.ts'
import { firewallsAmong, isFilterStrict, listChains } from './firewalls.ts'
import { Forwarding } from './forwarding.ts'
import { TABLE, WANTED_FILE } from './names.ts'
import { run } from './programs.ts'
import { isInternetBlocked, routingFaults, setAddresses, setRoutes, waysTo } from './routing.ts'
import { NO_RULES, RULESET_BYTES_MAX, rulesetOf } from './ruleset.ts'
import { type Attachment, type Endpoints, type NetStatus, type Wanted, wanted as wantedSchema } from './wanted.ts'
import * as wireguard from './wireguard.ts'

/** Without our rules, every member reaches every port. */
const FIREWALL_CHAIN = 'incoming'

/** `state` lasts, and `scratch` is in memory. Only the helper can read either. */
export type Places = { state: string; scratch: string; allowFile: string }

export class Machine {
  readonly #places: Places
  /** The agent's user. */
  readonly #uid: number
  readonly #links = new ContainerLinks()
  #wanted: Wanted | undefined
  /** When the agent last said so. On disk, it is the time of the file. */
  #toldMs = 0
  #isUnsaved = false
  /**
   * What may be in the kernel while nothing is wanted: whatever an earlier helper set up and could not save, only the route by which its exit blocks
   * the internet, or what `clear` has failed to remove.
   */
  #leftovers: 'unknown' | 'block' | 'uncleared' | undefined = 'unknown'
  readonly #forwarding: Forwarding
  #applied = { ruleset: '', configuration: '', routing: '', keys: new Set<string>() }
  #seen = nothingSeen()

  private constructor(places: Places, uid: number, forwarding: Forwarding) {
    this.#forwarding = forwarding
    this.#places = places
    this.#uid = uid
  }

  static async open(places: Places, uid: number): Promise<Machine> {
    const machine = new Machine(places, uid, await Forwarding.open(join(places.state, 'forwarding')))
    try {
      machine.#toldMs = (await stat(machine.#file)).mtimeMs
      const saved = JSON.parse(await readFile(machine.#file, 'utf8')) as { wanted: object }
      // 0.2.0 left out an empty list of denials.
      machine.#wanted = parseAs(wantedSchema, { denied: [], ...saved.wanted })
    } catch {
      // Nothing was wanted, or the agent will say it again.
    }
    return machine
  }

  async want(wanted: Wanted): Promise<void> {
    this.#wanted = wanted
    this.#toldMs = Date.now()
    try {
      await this.#apply({ isChecking: false })
    } catch (error) {
      // Otherwise every check and every start would try the same rules again.
      this.#wanted = closed(wanted)
      throw error
    } finally {
      await this.#save()
    }
  }

  /** For when the agent cannot say what it wants: the earlier state may allow what has been revoked. An exit keeps blocking. */
  async close(): Promise<void> {
    if (this.#wanted !== undefined) await this.want(closed(this.#wanted))
  }

  /** Leaves the machine as it was. */
  async clear(): Promise<void> {
    this.#wanted = undefined
    this.#leftovers = 'uncleared'
    await this.#removeLeftovers()
  }

  /** The device goes before its firewall. An exit keeps blocking until the agent says what it wants, or root stops allowing it. */
  async #removeLeftovers(): Promise<void> {
    await this.#forwarding.stopExcept([])
    if (this.#leftovers === undefined) return
    if (this.#leftovers !== 'block') {
      this.#applied = { ruleset: '', configuration: '', routing: '', keys: new Set() }
      this.#seen = nothingSeen()
      await wireguard.deleteDevice()
      await this.#links.keep([])
      await run('nft', ['-f', '-'], NO_RULES)
    }
    if (this.#leftovers === 'unknown') this.#leftovers = 'block'
    const mayBlock = this.#leftovers === 'block' && allows(await readAllowed(this.#places.allowFile), 'use', 'exit')
    if (mayBlock && (await isInternetBlocked())) return
    await setRoutes(undefined, this.#uid)
    await rm(this.#file, { force: true })
    this.#leftovers = undefined
  }

  /** Puts the rules back, if they are gone. */
  async restoreRules(): Promise<void> {
    if (this.#wanted !== undefined) await this.#apply({ isChecking: false })
  }

  /** An exit blocks the internet even if the rest fails, or takes long. */
  async blockLeaks(): Promise<void> {
    if (this.#wanted !== undefined && this.#seen.engine === undefined && (await wireguard.engine()) === undefined)
      await setRoutes(await this.#permitted(this.#wanted), this.#uid, { hasDevice: false })
  }

  async #permitted(wanted: Wanted): Promise<Wanted> {
    return permitted(wanted, await readAllowed(this.#places.allowFile), Date.now(), this.#toldMs)
  }

  /** Repairs whatever differs. */
  async check(): Promise<void> {
    if (this.#isUnsaved && this.#wanted !== undefined) await this.#save()
    await this.#apply({ isChecking: true })
  }

  /** The firewall comes before the peers that it holds back. Addresses and routes take most of the time, and rarely change. */
  async #apply({ isChecking }: { isChecking: boolean }): Promise<void> {
    if (this.#wanted === undefined) return await this.#removeLeftovers()
    const wanted = await this.#permitted(this.#wanted)
    await this.blockLeaks()
    const forwarding = await this.#forwarding.neededFor(wanted)
    await this.#forwarding.stopExcept(forwarding)
    const routing = JSON.stringify([wanted.node, wanted.networks, wanted.uses])
    if (isChecking || routing !== this.#applied.routing) this.#applied.routing = ''
    try {
      await this.#setRules(wanted, forwarding, isChecking)
      await this.#setDevice(wanted)
    } catch (error) {
      // The agent can cause this, which must not keep routes that root no longer allows.
      this.#applied.routing = ''
      await setRoutes(wanted, this.#uid)
        .catch(() => setRoutes(wanted, this.#uid, { hasDevice: false }))
        .catch(() => undefined)
      throw error
    }
    if (this.#applied.routing === '') await setRoutes(wanted, this.#uid)
    this.#applied.routing = routing
    await this.#forwarding.start(forwarding)
    Object.assign(this.#seen, await routingFaults(wanted))
    await this.#keepLinks(wanted.containers ?? [])
  }

  /** Other members decide which containers run here, so a failure costs only their links. The agent reports it when it attaches them again. */
  async #keepLinks(addresses: readonly string[]): Promise<void> {
    try {
      await this.#links.keep(addresses)
    } catch (error) {
      process.stderr.write(`The containers lose their links to the VPN: ${reasonOf(error)}\n`)
      // The earlier rules may allow what has been revoked. The links go first, and rules without them open nothing.
      await this.#links.keep([]).catch(() => undefined)
    }
  }

  attach({ address, pid }: Attachment): Promise<void> {
    return this.#links.attach(address, pid)
  }

  /** `wg` would create a peer that it does not know. */
  async setEndpoints(endpoints: Endpoints): Promise<void> {
    await wireguard.setEndpoints(endpoints.filter(({ key }) => this.#applied.keys.has(key)))
  }

  async status(): Promise<NetStatus> {
    const { allowFile } = this.#places
    const peers = this.#wanted && (await wireguard.peerStatus())
    const engine = peers && this.#seen.engine
    return {
      ...this.#seen,
      engine,
      peers: peers ?? [],
      containers: await workingAmong(this.#wanted?.containers ?? []),
      ...(await readAllowFile(allowFile)),
      allowFile,
      isFilterStrict: await isFilterStrict(),
    }
  }

  get #file(): string {
    return join(this.#places.state, WANTED_FILE)
  }

  async #setRules(wanted: Wanted, forwarding: readonly string[], isChecking: boolean): Promise<void> {
    const ways = await waysTo(wanted.circuits.flat().map(({ address }) => address))
    const ruleset = rulesetOf(wanted, {
      ways,
      forwarding,
      containerUids: containerUids().map(([first, last]) => (first === last ? `${first}` : `${first}-${last}`)),
    })
    const chains = await listChains()
    if (isChecking || this.#applied.ruleset === '') this.#seen.firewalls = await firewallsAmong(chains)
    const isPresent = chains.some(({ table, name }) => table === TABLE && name === FIREWALL_CHAIN)
    if (isPresent && ruleset === this.#applied.ruleset) return
    this.#applied.ruleset = ''
    await loadRules(ruleset).catch(async (error: unknown) => {
      // The earlier rules may allow what has been revoked, or be gone.
      await this.#forwarding.stopExcept([])
      try {
        await wireguard.deleteDevice()
      } finally {
        // Circuits work without the device.
        await run('nft', ['delete', 'table', 'netdev', TABLE]).catch(() => undefined)
      }
      throw error
    })
    this.#applied.ruleset = ruleset
  }

  async #setDevice(wanted: Wanted): Promise<void> {
    this.#seen.engine = await wireguard.engine()
    if (this.#seen.engine === undefined) {
      Object.assign(this.#applied, { configuration: '', routing: '' })
      await wireguard.createDevice()
      this.#seen.engine = await wireguard.engine()
    }
    try {
      if (this.#applied.routing === '') await setAddresses(wanted)
      const configuration = wireguard.configurationOf(wanted)
      if (configuration === this.#applied.configuration) return
      this.#applied.configuration = ''
      const known = new Set((await wireguard.peerStatus())?.map(({ key }) => key))
      await wireguard.configure(
        wireguard.configurationOf(wanted, (key) => !known.has(key)),
        join(this.#places.scratch, `${VPN_DEVICE}.conf`),
      )
      Object.assign(this.#applied, { configuration, keys: new Set(wanted.peers.map(({ key }) => key)) })
    } catch (cause) {
      if (/Address already in use/i.test(reasonOf(cause)))
        throw new AgentError('taken', `another program uses the UDP port ${VPN_PORT}`, {
          cause,
          next: `\`sudo ss -ulpn sport = ${VPN_PORT}\` shows which.`,
        })
      if (/^ip failed: .*(?:IPv6 is disabled|Permission denied)/i.test(reasonOf(cause)))
        throw new AgentError('failed', 'the VPN needs IPv6 on its own device, but IPv6 is disabled', {
          cause,
          next: 'Run `sudo sysctl net.ipv6.conf.default.disable_ipv6=0`. Your network does not need IPv6.',
        })
      throw cause
    }
  }

  /** On a full disk the state is removed, since an outdated one could bring back a revoked grant. */
  async #save(): Promise<void> {
    const saved = JSON.stringify({ wanted: this.#wanted })
    try {
      await writeFile(`${this.#file}.new`, saved, { mode: 0o600, flush: true })
      await utimes(`${this.#file}.new`, new Date(), new Date(this.#toldMs))
      await rename(`${this.#file}.new`, this.#file)
      this.#isUnsaved = false
    } catch (error) {
      if (!this.#isUnsaved) process.stderr.write(`The state of the VPN cannot be saved: ${reasonOf(error)}\n`)
      this.#isUnsaved = true
      await rm(this.#file, { force: true })
    }
  }
}

async function loadRules(ruleset: string): Promise<void> {
  if (ruleset.length > RULESET_BYTES_MAX) throw new AgentError('limit', 'the VPN has too many members and grants')
  await run('nft', ['-f', '-'], ruleset)
}

function closed(wanted: Wanted): Wanted {
  return { ...wanted, peers: [], input: [], output: [], forward: [], denied: [], guests: [], circuits: [] }
}

function nothingSeen(): Pick<NetStatus, 'engine' | 'firewalls' | 'diversions' | 'isExitCutOff'> {
  return { engine: undefined, firewalls: [], diversions: [], isExitCutOff: false }
}

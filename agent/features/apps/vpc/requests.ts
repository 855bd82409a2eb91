/** Carries out what the local API is asked about VPCs and about ports that are not offered. */
import { type Range, rangeFault, rangeIn } from '../../../../protocols/vpc/range.ts'
import { AgentError } from '../../../base/error.ts'
import { allowHint } from '../../../engine/credentials/missing-right.ts'
import type { ClosedNetwork } from '../../../engine/networks/closed-network.ts'
import type { RunningNetworks } from '../../../engine/networks/running-networks.ts'
import type { ForwardEvent, PortForward } from '../../services/schemas.ts'
import { Forward, type ForwardOptions, forwardUntil } from '../../services/tunnels/forwards.ts'
import type { Placed } from '../directory.ts'
import { isServing } from '../host/supervisor.ts'
import type { RunRequests, RunSite } from '../requests.ts'
import type { CreateRequest, VpcList, VpcView } from './schemas.ts'
import { overlapping } from './subnet.ts'

export class VpcRequests {
  readonly #run: Pick<RunRequests, 'sitesOf' | 'onlySite' | 'reachable'>
  readonly #networks: Pick<RunningNetworks, 'byDefault'>
  readonly #forwarded: ForwardOptions['forwarded']

  constructor(
    run: Pick<RunRequests, 'sitesOf' | 'onlySite' | 'reachable'>,
    networks: Pick<RunningNetworks, 'byDefault'>,
    forwarded: ForwardOptions['forwarded'],
  ) {
    this.#run = run
    this.#networks = networks
    this.#forwarded = forwarded
  }

  list(network: string | undefined): VpcList {
    const sites = this.#run.sitesOf(network)
    return { vpcs: sites.flatMap((site) => site.vpcs.catalog.names().map((name) => viewOf(site, name))) }
  }

  /** Succeeds if it exists with these settings. */
  create({ name, cidr, internal = false, network }: CreateRequest): VpcView {
    const site = this.#run.onlySite(network)
    const { catalog } = site.vpcs
    const fault = cidr === undefined ? undefined : rangeFault(cidr)
    if (fault !== undefined) throw new AgentError('usage', `--cidr ${fault}, not ${JSON.stringify(cidr)}`)
    expectGrant(site.network, name)
    const known = viewOf(site, name)
    const isSame = known.cidr === (cidr ?? null) && known.internal === internal
    if (isSame && known.created) return known
    if (!isSame && (known.created || known.apps.length > 0))
      throw new AgentError('taken', `the VPC ${name} already exists with other settings`, {
        next: `Remove it first with \`agent vpc rm ${name}\`, or choose another name.`,
      })
    for (const other of cidr === undefined ? [] : catalog.names()) {
      const taken = overlapping(rangeIn(cidr ?? '') as Range, [catalog.definitionOf(other)?.cidr ?? ''])
      if (taken !== undefined)
        throw new AgentError('taken', `${cidr} overlaps ${taken}, the range of the VPC ${other}`, {
          next: 'Choose another range, or leave out --cidr.',
        })
    }
    catalog.define(name, { ...(cidr !== undefined && { cidr }), ...(internal && { internal }) })
    return { ...known, cidr: cidr ?? null, internal, created: true }
  }

  remove({ name, network }: Pick<CreateRequest, 'name' | 'network'>): VpcList {
    const site = this.#run.onlySite(network)
    const known = viewOf(site, name)
    if (known.apps.length > 0) {
      const users = known.apps.map((one) => `${one.name} on ${one.node}`).join(', ')
      const refs = site.directory.refsOf(site.directory.list().filter(({ vpcs }) => vpcs.includes(name)))
      throw new AgentError('taken', `the VPC ${name} is used by ${users}`, {
        next: refs.length > 0 ? `Run \`agent rm ${refs.join(' ')}\` first.` : 'Try again in a minute.',
      })
    }
    if (!known.created) return { vpcs: [] }
    expectGrant(site.network, name)
    site.vpcs.catalog.define(name, { removed: true })
    return { vpcs: [known] }
  }

  /** Each connection goes to the first replica that serves, unless the reference names one. The network never changes. */
  async forward(request: PortForward, emit: (event: ForwardEvent) => void, signal: AbortSignal): Promise<void> {
    const { ref, target, host = '127.0.0.1', port, webHosts = [] } = request
    const find = (within: string | undefined) => {
      const { site, instances } = this.#run.reachable({ ref, network: within }, { isPartial: true })
      return { site, ...(instances.find(isServing) ?? (instances[0] as Placed)) }
    }
    const { site, name: app, peerId } = find(request.network)
    const { self, log, members, membership, name: network } = site.network
    const to = peerId === self ? undefined : members.get(peerId)
    const decision = to && membership.decide(membership.self, to, `run:exec ${app}`)
    if (decision?.allowed === false)
      throw new AgentError('not-allowed', decision.missing, {
        next: allowHint(membership.self.name, `run:exec ${app}`, network),
      })
    const open = (_: unknown, limited: AbortSignal) => {
      const now = find(site.network.id)
      return now.site.vpcs.ports.open(now.peerId, { app, slot: now.slot, port: target }, limited)
    }
    const options: Omit<ForwardOptions, 'port' | 'onRefused'> = {
      name: `${ref}:${target}`,
      host,
      webHosts,
      forwarded: this.#forwarded,
      defaultNetwork: () => this.#networks.byDefault()?.name,
      self,
      log,
      isSticky: false,
      services: { resolve: (name) => (name === options.name ? { network, service: app, instances: [] } : undefined) },
      dialer: { open, openDatagrams: () => Promise.reject(new Error('only TCP is forwarded to containers')) },
    }
    const ports = { asked: port, preferred: target }
    await forwardUntil((rest) => Forward.start({ ...options, ...rest }), options.name, ports, emit, signal)
  }
}

function viewOf({ network, hosts, vpcs: { catalog } }: RunSite, name: string): VpcView {
  const definition = catalog.definitionOf(name)
  return {
    network: network.name,
    name,
    cidr: definition?.cidr ?? null,
    internal: definition?.internal === true,
    created: definition !== undefined,
    apps: catalog
      .residentsOf(name)
      .map(({ name: app, aliases, peerId }) => ({
        name: app,
        node: hosts.nameOf(peerId),
        aliases,
        addresses: catalog.addressesOf(name, { name: app, peerId }).map(({ address }) => address),
      }))
      .sort((a, b) => a.name.localeCompare(b.name) || a.node.localeCompare(b.node)),
  }
}

/** Other members would ignore the record. @throws {AgentError} `not-allowed` */
function expectGrant(network: ClosedNetwork, vpc: string): void {
  const refusal = network.refusal(`vpc:use ${vpc}`)
  if (refusal !== undefined) throw new AgentError('not-allowed', refusal.why, { next: refusal.next })
}

/** Running apps in each closed network: this node's own instances, and requests about those of any member. */
import type { Slot } from '../../../protocols/run/instance.ts'
import { adviceIn } from '../../base/advice.ts'
import { reasonOf } from '../../base/error.ts'
import { gauge, type MetricTable, meter } from '../../base/metric.ts'
import { Turns } from '../../base/turns.ts'
import type { Context } from '../../engine/context.ts'
import type { Host as MeshHost } from '../../engine/mesh/host.ts'
import type { AdmissionControl } from '../../engine/networks/admission-control.ts'
import { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import { exposureIn } from '../../engine/networks/exposure.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import type { Part } from '../../feature.ts'
import type { Loopback } from '../../tools/http/loopback.ts'
import type { Nix } from '../nix/feature.ts'
import type { Router } from '../services/router.ts'
import type { Volumes as NetworkVolumes } from '../volumes/volumes.ts'
import type { VpnContainers } from '../vpn/containers.ts'
import { runRoutes } from './api.ts'
import { checkRunning } from './checks.ts'
import { AppClosures } from './closures.ts'
import { DataPlaces } from './data-places.ts'
import { Deployed } from './deployed.ts'
import { Directory } from './directory.ts'
import { drain, endDrain } from './drain.ts'
import { drainRoutes } from './drain-api.ts'
import { Guard } from './failover/guard.ts'
import { Keeper } from './failover/keeper.ts'
import { Seats } from './failover/seats.ts'
import { fileRoutes } from './files/api.ts'
import { CarriedFiles } from './files/carried.ts'
import { FileServer } from './files/server.ts'
import { Subpaths } from './files/subpaths.ts'
import { Views } from './files/views.ts'
import { Assignments } from './host/assignments.ts'
import { OWNER_LABEL } from './host/container-spec.ts'
import { Conversions } from './host/conversions.ts'
import { Environments } from './host/environments.ts'
import { Grants } from './host/grants.ts'
import { Host, ownerOf } from './host/host.ts'
import { ImageUpdates } from './host/image-updates.ts'
import type { Instance } from './host/instance.ts'
import { InstanceServices } from './host/instance-services.ts'
import { Replicated } from './host/replicated.ts'
import { RunServer } from './host/server.ts'
import type { Supply } from './host/supply.ts'
import { Unused } from './host/unused.ts'
import { Volumes } from './host/volumes.ts'
import { Hosts } from './hosts.ts'
import { AppImages, type AppImagesDeps } from './images.ts'
import type { RunConfig } from './keys.ts'
import { forgetLogs, Logs } from './logs/logs.ts'
import { NetworkContent, type NetworkContentDeps } from './network-content.ts'
import { newerImagesRoute } from './newer-images.ts'
import { listContainers, removeContainer } from './podman/containers.ts'
import { Podman } from './podman/podman.ts'
import { projectRoutes } from './projects/api.ts'
import { Projects } from './projects/projects.ts'
import { ProjectRequests } from './projects/requests.ts'
import { PublishedApps } from './published.ts'
import { conflictWarnings, yieldWhenReplaced } from './replaced.ts'
import { RunRequests, type RunSite } from './requests.ts'
import { appTroubles } from './troubles.ts'
import { volumeRoutes } from './volumes/api.ts'
import { VolumeRequests } from './volumes/requests.ts'
import { vpcRoutes } from './vpc/api.ts'
import { VpcRequests } from './vpc/requests.ts'
import { SharedFiles } from './vpc/shared-files.ts'
import { forgetVpcs, startVpcs } from './vpc/start.ts'

type Deps = Pick<AppImagesDeps, 'registry' | 'repositories' | 'passes' | 'signed'> &
  NetworkContentDeps & {
    nix: Pick<Nix, 'vouch'>
    host: Pick<MeshHost, 'links'>
    admission: AdmissionControl
    networks: RunningNetworks
    loopback: Loopback
    router: Router
    vpn: VpnContainers
    volumes: { of(network: ClosedNetwork): NetworkVolumes }
  }
/** What building images needs. */
type Builds = { podman: Podman; siteOf: RunRequests['onlySite']; imagesInUse: (network: string) => Set<string> }
type Running = RunSite & { host: Host; keeper: Keeper; volumes: NetworkVolumes; open(): void }

const DRAINED = {
  code: 'run.drained',
  message: 'this machine is drained, so it runs no apps',
  next: 'Unless it is about to go down, run `agent drain --end`.',
}

export const METRICS: MetricTable<ReadonlyMap<string, Running>> = {
  undernet_instances: gauge('Instances of apps on this node, by state.', ['network', 'state'], (sites) =>
    [...sites.values()].flatMap(({ network, host }) =>
      host.list().map(({ status }) => [1, network.name, status.state] as const),
    ),
  ),
}

export function startRun({ config, db, key, log }: Context<RunConfig>, deps: Deps): Part & Builds {
  const { admission, networks, router } = deps
  const podman = new Podman(config.podman)
  const assignments = new Assignments(db)
  const seated = Seats.open(db)
  const sites = new Map<string, Running>()
  const deployed = new Deployed(db)
  const requests = new RunRequests(networks, sites, new PublishedApps(deps), deployed)
  const gatewaysOf = (owner: string) => ({ podman, owner, files: new SharedFiles(config.runSockets, owner) })
  const machineOf = (owner: string) => ({ podman, owner, sharedDirectory: config.runSockets })
  /** Why the containers of a network that this node has left could not be removed, by its id. */
  const leftBehind = new Map<string, string>()
  const drains = new Turns()
  let isOpen = false

  async function join(network: ClosedNetwork, stack: AsyncDisposableStack): Promise<void> {
    const routed = router.get(network.name)
    if (routed === undefined) throw new Error('routing must join a network before running does')
    leftBehind.delete(network.id)
    const owner = ownerOf(key.peerId, network.id)
    const images = new AppImages({ ...deps, network, podman, owner, unused: new Unused() })
    const content = new NetworkContent(network, deps)
    const closures = new AppClosures(content, deps.nix)
    const environments = new Environments({ podman, owner, content, closures, unused: new Unused() })
    const dataPlaces = stack.use(new DataPlaces(network))
    const volumes = new Volumes(podman, owner, db, (names) => dataPlaces.announce(names))
    const appsCalled = (name: string) => instances().flatMap((one) => (one.assignment.name === name ? one.asked() : []))
    const grants = new Grants({ network, images, appsCalled })
    const seats = new Seats(db, network, grants)
    const fetchers = [seats.keeping(images), seats.keeping(environments)]
    const instances = (): Instance[] => host.listWithComing()
    const shared = deps.volumes.of(network)
    const directory = stack.use(new Directory(network))
    const users = { seats, instances, directory, swept: (): Promise<void> => host.swept }
    const replicated = stack.use(new Replicated({ volumes: shared, plain: volumes, podman, owner, ...users }))
    const has = (slot: Slot): boolean => host.find(slot) !== undefined
    const logs = stack.use(new Logs({ ...machineOf(owner), grants, log: network.log, instances, has }))
    const views = new Views(podman, owner, config.runSockets)
    const subpaths = new Subpaths({ podman, views, plain: volumes, replicated })
    const supplies: Supply[] = [
      ...fetchers,
      replicated,
      volumes,
      subpaths,
      new CarriedFiles({ podman, owner, views }),
      logs,
    ]
    const services = new InstanceServices({ network: network.name, offers: routed.offers, flows: router.flows })
    // The host needs these supplies until it has stopped.
    const networking = stack.use(new AsyncDisposableStack())
    const host = stack.use(
      new Host({ network, podman, owner, assignments, grants, services, volumes, replicated, supplies }),
    )
    const restart = host.restart.bind(host)
    const vpcs = await startVpcs(
      { ...deps, ...gatewaysOf(owner), network, directory, instances, grants, restart },
      networking,
    )
    const conversions = stack.use(
      new Conversions({ ...machineOf(owner), db, volumes: shared, plain: volumes, assignments, host }),
    )
    // Seats come last, so that nothing slow happens between the check of the lease and the start.
    supplies.push(...vpcs.supplies, conversions, seats)
    const { gate, audit } = admission
    const keeper = stack.use(new Keeper({ network, directory, podman, host, seats, grants }))
    const guard = new Guard({ network, host, seats, keeper, grants, fetchers, replicated })
    const updates = new ImageUpdates({ host, images, podman, grants })
    const files = new FileServer({ podman, host, views, subpaths, plain: volumes, replicated })
    const server = stack.use(
      await RunServer.start({ network, host, guard, files, conversions, logs, updates, grants, podman, gate, audit }),
    )
    const site = {
      network,
      directory,
      hosts: new Hosts(network, server),
      volumes: shared,
      dataPlaces,
      projects: stack.use(new Projects(network)),
      facesInternet: exposureIn(network, deps.host),
      images,
      closures,
      vpcs,
      seats,
    }
    const opened = stack.use(new DisposableStack())
    const open = () => {
      host.open()
      keeper.open(site.hosts)
      opened.use(yieldWhenReplaced(site, host))
      // After a database is lost, the members bring back this node's records of instances that it no longer has.
      opened.defer(directory.onChange((one) => one?.peerId === network.self && !host.find(one) && host.announce(one)))
    }
    sites.set(network.id, { ...site, host, keeper, open })
    stack.defer(() => void sites.delete(network.id))
    if (isOpen) open()
  }

  return {
    podman,
    siteOf: (network) => requests.onlySite(network),
    imagesInUse(id) {
      const apps = sites.get(id)?.directory.list() ?? []
      return new Set(
        apps.flatMap(({ name, app, source }) => deployed.imageOf(id, name, app) ?? source.split('@')[1] ?? []),
      )
    },
    routes: [
      ...runRoutes(requests, new ProjectRequests(requests)),
      ...fileRoutes(requests),
      ...projectRoutes((claim) => {
        const site = requests.onlySite(claim.network)
        return site.projects.claim(site, claim)
      }),
      newerImagesRoute(requests),
      ...vpcRoutes(new VpcRequests(requests, networks, router.forwarded)),
      ...volumeRoutes(new VolumeRequests(requests, deps.volumes)),
      ...drainRoutes({
        begin: (request, emit) =>
          drains.take(async () => void (await Promise.all(sites.values().map((site) => drain(site, request, emit))))),
        end: () => drains.take(() => sites.forEach(endDrain)),
      }),
    ],
    metrics: meter(METRICS, sites),
    warnings: () => [
      ...[...leftBehind.values()].map(leftBehindWarning),
      ...(sites.values().some(({ seats }) => seats.isDrained) ? [DRAINED] : []),
      ...[...sites.values()].flatMap((site) => appTroubles(site, site.host)),
      ...[...sites.values()].flatMap((site) => {
        const { network, host, seats, vpcs } = site
        const all = [...host.warnings(), ...conflictWarnings(site, host), ...seats.warnings(), ...vpcs.warnings()]
        return all.map(({ code, message, next }) => ({
          code,
          message: network.known.withFormerNames(message),
          next: adviceIn(network.name, next),
        }))
      }),
    ],
    probes: (signal) => checkRunning(podman, signal),
    join: (network, stack) => (network instanceof ClosedNetwork ? join(network, stack) : undefined),
    open() {
      isOpen = true
      for (const site of sites.values()) site.open()
    },
    storedFor: () => [...new Set([...assignments.networks(), ...seated.networks()])],
    // Volumes are kept, and found again if the node rejoins.
    async forget(id) {
      seated.forget(id)
      const left = assignments.list(id)
      const unfinished = assignments.listUnfinished(id)
      if (left.length + unfinished.length === 0) return
      try {
        await forgetLogs(machineOf(ownerOf(key.peerId, id)), left[0]?.container).catch((error: unknown) =>
          log.warn({ reason: reasonOf(error) }, 'logs.delete_failed'),
        )
        for (const { name } of await listContainers(podman, `${OWNER_LABEL}=${ownerOf(key.peerId, id)}`))
          await removeContainer(podman, name)
        const owner = ownerOf(key.peerId, id)
        await forgetVpcs(gatewaysOf(owner))
        await new CarriedFiles({ podman, owner, views: new Views(podman, owner, config.runSockets) }).removeAllBut(
          () => [],
        )
        for (const one of left) assignments.delete(id, one)
        for (const { container } of unfinished) assignments.deleteUnfinished(container)
      } catch (error) {
        leftBehind.set(id, reasonOf(error))
        log.warn({ reason: reasonOf(error) }, 'instances.remove_failed')
      }
    },
  }
}

function leftBehindWarning(reason: string) {
  return {
    code: 'instances.left_behind',
    message: `containers of a network that this machine has left may still be running: ${reason}`,
    next: 'Once `agent doctor` shows that Podman works, restart the agent to remove them.',
  }
}

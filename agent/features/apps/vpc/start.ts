/** The networking of containers in one closed network: VPCs, the services that apps use, and ports that are not offered. */

import type { AdmissionControl } from '../../../engine/networks/admission-control.ts'
import type { ClosedNetwork } from '../../../engine/networks/closed-network.ts'
import type { Warning } from '../../../tools/api/schemas.ts'
import type { Router } from '../../services/router.ts'
import type { VpnContainers } from '../../vpn/containers.ts'
import type { Directory } from '../directory.ts'
import { OWNER_LABEL } from '../host/container-spec.ts'
import type { Grants } from '../host/grants.ts'
import type { Instance } from '../host/instance.ts'
import type { Supply } from '../host/supply.ts'
import { listContainers, removeContainer } from '../podman/containers.ts'
import { VpcCatalog } from './catalog.ts'
import { GATEWAY_LABEL, type GatewayDeps } from './gateway.ts'
import { Outbound } from './outbound.ts'
import { Permits } from './permits.ts'
import { Ports } from './ports.ts'
import { SharedNetworks, type SharedNetworksDeps } from './shared-networks.ts'
import { listNetworks, removeNetwork } from './subnet.ts'
import { Subnets } from './subnets.ts'

const RUNNING = ['starting', 'running', 'healthy', 'unhealthy']

type Deps = GatewayDeps &
  Pick<SharedNetworksDeps, 'restart'> & {
    network: ClosedNetwork
    directory: Directory
    grants: Grants
    router: Router
    vpn: VpnContainers
    admission: Pick<AdmissionControl, 'gate' | 'audit'>
    /** This node's, including those that are being deployed. */
    instances: () => Instance[]
  }

export type Vpcs = { catalog: VpcCatalog; ports: Pick<Ports, 'open'>; supplies: Supply[]; warnings(): Warning[] }

/** Runs until `stack` is disposed. */
export async function startVpcs(deps: Deps, stack: AsyncDisposableStack): Promise<Vpcs> {
  const { gate, audit } = deps.admission
  const catalog = stack.use(new VpcCatalog(deps.network))
  const permits = stack.use(new Permits())
  stack.defer(catalog.onChange(() => permits.recheck()))
  stack.defer(gate.onProven(() => permits.recheck()))
  const outbound = new Outbound({ ...deps, catalog, permits, open: (...request) => ports.open(...request) })
  const subnets = stack.use(
    new Subnets({
      ...deps,
      catalog,
      instances: () =>
        deps.instances().map(({ supplied, cid, assignment, status, standing }) => ({
          ...supplied,
          cid,
          standing,
          hasEnded: !!assignment.ended,
          isRunning: RUNNING.includes(status.state),
        })),
      toVpc: (vpc) => outbound.toVpc(vpc),
      toServices: (instance) => outbound.toServices(instance),
    }),
  )
  const ports: Ports = stack.use(await Ports.start({ ...deps, catalog, permits, audit, subnets }))
  const supplies = [outbound, subnets, new SharedNetworks(deps)]
  return { catalog, ports, supplies, warnings: () => subnets.warnings() }
}

/** Removes the gateways, networks and files of a network that this node has left. */
export async function forgetVpcs({ podman, owner, files }: GatewayDeps): Promise<void> {
  for (const { name } of await listContainers(podman, `${GATEWAY_LABEL}=${owner}`)) await removeContainer(podman, name)
  for (const { name, labels } of await listNetworks(podman))
    if (labels?.[OWNER_LABEL] === owner) await removeNetwork(podman, name)
  files.keep([])
}

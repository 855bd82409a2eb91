/** What the VPCs of each network need from the tunnel, and how that goes into the helper's state. */
import { ITEMS_MAX, type Wanted } from '../../system/helpers/vpn/wanted.ts'
import type { Joined } from './plan.ts'

/** The /112s of all peers together, each of which gets an equal share. They fill a third of what the helper reads. */
const HOSTS_MAX = 32_768

export type VpcPlan = {
  /** The addresses of this machine's containers. */
  containers: string[]
  /** By peer id, the first address of each /112 that a member may exchange packets from. */
  hosts: Record<string, string[]>
}

/** `plans` is by network id. Other members influence them, so what the helper would refuse is left out: a refusal closes the VPN. */
export function withVpcs(wanted: Wanted, joined: readonly Joined[], plans: ReadonlyMap<string, VpcPlan>): Wanted {
  const containers = joined.flatMap(({ site }) => plans.get(site.network.id)?.containers ?? []).slice(0, ITEMS_MAX)
  if (containers.length === 0) return wanted
  const hosts = joined.flatMap(({ site, devices }) =>
    devices.map(({ key, member }) => ({
      key: Buffer.from(key).toString('base64'),
      vpcs: plans.get(site.network.id)?.hosts[member.peerId] ?? [],
    })),
  )
  const byKey = Map.groupBy(
    hosts.filter(({ vpcs }) => vpcs.length > 0),
    ({ key }) => key,
  )
  const share = Math.min(ITEMS_MAX, Math.floor(HOSTS_MAX / byKey.size))
  const peers = wanted.peers.map((peer) => ({
    ...peer,
    vpcs:
      byKey
        .get(peer.key)
        ?.flatMap(({ vpcs }) => vpcs)
        .slice(0, share) ?? [],
  }))
  return { ...wanted, peers, containers }
}

/** What the VPCs of each network need from the tunnel, and how that goes into the helper's state. */
import type { Wanted } from './net/wanted.ts'
import type { Joined } from './plan.ts'

export type VpcPlan = {
  /** The addresses of this machine's containers. */
  containers: string[]
  /** By peer id, the first address of each /112 that a member may exchange packets from. */
  hosts: Record<string, string[]>
}

/** `plans` is by network id. */
export function withVpcs(wanted: Wanted, joined: readonly Joined[], plans: ReadonlyMap<string, VpcPlan>): Wanted {
  const containers = joined.flatMap(({ site }) => plans.get(site.network.id)?.containers ?? [])
  if (containers.length === 0) return wanted
  const hosts = joined.flatMap(({ site, devices }) =>
    devices.map(({ key, member }) => ({
      key: Buffer.from(key).toString('base64'),
      vpcs: plans.get(site.network.id)?.hosts[member.peerId] ?? [],
    })),
  )
  const byKey = Map.groupBy(hosts, ({ key }) => key)
  const peers = wanted.peers.map((peer) => ({ ...peer, vpcs: byKey.get(peer.key)?.flatMap(({ vpcs }) => vpcs) ?? [] }))
  return { ...wanted, peers, containers }
}

/**
 * The machine's addresses as apps name them.
 *
 * Resolves `host-gateway` in an app's `hosts`. It needs no grant, because it only names an address that the container can reach anyway.
 *
 * Podman 4.3 does not know the word, and the agent writes the hosts file of a container in a VPC itself.
 */
import { networkInterfaces } from 'node:os'
import { type App, HOST_GATEWAY } from '../../../../protocols/run/app.ts'
import { AgentError } from '../../../base/error.ts'
import { PASTA_ADDRESS } from '../install/podman-units.ts'
import type { Podman } from '../podman/podman.ts'

const LOOPBACK = '127.0.0.1'

/** Never leads to the machine's loopback, unless the app shares the machine's network. */
export async function hostsOf({ hosts = [], hostNetwork }: App, podman: Podman): Promise<NonNullable<App['hosts']>> {
  if (!hosts.some(({ address }) => address === HOST_GATEWAY)) return hosts
  const gateway = hostNetwork ? LOOPBACK : (await podman.engine()).usesPasta ? PASTA_ADDRESS : machineAddress()
  return hosts.flatMap((one) => {
    const address = one.address === HOST_GATEWAY ? gateway : one.address
    return address === undefined ? [] : { ...one, address }
  })
}

/** @throws {AgentError} `failed` unless the machine has each address that a port is published on */
export function expectAddresses({ publishes = [] }: App): void {
  const wanted = new Set(publishes.flatMap(({ address }) => address ?? []))
  const own =
    wanted.size === 0 ? [] : Object.values(networkInterfaces()).flatMap((all = []) => all.map((one) => one.address))
  const [missing] = wanted.difference(new Set(own))
  if (missing !== undefined)
    throw new AgentError('failed', `the machine does not have the address ${missing}`, {
      next: 'Choose the machine that has it with --node, or publish the port on another address.',
    })
}

/** As Podman chooses it for host.containers.internal. */
function machineAddress(): string | undefined {
  const all = Object.values(networkInterfaces()).flatMap((one) => one ?? [])
  return all.find(({ family, internal }) => family === 'IPv4' && !internal)?.address
}

/**
 * Where Podman listens for the ports that an app offers. Nothing checks the requests there, so each container gets a random loopback address. A web
 * page, or a registry that redirects Podman, can try all ports of 127.0.0.1, but not those of four million addresses.
 *
 * Known gap: every local user can connect to such a port, and can take it while its container is down.
 */

import { randomInt } from 'node:crypto'
import { createSocket } from 'node:dgram'
import { once } from 'node:events'
import { createServer } from 'node:net'
import type { Container, ContainerSpec } from '../podman/containers.ts'

/** For ports that were asked for there. */
export const LOCALHOST = '127.0.0.1'

/** Above Linux's default range for source ports, where Podman would choose: a page's server can tell which of those its visitor never uses. */
const SECRET_PORTS = { from: 61_001, below: 65_536 }
const PORT_TRIES_MAX = 16

export type Place = { host: string; port: number }

/** From 127.1.0.0 up to the addresses of names, which start at 127.64.0.0. */
export function secretAddress(): string {
  return `127.${randomInt(1, 64)}.${randomInt(256)}.${randomInt(1, 255)}`
}

/** Gives a free port to each mapping that has none. If another user has nearly all of them, Podman chooses. */
export async function chooseSecretPorts(mappings: ContainerSpec['portmappings']): Promise<void> {
  for (const mapping of mappings)
    for (let tries = 0; mapping.host_port === undefined && tries < PORT_TRIES_MAX; tries++) {
      const port = randomInt(SECRET_PORTS.from, SECRET_PORTS.below)
      if (mappings.some(({ host_port }) => host_port === port)) continue
      if (await canBind(mapping.protocol, { host: mapping.host_ip ?? LOCALHOST, port })) mapping.host_port = port
    }
}

async function canBind(protocol: string, { host, port }: Place): Promise<boolean> {
  const socket =
    protocol === 'udp'
      ? createSocket('udp4').bind(port, host)
      : createServer((client) => client.destroy()).listen(port, host)
  try {
    await once(socket, 'listening')
    return true
  } catch {
    return false
  } finally {
    socket.close()
  }
}

/** By `portKey`. */
export function placesOf({ NetworkSettings: { Ports } }: Container): Map<string, Place> {
  return new Map(
    Object.entries(Ports ?? {}).flatMap(([key, bound]) => {
      const local = bound?.filter(({ HostIp }) => HostIp.startsWith('127.')) ?? []
      const own = local.find(({ HostIp }) => HostIp !== LOCALHOST) ?? local[0]
      return own === undefined ? [] : [[key, { host: own.HostIp, port: Number(own.HostPort) }]]
    }),
  )
}

/**
 * Where Podman listens for the ports that an app offers. Nothing checks the requests there, so each container gets a random loopback address. A web
 * page, or a registry that redirects Podman, can try all ports of 127.0.0.1, but not those of four million addresses.
 */
import { randomInt } from 'node:crypto'
import type { Container } from '../../podman/containers.ts'

/** For ports that were asked for there, and for all ports of a container that an older agent created. */
export const LOCALHOST = '127.0.0.1'

export type Place = { host: string; port: number }

/** From 127.1.0.0 up to the addresses of names, which start at 127.64.0.0. */
export function secretAddress(): string {
  return `127.${randomInt(1, 64)}.${randomInt(256)}.${randomInt(1, 255)}`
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

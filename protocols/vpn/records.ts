/** The bodies of the `device` and `links` records. See spec.md. */
import { z } from 'zod'
import { bytes32 } from '../membership/statement.ts'
import { safeParseAs } from '../schema.ts'
import { subnetFault } from './addresses.ts'

export const DEVICE_KIND = 'device'
export const LINKS_KIND = 'links'
/** A node has one record of each kind. */
export const RECORD_NAME = 'vpn'
export const ADDRESSES_MAX = 8
export const ROUTES_MAX = 32
export const LINKS_MAX = 16
export const RTT_MS_MAX = 10_000

export const port = z.int().min(1).max(65_535)
export const subnet = z
  .string()
  .max(18)
  .refine((text) => subnetFault(text) === undefined, 'not the subnet of a route')

const deviceBody = z.object({
  /** WireGuard's public key. */
  key: bytes32,
  /** Those of the machine's own interfaces. */
  addresses: z.array(z.union([z.ipv4(), z.ipv6()])).max(ADDRESSES_MAX),
  /** Where members see WireGuard's port from outside. A symmetric NAT has no fixed port. */
  outside: z.object({ address: z.ipv4(), port: port.exactOptional() }).exactOptional(),
  routes: z.array(subnet).max(ROUTES_MAX),
  exit: z.boolean(),
  relay: z.boolean(),
})

/** The members that the publisher reaches without a relay, by their node keys. */
const linksBody = z.object({
  links: z.array(z.object({ to: bytes32, rttMs: z.int().min(0).max(RTT_MS_MAX) })).max(LINKS_MAX),
})

export type DeviceBody = z.infer<typeof deviceBody>
export type LinksBody = z.infer<typeof linksBody>

type Said = { name: string; body: unknown }

/** Undefined for an invalid record. */
export function deviceIn({ name, body }: Said): DeviceBody | undefined {
  return name === RECORD_NAME ? safeParseAs(deviceBody, body).data : undefined
}

/** Undefined for an invalid record. */
export function linksIn({ name, body }: Said): LinksBody | undefined {
  return name === RECORD_NAME ? safeParseAs(linksBody, body).data : undefined
}

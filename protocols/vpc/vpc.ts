/** The body of a `vpc` record, and the request that opens a connection to a port of a container. See spec.md. */
import { z } from 'zod'
import { decodeCbor } from '../cbor.ts'
import { ordinal } from '../ordinal.ts'
import { ITEMS_MAX, name } from '../run/app.ts'
import { INSTANCES_PER_NODE_MAX, slot } from '../run/instance.ts'
import { safeParseAs } from '../schema.ts'
import { rangeFault } from './range.ts'

export const VPC_KIND = 'vpc'
export const PORT_PROTOCOL = '/undernet/port/1'
/** Aliases are written into hosts files. Underscores are common in compose files. */
export const ALIAS_PATTERN = /^(?=.{1,253}$)(?!localhost$)[a-z0-9_][a-z0-9_-]{0,62}(?:\.[a-z0-9_-]{1,63})*$/

/** The last 16 bits of a container's address. */
export const NUMBER_MAX = 65_535

const definition = z.object({
  /** The latest definition counts. Milliseconds since 1970. */
  at: ordinal,
  cidr: z
    .string()
    .refine((text) => rangeFault(text) === undefined, 'not the range of a VPC')
    .exactOptional(),
  /** Its containers have no route out. */
  internal: z.literal(true).exactOptional(),
  /** Cancels the earlier definitions. */
  removed: z.literal(true).exactOptional(),
})

const vpcBody = z.object({
  definition: definition.exactOptional(),
  /** The publisher has the definition from another member. */
  repeated: z.literal(true).exactOptional(),
  /** The apps that the publisher hosts in the VPC, including those that it is starting. */
  apps: z
    .array(
      z.object({
        name,
        aliases: z.array(z.string().regex(ALIAS_PATTERN)).max(ITEMS_MAX),
        /** Its containers that have an address in the VPN. */
        addresses: z
          .array(z.object({ slot, number: z.int().min(1).max(NUMBER_MAX) }))
          .min(1)
          .max(INSTANCES_PER_NODE_MAX)
          .exactOptional(),
      }),
    )
    .max(INSTANCES_PER_NODE_MAX),
})

const target = { app: name, port: z.int().min(1).max(65_535), credit: z.boolean().exactOptional() }
/** From a container in the same VPC, or from `agent forward`. */
const portRequest = z.union([z.object({ ...target, vpc: name }), z.object({ ...target, slot })])

export type Definition = z.infer<typeof definition>
export type VpcBody = z.infer<typeof vpcBody>
export type PortRequest = z.infer<typeof portRequest>

/** Undefined for an invalid record. */
export function vpcIn(record: { name: string; body: unknown }): VpcBody | undefined {
  return safeParseAs(name, record.name).success ? safeParseAs(vpcBody, record.body).data : undefined
}

/** @throws {WireError} `malformed` */
export function decodePortRequest(bytes: Uint8Array): PortRequest {
  return decodeCbor(bytes, portRequest)
}

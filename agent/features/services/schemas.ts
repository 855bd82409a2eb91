/** Requests and replies of the local API for services. */
import { z } from 'zod'
import {
  LABEL_KEY_PATTERN,
  LABEL_VALUE_PATTERN,
  LABELS_MAX,
  NAME_PATTERN,
} from '../../../protocols/membership/words.ts'
import type { Caller } from '../../tools/api/caller.ts'
import { count, errorLine } from '../../tools/api/schemas.ts'
import { WEB_HOST_PATTERN } from './service-values.ts'

/** Long enough for `service.node.network.internal`. */
const NAME_LENGTH_MAX = 256
const HOST_LENGTH_MAX = 253
const WEIGHT_MAX = 1_000
/** More sites than a reverse proxy would route to one service. */
const WEB_HOSTS_MAX = 100

const port = z.int().min(1).max(65_535)
const proto = z.enum(['tcp', 'udp', 'http'])
const state = z.enum(['healthy', 'ill', 'draining', 'unknown'])
/** `web` or `web.home.internal`. */
export const name = z.string().min(1).max(NAME_LENGTH_MAX)
export const network = z.string().min(1).max(NAME_LENGTH_MAX).exactOptional()
const host = z
  .string()
  .regex(/^[0-9A-Za-z.:_-]{1,253}$/, 'not a host')
  .max(HOST_LENGTH_MAX)
  .exactOptional()
const serviceName = z
  .string()
  .regex(NAME_PATTERN, 'is not a valid service name: use up to 63 lower-case letters, digits and dashes')
const labels = z
  .record(z.string().regex(LABEL_KEY_PATTERN, 'not a label'), z.string().regex(LABEL_VALUE_PATTERN, 'not a value'))
  .refine((all) => Object.keys(all).length <= LABELS_MAX, `more than ${LABELS_MAX} labels`)
export const addServiceRequest = z.strictObject({
  name: serviceName,
  host,
  port,
  /** By default `http` if the application speaks it, and otherwise `tcp`. */
  proto: proto.exactOptional(),
  check: z
    .string()
    .regex(/^(tcp|none|http:\/[!-~]{0,255})$/, 'must be tcp, http:/path or none')
    .exactOptional(),
  labels: labels.exactOptional(),
  weight: z.int().min(0).max(WEIGHT_MAX).exactOptional(),
  proxyProtocol: z.boolean().exactOptional(),
  network,
})
export type AddServiceRequest = z.infer<typeof addServiceRequest>

export const drainRequest = z.strictObject({
  name,
  undo: z.boolean().exactOptional(),
  network,
})
export type DrainRequest = z.infer<typeof drainRequest>

export const forwardRequest = z.strictObject({
  name,
  /** Defaults to loopback. */
  host,
  /** Defaults to the service's port, or any free one. */
  port: z.int().min(0).max(65_535).exactOptional(),
  sticky: z.boolean().exactOptional(),
  /** Redirects browsers to SERVICE.NETWORK.localhost, which shares no cookies with other apps. */
  isolated: z.boolean().exactOptional(),
  /** Names that a reverse proxy sends in the Host header. */
  webHosts: z
    .array(z.string().regex(WEB_HOST_PATTERN, 'not a name like wiki.example.org'))
    .max(WEB_HOSTS_MAX)
    .exactOptional(),
})
export type ForwardRequest = z.infer<typeof forwardRequest>

/** One node's offer of a service. */
export const instance = z.object({
  /** Content address of the offer. */
  id: z.string(),
  network: z.string(),
  service: z.string(),
  peerId: z.string(),
  /** The member's name. */
  node: z.string(),
  proto,
  /** The application's port on its own node. */
  port,
  labels: z.record(z.string(), z.string()),
  weight: count,
  state,
  zone: z.string().nullable(),
  /** null if the node is not connected or not yet measured. */
  rttMs: z.number().min(0).nullable(),
  own: z.boolean(),
})
export type InstanceView = z.infer<typeof instance>

const serviceFields = {
  network: z.string(),
  name: z.string(),
  /** For example `web.home.internal`. */
  address: z.string(),
  proto,
  instanceCount: count,
  healthyCount: count,
  /** Set if the policy lets this node use none of the instances. */
  refusal: z.object({ message: z.string(), next: z.string() }).exactOptional(),
  /** This node's own offer, if any. */
  offer: z
    .object({
      host: z.string(),
      port,
      /** `tcp`, `http:/path` or `none`. Readers on other machines get `http`, since the path may hold a secret. */
      check: z.string(),
      proxyProtocol: z.boolean(),
      /** Declared in the configuration. */
      declared: z.boolean(),
      state,
      /** Why it fails its health check. */
      why: z.string().exactOptional(),
      /** Why other nodes cannot see it. */
      unseen: z.string().exactOptional(),
    })
    .nullable(),
}
export const service = z.object(serviceFields)
export type ServiceView = z.infer<typeof service>
export type OfferView = NonNullable<ServiceView['offer']>

export const services = z.object({
  services: z.array(service),
  /** Instances whose node has gone offline, and how many seconds ago. Absent if there are none. */
  offline: z.array(z.object({ address: z.string(), node: z.string(), seconds: count })).exactOptional(),
})
export type ServiceList = z.infer<typeof services>

export const serviceDetail = z.object({
  ...serviceFields,
  instances: z.array(instance),
  /** For this node's own offer: the other members, by whether the policy lets them use it. */
  access: z.object({ allowed: z.array(z.string()), denied: z.array(z.string()) }).exactOptional(),
})
export type ServiceDetail = z.infer<typeof serviceDetail>

export const connections = z.object({
  connections: z.array(
    z.object({
      /** `out`: from a local client to another node's service; `in`: the reverse. */
      direction: z.enum(['in', 'out']),
      network: z.string(),
      service: z.string(),
      peerId: z.string(),
      node: z.string(),
      carrier: z.enum(['tcp', 'udp']),
      /** `direct`, `relay`, `hops` or `local`. */
      path: z.string(),
      /** Set for a port of an app that is not offered as a service. */
      port: count.optional(),
      /** The grant that allowed it; null if the remote node decided. */
      rule: z.string().nullable(),
      seconds: count,
      idleSeconds: count,
      sentBytes: count,
      receivedBytes: count,
    }),
  ),
})
export type ConnectionList = z.infer<typeof connections>
export type ConnectionView = ConnectionList['connections'][number]

/** `service` is the one that already offers the port, if any. */
export const portList = z.object({
  ports: z.array(z.object({ port, user: z.string(), service: z.string().nullable() })),
})
export type PortList = z.infer<typeof portList>

export const trace = z.object({
  name: z.string(),
  ok: z.boolean(),
  steps: z.array(
    z.object({
      step: z.enum(['resolve', 'rule', 'choose', 'reach', 'open']),
      ms: z.number().min(0),
      ok: z.boolean(),
      text: z.string(),
    }),
  ),
  /** What the user can do about the step that failed. */
  next: z.string().exactOptional(),
})
export type TraceResult = z.infer<typeof trace>
export type TraceStep = TraceResult['steps'][number]

/** The forward and its reply last until the client disconnects or an `error` line is sent. */
export const forwardEvent = z.union([
  z.object({
    type: z.literal('listening'),
    name: z.string(),
    host: z.string(),
    port: count,
    proto: z.enum(['tcp', 'udp']),
  }),
  z.object({ type: z.literal('refused'), message: z.string() }),
  errorLine,
])
export type ForwardEvent = Exclude<z.infer<typeof forwardEvent>, { type: 'error' }>

export const portForward = forwardRequest.pick({ host: true, port: true, webHosts: true }).extend({
  ref: z.string().max(128),
  network: z.string().max(128).optional(),
  /** The port in the container. */
  target: z.int().min(1).max(65_535),
})
export type PortForward = z.infer<typeof portForward>

/** Removes the path of the health check for callers on other machines. */
export function shownTo<View extends ServiceView>({ kind }: Caller, view: View): View {
  if (kind === 'local' || view.offer === null) return view
  return { ...view, offer: { ...view.offer, check: view.offer.check.replace(/:.*/, '') } }
}

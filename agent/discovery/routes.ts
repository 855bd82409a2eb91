/**
 * Discovery over plain HTTP for local programs: xDS v3 over REST, Envoy's legacy registration service, and Prometheus target lists (http_sd).
 *
 * Valid requests get 200 with the current state, or 304 if an xDS client is up to date. Envoy treats any other status as a connection failure.
 */
import type { FastifyInstance, FastifyReply, FastifyRequest } from 'fastify'
import { hangUpOf } from '../http/server.ts'
import { queueLongTask } from '../http/user-turns.ts'
import { NAME_LENGTH_MAX } from '../routing/internal-names.ts'
import type { Directory, Endpoint, Service } from './directory.ts'
import type { Json } from './protobuf.ts'
import { snapshotOf } from './resources.ts'
import { RESOURCE_KINDS, type ResourceKind, TYPE_URLS } from './xds-schema.ts'

/** Envoy lists its extensions in every request, which takes about 100 KB. */
const REQUEST_BYTES_MAX = 1024 * 1024
const NAMES_MAX = 2_048
/** Prometheus uses labels with this prefix only for relabelling. */
const META = '__meta_undernet'

export function registerDiscoveryRoutes(app: FastifyInstance, shared: Directory): void {
  for (const kind of RESOURCE_KINDS) {
    app.post(
      `/v3/discovery::${kind}`,
      { bodyLimit: REQUEST_BYTES_MAX, preParsing: oneAtATime },
      async ({ body, socket }, reply) => answerXds(kind, body, reply, shared.for(socket)),
    )
  }
  app.get<{ Params: { service: string } }>(
    '/v1/registration/:service',
    async ({ params: { service }, socket }, reply) => {
      const directory = shared.for(socket)
      const found = isName(service) ? await directory.find(service) : undefined
      return reply.send({ hosts: found === undefined ? [] : hostsOf(await directory.endpointsOf(found)) })
    },
  )
  app.get<{ Querystring: { service?: unknown } }>('/v1/http_sd', async ({ query: { service }, socket }, reply) => {
    const directory = shared.for(socket)
    const named = isName(service) ? await directory.find(service) : undefined
    const wanted = service === undefined ? directory.list() : named === undefined ? [] : [named]
    const targets: Json[] = []
    for (const found of wanted) targets.push(...targetsOf(found, await directory.endpointsOf(found)))
    return reply.send(targets)
  })
}

/** A parsed body can take several megabytes of the heap until it is answered. */
async function oneAtATime({ socket }: FastifyRequest, reply: FastifyReply): Promise<void> {
  await queueLongTask(socket, hangUpOf(reply)).catch(() => void reply.hijack())
}

async function answerXds(
  kind: ResourceKind,
  body: unknown,
  reply: FastifyReply,
  directory: Directory,
): Promise<FastifyReply> {
  const request = readRequest(body, kind)
  if (typeof request === 'string') return reply.code(400).type('text/plain').send(`${request}\n`)
  const { version, resources } = await snapshotOf(
    kind,
    request.names.length === 0 ? 'all' : request.names,
    'rest',
    directory,
  )
  if (request.version === version) return reply.code(304).send()
  return reply.send({ version_info: version, type_url: TYPE_URLS[kind], resources })
}

/** Parses a JSON DiscoveryRequest with snake_case or camelCase fields. Returns an error message if it is invalid. */
export function readRequest(body: unknown, kind: ResourceKind): { names: string[]; version: string } | string {
  if (typeof body !== 'object' || body === null || Array.isArray(body))
    return 'a DiscoveryRequest must be a JSON object'
  const given = body as Json
  const names = given.resource_names ?? given.resourceNames ?? []
  const version = given.version_info ?? given.versionInfo ?? ''
  const url = given.type_url ?? given.typeUrl ?? TYPE_URLS[kind]
  if (!Array.isArray(names) || names.length > NAMES_MAX || !names.every(isName))
    return `resource_names must be a list of at most ${NAMES_MAX} names`
  if (typeof version !== 'string') return 'version_info must be a string'
  if (url !== TYPE_URLS[kind]) return `this endpoint serves resources of type ${TYPE_URLS[kind]}`
  return { names: [...new Set(names)].sort(), version }
}

function isName(name: unknown): name is string {
  return typeof name === 'string' && name.length <= NAME_LENGTH_MAX
}

/** The format of Envoy's legacy discovery service (SDS v1). */
function hostsOf(endpoints: readonly Endpoint[]): Json[] {
  return endpoints.map(({ instance, address, port }) => ({
    ip_address: address,
    port,
    tags: {
      ...(instance.zone !== undefined && { az: instance.zone }),
      canary: instance.labels.canary === 'true',
      // SDS allows 1 to 100.
      load_balancing_weight: Math.min(100, Math.max(1, instance.weight)),
    },
  }))
}

/** One target group per instance, so that each has its own labels. */
function targetsOf({ name, network, service }: Service, endpoints: readonly Endpoint[]): Json[] {
  return endpoints.map(({ instance, address, port }) => ({
    targets: [`${address}:${port}`],
    labels: {
      [`${META}_name`]: name,
      [`${META}_network`]: network,
      [`${META}_service`]: service,
      [`${META}_node`]: instance.node,
      ...(instance.zone !== undefined && { [`${META}_zone`]: instance.zone }),
      ...Object.fromEntries(
        Object.entries(instance.labels).map(([key, value]) => [
          `${META}_label_${key.replace(/[^0-9A-Za-z_]/g, '_')}`,
          value,
        ]),
      ),
    },
  }))
}

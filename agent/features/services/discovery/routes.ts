/**
 * Discovery over plain HTTP for local programs: xDS v3 over REST, Envoy's legacy registration service, and Prometheus target lists (http_sd).
 *
 * Valid requests get 200 with the current state, or 304 if an xDS client is up to date. Envoy treats any other status as a connection failure.
 */

import type { FastifyInstance, FastifyReply, FastifyRequest } from 'fastify'
import { reasonOf } from '../../../base/error.ts'
import { parseJson } from '../../../base/parse-json.ts'
import { Slots } from '../../../base/slots.ts'
import { hangUpOf } from '../../../tools/http/server.ts'
import { NAME_LENGTH_MAX } from '../internal-names.ts'
import type { Directory, Endpoint, Service } from './directory.ts'
import { NAMES_MAX } from './listing.ts'
import type { Json } from './protobuf.ts'
import { boundedNames, snapshotOf } from './resources.ts'
import { RESOURCE_KINDS, type ResourceKind, TYPE_URLS } from './xds-schema.ts'

/** Envoy lists its extensions in every request, which takes about 100 KB. */
const REQUEST_BYTES_MAX = 1024 * 1024
/** Values in a JSON body. The largest real ones, from Envoy, have a few thousand. */
const JSON_VALUES_MAX = 20_000
/** Parsed requests at a time, since each can take several megabytes of the heap. */
const PARSED_MAX = 1
/** Prometheus uses labels with this prefix only for relabelling. */
const META = '__meta_undernet'

type Unparsed = { Body: Buffer | undefined }

export function registerDiscoveryRoutes(app: FastifyInstance, shared: Directory): void {
  const parsed = new Slots(PARSED_MAX)
  void app.register(async (scope) => {
    scope.addContentTypeParser('application/json', { parseAs: 'buffer' }, (_request, body, done) => done(null, body))
    for (const kind of RESOURCE_KINDS)
      scope.post<Unparsed>(`/v3/discovery::${kind}`, { bodyLimit: REQUEST_BYTES_MAX }, async (request, reply) => {
        await answer(
          kind,
          request,
          reply,
          shared.for(() => !request.socket.destroyed),
          parsed,
        )
        return reply
      })
  })
  app.get<{ Params: { service: string } }>(
    '/v1/registration/:service',
    async ({ params: { service }, socket }, reply) => {
      const directory = shared.for(() => !socket.destroyed)
      const found = isName(service) ? await directory.find(service) : undefined
      return reply.send({ hosts: found === undefined ? [] : hostsOf(await directory.endpointsOf(found)) })
    },
  )
  app.get<{ Querystring: { service?: unknown } }>('/v1/http_sd', async ({ query: { service }, socket }, reply) => {
    const directory = shared.for(() => !socket.destroyed)
    const named = isName(service) ? await directory.find(service) : undefined
    const wanted = service === undefined ? directory.list() : named === undefined ? [] : [named]
    const targets: Json[] = []
    for (const found of wanted) targets.push(...targetsOf(found, await directory.endpointsOf(found)))
    return reply.send(targets)
  })
}

/** A client that is slow to send or to read holds none of the `parsed` slots. */
async function answer(
  kind: ResourceKind,
  request: FastifyRequest<Unparsed>,
  reply: FastifyReply,
  directory: Directory,
  parsed: Slots,
): Promise<void> {
  const hangUp = hangUpOf(reply)
  try {
    using slot = new DisposableStack()
    slot.defer(await parsed.take(hangUp))
    const wanted = parseRequest(request.body ?? Buffer.alloc(0), kind)
    // The request lives until the client has read the response.
    request.body = undefined
    if (typeof wanted === 'string') return void reply.code(400).type('text/plain').send(`${wanted}\n`)
    const { version, resources } = await snapshotOf(kind, wanted.names, 'rest', directory)
    if (wanted.version === version) void reply.code(304).send()
    else void reply.send({ version_info: version, type_url: TYPE_URLS[kind], resources })
  } catch (error) {
    if (!hangUp.aborted) throw error
    reply.hijack()
  }
}

function parseRequest(body: Buffer, kind: ResourceKind): ReturnType<typeof readRequest> {
  try {
    return readRequest(parseJson(body, JSON_VALUES_MAX), kind)
  } catch (cause) {
    return `cannot read the JSON body: ${reasonOf(cause)}`
  }
}

/** Parses a JSON DiscoveryRequest with snake_case or camelCase fields. Returns an error message if it is invalid. */
export function readRequest(body: unknown, kind: ResourceKind): { names: string[] | 'all'; version: string } | string {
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
  return { names: names.length === 0 ? 'all' : boundedNames(names), version }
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

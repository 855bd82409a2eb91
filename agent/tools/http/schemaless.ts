/**
 * Turns off Fastify's JSON Schema support. Input is validated with zod or by hand and output uses JSON.stringify, so loading its validator (ajv) and
 * serializer would waste 2 MB. The bundle omits their code.
 */
import type { FastifyServerOptions } from 'fastify'

function unused(): never {
  throw new Error('routes with a JSON Schema are not supported')
}

export const SCHEMALESS: Pick<FastifyServerOptions, 'schemaController'> = {
  schemaController: { compilersFactory: { buildValidator: unused, buildSerializer: unused } },
}

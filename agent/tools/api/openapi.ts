/** Generates the local API's OpenAPI document from the same schemas that validate requests. */
import { z } from 'zod'
import { SIGNATURE_SCOPE } from '../../../protocols/api/api.ts'
import { VERSION } from '../../base/version.ts'
import type { Route } from './route.ts'
import { errorBody } from './schemas.ts'

type JsonSchema = { properties?: Record<string, unknown>; required?: string[] }

const SIGV4 = {
  type: 'apiKey',
  in: 'header',
  name: 'Authorization',
  description: `On the HTTPS endpoint: AWS Signature Version 4 with an access token and its secret key, for the region "${SIGNATURE_SCOPE.region}" and the service "${SIGNATURE_SCOPE.service}". The unix socket needs none.`,
  'x-amazon-apigateway-authtype': 'awsSigv4',
}

/** OpenAPI 3.1, whose schemas are JSON Schema 2020-12. */
export function openApi(routes: readonly Route[]): Record<string, unknown> {
  const paths: Record<string, Record<string, unknown>> = {}
  for (const route of routes) {
    const path = route.path.replace(/:([a-z]+)/g, '{$1}')
    paths[path] = { ...paths[path], [route.method.toLowerCase()]: operation(route) }
  }
  return {
    openapi: '3.1.0',
    info: {
      title: 'undernet agent',
      version: VERSION,
      description:
        'The API of an agent, on its unix socket or its HTTPS endpoint. Errors are `{ error: { code, message, next } }`. With `Accept: text/event-stream`, JSON lines arrive as server-sent events.',
    },
    paths,
    components: { schemas: { Error: schemaOf(errorBody, 'output') }, securitySchemes: { sigv4: SIGV4 } },
  }
}

function operation(route: Route): Record<string, unknown> {
  const input = schemaOf(route.input, 'input') as JsonSchema
  const inPath = [...route.path.matchAll(/:([a-z]+)/g)].map(([, name]) => name as string)
  const names = Object.keys(input.properties ?? {})
  const parameters = names
    .filter((name) => route.takes !== 'json' || inPath.includes(name))
    .map((name) => ({
      name,
      in: inPath.includes(name) ? 'path' : 'query',
      required: inPath.includes(name) || (input.required ?? []).includes(name),
      schema: input.properties?.[name],
    }))
  return {
    summary: route.summary,
    operationId: [route.method.toLowerCase(), ...route.path.split('/').slice(2)].join('-').replaceAll(':', ''),
    ...(route.remote !== undefined && { security: [{ sigv4: [route.remote] }] }),
    ...(parameters.length > 0 && { parameters }),
    ...(route.takes === 'json' && {
      requestBody: { required: true, content: { 'application/json': { schema: bodyOf(input, inPath) } } },
    }),
    ...(route.takes === 'query and bytes' && {
      requestBody: { required: true, content: { 'application/octet-stream': {} } },
    }),
    responses: {
      ...(route.answers !== 'websocket' && { 200: { description: 'done', content: replyContent(route) } }),
      ...((route.answers === 'websocket' || (route.answers === 'lines' && route.method === 'GET')) && {
        101: {
          description: 'a WebSocket: text messages are JSON, and binary messages are raw bytes',
          'x-server-messages': schemaOf(route.reply, 'output'),
          ...(route.answers === 'websocket' && { 'x-client-messages': schemaOf(route.receives, 'input') }),
        },
      }),
      default: {
        description: 'not done',
        content: { 'application/json': { schema: { $ref: '#/components/schemas/Error' } } },
      },
    },
  }
}

/** The input schema without its path parameters. */
function bodyOf({ properties = {}, required = [], ...rest }: JsonSchema, inPath: readonly string[]): JsonSchema {
  const isBody = (name: string) => !inPath.includes(name)
  return {
    ...rest,
    properties: Object.fromEntries(Object.entries(properties).filter(([name]) => isBody(name))),
    required: required.filter(isBody),
  }
}

function replyContent(route: Route): Record<string, unknown> {
  if (route.answers === 'bytes') return { 'application/octet-stream': {} }
  const content = { schema: schemaOf(route.reply, 'output') }
  if (route.answers !== 'events' && route.answers !== 'lines') return { 'application/json': content }
  return { 'application/x-ndjson': content, 'text/event-stream': {} }
}

function schemaOf(schema: z.ZodType, io: 'input' | 'output'): unknown {
  const { $schema: _, ...rest } = z.toJSONSchema(schema, { io }) as Record<string, unknown>
  return rest
}

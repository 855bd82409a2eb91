/** The local API for apps and their instances, on any member. */
import { z } from 'zod'
import { appName } from '../../../protocols/run/app.ts'
import { networkFor } from '../../tools/api/caller.ts'
import { type Call, type Route, route } from '../../tools/api/route.ts'
import { publishResult } from '../artifacts/schemas.ts'
import type { Change, ProjectRequests } from './projects/requests.ts'
import type { RunRequests } from './requests.ts'
import {
  appPublication,
  deployEvent,
  deployRequest,
  execMessage,
  execReply,
  instanceList,
  logLine,
  logQuery,
  moveRequest,
  ref,
  statsList,
  yes,
} from './schemas.ts'

/** Room for an app's files in base64. */
const DEPLOY_BYTES_MAX = 2 * 1024 * 1024

export function runRoutes(api: RunRequests, projects: ProjectRequests): Route[] {
  const change = (op: Change, summary: string) =>
    route({
      method: 'POST',
      path: `instances/:ref/${op}`,
      remote: 'admin',
      confines: true,
      summary,
      input: ref,
      reply: instanceList,
      handle: (call) => projects.change(op, confined(call), call.signal),
    })
  return [
    route({
      method: 'POST',
      path: 'apps',
      remote: 'admin',
      // Not confined: an app may name an image or store path that this node has from another network.
      summary: 'Run an app, or update it',
      input: deployRequest,
      bodyBytesMax: DEPLOY_BYTES_MAX,
      answers: 'events',
      reply: deployEvent,
      handle: ({ input, emit, signal }) => api.deploy(input, emit, signal),
    }),
    route({
      method: 'POST',
      path: 'apps/publish',
      summary: 'Publish the manifest of an app',
      input: appPublication,
      reply: publishResult,
      handle: ({ input, signal }) => api.publish(input, signal),
    }),
    route({
      method: 'GET',
      path: 'instances',
      remote: 'read',
      confines: true,
      summary: 'List the instances of all members',
      input: ref.partial().extend({ project: z.string().optional() }),
      reply: instanceList,
      handle: (call) => api.list(confined(call)),
    }),
    route({
      method: 'GET',
      path: 'stats',
      remote: 'admin',
      confines: true,
      summary: 'Measure the CPU and memory that instances use',
      input: ref.partial(),
      reply: statsList,
      handle: (call) => api.stats(confined(call), call.signal),
    }),
    change('start', 'Start an app or a project that was stopped'),
    change('stop', 'Stop an app or a project'),
    change('restart', 'Stop an app or a project and start it again, also if the client disconnects'),
    change('rollback', 'Return an app or a project to its previous version'),
    route({
      method: 'POST',
      path: 'instances/:ref/move',
      remote: 'admin',
      // Not confined: it deploys whatever manifest another member has, as `POST apps` does.
      summary: 'Move an app or a project to another member, with its replicated volumes',
      input: moveRequest,
      answers: 'events',
      reply: deployEvent,
      handle: ({ input, emit, signal }) => projects.move(input, emit, signal),
    }),
    route({
      method: 'DELETE',
      path: 'instances/:ref',
      remote: 'admin',
      confines: true,
      summary: 'Remove an app, and optionally its volumes',
      input: ref.extend({ volumes: yes, project: appName.exactOptional() }),
      reply: instanceList,
      handle: (call) => api.remove(confined(call), call.signal),
    }),
    route({
      method: 'GET',
      path: 'instances/:ref/logs',
      remote: 'admin',
      confines: true,
      summary: 'Read or follow the output of an app',
      input: logQuery,
      answers: 'lines',
      reply: logLine,
      handle: (call) => api.logs(confined(call), call.signal),
    }),
    route({
      method: 'GET',
      path: 'instances/:ref/exec',
      remote: 'admin',
      confines: true,
      summary: 'Run a command in an instance; the first message names the command',
      input: ref,
      answers: 'websocket',
      receives: execMessage,
      reply: execReply,
      handle: (call) => api.exec({ ...confined(call), isConfined: call.caller.confinedTo !== undefined }, call),
    }),
  ]
}

/** The input, limited to the network that the caller may see. */
function confined<Input extends { network?: string | undefined }>({ input, caller }: Call<Input>): Input {
  return { ...input, network: networkFor(caller, input.network) }
}

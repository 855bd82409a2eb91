/** The local API for the files of apps and volumes, on any member. Archives are tar, and travel as binary messages. */
import { z } from 'zod'
import { appName, name, path } from '../../../../protocols/run/app.ts'
import { CHUNK_BYTES_MAX, type RequestOf, type RunInput } from '../../../../protocols/run/exchange.ts'
import { AgentError } from '../../../base/error.ts'
import { memberNamed } from '../../../engine/networks/member-named.ts'
import { type Route, route, type SocketCall } from '../../../tools/api/route.ts'
import type { RunRequests, RunSite } from '../requests.ts'
import { end, type FilesMessage } from './schemas.ts'

const place = {
  network: z.string().max(128).optional(),
  path,
  /** The name of the one entry at the top of the archive. It becomes `path` unless that is a directory. */
  top: z.string().max(255).exactOptional(),
}

export function fileRoutes(api: Pick<RunRequests, 'onlySite' | 'reachable'>): Route[] {
  return [
    route({
      method: 'GET',
      remote: 'admin',
      answers: 'websocket',
      receives: end,
      reply: z.object({}),
      path: 'instances/:ref/files',
      summary: 'Read or write files of an instance, as a tar archive',
      input: z.strictObject({ ref: z.string().max(128), action: z.enum(['read', 'write']), ...place }),
      async handle(call) {
        const { ref, network, ...asked } = call.input
        const { site, instances } = api.reachable({ ref, network: api.onlySite(network).network.id })
        const [first, second] = instances
        if (first === undefined || second !== undefined)
          throw new AgentError('usage', `${ref} has ${instances.length} replicas`, {
            next: `Name one, as in ${ref}.0.`,
          })
        await relay(site, first.peerId, { op: 'files', name: first.name, slot: first.slot, ...asked }, call)
      },
    }),
    route({
      method: 'GET',
      remote: 'admin',
      answers: 'websocket',
      receives: end,
      reply: z.object({}),
      path: 'volumes/:volume/files',
      summary: 'Read or write files of a volume, as a tar archive, or update the directory volume of a compose project',
      input: z.strictObject({
        volume: name,
        /** The grant run:start is needed for this name. */
        app: appName,
        /** For a plain volume; by default the member that has it. */
        node: z.string().max(128).optional(),
        action: z.enum(['read', 'write', 'update']),
        ...place,
      }),
      async handle(call) {
        const { app, node, network, ...asked } = call.input
        const site = api.onlySite(network)
        await relay(site, holderOf(site, app, asked.volume, node), { op: 'volume-files', name: app, ...asked }, call)
      },
    }),
  ]
}

/** @throws {AgentError} `not-found`, `usage` */
function holderOf(
  { network, volumes, dataPlaces, hosts }: RunSite,
  app: string,
  volume: string,
  node?: string,
): string {
  const replicated = volumes.find(volume)
  if (replicated?.writer?.isOnline) return replicated.writer.peerId
  if (replicated !== undefined)
    throw new AgentError('unavailable', `the volume ${volume} is not attached on a machine that is online`, {
      next: `\`agent volume open ${volume} DIRECTORY\` shows its newest copy.`,
    })
  if (node !== undefined) return memberNamed(network, node).peerId
  const holders = dataPlaces.find(app, (one) => one === volume).map(({ peerId }) => peerId)
  const [first, second] = holders
  if (first === undefined) throw new AgentError('not-found', `no machine has the volume ${volume}`)
  if (second === undefined) return first
  const names = holders.map((one) => hosts.nameOf(one)).join(' and ')
  throw new AgentError('usage', `${names} each have a volume ${volume}`, { next: 'Choose one with --node.' })
}

async function relay(
  { hosts }: RunSite,
  peerId: string,
  request: RequestOf<'files' | 'volume-files'>,
  { messages, send, signal }: SocketCall<unknown, FilesMessage, never>,
): Promise<void> {
  async function* input(): AsyncGenerator<RunInput> {
    for await (const message of messages) {
      if (!(message instanceof Uint8Array)) return yield message
      for (let at = 0; at < message.byteLength; at += CHUNK_BYTES_MAX)
        yield { type: 'input', bytes: message.subarray(at, at + CHUNK_BYTES_MAX) }
    }
  }
  await hosts.ask(peerId, request, 'ended', {
    signal,
    input: input(),
    onReply: (reply) => (reply.type === 'output' ? send(reply.bytes) : undefined),
  })
}

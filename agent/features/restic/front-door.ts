/**
 * `/restic/MEMBER/NAME/` on the loopback server: passes each of restic's requests to the member that keeps the repository. It acts with this
 * node's key, so only users who may control the agent may use it. The member's response is untrusted.
 */

import type { IncomingHttpHeaders, IncomingMessage } from 'node:http'
import type { Socket } from 'node:net'
import { pipeline } from 'node:stream/promises'
import type { FastifyInstance } from 'fastify'
import { parseTarget, RESTIC_PROTOCOL } from '../../../protocols/restic/restic.ts'
import { withTimeout } from '../../base/abort.ts'
import { limitWrites, mergeIn } from '../../base/chunks.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import type { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import { lapseOf } from '../../engine/networks/lapse.ts'
import { findInNetworks } from '../../engine/networks/member-named.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import type { Loopback } from '../../tools/http/loopback.ts'
import { takeRawBodies } from '../../tools/http/raw-bodies.ts'
import { refuseBrowsers } from '../../tools/http/server.ts'
import { type Exchange, type ResticServer, reasonPhrase, refuse, watchedConnection } from './server.ts'

const { request: send } = process.getBuiltinModule('node:http')

/** Enough to dial through a relay. */
const OPEN_MS_MAX = 20_000

type Deps = {
  networks: Pick<RunningNetworks, 'closed' | 'machineCalled'>
  loopback: Pick<Loopback, 'refusal'>
  server: ResticServer
}
type Keeper = { network: ClosedNetwork; peerId: string; name: string }

export function registerFrontDoor(app: FastifyInstance, { networks, loopback, server }: Deps): void {
  void app.register(async (scope) => {
    takeRawBodies(scope)
    refuseBrowsers(scope, '/restic/')
    scope.all('/restic/*', async ({ raw: request }, reply) => {
      const [, member = '', url = ''] = /^\/restic\/([^/]*)(.*)$/.exec(request.url ?? '') ?? []
      const exchange = { url, request, response: reply.raw }
      for (const [name, value = ''] of Object.entries(reply.getHeaders())) reply.raw.setHeader(name, value)
      reply.hijack()
      try {
        const fault = await loopback.refusal(request.socket)
        if (fault !== undefined) throw new AgentError('not-allowed', fault)
        if (parseTarget(url) === undefined)
          throw new AgentError(
            'usage',
            `a repository's address is rest:http://${request.headers.host}/restic/MEMBER/NAME`,
            {
              next: 'NAME consists of lowercase letters, digits and hyphens.',
            },
          )
        const keeper = keeperOf(networks, member)
        if (keeper.peerId === keeper.network.self) await server.answer(keeper, exchange)
        else await pass(keeper, exchange)
      } catch (error) {
        const { code = 'failed', next }: Partial<AgentError> = error instanceof AgentError ? error : {}
        // restic would retry a mistyped address for a quarter of an hour.
        refuse(exchange, new AgentError(code === 'usage' ? 'not-allowed' : code, reasonOf(error), next ? { next } : {}))
      }
    })
  })
}

/** `reference` is a name or a peer id, optionally followed by `.NETWORK`. Each network has its own repositories, so this never guesses. */
function keeperOf(networks: Deps['networks'], reference: string): Keeper {
  const spelled = (network: string) => `${reference}.${network}`
  const found = findInNetworks(networks, reference, spelled)
  const [keeper] = found
  if (keeper === undefined)
    throw new AgentError('usage', `no member is called ${reference}`, { next: '`agent member ls` lists them.' })
  if (found.length === 1) return keeper
  const choices = found.map(({ network }) => spelled(network.name))
  throw new AgentError('usage', `${reference} is ambiguous`, { next: `Write ${choices.join(' or ')} in the address.` })
}

async function pass({ network, peerId, name }: Keeper, { url, request, response }: Exchange): Promise<void> {
  const stream = await network.scope.openStream(peerId, RESTIC_PROTOCOL, withTimeout(OPEN_MS_MAX)).catch((cause) => {
    const lapse = lapseOf(network)
    // restic retries any other error for a quarter of an hour.
    if (lapse !== undefined) throw new AgentError('not-allowed', `${lapse.message}. ${lapse.next}`)
    throw new AgentError(
      'failed',
      `${name} cannot be reached: ${reasonOf(cause).replace(`${peerId} cannot be reached: `, '')}`,
      { cause },
    )
  })
  const connection = watchedConnection(stream)
  response.once('close', () => connection.destroy())
  try {
    if (response.destroyed) return
    const outgoing = send({
      method: request.method,
      path: url,
      headers: { ...picked(request.headers, ['content-length', 'range']), connection: 'keep-alive' },
      createConnection: () => connection as unknown as Socket,
    })
    request.pipe(limitWrites(outgoing))
    const answer = await new Promise<IncomingMessage>((resolve, reject) => {
      const cut = () =>
        reject(
          new AgentError('failed', `${name} closed the connection without answering`, {
            next: 'Its agent may have stopped, or be too old to keep backups.',
          }),
        )
      outgoing.once('response', mergeIn).once('response', resolve).on('error', cut).once('close', cut)
    }).finally(() => request.unpipe(outgoing).resume())
    const { statusCode = 502, statusMessage = '', headers } = answer
    // Without Location, restic cannot be redirected.
    const passed = picked(headers, ['content-length', 'content-range', 'content-type'])
    response.writeHead(statusCode, reasonPhrase(statusMessage), passed)
    await pipeline(answer, limitWrites(response))
  } finally {
    connection.destroy()
  }
}

function picked(headers: IncomingHttpHeaders, names: readonly string[]): IncomingHttpHeaders {
  return Object.fromEntries(Object.entries(headers).filter(([name]) => names.includes(name)))
}

/** The calling side of `--on`: finds the member, and carries a local client's HTTP connection to it without looking inside. */
import { API_PROTOCOL } from '../../../protocols/api/api.ts'
import { onAbort, withTimeout } from '../../base/abort.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import { findInNetworks } from '../../engine/networks/member-named.ts'
import { choiceOf, type RunningNetworks } from '../../engine/networks/running-networks.ts'
import type { Carried } from './api.ts'
import { connectionOn } from './member-connection.ts'
import type { Target } from './schemas.ts'

/** Enough to dial through a relay. */
const OPEN_MS_MAX = 20_000

export type Networks = Pick<RunningNetworks, 'byDefault' | 'closed' | 'getClosed' | 'machineCalled'>

/**
 * `reference` is a name or a peer id, optionally followed by `.NETWORK`. The network can decide what the command is about, so a further one cannot
 * attract commands by granting more.
 *
 * @throws {AgentError} `not-found`, `usage`
 */
export function findTarget(networks: Networks, reference: string): Target {
  const spelled = (network: string) => `--on ${reference}.${network}`
  const found = findInNetworks(networks, reference, spelled)
  const granting = found.filter(({ network: { membership }, ...to }) =>
    ['api:read', 'api:admin'].some((verb) => membership.decide(membership.self, to, verb).allowed),
  )
  const byDefault = granting.find(({ network }) => network.id === networks.byDefault()?.id)
  if (byDefault === undefined && granting.length > 1)
    throw new AgentError('usage', `you have access to ${reference} in several networks`, {
      next: choiceOf(
        granting.map(({ network }) => network.name),
        spelled,
      ),
    })
  const best = byDefault ?? granting[0] ?? found[0]
  if (best === undefined)
    throw new AgentError('not-found', `no member is called ${reference}`, { next: '`agent member ls` lists them.' })
  const { peerId, network } = best
  return { peerId, name: network.known.nameOf(best), network: network.id, own: peerId === network.self }
}

/** Resolves when either end has closed. @throws {AgentError} `failed` if the member cannot be reached or cuts the connection */
export async function carry(networks: Networks, { input, messages, send, signal }: Carried): Promise<void> {
  const { name, connection } = await connectTo(networks, input, signal)
  using _aborting = onAbort(signal, () => connection.destroy())
  const sending = async () => {
    for await (const bytes of messages) await new Promise((resolve) => connection.write(bytes, resolve))
  }
  sending().catch(() => connection.destroy())
  try {
    for await (const bytes of connection) await send(bytes as Uint8Array)
  } catch (cause) {
    signal.throwIfAborted()
    if (connection.receivedBytes > 0)
      throw new AgentError('failed', `the connection to ${name} was cut`, {
        cause,
        next: 'Its agent may have stopped, or your access was withdrawn. Run the command again to find out.',
      })
    throw new AgentError('failed', `${name} closed the connection without answering`, {
      cause,
      next: 'Try again. If it keeps happening, its agent is too old for --on, or you have too many commands open there.',
    })
  } finally {
    connection.destroy()
  }
}

/** Opens an HTTP connection to a member's API. @throws {AgentError} `not-found`, `failed` */
export async function connectTo(networks: Networks, input: Carried['input'], signal: AbortSignal) {
  const network = networks.getClosed(input.network)
  const name = network?.members.nameOf(input.peer)
  if (network === undefined || name === undefined)
    throw new AgentError('not-found', `${input.peer} is not a member of that network`)
  try {
    const stream = await network.scope.openStream(input.peer, API_PROTOCOL, withTimeout(OPEN_MS_MAX, signal))
    return { name, connection: connectionOn(stream) }
  } catch (cause) {
    signal.throwIfAborted()
    throw new AgentError('failed', `${name} cannot be reached: ${reasonOf(cause)}`, {
      cause,
      next: 'Check that its agent is running, and that both machines are still members. `agent member ls` shows who is online.',
    })
  }
}

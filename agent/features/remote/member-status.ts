/** Asks another member for its status, for clients such as browsers that cannot carry an HTTP connection themselves. */

import { parseAs } from '../../../protocols/schema.ts'
import { withTimeout } from '../../base/abort.ts'
import { AgentError } from '../../base/error.ts'
import { parseJson } from '../../base/parse-json.ts'
import { Client } from '../../tools/api/client.ts'
import { type ConfinedStatus, confinedStatus } from '../status/schemas.ts'
import { connectTo, type Networks } from './carrier.ts'

/** Room for a few hundred peers and services. */
const REPLY_BYTES_MAX = 1024 * 1024
const REPLY_VALUES_MAX = 50_000
const ANSWER_MS_MAX = 25_000

/** @throws {AgentError} `not-found`; `not-allowed` without `api:read` there; `failed`; `corrupt` */
export async function memberStatus(
  networks: Networks,
  target: { peer: string; network: string },
  signal: AbortSignal,
): Promise<ConfinedStatus> {
  const late = withTimeout(ANSWER_MS_MAX, signal)
  const { name, connection } = await connectTo(networks, target, late)
  // On the connection, so that it also bounds an error reply.
  connection.on('data', () => connection.receivedBytes > REPLY_BYTES_MAX && connection.destroy())
  try {
    const chunks = await Array.fromAsync(new Client({ connect: async () => connection }).download('status', late))
    return parseAs(confinedStatus, parseJson(Buffer.concat(chunks), REPLY_VALUES_MAX))
  } catch (cause) {
    signal.throwIfAborted()
    if (cause instanceof AgentError && cause.code === 'not-allowed')
      throw new AgentError('not-allowed', `${name} does not show its state to this machine`, { cause })
    throw new AgentError('failed', `${name} did not send a valid status`, { cause })
  } finally {
    connection.destroy()
  }
}

/** Runs a command against an agent whose closed networks answer as a test wants. */

import { serve } from '../../tools/api/fake-agent.ts'
import { type FakeMembership, fakeMembership } from '../../tools/api/fake-membership.ts'
import { run, type Surroundings } from '../../tools/cli/capture.ts'

export async function ask(
  words: string[],
  replaced: Partial<FakeMembership> = {},
  surroundings: Omit<Surroundings, 'socket'> = {},
) {
  await using agent = await serve({ membership: fakeMembership(replaced) })
  return await run(words, { socket: agent.socket, ...surroundings })
}

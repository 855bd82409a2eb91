/**
 * A `name:` selector skips a member that chose that name itself. Whoever writes `name:laptop` while such a member is listed probably means it, so
 * `agent policy set` shows that member, asks, and sends its key. A script cannot be asked, so there the name stays. A machine that is hidden, or that takes the name later, gets nothing.
 */
import type { Grant } from '../../../../protocols/membership/policy.ts'
import { AgentError } from '../../../base/error.ts'
import type { Client } from '../../../tools/api/client.ts'
import { newNames } from '../policy-preview.ts'
import type { MemberDetail, MemberView } from '../schemas.ts'
import { memberPath } from './network-named.ts'

type Change = {
  old: Grant[]
  earlierNames: readonly string[]
  asked: Grant[]
  members: readonly MemberView[]
  network: string
}

/** The grants with keys in place of such names, and a sentence about each. A name that an earlier policy had stays, since it meant another machine. */
export async function withChosenNamesResolved(
  client: Client,
  { old, earlierNames, asked, members, network }: Change,
): Promise<{ grants: Grant[]; notes: string[] }> {
  const fresh = new Set(newNames(old, asked)).difference(new Set(earlierNames))
  const selectors = new Map<string, string>()
  for (const { name, peerId, invitedAs } of members)
    if (invitedAs !== undefined && fresh.has(name) && (await soleBearer(client, name, network)) === peerId)
      selectors.set(`name:${name}`, `peer:${peerId}`)
  const resolved = (selector: string) => selectors.get(selector) ?? selector
  return {
    grants: asked.map(({ from, to, allow }) => ({ from: resolved(from), to: resolved(to), allow })),
    notes: [...selectors].map(
      ([name, peer]) => `${name} is saved as ${peer}, because that machine chose its own name.`,
    ),
  }
}

/** The peer id, unless the name has meant another machine too. */
async function soleBearer(client: Client, name: string, network: string): Promise<string | undefined> {
  try {
    return (await client.get<MemberDetail>(memberPath(name), { network })).peerId
  } catch (error) {
    if (error instanceof AgentError && ['usage', 'not-found'].includes(error.code)) return undefined
    throw error
  }
}

/** Selects the network for a command: the named one, or else the only one. A command that only reads takes the default one. */
import { NAME_PATTERN } from '../../../../protocols/membership/words.ts'
import { AgentError } from '../../../base/error.ts'
import { printable } from '../../../base/printable.ts'
import type { Client } from '../../../tools/api/client.ts'
import { defaultNetwork } from '../../../tools/cli/default-network.ts'
import { matching, validated } from '../../../tools/cli/reply-form.ts'
import type { MemberDetail, NetworkDetail, NetworkList } from '../schemas.ts'

/** @throws {AgentError} `usage` if there are no networks or several; the agent's error for a bad name */
export async function networkNamed(client: Client, name: string | undefined): Promise<NetworkDetail> {
  const network = await lookUp(client, name)
  // The name goes into suggested commands.
  validated('networks', () => matching(network.name, NAME_PATTERN))
  return network
}

async function lookUp(client: Client, name: string | undefined): Promise<NetworkDetail> {
  if (name !== undefined) return await client.get<NetworkDetail>(networkPath(name))
  const { networks } = await client.get<NetworkList>('networks')
  const [only, ...others] = networks
  if (only === undefined)
    throw new AgentError('usage', 'this machine is not in any network yet', {
      next: 'Create one: agent network create home. Or join one: agent join',
    })
  if (others.length === 0) return only
  throw new AgentError('usage', `this machine is in ${networks.length} networks`, {
    next: `Specify one: ${networks.map((one) => one.name).join(', ')}.`,
  })
}

/** The network in which to look up members, each written `tv` or `tv.work`, and their names there. @throws {AgentError} `usage` */
export async function membersToRead(client: Client, named: string | undefined, ...references: string[]) {
  const parts = references.map((one) => one.split(/\.(.+)/))
  const [network, other] = new Set([named, ...parts.map(([, within]) => within)].filter((one) => one !== undefined))
  if (other !== undefined) throw new AgentError('usage', `name one network, not both ${network} and ${other}`)
  return { network: network ?? (await defaultAmongSeveral(client)), names: parts.map(([name = '']) => name) }
}

/** Undefined on a machine in one network, since the agent then needs no name. */
export async function defaultAmongSeveral(client: Client): Promise<string | undefined> {
  const { networks } = await client.get<NetworkList>('networks')
  return networks.length > 1 ? networks.find(({ isDefault }) => isDefault)?.name : undefined
}

/** What to say after joining or creating a network: nothing if it is the first. */
export async function furtherNetworkNotice(client: Client, { name, isDefault }: NetworkDetail): Promise<string[]> {
  const first = isDefault ? undefined : await defaultNetwork(client)
  if (first === undefined || first === name) return []
  return [
    printable(
      `Names without a network still mean ${first}. For ${name}, write web.${name} or add --network ${name}. To publish, offer, run or delete, always name the network.`,
    ),
    printable(
      `Names under ${name}.internal now lead into ${name}. If you use that domain elsewhere, leave the network.`,
    ),
    printable(
      `Nix trusts the builders of ${name} only if trusted_networks lists its id. Upstream caches and registries now need a network too: see \`agent doctor\`.`,
    ),
  ]
}

/** The API path for a network name or id prefix. */
export function networkPath(network: string): string {
  return `networks/${encodeURIComponent(network)}`
}

export function memberPath(member: string): string {
  return `members/${encodeURIComponent(member)}`
}

/** The names of this machine's networks if it is in several; otherwise none, since the agent then needs no name. */
export async function severalNetworks(client: Client): Promise<string[]> {
  const { networks } = await client.get<NetworkList>('networks')
  return networks.length > 1 ? networks.map(({ name }) => name) : []
}

/** On a machine in several networks, the one in which the agent finds this member. @throws {AgentError} `usage`, `not-found` */
export async function networkOfMember(client: Client, member: string): Promise<string | undefined> {
  if ((await severalNetworks(client)).length === 0) return undefined
  return (await client.get<MemberDetail>(memberPath(member))).network
}

/** ` in home` for a confirmation on a machine in several networks; otherwise nothing. */
export async function inNetworkText(client: Client, network: string | undefined): Promise<string> {
  return network === undefined || (await severalNetworks(client)).length === 0 ? '' : ` in ${printable(network)}`
}

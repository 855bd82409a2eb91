/** Asks the agent which network a command means if it names none. */

import type { Client } from '../api/client.ts'

/** The network that a name without one means. */
export async function defaultNetwork(client: Client): Promise<string | undefined> {
  const { networks } = await client.get<{ networks: { name: string; isDefault?: boolean }[] }>('networks')
  return networks.find(({ isDefault }) => isDefault)?.name
}

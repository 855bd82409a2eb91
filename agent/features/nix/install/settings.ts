/** Builds Nix's settings without trusting the agent: see system/install/service-config.ts. */

import { type Asking, loopbackUrl, trustedConfig, urlOf } from '../../../system/install/service-config.ts'
import { matching, validated } from '../../../tools/cli/reply-form.ts'
import type { DaemonConfig } from '../../../tools/config/common-keys.ts'
import { nixConf } from '../client-conf.ts'
import { publicKey } from '../keys.ts'
import type { NixConfView } from '../schemas.ts'

/** Nix allows more in a key's name, but users paste this one into shells and Nix expressions. */
const KEY_NAME_PATTERN = /^[\w.-]{1,128}:/

/**
 * Pass the service's `config` if the agent is known to be the system service.
 *
 * @throws {AgentError} the agent's own errors; `failed` if its response is invalid or the configuration has no fixed address
 */
export async function nixConfOf(agent: Asking, config?: DaemonConfig): Promise<NixConfView> {
  const trusted = config ?? (await trustedConfig(agent, {}))
  const reply = await agent.get<NixConfView>('nix-conf')
  const configured = trusted && urlOf(trusted)
  return validated('nix-conf', () => {
    const url = configured ?? loopbackUrl(reply.url.replace(/\/nix$/, ''))
    return nixConf(`${url}/nix`, publicKey.read(matching(reply.publicKey, KEY_NAME_PATTERN), ''))
  })
}

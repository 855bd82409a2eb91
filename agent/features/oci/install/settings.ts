/** Builds the settings of container engines without trusting the agent: see system/install/service-config.ts. */

import { type Asking, loopbackUrl, trustedConfig, urlOf } from '../../../system/install/service-config.ts'
import { validated } from '../../../tools/cli/reply-form.ts'
import type { DaemonConfig } from '../../../tools/config/common-keys.ts'
import { mirroredRegistry, ociConf } from '../client-conf.ts'
import { OCI_KEYS, type OciConfig, registry } from '../keys.ts'
import type { OciConf } from '../schemas.ts'

/** Pass `config` if the agent is known to be the system service. The service is not queried, since everything comes from its configuration. */
export async function ociConfOf(
  agent: Asking,
  program: OciConf['program'],
  config?: DaemonConfig & OciConfig,
): Promise<OciConf> {
  const trusted = config ?? (await trustedConfig(agent, OCI_KEYS))
  if (trusted) return ociConf(program, urlOf(trusted), trusted.registries.map(mirroredRegistry))
  const reply = await agent.get<OciConf>(`oci-conf/${program}`)
  return validated('oci-conf', () => {
    const configured = reply.registries.map(({ url, prefix }) => `${url}?prefix=${encodeURIComponent(prefix)}`)
    const registries = configured.map((one) => mirroredRegistry(registry.read(one, '')))
    return ociConf(program, loopbackUrl(reply.url), registries)
  })
}

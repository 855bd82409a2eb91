/** The initial configuration file: every key with its default, commented out. It is identical on every machine. */

import { stringify } from 'smol-toml'
import { SERVICE_SOCKET } from '../../tools/config/paths.ts'
import type { Keys } from '../../tools/config/values.ts'

const STATE = '/var/lib/undernet'
/** Stand-ins for defaults that depend on the machine or on how the agent is started. */
const PLACEHOLDERS: Readonly<Record<string, string>> = { name: 'the-host-name', socket: SERVICE_SOCKET, state: STATE }

const head = (
  keys: Keys,
) => `# Configuration of the undernet agent. Every key is listed with its default; uncomment one to change it.
# Keys marked with ! need \`systemctl restart undernet\`, the others \`systemctl reload undernet\`.
# \`agent config show\` prints the values in effect and where they come from.
#
# Every user can read this file, URLs included. Keep secrets in files that only root can read:
# registry logins in /etc/credstore/${keys.get('registry_auth')?.credential} (an auth.json),
# logins for Nix caches in /etc/credstore/${keys.get('netrc_file')?.credential},
# invitation tokens in /etc/credstore/${keys.get('join_file')?.credential} (one per line).
`

export function commentedConfig(keys: Keys): string {
  const blocks = [...keys].map(([key, { help, byDefault, reloads }]) => {
    const value = PLACEHOLDERS[key] ?? byDefault({}, STATE)
    const lines = stringify({ [key]: value })
      .trimEnd()
      .split('\n')
    return `# ${reloads ? '' : '! '}${help}\n${lines.map((line) => `#${line}\n`).join('')}`
  })
  return [head(keys), ...blocks].join('\n')
}

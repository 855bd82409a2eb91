/** docs/reference/configuration.md: every key with its type and default, from agent/features.ts. */

import { KEYS } from '../agent/features.ts'
import type { Form } from '../agent/tools/config/values.ts'
import { defaultInWords } from './options.ts'

const HEAD = `# Configuration

<!-- Made by \`npm run reference\` from the keys.ts files in agent/. -->

In order of precedence: flags of \`agent start\` (\`--max-peers 12\`), the environment (\`UNDERNET_MAX_PEERS=12\`), a TOML file (\`max_peers = 12\`), defaults. The
file is \`/etc/undernet/agent.toml\` for the service, \`~/.config/undernet/agent.toml\` for an agent started by a user, or the file that \`--config\` or
\`UNDERNET_CONFIG\` names. \`agent config show\` prints each value and where it came from. An unknown key is an error that suggests the closest known key.

Where the last column says so, a running agent applies a change on \`agent config reload\` or SIGHUP; the others need a restart.
On NixOS the same keys are \`services.undernet.settings\`, with these types.

| key | description | type | default | on SIGHUP |
|---|---|---|---|---|
`

const TAIL = `
Secrets are read from systemd credentials: ${[...KEYS]
  .filter(([, { credential }]) => credential)
  .map(([key, { credential }]) => `a file \`${credential}\` in \`/etc/credstore\` sets \`${key}\``)
  .join(', ')}, unless the configuration says otherwise.
`

export function configurationPage(): string {
  const rows = [...KEYS].map(([key, { help, details, kind, reloads }]) => {
    const what = [help, details].filter((one) => one !== undefined).join('. ')
    return [`\`${key}\``, what, typeInWords(kind.form), defaultInWords(key), reloads ? 'yes' : ''].map(cell).join(' | ')
  })
  return `${HEAD}${rows.map((row) => `| ${row} |`).join('\n')}\n${TAIL}`
}

function typeInWords(form: Form): string {
  switch (form.is) {
    case 'boolean':
      return '`true` or `false`'
    case 'integer':
      return `${form.min} to ${form.max}${orOff(form)}`
    case 'choice':
      return form.of.map((one) => `\`${one}\``).join(', ')
    case 'path':
      return `path${orOff(form)}`
    case 'text':
      return form.what
    case 'list':
      return `list: ${typeInWords(form.of)}`
  }
}

function orOff(form: { off?: true }): string {
  return form.off === undefined ? '' : ', or `off`'
}

function cell(text: string): string {
  return text.replaceAll('|', '\\|')
}

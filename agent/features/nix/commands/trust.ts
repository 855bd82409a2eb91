/** `agent trust`: manages the keys trusted to sign Nix store paths. */

import { printable } from '../../../base/printable.ts'
import type { CommandLine } from '../../../tools/cli/command-line.ts'
import { table } from '../../../tools/cli/table.ts'
import type { TrustedKeyView } from '../schemas.ts'

const ORIGINS: Record<TrustedKeyView['origin'], string> = {
  own: 'this agent',
  config: 'configuration',
  added: 'agent trust add',
  member: 'member',
}

const SCOPE =
  'Nix accepts whatever this key signs, from any network, until `agent trust rm`, or until a member that announces the key is revoked.'

export function addTrust(line: CommandLine): void {
  const parent = line.command({
    usage: 'trust',
    summary: 'manage the keys trusted to sign Nix store paths',
    details:
      'A store path from a peer is passed to Nix only if it is signed by one of these keys. The agent then adds its own signature. Members’ keys are trusted while they have the permission content:sign in the default network or one in trusted_networks.',
    examples: [
      ['trust ls', 'the keys'],
      ['trust add apple-1:c2VjcmV0...=', 'trust paths signed by the node apple'],
    ],
  })
  const list = line.command({
    parent,
    usage: 'ls',
    summary: 'list the trusted keys',
    examples: [['trust ls', 'each key and where it comes from']],
  })
  line.asks(list, async ({ client, terminal, isJson }) => {
    const reply = await client.get<{ keys: TrustedKeyView[] }>('trust')
    if (isJson) return terminal.json(reply)
    if (reply.keys.length === 0)
      return terminal.print(
        'No key is trusted, so store paths from peers are rejected.',
        'Add one: agent trust add NAME:BASE64',
      )
    const rows = reply.keys.map(({ name, key, origin, member = '' }) =>
      [name, `${ORIGINS[origin]} ${member}`.trim(), key].map(printable),
    )
    terminal.print(...table([{ title: 'NAME' }, { title: 'FROM' }, { title: 'KEY' }], rows, terminal.columns))
  })

  const add = line.command({
    parent,
    usage: 'add <key>',
    summary: 'trust paths signed by a key',
    details: `${SCOPE} To see a node’s key, run \`agent nix-conf\` on it.`,
    examples: [['trust add apple-1:c2VjcmV0...=', 'as in trusted-public-keys of nix.conf']],
  })
  line.asks<[string]>(add, async ({ client, terminal, isJson }, _options, key) => {
    const added = await client.post<TrustedKeyView>('trust', { key })
    if (isJson) return terminal.json(added)
    terminal.print(`Trusted from now on: ${printable(added.name)}`)
    terminal.note(SCOPE)
  })

  const remove = line.command({
    parent,
    usage: 'rm <key>',
    summary: 'stop trusting a key',
    examples: [['trust rm apple-1', 'by its name, or the whole key']],
  })
  line.asks<[string]>(remove, async ({ client, terminal, isJson }, _options, key) => {
    const removed = await client.delete<TrustedKeyView>('trust', { key })
    if (isJson) terminal.json(removed)
    else terminal.print(`No longer trusted: ${printable(removed.name)}`)
  })
}

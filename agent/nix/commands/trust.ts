/** `agent trust`: manages the keys trusted to sign Nix store paths. */

import type { CommandLine } from '../../cli/command-line.ts'
import { table } from '../../cli/table.ts'
import { printable } from '../../printable.ts'
import type { TrustedKeyView } from '../api.ts'

const ORIGINS: Record<TrustedKeyView['origin'], string> = {
  own: 'this agent',
  config: 'configuration',
  added: 'agent trust add',
}

export function addTrust(line: CommandLine): void {
  const parent = line.command({
    usage: 'trust',
    summary: 'manage the keys trusted to sign Nix store paths',
    details:
      'A store path from a peer is passed to Nix only if it is signed by one of these keys, or by a member that has the permission content:sign. The agent then adds its own signature.',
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
    const rows = reply.keys.map(({ name, key, origin }) => [name, ORIGINS[origin], key])
    terminal.print(...table([{ title: 'NAME' }, { title: 'FROM' }, { title: 'KEY' }], rows, terminal.columns))
    if (terminal.isInteractive)
      terminal.note('', 'Members that have the permission content:sign are trusted too: agent policy show')
  })

  const add = line.command({
    parent,
    usage: 'add <key>',
    summary: 'trust paths signed by a key',
    details: 'To see a node’s key, run `agent nix-conf` on it.',
    examples: [['trust add apple-1:c2VjcmV0...=', 'as in trusted-public-keys of nix.conf']],
  })
  line.asks<[string]>(add, async ({ client, terminal, isJson }, _options, key) => {
    const added = await client.post<TrustedKeyView>('trust', { key })
    if (isJson) terminal.json(added)
    else terminal.print(`Trusted from now on: ${printable(added.name)}`)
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

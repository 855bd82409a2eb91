/** Spells out the command that the user typed for another network, when a name is missing from the default one. */
import type { Command } from 'commander'
import { AgentError } from '../../base/error.ts'
import { shellWord } from '../../base/printable.ts'

/** `words` are what followed `agent`. Any other error is returned as it is. */
export function withCommandElsewhere(error: unknown, command: Command, words: readonly string[]): unknown {
  if (!(error instanceof AgentError) || error.elsewhere === undefined) return error
  const commands = error.elsewhere.map((network) => inNetwork(command, words, network).map(shellWord).join(' '))
  const next = `If you mean that one, run ${commands.map((one) => `\`agent ${one}\``).join(' or ')}.`
  return new AgentError(error.code, error.message, { cause: error, next })
}

function inNetwork({ options, args: [name = ''] }: Command, words: readonly string[], network: string): string[] {
  if (options.some(({ long }) => long === '--network'))
    return words.toSpliced(words.includes('--') ? words.indexOf('--') : words.length, 0, '--network', network)
  return words.with(words.lastIndexOf(name), name.replace(/(?:\.internal)?\.?(:\d+)?$/i, `.${network}$1`))
}

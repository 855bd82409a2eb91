/** Advised commands on a machine in several networks. */
import type { Command } from 'commander'
import { expect, it } from 'vitest'
import { adviceIn } from '../../../agent/base/advice.ts'
import { commands } from '../../../agent/commands.ts'
import { CommandLine } from '../../../agent/tools/cli/command-line.ts'

it('names the network in exactly the commands that take one', async () => {
  const { program } = await new CommandLine(commands).withAllCommands()
  const wrong = (command: Command, words: string): string[] => {
    const takes = command.options.some(({ long }) => long === '--network')
    const isWrong =
      (takes || command.commands.length === 0) && takes !== adviceIn('lab', `\`${words}\``).includes('lab`')
    return [...(isWrong ? [words] : []), ...command.commands.flatMap((one) => wrong(one, `${words} ${one.name()}`))]
  }
  // That one takes it only with --share.
  expect(wrong(program, 'agent')).toEqual(['agent dashboard'])
})

it.each([
  ['lab', '`agent rm a`, then `agent start a`', '`agent rm a --network lab`, then `agent start a --network lab`'],
  ['lab', '`agent policy show > p`', '`agent policy show --network lab > p`'],
  ['lab', '`agent run --image a -- cp x`', '`agent run --image a --network lab -- cp x`'],
  ['lab', '`agent show a --network open`', '`agent show a --network open`'],
  ['open', '`agent history a` or `agent member ls`', '`agent history a --network open` or `agent member ls`'],
])('in %s, turns %s into %s', (network, text, expected) => {
  expect(adviceIn(network, text)).toBe(expected)
})

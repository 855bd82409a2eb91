/** `agent join`: joins a network with an invitation token. */

import { NAME_PATTERN } from '../../../../protocols/membership/words.ts'
import { AgentError } from '../../../base/error.ts'
import { printable } from '../../../base/printable.ts'
import type { CommandLine } from '../../../tools/cli/command-line.ts'
import type { Terminal } from '../../../tools/cli/terminal.ts'
import { readText } from '../../../tools/cli/text-input.ts'
import { pastedTokens } from '../pasted-tokens.ts'
import type { JoinResult, NetworkDetail, NetworkList } from '../schemas.ts'
import { readName } from './labels.ts'
import { furtherNetworkNotice } from './network-named.ts'
import { addShareStoreOptions, offerStore, type ShareStoreOptions } from './share-store.ts'

/** Leaves room for comments, or for a token that was sent by mail. */
const FILE_BYTES_MAX = 64 * 1024

type Options = ShareStoreOptions & { file?: string; as?: string; networkName?: string }

export function addJoin(line: CommandLine): void {
  const command = line
    .command({
      usage: 'join [token]',
      summary: 'join a network with a token from `agent network create` or `agent invite`',
      details:
        'If you omit the token, the command prompts for it or reads it from standard input. That is safer, because other users of this machine can see command arguments. Quotes, line breaks and comments (#) around or in the token do no harm.',
      examples: [
        ['join', 'asks for the token'],
        ['join --file token.txt --as web1', 'from a file, requesting the name web1'],
        ['join < token.txt', 'from standard input'],
      ],
    })
    .option('--file <file>', 'read the token from this file')
    .option('--as <host>', 'name to request in the network (default: this node’s name)')
    .option('--network-name <name>', 'what to call the network on this machine (default: what the inviter calls it)')
  addShareStoreOptions(command)
  line.asks<[string | undefined], Options>(command, async (session, { file, as, networkName, shareStore }, typed) => {
    const { client, terminal, isJson } = session
    if (typed !== undefined && file !== undefined)
      throw new AgentError('usage', 'specify either a token or --file, not both')
    const name = as === undefined ? undefined : readName(as, '--as')
    if (networkName !== undefined) readName(networkName, '--network-name')
    const isAsked = typed === undefined && file === undefined && terminal.canAsk
    const given = isAsked ? undefined : tokenIn(await tokenText(terminal, typed, file))
    // Before the prompt, so that nobody pastes a token only to hear that the agent is out of reach.
    const { networks: before } = await client.get<NetworkList>('networks')
    const token =
      given ?? tokenIn(await terminal.ask('Paste the token (it is not shown):', { isSecret: true, mayWrap: true }))
    const request = { token, name, networkName }
    const network = await client.post<JoinResult>('join', request, session.interrupted()).catch((error: unknown) => {
      // A script gets the error at once. The agent waits either way.
      if (!terminal.isShown('stderr') || !(error instanceof AgentError) || error.code !== 'unavailable') throw error
      const lines = `Not joined yet: ${error.message}\n${error.next}\nWaiting...`.split('\n')
      terminal.note(...lines.map(printable))
      return client.post<JoinResult>('join', { ...request, wait: true }, session.interrupted())
    })
    if (isJson) return terminal.json(await offerStore(session, network, shareStore))
    terminal.print(`This machine is ${printable(network.member.name)} in network ${printable(network.name)}.`)
    terminal.note(
      ...[
        ...memberNameNotice(network, name !== undefined),
        ...(networkName ? [] : networkNameNotice(network, before)),
      ].map(printable),
      ...(await furtherNetworkNotice(client, network)),
    )
    if (shareStore !== undefined || !before.some(({ id }) => id === network.id))
      await offerStore(session, network, shareStore)
    if (terminal.isInteractive) terminal.note('', 'See the other members: agent member ls')
  })
}

/** Explains a name other than the requested one. It is no surprise that an invitation overrides a mere host name. */
function memberNameNotice({ asked, member }: JoinResult, isExplicit: boolean): string[] {
  if (asked === undefined) return []
  const isSuffixed = member.name.startsWith(`${asked.name}-`)
  if (!isSuffixed && !isExplicit && !member.name.startsWith('node-')) return []
  const isTaken = asked.isTaken || isSuffixed
  return [
    isTaken
      ? `The name ${asked.name} is taken${asked.isTaken ? '' : ' or reserved'}.`
      : `It did not get the name ${asked.name}: that name is reserved or resembles a peer id, the token is tied to another, or this machine already had one.`,
    `To rename this machine, run this where the network was created: agent member rename ${member.name} ${isTaken ? 'NAME' : asked.name}`,
  ]
}

/** Explains `home-2`, the usual result of running `agent network create home` on every machine, or of replacing a network. */
function networkNameNotice({ name, reservedName }: JoinResult, before: readonly NetworkDetail[]): string[] {
  if (reservedName !== undefined)
    return [
      `This machine was in another network called ${reservedName}, and your settings may still use that name, so this one is called ${name} here.`,
      'If it replaces that network, join again with the same token:',
      `  agent network leave ${name} --yes && agent join --network-name ${reservedName}`,
    ]
  const rival = before.find((one) => one.name === /^(.+)-\d+$/.exec(name)?.[1])
  if (rival === undefined) return []
  const notice = `You already have a network called ${rival.name}, so this one is called ${name} here, also in service names.`
  if (rival.members > 1 || rival.rootKey !== 'here')
    return [notice, `If it replaces that network, leave both, and run: agent join --network-name ${rival.name}`]
  return [
    notice,
    `If you created ${rival.name} by mistake, delete it and join again with the same token:`,
    `  agent network leave ${rival.name} --force && agent network leave ${name} --yes && agent join --network-name ${rival.name}`,
  ]
}

async function tokenText(terminal: Terminal, typed: string | undefined, file: string | undefined): Promise<string> {
  if (typed !== undefined && typed !== '-') return typed
  return await readText(file ?? '-', terminal, FILE_BYTES_MAX)
}

/** One token, without what was pasted along with it. @throws {AgentError} `usage` */
function tokenIn(text: string): string {
  const found = pastedTokens(text)
  const [first] = found
  const next = 'To get one, run `agent invite` on a machine that is in the network.'
  if (first === undefined) throw new AgentError('usage', 'no token was given', { next })
  const bad = found.find((one) => one.fault !== undefined)
  if (first.fault !== undefined || bad !== undefined) {
    const place = text.trim().includes('\n') ? `line ${bad?.line}` : 'this'
    throw new AgentError('usage', `${place} ${bad?.fault}`, {
      next: NAME_PATTERN.test(text.trim())
        ? 'You need a token to join a network, not its name: run `agent invite` on a member.'
        : `Give the token alone. ${next}`,
    })
  }
  if (first.networkName !== undefined)
    throw new AgentError('usage', 'NAME=TOKEN works only in join_file', {
      next: 'Give the token alone, and add --network-name NAME.',
    })
  if (found.length === 1) return first.token
  throw new AgentError('usage', `expected one token, but found ${found.length} tokens`, {
    next: 'Give one at a time; join_file in the configuration may have several.',
  })
}

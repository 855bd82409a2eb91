/** `agent network share`: chooses whether a network gets only published artifacts or the whole Nix store. */
import type { Command } from 'commander'
import { AgentError } from '../../../base/error.ts'
import { printable } from '../../../base/printable.ts'
import { agreed } from '../../../tools/cli/agreement.ts'
import type { CommandLine, Session } from '../../../tools/cli/command-line.ts'
import { count } from '../../../tools/cli/measures.ts'
import type { Terminal } from '../../../tools/cli/terminal.ts'
import type { ShareMode, ShareView } from '../../nix/schemas.ts'
import type { NetworkDetail } from '../schemas.ts'
import { networkPath } from './network-named.ts'

/** The name of the open network. */
const OPEN = 'open'
const MODES: readonly string[] = ['published', 'store'] satisfies ShareMode[]

export function addShare(line: CommandLine, parent: Command): void {
  const share = line
    .command({
      parent,
      usage: 'share <network> [what]',
      summary: 'choose what to share in a network: published artifacts, or the whole Nix store',
      details:
        'By default, only what you publish in the network is shared. With `store`, members can also fetch any path in this machine’s Nix store. Nothing is copied, and new builds become available within seconds. Derivations, paths whose names look like secrets (private_paths in the configuration) and anything that refers to them stay private. In the open network, anyone can fetch the shared paths, including the sources of your own projects.',
      examples: [
        ['network share home store', 'share this machine’s Nix store with the members of home'],
        ['network share home published', 'share only what was published there (the default)'],
        ['network share home', 'show the current setting'],
      ],
    })
    .option('-y, --yes', 'do not ask before sharing the store with the open network')
  line.asks<[string, string | undefined], { yes?: boolean }>(share, async (session, { yes = false }, network, what) => {
    const { client, terminal, isJson } = session
    const path = `${networkPath(network)}/share`
    let view: ShareView
    if (what === undefined) view = await client.get<ShareView>(path)
    else {
      if (!MODES.includes(what)) {
        throw new AgentError('usage', `${JSON.stringify(what)} is not a sharing mode`, {
          next: 'Use `store` for the whole Nix store, or `published` for what was published there.',
        })
      }
      if (network === OPEN && what === 'store') await warned(session, yes)
      view = await client.put<ShareView>(path, { share: what })
    }
    if (isJson) terminal.json(view)
    else terminal.print(...shareScreen(view, terminal))
  })
}

export type ShareStoreOptions = { shareStore?: boolean }

/** The options that answer the question of `offerStore`. */
export function addShareStoreOptions(command: Command): void {
  command
    .option('--share-store', 'let members install what is in this machine’s Nix store')
    .option('--no-share-store', 'keep the Nix store private, without being asked')
}

/** After creating or joining a network: shares the store if the user says so. Asks only on a terminal, and only if Nix is installed. */
export async function offerStore<Network extends NetworkDetail>(
  { client, terminal, isJson }: Session,
  network: Network,
  answer: boolean | undefined,
): Promise<Network> {
  const path = `${networkPath(network.id)}/share`
  if (answer === undefined && (isJson || !terminal.canAsk || !(await client.get<ShareView>(path)).hasStore))
    return network
  const question = `Members of ${printable(network.name)} can install what this machine builds if it shares its Nix store, which includes the sources of your projects.\nShare the Nix store?`
  const share = (answer ?? (await terminal.confirm(question))) ? 'store' : 'published'
  const view = await client.put<ShareView>(path, { share })
  if (isJson) return { ...network, share }
  if (share === 'store') terminal.print(...shareScreen(view, terminal))
  if (answer === undefined && share !== 'store')
    terminal.note(`To share it later: agent network share ${printable(network.name)} store`)
  if (answer !== false && terminal.isInteractive && network.isDefault)
    terminal.note('To let Nix here use what the others build: sudo agent install --nix')
  return { ...network, share }
}

/** Sharing with everyone must not happen by accident. */
async function warned(session: Parameters<typeof agreed>[0], yes: boolean): Promise<void> {
  if (!yes && !session.terminal.canAsk) {
    throw new AgentError('usage', 'in the open network, anyone could fetch the contents of this machine’s Nix store', {
      next: 'That includes the sources of your own projects. To share it anyway, add --yes.',
    })
  }
  await agreed(
    session,
    yes,
    'Anyone will be able to fetch every path in this machine’s Nix store, including the sources of your own projects. Continue?',
  )
}

function shareScreen({ network, share, paths, unseen }: ShareView, terminal: Pick<Terminal, 'style'>): string[] {
  const who = network === OPEN ? 'Everybody' : `Members of ${printable(network)}`
  const what =
    share === 'published'
      ? 'what this machine published there'
      : `the Nix store of this machine${paths === null ? '' : `: ${count(paths, 'path')}`}`
  const note = unseen
    ? [
        '',
        `${terminal.style('yellow', '!')} Not visible in that network: ${printable(unseen.why)}`,
        `  ${printable(unseen.next)}`,
      ]
    : []
  return [`${unseen ? `Set to share` : `${who} can fetch`} ${what}.`, ...note]
}

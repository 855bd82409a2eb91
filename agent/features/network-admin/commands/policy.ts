/**
 * `agent policy`: views and changes a network's access policy. Files are parsed on the client, so that `check` needs no agent and `set` can
 * show a diff. Only those subcommands load the parser, through policy-change.ts.
 */
import type { Command } from 'commander'
import { AgentError } from '../../../base/error.ts'
import { printable } from '../../../base/printable.ts'
import type { Client } from '../../../tools/api/client.ts'
import { type CommandLine, IN_NETWORK } from '../../../tools/cli/command-line.ts'
import { count } from '../../../tools/cli/measures.ts'
import { readText } from '../../../tools/cli/text-input.ts'
import type { Explanation, PolicyView } from '../policy/schemas.ts'
import { minuteText } from './lifetime.ts'
import { signerText } from './member.ts'
import { defaultAmongSeveral, membersToRead } from './network-named.ts'

type InNetwork = { network?: string }
export type EditOptions = InNetwork & { yes?: boolean; adopt?: string }

/** The limit of protocols/membership/policy-text.ts, in bytes. */
const POLICY_BYTES_MAX = 768 * 1024
/** The usual exit status for "not allowed". */
const EXIT_DENIED = 4
const EXIT_USAGE = 2
export const ADOPT = [
  '--adopt <id>',
  'keep the changes in a delegate’s policy, which the command lists with this id',
] as const
const VERBS_HELP = `The verbs are service:connect NAME and service:offer NAME (use or offer a service; * for any); content:fetch and content:publish (download or share files and Nix paths); content:sign (be trusted to build Nix paths); image:pull, image:push and image:private, each with a REPOSITORY, PREFIX/* or * (private: images fetched with a login, which need image:pull too); relay:use (reach others through a member); run:start, run:stop, run:logs and run:exec, each with the NAME of an app or * (manage it on another member); run:host NAME (be chosen to run it, and so learn its secrets); run:publish NAME (open its ports to the outside); run:privileged NAME (give it paths or devices of the machine, and so control all containers there); volume:use NAME and vpc:use NAME; volume:hold NAME (only keep a copy of a volume, and so read it); restic:use NAME (read, write and delete that restic repository); net:ping, and net:connect with ports such as tcp/22, tcp/8000-8100, udp/* or * (reach a member through the VPN); route:offer SUBNET, route:use SUBNET (which ports can follow) and exit:use (reach a LAN or the internet through one); and api:read and api:admin (inspect or control a member with --on).`

export function addPolicy(line: CommandLine): void {
  const parent = line.command({
    usage: 'policy',
    summary: 'view and change a network’s access policy',
    details: `For everyday changes, use \`agent allow\` and \`agent deny\`. A policy is a list of grants, each saying who (from) can do what (allow) on which members (to). Anything else is denied. Select members with *, name:NAME, label:KEY=VALUE or peer:PEER_ID.\n\n${VERBS_HELP}`,
    examples: [
      ['policy show > policy.toml', 'save the current policy for editing'],
      ['policy set policy.toml', 'review the changes, then confirm'],
      ['policy explain web1 db1 content:fetch', 'check a permission and see which grant gives it'],
    ],
  })
  addShowPolicy(line, parent)
  addSet(line, parent)
  addUndo(line, parent)
  addRedo(line, parent)
  addAccept(line, parent)
  addCheck(line, parent)
  addExplain(line, parent)
}

function addShowPolicy(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'show',
      summary: 'print the policy in the format that `policy set` accepts',
      examples: [
        ['policy show', 'of the default network'],
        ['policy show --network home > policy.toml', 'save the policy of home to a file'],
      ],
    })
    .option(...IN_NETWORK)
  line.asks<[], InNetwork>(command, async ({ client, terminal, isJson }, { network }) => {
    const assumed = network === undefined ? await defaultAmongSeveral(client) : undefined
    const policy = await client.get<PolicyView>('policy', { network: network ?? assumed })
    if (isJson) return terminal.json(policy)
    // The file that it goes to does not say whose policy it is.
    if (terminal.isInteractive || assumed !== undefined)
      terminal.note(`Version ${Number(policy.version)} in ${printable(policy.network)}, ${signedText(policy)}.`, '')
    terminal.print(...policy.text.trimEnd().split('\n').map(printable))
  })
}

function addSet(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'set <file>',
      summary: 'apply a new policy',
      details:
        'Shows the changed grants and who gains or loses what, and asks for confirmation on a terminal. Without one, a policy that drops grants or denials needs --yes. Empty input is refused: to deny everything, write grants = []. Use - for standard input.',
      examples: [
        ['policy set policy.toml', 'from a file, TOML or JSON'],
        ['policy show | sed s/web1/web2/ | agent policy set - --yes', 'from standard input'],
      ],
    })
    .option(...IN_NETWORK)
    .option('-y, --yes', 'do not ask for confirmation')
  type Options = InNetwork & { yes?: boolean }
  line.asks<[string], Options>(command, async (session, { network, yes = false }, file) => {
    const text = await readText(file, session.terminal, POLICY_BYTES_MAX)
    const { changePolicy, validGrants } = await import('./policy-change.ts')
    validGrants(text, file)
    const before = await currentPolicy(session.client, network)
    await changePolicy(session, { network, before, text, yes, kind: 'set' })
  })
}

function addUndo(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'undo',
      summary: 'take back the last change to the policy',
      details: 'Run it on the machine where the change was made. Repeat it to go further back.',
      examples: [['policy undo', 'shows who gains and loses what, and asks on a terminal']],
    })
    .option(...IN_NETWORK)
    .option('-y, --yes', 'do not ask for confirmation')
    .option(...ADOPT)
  line.asks<[], EditOptions>(command, async (session, { network, yes = false, adopt }) => {
    const before = await session.client.get<PolicyView>('policy', { network })
    if (before.previous === undefined)
      throw new AgentError('not-found', `this machine has no change to undo in ${before.network}`, {
        next: `Version ${before.version} was ${signedText(before)}. If it was set on another machine, undo it there, or replace it with \`agent policy set\`.`,
      })
    const { changePolicy } = await import('./policy-change.ts')
    await changePolicy(session, { network, before, text: before.previous, yes, adopt, kind: 'undo' })
  })
}

function addRedo(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'redo',
      summary: 'restore changes that another machine’s policy has undone',
      details:
        'If two machines change the policy while out of contact, the later change replaces the earlier. `agent status` warns on the machine whose change was lost: run this there to keep both.',
      examples: [['policy redo', 'shows who gains and loses what']],
    })
    .option(...IN_NETWORK)
    .option('-y, --yes', 'do not ask for confirmation')
    .option(...ADOPT)
  line.asks<[], EditOptions>(command, async (session, { network, yes = false, adopt }) => {
    const before = await session.client.get<PolicyView>('policy', { network })
    const { changePolicy } = await import('./policy-change.ts')
    await changePolicy(session, { network, before, text: before.redone ?? before.text, yes, adopt, kind: 'redo' })
    if (before.redone === undefined && !session.isJson)
      session.terminal.note(
        'No other machine has undone a change from here. This command does not reverse `agent policy undo`.',
      )
  })
}

function addAccept(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'accept',
      summary: 'give up changes that another machine’s policy has undone',
      details:
        'After a restore, it also confirms that the policy here is up to date, so that you can change it, rename and delegate again.',
      examples: [['policy accept', 'ends the warning, and leaves the policy as it is']],
    })
    .option(...IN_NETWORK)
    .option('--force', 'after a restore, go on without a policy, because all other members are lost')
  line.asks<[], InNetwork & { force?: boolean }>(command, async ({ client, terminal, isJson }, { network, force }) => {
    const policy = await client.post<PolicyView | null>('policy/accept', { network, force })
    if (isJson) return terminal.json(policy)
    if (policy === null)
      return terminal.print('There is no policy, so nothing is allowed. Set one with `agent policy set`.')
    terminal.print(`Version ${policy.version} stays in force in ${printable(policy.network)}.`)
  })
}

function addCheck(line: CommandLine, parent: Command): void {
  const command = line.command({
    parent,
    usage: 'check <file>',
    summary: 'validate a policy file without applying it',
    details: 'Reports the line and field of each error. Does not need a running agent. Use - for standard input.',
    examples: [['policy check policy.toml', 'exits with 0 if it is valid, 2 if not']],
  })
  line.asks<[string]>(command, async ({ terminal, isJson }, _options, file) => {
    const text = await readText(file, terminal, POLICY_BYTES_MAX)
    const { validGrants } = await import('./policy-change.ts')
    const { grantsIn } = await import('../policy-edit.ts')
    if (isJson) {
      const checked = grantsIn(text)
      if (checked.mistakes.length > 0) line.endWith(EXIT_USAGE)
      return terminal.json(checked)
    }
    const grants = validGrants(text, file)
    terminal.print(`${printable(file)}: ${count(grants.length, 'grant')}, no errors.`)
    if (grants.length === 0) terminal.print('Without any grants, everything is denied.')
  })
}

function addExplain(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'explain <from> <to> <verb...>',
      summary: 'explain whether the policy allows an action between two members',
      details:
        'Prints the matching grant, or what is missing. Exits with 0 if the action is allowed, 4 if not. `agent policy --help` lists the verbs.',
      examples: [
        ['policy explain web1 db1 content:fetch', 'members by name or peer id'],
        ['policy explain web1 db1 service:connect pg', 'a service by its name'],
      ],
    })
    .option(...IN_NETWORK)
  line.asks<[string, string, string[]], InNetwork>(command, async (session, options, one, other, words) => {
    const { client, terminal, isJson } = session
    const { network, names } = await membersToRead(client, options.network, one, other)
    const [from, to] = names
    const typed = words.join(' ')
    const verb = /^[a-z0-9-]+$/.test(typed) ? `service:connect ${typed}` : typed
    const said = await client.post<Explanation>('policy/explain', { from, to, verb, network })
    if (!said.allowed) line.endWith(EXIT_DENIED)
    if (isJson) return terminal.json(said)
    const asked = printable(`${from} -> ${to}: ${verb} in ${said.network}`)
    if (said.allowed) {
      const { index, text } = said.rule ?? { index: 0, text: '-' }
      terminal.print(`${terminal.style('green', 'Allowed')}  ${asked}`, `  by grant ${index + 1}: ${printable(text)}`)
    } else {
      terminal.print(
        `${terminal.style('red', 'Denied')}  ${asked}`,
        `  ${printable(said.missing ?? 'no grant gives it')}`,
      )
    }
  })
}

/** undefined while there is none. */
async function currentPolicy(client: Client, network: string | undefined): Promise<PolicyView | undefined> {
  try {
    return await client.get<PolicyView>('policy', { network })
  } catch (error) {
    if (error instanceof AgentError && error.code === 'not-found') return undefined
    throw error
  }
}

function signedText({ issuer, issued }: PolicyView): string {
  return `signed by ${issuer.root ? 'the root key' : signerText(issuer)} on ${minuteText(issued)}`
}

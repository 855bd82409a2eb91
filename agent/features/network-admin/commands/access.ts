/** `agent allow` and `agent deny`: change one permission without editing the policy file. */
import type { Command } from 'commander'
import { PEER_ID_PATTERN } from '../../../../protocols/membership/words.ts'
import { AgentError } from '../../../base/error.ts'
import { printable } from '../../../base/printable.ts'
import { type CommandLine, IN_NETWORK, type Session } from '../../../tools/cli/command-line.ts'
import { parseServiceName } from '../../services/internal-names.ts'
import type { PolicyView } from '../policy/schemas.ts'
import type { Effect } from '../policy-edit.ts'
import type { MemberList, MemberView } from '../schemas.ts'
import { memberPath, networkOfMember } from './network-named.ts'
import { ADOPT, type EditOptions } from './policy.ts'

const WHAT =
  "<what> is a service, '*' for all services, 'run:*' for running apps, or a verb from `agent policy --help`."

export function addAllow(line: CommandLine): void {
  const command = line.command({
    usage: 'allow <who> <what...>',
    summary: 'let a member use a service, or give it another permission',
    details: `<who> is a member, everyone, label:KEY=VALUE or name:PATTERN. ${WHAT} This lifts an earlier denial, or makes an exception to a wider one.`,
    examples: [
      ['allow web1 db', 'web1 can use the service db'],
      ['allow everyone service:offer web', 'any member can offer a service called web'],
      ['allow label:role=ci content:sign', 'members install the Nix builds of these machines'],
    ],
  })
  addEdit(line, command, 'allow')
}

export function addDeny(line: CommandLine): void {
  const command = line.command({
    usage: 'deny <who> <what...>',
    summary: 'stop a member from using a service, or take another permission away',
    details: `<who> is a member, or everyone. ${WHAT} Earlier exceptions that the denial covers are deleted. Open connections are closed, and renaming the member does not lift the denial. Upgrade all machines first: an agent that lacks this command ignores the grants that a denial restricts, so it may refuse other members and services too.`,
    examples: [
      ['deny builder db', 'builder can no longer use the service db'],
      ['deny everyone admin', 'then make exceptions with `agent allow`'],
      ['deny web1 content:sign', 'stop trusting the Nix builds of web1'],
    ],
  })
  addEdit(line, command, 'deny')
}

function addEdit(line: CommandLine, command: Command, effect: Effect): void {
  command
    .option(...IN_NETWORK)
    .option('-y, --yes', 'do not ask, even if a name looks like a typo')
    .option(...ADOPT)
  line.asks<[string, string[]], EditOptions>(command, async (session, options, who, words) => {
    const { client, terminal } = session
    const group = groupOf(who, effect)
    const { what, inNetwork } = whatOf(words.join(' '), options.network)
    const network = inNetwork ?? (group === undefined ? await networkOfMember(client, who) : undefined)
    if (
      who === 'everyone' &&
      (await client.get<MemberList>('members', { network })).members.some(
        (one) => (one.contestedName ?? one.name) === who,
      )
    )
      throw new AgentError('usage', 'a member is called "everyone", so that word is ambiguous', {
        next: "Write '*' for all members, or the peer id from `agent member ls` for that one.",
      })
    // A member must not escape a denial by hiding from this machine.
    const isKey = effect === 'deny' && PEER_ID_PATTERN.test(who)
    const from = group ?? `peer:${isKey ? who : await peerIdMeant(session, who, network)}`
    const { changePolicy } = await import('./policy-change.ts')
    const { edited } = await import('../policy-edit.ts')
    const before = await client.get<PolicyView>('policy', { network })
    let { text } = before
    const remaining = (await verbsIn(what, effect)).flatMap((verb) => {
      const result = edited(text, effect, from, verb)
      text = result.text
      return result.remaining
    })
    await changePolicy(session, {
      network,
      before,
      text,
      yes: options.yes === true,
      adopt: options.adopt,
      kind: 'edit',
    })
    const [, offered] = /^service:offer ([^*]+)$/.exec(what) ?? []
    if (effect === 'allow' && offered !== undefined)
      terminal.note(`If a member is or was called ${printable(offered)}, this lets the service take that name.`)
    if (effect === 'deny' && what === 'api:read' && text.includes('api:admin'))
      terminal.note('A member that has api:admin can still read. To stop that, deny api:admin too.')
    const verbs = [...new Set(remaining.map(({ verb }) => verb))].join(', ')
    if (verbs !== '') terminal.note(`A denial of ${printable(verbs)} still applies: see \`agent policy show\`.`)
  })
}

/** Resolves a member. Shows the key behind a name that its bearer chose, since anyone with a token can ask for any free name. */
async function peerIdMeant(
  { client, terminal, isJson }: Session,
  who: string,
  network: string | undefined,
): Promise<string> {
  const { peerId, invitedAs } = await client.get<MemberView>(memberPath(who), { network })
  if (invitedAs !== undefined && who !== peerId && !isJson)
    terminal.note(printable(`${who} is ${peerId}, which named itself.`))
  return peerId
}

/** Accepts a service as `agent service ls` shows it: `web.home.internal`, or `web.home`. @throws {AgentError} `usage` */
function whatOf(text: string, network: string | undefined): { what: string; inNetwork: string | undefined } {
  const name = parseServiceName(text)
  if (name?.network === undefined) return { what: text, inNetwork: network }
  if (name.node !== undefined)
    throw new AgentError('usage', `${text} is one member's instance, but a permission covers the whole service`, {
      next: `Write ${name.service}.${name.network} instead.`,
    })
  if (network !== undefined && network !== name.network)
    throw new AgentError('usage', `${text} names a network, and so does --network`, { next: 'Leave one of them out.' })
  return { what: name.service, inNetwork: name.network }
}

/** `run:*` allows everything short of privileged containers, and denies those as well. */
async function verbsIn(what: string, effect: Effect): Promise<string[]> {
  if (what !== 'run:*') return [what.includes(':') ? what : `service:connect ${what}`]
  const { RUN_VERBS } = await import('../../../../protocols/membership/policy.ts')
  return [...RUN_VERBS, ...(effect === 'deny' ? ['run:privileged'] : [])].map((verb) => `${verb} *`)
}

/** The selector for a word that means several members; undefined for one member. @throws {AgentError} `usage` */
function groupOf(who: string, effect: Effect): string | undefined {
  if (who === 'everyone' || who === '*') return '*'
  if (!/[:=]/.test(who)) return undefined
  if (effect === 'allow') return who.includes(':') ? who : `label:${who}`
  throw new AgentError('usage', 'a denial applies to one member or to everyone, because names and labels can change', {
    next: 'Give the member’s name alone, or deny everyone and make exceptions with `agent allow`. To delete a grant to a label or pattern, edit the output of `agent policy show` and give it to `agent policy set`.',
  })
}

/** `agent invite`: tokens that let other machines in. */

import type { Command } from 'commander'
import { AgentError } from '../../../base/error.ts'
import { printable, shellWord } from '../../../base/printable.ts'
import { type CommandLine, IN_NETWORK, type Session } from '../../../tools/cli/command-line.ts'
import { count, readCount, readQuantity } from '../../../tools/cli/measures.ts'
import { matching, validated } from '../../../tools/cli/reply-form.ts'
import { fields, table } from '../../../tools/cli/table.ts'
import type { Terminal } from '../../../tools/cli/terminal.ts'
import { parseDuration } from '../../../tools/config/quantities.ts'
import type { InvitationList, InvitationView, InviteRequest, InviteResult, MemberDetail } from '../schemas.ts'
import { collect, labelsText, readLabels, readNamePattern } from './labels.ts'
import { endingOf, minuteText } from './lifetime.ts'

const USES_MAX = 10_000
export const EXPIRES = ['--expires <duration>', 'how long the token is valid: 90m, 24h, 7d', '24h'] as const
/** The token of a new network: enough for a household, and short-lived because it works more than once. */
const FIRST_INVITATION = { uses: '5', expires: '1h' }
/** The API's limit. */
const EXPIRES_SECONDS_MIN = 60
const EXPIRES_SECONDS_MAX = 366 * 24 * 3_600
const SUSPENDED = 'Suspended: this machine no longer has the right to admit such a member, so it refuses the token.'

type Options = {
  network?: string
  name?: string
  label?: string[]
  uses: string
  expires: string
}

export function addInvite(line: CommandLine): void {
  const command = line
    .command({
      usage: 'invite',
      summary: 'create a token that lets another machine join a network',
      details:
        'Anyone with the token can join, so treat it like a password. This machine must be running when the token is used. If the other machine cannot reach it, `agent join` there prints a command to run here. If the output is piped, only the token is printed.',
      examples: [
        ['invite', 'one machine, within 24 hours'],
        ['invite --name web1 --label zone=a', 'set the new member’s name and labels'],
        [
          "invite --name 'ci-*' --uses 20 --expires 7d > tokens",
          'for a fleet, to use with join_file in the configuration',
        ],
      ],
    })
    .option(...IN_NETWORK)
    .option('--name <host>', 'the new member’s name, or a pattern it must fit, such as ci-* (default: its own name)')
    .option('--label <k=v>', 'label for the new member; repeatable', collect)
    .option('--uses <number>', 'how many machines may use it', '1')
    .option(...EXPIRES)
  line.asks<[], Options>(command, (session, options) => invite(session, options))
  addVerbs(line, command)
}

function addVerbs(line: CommandLine, parent: Command): void {
  const listing = line
    .command({
      parent,
      usage: 'ls',
      summary: 'list the invitations created on this machine',
      examples: [['invite ls', 'with their uses and expiry']],
    })
    .option(...IN_NETWORK)
  line.asks<[], { network?: string }>(listing, (session, { network }) => list(session, network))

  const showing = line.command({
    parent,
    usage: 'show <id>',
    summary: 'show an invitation, without its token',
    examples: [['invite show 3f2a', 'the first digits of its id are enough']],
  })
  line.asks<[string]>(showing, (session, _options, id) => show(session, id))

  const removing = line.command({
    parent,
    usage: 'rm <id>',
    summary: 'cancel an invitation',
    details: 'Machines that have already joined with it remain members.',
    examples: [['invite rm 3f2a', 'its token stops working']],
  })
  line.asks<[string]>(removing, (session, _options, id) => withdraw(session, id))

  const dialling = line.command({
    parent,
    usage: 'dial <id> <address>',
    summary: 'connect to an invited machine that cannot reach this one',
    details:
      'If this machine is behind a router and the other has a public address, `agent join` there prints this command, and waits for it.',
    examples: [['invite dial 3f2a /ip4/192.0.2.7/tcp/7477/p2p/12D3Koo...', 'as `agent join` printed it']],
  })
  line.asks<[string, string]>(dialling, (session, _options, id, address) => dial(session, id, address))
}

/** Prints the token for the first machines of a new network. */
export async function inviteFirst(session: Session, network: string): Promise<void> {
  await invite(session, { network, ...FIRST_INVITATION })
}

async function invite(session: Session, options: Options): Promise<void> {
  printToken(session, await session.client.post<InviteResult>('invitations', requestOf(options)))
}

export function printToken({ terminal, isJson }: Session, result: InviteResult): void {
  // Scripts put it into commands, also through ssh.
  const token = validated('invitations', () => matching(result.token, /^un1[a-z2-7]+$/))
  if (terminal.isPublicFile)
    terminal.note('Warning: other users may be able to read that file, and join with the token. Run `chmod o-r` on it.')
  if (isJson) {
    terminal.json(result)
    return
  }
  terminal.print(token)
  if (result.warning !== undefined) terminal.note(`${terminal.styleNote('yellow', '!')} ${printable(result.warning)}`)
  if (result.carryOver !== undefined)
    terminal.note(
      '  To give it what the old one had, run these in order once it has joined:',
      ...result.carryOver.map((line) => `    ${printable(line)}`),
    )
  if (!terminal.isInteractive) return
  const { id, network, uses, expires } = result.invitation
  terminal.note(
    '',
    `On ${uses === 1 ? 'the' : 'each'} other machine run \`agent join\` and paste this token. Keep it secret: anyone who has it can join.`,
    `It lets ${count(uses, 'machine')} into ${printable(network)} and expires ${endingOf(result.invitation, Date.now()).text} (${minuteText(expires)}).`,
    `To cancel it: agent invite rm ${printable(shellWord(id))}`,
  )
}

/** The seconds in a value of --expires. @throws {AgentError} `usage` */
export function expiresIn(text: string): number {
  const seconds = Math.round(readQuantity(text, '--expires', parseDuration) / 1_000)
  if (seconds >= EXPIRES_SECONDS_MIN && seconds <= EXPIRES_SECONDS_MAX) return seconds
  throw new AgentError('usage', '--expires must be from 1m to 366d')
}

function requestOf({ network, name, label = [], uses, expires }: Options): InviteRequest {
  const expiresSeconds = expiresIn(expires)
  return {
    labels: readLabels(label),
    uses: readCount(uses, '--uses', { min: 1, max: USES_MAX }),
    expiresSeconds,
    ...(network !== undefined && { network }),
    ...(name !== undefined && { name: readNamePattern(name, '--name') }),
  }
}

async function list({ client, terminal, isJson }: Session, network: string | undefined): Promise<void> {
  const reply = await client.get<InvitationList>('invitations', { network })
  if (isJson) return terminal.json(reply)
  if (reply.invitations.length === 0) return terminal.print('No invitations on this machine. Create one: agent invite')
  terminal.print(...invitationTable(reply.invitations, terminal, Date.now()))
}

async function show({ client, terminal, isJson }: Session, id: string): Promise<void> {
  checkId(id)
  const { invitations } = await client.get<InvitationList>('invitations')
  const [found, ...others] = invitations.filter((one) => one.id.startsWith(id))
  const next = '`agent invite ls` lists the invitations with their full ids.'
  if (found === undefined) throw new AgentError('not-found', `this machine has no invitation ${id}`, { next })
  if (others.length > 0) throw new AgentError('usage', `${id} matches several invitations`, { next })
  if (isJson) return terminal.json(found)
  terminal.print(
    ...fields([
      ['Id', printable(found.id)],
      ['Network', printable(found.network)],
      ['Name', printable(found.name ?? 'chosen by the new member')],
      ['Labels', printable(labelsText(found.labels, '-'))],
      ['Used', `${found.used} of ${found.uses}`],
      ['Created', minuteText(found.issued)],
      [found.state === 'expired' ? 'Expired' : 'Expires', minuteText(found.expires)],
    ]),
  )
  if (found.state === 'suspended') terminal.print('', SUSPENDED)
}

async function dial({ client, terminal, isJson, interrupted }: Session, id: string, address: string): Promise<void> {
  checkId(id)
  const member = await client.post<MemberDetail>(`invitations/${id}/dial`, { address }, interrupted())
  if (isJson) return terminal.json(member)
  const [name, network] = [printable(member.name), printable(member.network)]
  terminal.print(`${name} has joined ${network}.`)
  terminal.note(
    `Machines behind other routers can now join through ${name}. They need a new token, which has its address: agent invite --network ${network}`,
  )
}

function checkId(id: string): void {
  if (!/^[0-9a-f]{4,16}$/.test(id))
    throw new AgentError('usage', `${JSON.stringify(id)} is not the id of an invitation`, {
      next: 'Give at least its first 4 hexadecimal digits, as shown by `agent invite ls`.',
    })
}

async function withdraw({ client, terminal, isJson }: Session, id: string): Promise<void> {
  checkId(id)
  const invitation = await client.delete<InvitationView>(`invitations/${id}`)
  if (isJson) return terminal.json(invitation)
  terminal.print(`Withdrew invitation ${printable(invitation.id)} to ${printable(invitation.network)}.`)
  if (invitation.used > 0)
    terminal.print(`${count(invitation.used, 'machine')} already joined with it and will stay: agent member ls`)
}

export function invitationTable(
  invitations: readonly InvitationView[],
  terminal: Pick<Terminal, 'style' | 'columns'>,
  nowMs: number,
): string[] {
  const columns = [
    { title: 'ID' },
    { title: 'NETWORK', cut: 'end' as const },
    { title: 'NAME', cut: 'end' as const },
    { title: 'LABELS', cut: 'end' as const },
    { title: 'USED', align: 'right' as const },
    { title: 'EXPIRES', style: (text: string, row: number) => dim(invitations[row], text, terminal) },
  ]
  const rows = invitations.map((one) => [
    one.id,
    one.network,
    one.name ?? '(its own)',
    labelsText(one.labels, '-'),
    `${one.used} of ${one.uses}`,
    one.state === 'used-up' || one.state === 'suspended' ? one.state.replace('-', ' ') : endingOf(one, nowMs).text,
  ])
  const isSuspended = invitations.some(({ state }) => state === 'suspended')
  return [...table(columns, rows, terminal.columns), ...(isSuspended ? ['', SUSPENDED] : [])]
}

/** Dims invitations that can no longer be used. */
function dim(invitation: InvitationView | undefined, text: string, terminal: Pick<Terminal, 'style'>): string {
  return invitation?.state === 'open' ? text : terminal.style('dim', text)
}

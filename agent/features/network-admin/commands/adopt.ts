/** `agent member adopt`, and the same offer before a revocation: keeps a member's image tags and files in the network. */
import type { Command } from 'commander'
import { AgentError } from '../../../base/error.ts'
import { printable } from '../../../base/printable.ts'
import { type CommandLine, IN_NETWORK, type Session } from '../../../tools/cli/command-line.ts'
import { consented } from '../../../tools/cli/consent.ts'
import type { Adoptable, AdoptableList } from '../../adoption/schemas.ts'
import { memberPath } from './network-named.ts'

/** A revocation's preview stays readable. `member adopt` lists all. */
const PREVIEWED_MAX = 20
const STOLEN = 'If it was stolen, the thief may have published some of them.'

export const ADOPT_CONTENT = ['--adopt', 'first take over its image tags and files; not for a stolen machine'] as const

export function addAdopt(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'adopt <member> [names...]',
      summary: 'take over the image tags and files of a present or former member',
      details: `When a member is revoked or stays away, the tags that it moved last fail, and the files that only it published are no longer listed. This lists them, asks, and publishes them from this machine, as far as some member still has their content. ${STOLEN}`,
      examples: [['member adopt old-laptop', 'all of them; or name some, such as team/app:latest or notes.pdf']],
    })
    .option(...IN_NETWORK)
    .option('-y, --yes', 'do not ask for confirmation')
  type Options = { network?: string; yes?: boolean }
  line.asks<[string, string[]], Options>(command, async (session, { network, yes = false }, ref, names) => {
    const { terminal, isJson } = session
    const all = await adoptableOf(session, ref, network)
    const who = whoseText(all)
    const isCalled = (item: Adoptable, name: string) => [item.name, `${all.network}/${item.name}`].includes(name)
    const unknown = names.find((name) => !all.items.some((item) => isCalled(item, name)))
    if (unknown !== undefined)
      throw new AgentError('not-found', `${who} has left nothing called ${unknown}`, {
        next: 'Without names, this command lists what there is before it asks.',
      })
    const items = all.items.filter((item) => names.length === 0 || names.some((name) => isCalled(item, name)))
    if (items.length === 0 && !isJson) return terminal.print(`There is nothing to adopt from ${who}.`)
    const listing = [`These depend on ${who}. ${STOLEN}`, ...items.map(itemLine)]
    await consented(session, yes || items.length === 0, [...listing, 'Publish them from this machine?'].join('\n'))
    const { adopted, failures } = await adoptAll(session, { ...all, items })
    if (failures.length > 0) throw notAdopted(failures, 'Repeat this command when a machine that has them is online.')
    if (isJson) terminal.json({ adopted })
  })
}

export function adoptableOf({ client }: Session, ref: string, network: string | undefined): Promise<AdoptableList> {
  return client.get<AdoptableList>(`${memberPath(ref)}/adoptable`, { network })
}

/** For the preview of a revocation. */
export function adoptableLines(list: AdoptableList): string[] {
  const { items } = list
  if (items.length === 0) return []
  return [
    `These go with ${whoseText(list)}, unless another machine adopts them. Such a tag fails until it is pushed again, and such a file is no longer listed:`,
    ...items.slice(0, PREVIEWED_MAX).map(itemLine),
    ...(items.length > PREVIEWED_MAX ? [`  and ${items.length - PREVIEWED_MAX} more`] : []),
  ]
}

/**
 * Adopts before a revocation, while the member can still deliver the content, if `isWanted` or the user says so. Returns what is left.
 *
 * @throws {AgentError} if that fails although the member is online, since revoking it might lose the only copy
 */
export async function offerAdoption(
  session: Session,
  list: AdoptableList,
  { isWanted, mayAsk }: { isWanted: boolean; mayAsk: boolean },
): Promise<Adoptable[]> {
  const question = `${STOLEN}\nAdopt the tags and files of ${whoseText(list)} first?`
  if (list.items.length === 0 || !(isWanted || (mayAsk && (await session.terminal.confirm(question)))))
    return list.items
  const { adopted, failures } = await adoptAll(session, list)
  if (failures.length > 0 && list.connected)
    throw notAdopted(failures, `${whoseText(list)} was not revoked. To give those up, revoke it without adopting.`)
  session.terminal.note(...failures.map((one) => `Not adopted: ${one}`))
  return list.items.filter((item) => !adopted.includes(item))
}

/** By peer id, since the name may soon be another machine's. */
export function adoptAdvice({ peerId, network }: AdoptableList): string {
  return printable(
    `To adopt its tags and files from the members’ caches: agent member adopt ${peerId} --network ${network}`,
  )
}

async function adoptAll({ client, terminal }: Session, { peerId, network, items }: AdoptableList) {
  const [adopted, failures]: [Adoptable[], string[]] = [[], []]
  for (const item of items) {
    try {
      await client.postAndWait(`${memberPath(peerId)}/adopt`, { network, item })
      adopted.push(item)
      terminal.note(printable(`Adopted the ${item.type} ${item.name}.`))
    } catch (error) {
      if (!(error instanceof AgentError) || error.code === 'not-running') throw error
      failures.push(printable(`${item.name}: ${error.message}`))
    }
  }
  return { adopted, failures }
}

function notAdopted(failures: readonly string[], next: string): AgentError {
  return new AgentError('failed', ['some could not be adopted:', ...failures].join('\n'), { next })
}

function whoseText({ name, peerId }: AdoptableList): string {
  return printable(name ?? peerId)
}

function itemLine({ type, name, content }: Adoptable): string {
  return printable(`  ${type} ${name} (${content})`)
}

/**
 * `agent network export-root`, `import-root`, `restore`, `remove-root` and `delegate`: manage a network's root key and its delegates. The
 * exported key is an age file, which any age tool can decrypt with the passphrase.
 */

import { existsSync } from 'node:fs'
import { open, rm } from 'node:fs/promises'
import type { Command } from 'commander'
import { AgentError } from '../../../base/error.ts'
import { printable } from '../../../base/printable.ts'
import { EXPORT_LENGTH_MAX, openRoot, sealRoot } from '../../../engine/credentials/keys/sealed-root.ts'
import { errorAt, holdNewPath } from '../../../linux/files/held-path.ts'
import { agreed } from '../../../tools/cli/agreement.ts'
import type { CommandLine } from '../../../tools/cli/command-line.ts'
import { readCount } from '../../../tools/cli/measures.ts'
import { knownPassphrases, newPassphrase, PASSPHRASE_FILE } from '../../../tools/cli/passphrase.ts'
import { matching, validated } from '../../../tools/cli/reply-form.ts'
import type { Terminal } from '../../../tools/cli/terminal.ts'
import { readText } from '../../../tools/cli/text-input.ts'
import type { DelegationPlan, DelegationView } from '../revocation/schemas.ts'
import type { ExportedRoot, NetworkDetail, Right } from '../schemas.ts'
import { limitsText, previewLines, rightsText } from './delegation.ts'
import { collect, labelsText, readLabelLists, readNamePattern, withCommas } from './labels.ts'
import { endingOf } from './lifetime.ts'
import { nameText } from './name-text.ts'
import { furtherNetworkNotice, networkNamed, networkPath } from './network-named.ts'

/** One line of JSON, of a few hundred characters. Printable, since `age --decrypt` shows it on a terminal. */
const ROOT_PATTERN = /^\{[ -~]{0,4096}\}$/
const RIGHTS: readonly Right[] = ['issue', 'revoke', 'policy']
/** A delegation that starts later than this gets a warning. */
const LATE_START_MS = 60_000
const DAYS_DEFAULT = 90
const DAYS_MAX = 3_650

export function addRootKey(line: CommandLine, parent: Command): void {
  addExport(line, parent)
  addImport(line, parent)
  addRestore(line, parent)
  addRemove(line, parent)
  addDelegate(line, parent)
}

function addExport(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'export-root <network>',
      summary: 'write the root key to a file, encrypted with a passphrase',
      details:
        'The file is encrypted with age (age-encryption.org). Store it off this machine, separately from the passphrase: anyone with both controls the network.',
      examples: [
        ['network export-root home --to home-root.age', 'asks for a passphrase, twice'],
        ['network export-root home --to - --passphrase-file pass | ssh vault "cat > home-root.age"', 'for scripts'],
      ],
    })
    .requiredOption('--to <file>', 'file to create, or - for standard output')
    .option(...PASSPHRASE_FILE)
  type Options = { to: string; passphraseFile?: string }
  line.asks<[string], Options>(command, async ({ client, terminal, isJson }, { to, passphraseFile }, named) => {
    const { id, name } = await networkNamed(client, named)
    if (to !== '-' && existsSync(to)) throw existsError(to)
    // Before the file is created, or a session that ends at the prompt would leave an empty one.
    const passphrase = await newPassphrase(terminal, passphraseFile)
    const asked = async () => {
      const { root } = await client.post<ExportedRoot>(`${networkPath(id)}/root/export`, {})
      const text = validated('root/export', () => matching(root, ROOT_PATTERN))
      return await sealRoot(text, passphrase)
    }
    if (to === '-') return terminal.print((await asked()).trimEnd())
    await writeNew(to, asked)
    if (isJson) return terminal.json({ network: name, file: to })
    const shown = printable(name)
    terminal.print(`The root key of ${shown} is in ${to}.`)
    terminal.note(
      'Test the file before you rely on it (age --decrypt), and keep it on another machine.',
      'Optionally, to keep the key offline, delegate to a member and then run:',
      `  agent network remove-root ${shown}`,
    )
  })
}

function addImport(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'import-root <network> <file>',
      summary: 'put an exported root key back on this machine',
      details: 'Needed for operations that require the root key, such as delegating. Remove it again afterwards.',
      examples: [
        ['network import-root home home-root.age', 'asks for the passphrase'],
        ['network import-root home - --passphrase-file pass < home-root.age', 'for scripts'],
      ],
    })
    .option(...PASSPHRASE_FILE)
  type Options = { passphraseFile?: string }
  line.asks<[string, string], Options>(
    command,
    async ({ client, terminal, isJson }, { passphraseFile }, named, file) => {
      const exported = await readExported(terminal, file, passphraseFile)
      const { id } = await networkNamed(client, named)
      const network = await client.post<NetworkDetail>(`${networkPath(id)}/root/import`, exported)
      if (isJson) terminal.json(network)
      else terminal.print(`The root key of ${printable(network.name)} is now on this machine.`)
    },
  )
}

function addRestore(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'restore <file>',
      summary: 'rejoin a network using only its exported root key',
      details:
        'Use this to recover when every machine that could invite is lost. The root key stays on this machine afterwards.',
      examples: [['network restore home-root.age --as gate', 'asks for the passphrase']],
    })
    .option('--as <name>', 'this machine’s name in the network (default: this node’s name)')
    .option(...PASSPHRASE_FILE)
  type Options = { as?: string; passphraseFile?: string }
  line.asks<[string], Options>(command, async ({ client, terminal, isJson }, { as, passphraseFile }, file) => {
    const exported = await readExported(terminal, file, passphraseFile)
    const network = await client.post<NetworkDetail>('networks/restore', { ...exported, ...(as && { as }) })
    if (isJson) return terminal.json(network)
    terminal.print(`This machine is ${printable(network.member.name)} in network ${printable(network.name)}.`)
    terminal.note(
      `Once it has met a member that you trust, check the policy and run \`agent policy accept --network ${printable(network.name)}\`.`,
      'Revoke the lost machine by its peer id, which `agent member ls` shows.',
      ...(await furtherNetworkNotice(client, network)),
    )
  })
}

async function readExported(terminal: Terminal, file: string, passphraseFile: string | undefined) {
  if (file === '-' && passphraseFile === undefined)
    throw new AgentError('usage', 'standard input cannot supply both the key and the passphrase', {
      next: 'Give --passphrase-file FILE.',
    })
  const armored = await readText(file, terminal, EXPORT_LENGTH_MAX).catch((cause: unknown) => {
    if (!(cause instanceof AgentError && cause.code === 'usage')) throw cause
    throw new AgentError('usage', `${cause.message}, so it is not a root key`, {
      cause,
      next: 'Use the file written by `agent network export-root`. For a backup of a node, use `agent restore`.',
    })
  })
  return { root: await openRoot(armored, await knownPassphrases(terminal, passphraseFile)) }
}

function addRemove(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'remove-root <network>',
      summary: 'remove the root key from this machine after exporting it',
      details:
        'Without the root key, this machine has only the rights delegated to it. Delegate first, including to this machine.',
      examples: [['network remove-root home', 'asks for confirmation on a terminal']],
    })
    .option('-y, --yes', 'do not ask for confirmation')
  line.asks<[string], { yes?: boolean }>(command, async (session, { yes = false }, named) => {
    const { client, terminal, isJson } = session
    const { id, name } = await networkNamed(client, named)
    await agreed(
      session,
      yes,
      `Remove the root key of ${printable(name)} from this machine? The exported file is then the only copy.`,
    )
    const network = await client.post<NetworkDetail>(`${networkPath(id)}/root/remove`, {})
    if (isJson) return terminal.json(network)
    terminal.print(`The root key of ${printable(network.name)} is no longer on this machine.`)
    const may = network.may.join(', ')
    terminal.print(
      may === '' ? 'Nothing was delegated to it: it can no longer invite or revoke.' : `It may still: ${may}.`,
    )
    if (!network.issues)
      terminal.print(
        'Unless another member is a delegate, nobody can renew certificates now, and they expire within 90 days.',
        `To delegate, first bring the key back: agent network import-root ${printable(name)} FILE`,
      )
  })
}

type DelegateOptions = {
  may?: string
  names?: string[]
  labels?: string[]
  days: string
  endPolicy?: boolean
  yes?: boolean
}

function addDelegate(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'delegate <network> <member>',
      summary: 'allow a member to invite, revoke or set the policy for a limited time',
      details:
        'Needs the root key. A new delegation replaces the previous one; --may none ends it. The members that it let in stay, with the certificates that this node knows. If rights, labels or limits would be lost, the command lists them, and on a terminal asks first. Labels that it could no longer change may end: set those again. --names and --labels limit only what the delegate assigns: with the right to revoke, it can revoke any member.',
      examples: [
        ['network delegate home gate', 'gate may invite, for 90 days'],
        [
          'network delegate home gate --may issue,revoke,policy --days 365',
          'all rights that can be delegated, for a year',
        ],
        ["network delegate home builder --names 'ci-*' --labels role=ci", 'only machines of one kind'],
      ],
    })
    .option('--may <rights>', `comma-separated rights: ${RIGHTS.join(', ')}; or none (default: issue)`, withCommas)
    .option('--names <pattern>', 'only names that match, such as ci-*; repeatable', collect)
    .option('--labels <k=v>', 'only these labels, k=* for any value; repeatable', collect)
    .option('--days <number>', 'how many days the delegation lasts', String(DAYS_DEFAULT))
    .option('--end-policy', 'if the member set the current policy and loses rights, return to the previous policy')
    .option('-y, --yes', 'do not ask for confirmation')
  line.asks<[string, string], DelegateOptions>(command, async (session, options, named, member) => {
    const { client, terminal, isJson } = session
    const request = {
      member,
      may: readRights(options.may ?? 'issue'),
      days: readCount(options.days, '--days', { min: 1, max: DAYS_MAX }),
      ...(options.names && { names: options.names.map((one) => readNamePattern(one, '--names')) }),
      ...(options.labels && { labels: readLabelLists(options.labels) }),
      ...(options.endPolicy && { endsPolicy: true }),
    }
    const { id, name } = await networkNamed(client, named)
    const path = `${networkPath(id)}/delegate`
    const plan = await client.postAndWait<DelegationPlan>(`${path}/plan`, request)
    const { lostRights, lostLabels, gainedLabels, policyEffects, outWith, returning } = plan
    const losses = previewLines(plan, name, terminal.canAsk && options.yes !== true)
    if (outWith.length > 0)
      losses.unshift(
        `It has renamed itself, or signed too much to keep it all, so these members are removed: ${outWith.map(nameText).join(', ')}.`,
      )
    if (lostRights.length > 0)
      losses.unshift(`${nameText(plan)} loses the right to ${rightsText({ may: lostRights }, printable(name))}.`)
    if (plan.liftedLimits)
      losses.unshift(
        `So far, ${nameText(plan)} may only assign ${limitsText(plan.liftedLimits)}. This lifts that limit: repeat it with --names or --labels to keep it.`,
      )
    const staying = stayingLines(plan.beyond ?? [], request.may, name)
    losses.push(...staying)
    if (!isJson) terminal.print(...losses)
    await agreed(session, options.yes === true || losses.length === 0, 'Apply this change?')
    const made = await client.postAndWait<DelegationView>(path, { ...request, member: plan.peerId })
    if (isJson)
      return terminal.json({ ...made, lostRights, lostLabels, gainedLabels, policyEffects, outWith, returning })
    terminal.print(
      made.may.length === 0
        ? `${nameText(made)} is no longer a delegate in ${printable(made.network)}.${outWith.length > 0 ? '' : ' It stays a member, as do the machines that it invited.'}`
        : `${nameText(made)} may ${rightsText(made, printable(made.network))}; this expires ${endingOf(made, Date.now()).text}.`,
    )
    if (made.may.length > 0 && Date.parse(made.issued) > Date.now() + LATE_START_MS)
      terminal.print(
        `  Warning: this starts only at ${printable(made.issued)}, because an earlier delegation was signed while a clock was ahead.`,
        '  Until then, it cannot repeat removals that had not reached this node. `agent status` on that machine lists them.',
      )
    if (limitsText(made) !== '') terminal.print(`  It may only assign ${limitsText(made)}.`)
    if (made.labels === undefined && made.may.includes('issue'))
      terminal.print(
        `It can add any label to ${made.names ? 'members with those names' : 'any member, including itself'}, and labels carry grants. Limit that with --labels.`,
      )
    if (made.names === undefined && made.may.includes('issue'))
      terminal.print('It can assign any free name, and names carry grants. Limit that with --names.')
    // The delegate can go on signing during the preview.
    const stayed = stayingLines(made.beyond, made.may, name)
    if (stayed.join() !== staying.join()) terminal.print(...stayed)
  })
}

function stayingLines(members: DelegationView['beyond'], may: readonly Right[], network: string): string[] {
  const [first] = members
  if (first === undefined) return []
  const names = members.map(({ name, labels }) => `${printable(name)} (${labelsText(labels, 'no labels')})`).join(', ')
  return may.includes('issue')
    ? [
        `Members that it has admitted stay, including these beyond its new limits: ${names}.`,
        `  To remove one: agent member revoke ${printable(first.name)} --network ${printable(network)}`,
      ]
    : [
        `These keep the names and labels in their certificates from it: ${names}.`,
        `  To review them: agent member ls --network ${printable(network)}`,
      ]
}

function readRights(text: string): Right[] {
  if (text === 'none') return []
  const words = [...new Set(text.split(',').map((word) => word.trim()))]
  const rights = RIGHTS.filter((right) => words.includes(right))
  const unknown = words.filter((word) => !(RIGHTS as readonly string[]).includes(word))
  if (unknown.length === 0) return rights
  throw new AgentError('usage', `--may: ${JSON.stringify(unknown[0])} is not a known right`, {
    next: `Choose from ${RIGHTS.join(', ')}, or give none.`,
  })
}

function existsError(path: string): AgentError {
  return new AgentError('taken', `${path} exists`, { next: 'Nothing is overwritten: choose another file.' })
}

/** Creates the file first: once the agent has exported the key it allows its removal, so creation must not fail afterwards. */
async function writeNew(path: string, make: () => Promise<string>): Promise<void> {
  using held = holdNewPath(path)
  const file = await open(held.alias, 'wx', 0o600).catch((error: NodeJS.ErrnoException) => {
    throw error.code === 'EEXIST' ? existsError(path) : errorAt(path, error)
  })
  try {
    await file.writeFile(await make())
    await file.sync()
    await file.close()
  } catch (error) {
    await file.close().catch(() => undefined)
    await rm(held.alias, { force: true })
    throw error
  }
}

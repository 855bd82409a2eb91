/** `agent volume rm`: deletes volumes, plain volumes, branches and named snapshots. */
import type { Command } from 'commander'
import { AgentError } from '../../../base/error.ts'
import { printable } from '../../../base/printable.ts'
import { type CommandLine, IN_NETWORK } from '../../../tools/cli/command-line.ts'
import { consented } from '../../../tools/cli/consent.ts'
import { count } from '../../../tools/cli/measures.ts'
import type { VolumeList } from '../list-schemas.ts'
import type { VolumeView } from '../schemas.ts'
import { snapshotNamed, splitRef } from './moment.ts'
import { noteSkipped, volumePath } from './show.ts'

type Options = { network?: string; node?: string; yes?: boolean; anyway?: boolean }
/** If it `isMissing`, `text` says so. */
type Target = {
  name: string
  text: string
  isMissing?: true
  path?: string
  query?: Record<string, string | undefined>
}

export function addRemove(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'rm <name...>',
      summary: 'delete a volume that is not in use, with its data and all its copies',
      details:
        'NAME@BRANCH deletes a branch. NAME@SNAPSHOT takes the name off a snapshot, which then expires like any other.',
      examples: [['volume rm scratch --yes', 'also succeeds if it is already gone']],
    })
    .option('--node <name>', 'for a plain volume: the member that has it; needed if several do')
    .option('--anyway', 'even if its machine is offline, or a stopped app uses it')
    .option('-y, --yes', 'do not ask')
    .option(...IN_NETWORK)
  line.asks<[string[]], Options>(command, async (session, options, names) => {
    const { client, terminal, isJson } = session
    const { network, node, yes = false, anyway } = options
    const volumes =
      node === undefined ? (await client.get<{ volumes: VolumeView[] }>('volumes', { network })).volumes : []
    const plain = await client.get<VolumeList>('plain-volumes', { network, node })
    const targets = [...new Set(names)].map(
      (name) => volumeTarget(name, volumes, plain, anyway) ?? plainTarget(name, plain, options),
    )
    const existing = targets.filter(({ isMissing }) => !isMissing)
    await consented(
      session,
      yes || existing.length === 0,
      `${printable(`This deletes ${existing.map(({ text }) => text).join(', ')}.`)}\nContinue?`,
    )
    const signal = session.interrupted()
    for (const { path, query, text, isMissing } of targets) {
      if (path !== undefined) await client.delete(path, { network, ...query }, signal)
      if (!isJson) terminal.print(printable(isMissing ? text : `Deleted ${text}.`))
    }
    if (isJson) terminal.json({ deleted: existing.map(({ name }) => name), skipped: plain.skipped })
    else if (!targets.every(({ path }) => path?.startsWith('volumes/'))) noteSkipped(terminal, plain.skipped)
  })
}

/** @throws {AgentError} `usage` if the name means several */
function volumeTarget(
  name: string,
  volumes: readonly VolumeView[],
  plain: VolumeList,
  anyway: boolean | undefined,
): Target | undefined {
  const { ref, what } = splitRef(name)
  const all = volumes.filter((one) => {
    const key = `${one.name}.${one.id}`
    return one.ref === key ? ref === key : key.startsWith(ref.includes('.') ? ref : `${ref}.`)
  })
  const [volume] = all
  if (volume === undefined)
    return what === undefined ? undefined : { name, isMissing: true, text: `There is no volume ${ref}.` }
  if (all.length > 1) {
    const choices = all.map((one) => (one.ref === one.name ? `--network ${one.network}` : one.ref))
    throw new AgentError('usage', `${all.length} volumes are called ${ref}`, {
      next: `Choose one: ${choices.join(' or ')}.`,
    })
  }
  const namesake = plain.volumes.find((one) => one.name === name)
  if (namesake !== undefined)
    throw new AgentError('usage', `${name} means both a volume with snapshots and a plain one on ${namesake.node}`, {
      next: `Give ${name}.${volume.id} for the first, or add --node ${namesake.node} for the second.`,
    })
  const [path, { network }] = [volumePath(`${volume.name}.${volume.id}`), volume]
  if (what === undefined) {
    const copies = volume.holders.length > 0 ? ` and its ${count(volume.holders.length, 'copy', 'copies')}` : ''
    const away = volume.holders.flatMap(({ isOnline, node }) => (isOnline ? [] : [node])).join(' and ')
    return {
      name,
      text: `the volume ${ref}${copies}${away && ` (on ${away}: when it is back)`}`,
      path,
      query: { network, anyway: anyway ? 'true' : undefined },
    }
  }
  const snapshot = snapshotNamed(volume, what)
  if (snapshot === undefined) return { name, isMissing: true, text: `${ref} has no branch or named snapshot ${what}.` }
  const isBranch = volume.branches.some((one) => one.snapshot === snapshot.name)
  return {
    name,
    text: `the ${isBranch ? 'branch' : 'snapshot'} ${name}`,
    path,
    query: { network, snapshot: snapshot.name },
  }
}

/** @throws {AgentError} `usage` if several members have the volume, `failed` if one that may have it did not answer */
function plainTarget(name: string, { volumes, skipped }: VolumeList, { node }: Options): Target {
  const holders = volumes.filter((one) => one.name === name)
  const [holder] = holders
  if (holders.length > 1)
    throw new AgentError('usage', `${holders.length} machines have a volume ${name}`, {
      next: `Choose one with --node: ${holders
        .map((one) => one.node)
        .sort()
        .join(' or ')}.`,
    })
  const path = `plain-volumes/${encodeURIComponent(name)}`
  if (holder !== undefined)
    return { name, text: `the volume ${name} on ${holder.node}`, path, query: { node: holder.peerId } }
  if (skipped.length > 0 && node === undefined)
    throw new AgentError('failed', `the volume ${name} was not found, but a machine did not answer: ${skipped[0]}`, {
      next: 'Try again when it does, or name the machine with --node.',
    })
  const near = volumes.find((other) => other.name.endsWith(`--${name}`))
  const where = node === undefined ? ' that you may use' : ` on ${node}`
  const text = `There is no volume ${name}${where}.${near ? ` Did you mean ${near.name}?` : ''}`
  // A member that is named is still asked, so that it can say that a grant is missing.
  return { name, text, isMissing: true, ...(node !== undefined && { path, query: { node } }) }
}

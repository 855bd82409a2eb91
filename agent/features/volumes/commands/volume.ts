/** `agent volume`, and its subcommands that change a volume. */

import type { Command } from 'commander'
import { COPIES_MAX, SIZE_BYTES_MIN } from '../../../../protocols/volume/limits.ts'
import { adviceIn } from '../../../base/advice.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { printable } from '../../../base/printable.ts'
import { agreed } from '../../../tools/cli/agreement.ts'
import { type CommandLine, IN_NETWORK, type Session } from '../../../tools/cli/command-line.ts'
import { count, readCount, showSize } from '../../../tools/cli/measures.ts'
import { size } from '../../../tools/config/values.ts'
import { choiceAbout, doubtAbout } from '../doubt.ts'
import type { VolumeList, VolumeSetEvent } from '../list-schemas.ts'
import { addClose, addOpen } from '../open/command.ts'
import type { VolumeDone, VolumeEvent, VolumeView } from '../schemas.ts'
import { MOMENT_HELP, showTime, snapshotAt, splitRef } from './moment.ts'
import { addRemove } from './remove.ts'
import { addList, addShow, ageOf, volumePath } from './show.ts'

const SET_TEXTS = {
  none: 'Nothing to change in the volume',
  changed: 'Changed the volume',
  converted: 'Made a replicated volume of',
  created: 'Created the volume',
}

type Options = { network?: string }

export function addVolume(line: CommandLine): void {
  const parent = line.command({
    usage: 'volume',
    summary: 'keep data with snapshots, and with copies on other members',
    details:
      'A volume is attached on one machine at a time, and lives on that machine’s disk. An app that names a volume which does not exist gets a plain one, without snapshots or copies. You see the volumes for which you have the grant volume:use.',
    examples: [['volume ls', 'list the volumes on all your machines']],
  })
  for (const add of [
    addCreate,
    addList,
    addShow,
    addSet,
    addSave,
    addMove,
    addAttach,
    addSnapshot,
    addRestore,
    addOpen,
    addClose,
    addRemove,
  ])
    add(line, parent)
}

function addCreate(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'create <name>',
      summary: 'create a volume on this machine',
      details:
        'It takes its whole size on the disk at once, here and with each copy. It needs `sudo agent install --volumes`.',
      examples: [['volume create db --size 1GiB --copies 2', 'keep its latest state on two other members']],
    })
    .option('--size <size>', 'room for its data and snapshots', '1GiB')
    .option(
      '--copies <number>',
      'how many other members keep a copy (default: 1); with 0, it is lost with this machine',
    )
    .option(...IN_NETWORK)
  line.asks<[string], Options & { size: string; copies?: string }>(command, async (session, options, name) => {
    const { client, terminal, isJson } = session
    const wanted = options.copies === undefined ? undefined : readCopies(options.copies)
    const request = { name, network: options.network, copies: wanted, sizeBytes: readSize(options.size) }
    const plain = await client.get<VolumeList>('plain-volumes', { network: options.network })
    const namesake = plain.volumes.find((one) => one.name === name)
    if (namesake !== undefined)
      throw new AgentError('taken', `${namesake.node} has a plain volume ${name}, which this would hide`, {
        next: `Choose another name, or give that one copies with \`agent volume set ${name} --copies 1\`.`,
      })
    const volume = await client.post<VolumeView>('volumes', request)
    if (isJson) return terminal.json(volume)
    const { copies } = volume
    report(session, `Created the volume ${name}`, volume)
    terminal.note(
      adviceIn(
        options.network,
        `Use it with \`agent run --volume ${name}:/data --image IMAGE\`.${copies > 0 ? ' `agent volume ls` shows who has the copies.' : ''}`,
      ),
    )
  })
}

function addSet(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'set <name>',
      summary: 'grow a volume, or change its number of copies',
      details:
        'Its apps go on running. A volume cannot shrink. A plain volume becomes a replicated one with the same files: its apps stop while those are copied, and start again in new containers. By default it gets one copy, and twice the room that its files take, at least 1 GiB.',
      examples: [['volume set db --size 2GiB --copies 2', 'its copies grow too']],
    })
    .option('--size <size>', 'room for its data and snapshots')
    .option('--copies <number>', 'how many other members keep a copy; with 0, it is lost with its machine')
    .option('-y, --yes', 'do not ask before deleting its last copy')
    .option(...IN_NETWORK)
  type SetOptions = Options & { size?: string; copies?: string; yes?: boolean }
  line.asks<[string], SetOptions>(command, async (session, { network, yes = false, ...options }, ref) => {
    const { client, terminal, isJson } = session
    if (options.size === undefined && options.copies === undefined)
      throw new AgentError('usage', `what should change about ${ref}?`, { next: 'Add --size, --copies, or both.' })
    const sizeBytes = options.size === undefined ? undefined : readSize(options.size)
    const copies = options.copies === undefined ? undefined : readCopies(options.copies)
    if (copies === 0) await confirmNoCopies(session, yes, ref, network)
    const request = { network, sizeBytes, copies }
    for await (const event of client.events<VolumeSetEvent>(`${volumePath(ref)}/set`, request, session.interrupted())) {
      if (event.type === 'step') terminal.note(printable(event.text))
      else if (isJson) terminal.json(event)
      else report(session, `${SET_TEXTS[event.change]} ${ref}`, event.volume)
    }
  })
}

async function confirmNoCopies(session: Session, yes: boolean, ref: string, network: string | undefined) {
  const { volumes } = await session.client.get<{ volumes: VolumeView[] }>('volumes', { network })
  const volume = volumes.find(({ name, id }) => name === ref || (ref.includes('.') && `${name}.${id}`.startsWith(ref)))
  if (volume === undefined || volume.copies === 0 || volume.holders.length === 0) return
  const nodes = volume.holders.map(({ node }) => node).join(', ')
  const loss = printable(`deletes the copies of ${ref} on ${nodes}, so that it is lost with its machine`)
  if (!yes && !session.terminal.canAsk)
    throw new AgentError('usage', `--copies 0 ${loss}`, { next: 'If you mean that, add --yes.' })
  await agreed(session, yes, `This ${loss}. Continue?`)
}

function report({ terminal }: Session, what: string, volume: VolumeView): void {
  const { copies, holders, sizeBytes, writer, summary } = volume
  const placed = Math.min(copies, holders.length)
  const kept =
    copies === 0 ? 'without copies' : `with ${placed < copies ? `${placed} of ` : ''}${count(copies, 'copy', 'copies')}`
  terminal.print(printable(`${what} (${showSize(sizeBytes)}) on ${writer?.node}, ${kept}.`))
  if (placed < copies)
    terminal.note(
      printable(`Warning: copies: ${summary}.`),
      'Each needs another member with `sudo agent install --volumes`, or with `volume_room` set. They are made as soon as there is one.',
    )
}

function addSave(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'save <name>',
      summary: 'wait until all that was written so far is on other members',
      details:
        'Copies follow by themselves within seconds. This is for scripts that must know: it fails unless the copies have everything, and so for a volume without any.',
      examples: [['volume save db --copies 1', 'return as soon as one other member has it on its disk']],
    })
    .option('--copies <number>', 'how many members to wait for (default: all its copies)')
    .option(...IN_NETWORK)
  line.asks<[string], Options & { copies?: string }>(command, async (session, { network, copies }, ref) => {
    const wanted = copies === undefined ? undefined : readCopies(copies)
    await act(
      session,
      ref,
      'save',
      { network, copies: wanted },
      ({ volume }) => `Saved ${ref} on ${count(wanted ?? volume.copies, 'other machine')}.`,
    )
  })
}

function addMove(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'move <name> <node>',
      summary: 'attach a volume on another member, without losing anything',
      details: 'It must not be in use. `agent move APP NODE` moves an app together with its volumes.',
      examples: [['volume move db nas', 'hand it over to nas']],
    })
    .option(...IN_NETWORK)
  line.asks<[string, string], Options>(command, (session, { network }, ref, node) =>
    act(session, ref, 'attach', { network, node, how: 'move' }, attachedText),
  )
}

function addAttach(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'attach <name>',
      summary: 'continue on this machine from the newest copy, when the volume’s machine is lost',
      details:
        'If that machine returns, it stops writing, and what the copy lacked is kept as a branch. To start its app here too, repeat the app’s `agent run` with --force.',
      examples: [['volume attach db', 'say how old the copy is, and continue from it']],
    })
    .option('--anyway', 'even if that machine may still be writing')
    .option(...IN_NETWORK)
  line.asks<[string], Options & { anyway?: boolean }>(command, (session, { network, anyway }, ref) =>
    act(session, ref, 'attach', { network, how: anyway ? 'anyway' : 'takeover' }, attachedText),
  )
}

function addSnapshot(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'snapshot <name> [label]',
      summary: 'take a snapshot that is kept until you delete it',
      details:
        'Without a label, it is named after the time. Automatic snapshots are thinned out as they age, and deleted when space is short.',
      examples: [['volume snapshot db before-upgrade', 'keep this state as db@before-upgrade']],
    })
    .option(...IN_NETWORK)
  line.asks<[string, string | undefined], Options>(command, (session, { network }, text, given) => {
    const { ref, what: label = showTime(Date.now()).replaceAll(':', '').replace(' ', '-') } = splitRef(text, given)
    return act(session, ref, 'snapshot', { network, label }, () => `Took the snapshot ${ref}@${label}.`)
  })
}

function addRestore(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'restore <name>',
      summary: 'return a volume to an earlier state',
      details: 'It must not be in use. Its present state is kept as a named snapshot.',
      examples: [['volume restore db@before-upgrade --yes', 'the same as `--at before-upgrade`']],
    })
    .option('--at <when>', MOMENT_HELP)
    .option('-y, --yes', 'do not ask')
    .option(...IN_NETWORK)
  line.asks<[string], Options & { at?: string; yes?: boolean }>(
    command,
    async (session, { network, at, yes = false }, text) => {
      const { ref, what } = splitRef(text, at)
      if (what === undefined)
        throw new AgentError('usage', `which state of ${ref} should be restored?`, {
          next: `Add --at with ${MOMENT_HELP}.`,
        })
      const {
        name: snapshot,
        takenMs,
        isDoubted,
      } = snapshotAt(await session.client.get<VolumeView>(volumePath(ref), { network }), what)
      const state = `its state of ${showTime(takenMs)} (${ageOf(takenMs)})`
      if (isDoubted) session.terminal.note(`Warning: ${doubtAbout(`${ref}@${snapshot}`)}.`)
      await agreed(session, yes, `Return ${ref} to ${state}?`)
      await act(
        session,
        ref,
        'restore',
        { network, snapshot },
        ({ label }) => `Returned ${ref} to ${state}. The previous state is saved as ${ref}@${label}.`,
      )
    },
  )
}

async function act(
  session: Session,
  ref: string,
  verb: string,
  request: object,
  textOf: (done: VolumeDone) => string,
): Promise<void> {
  const { client, terminal, isJson } = session
  for await (const event of client.events<VolumeEvent>(`${volumePath(ref)}/${verb}`, request, session.interrupted())) {
    if (event.type === 'step') terminal.note(printable(event.text))
    else if (event.type === 'done' && isJson) terminal.json(event)
    else if (event.type === 'done') terminal.print(printable(textOf(event)))
  }
}

function attachedText({ volume, from, isComplete, takenMs = 0 }: VolumeDone): string {
  const { ref, writer } = volume
  if (isComplete)
    return from ? `Moved ${ref} from ${from} to ${writer?.node}.` : `${ref} is attached on ${writer?.node} already.`
  const lost = from ? ` It lacks anything that ${from} wrote after that.` : ''
  const doubted = volume.snapshots.find(({ isDoubted }) => isDoubted)
  const at = doubted && `${ref}@${doubted.name}`
  const later = at ? ` Another state was left out: ${doubtAbout(at)}. ${choiceAbout(at)}` : ''
  return `Attached ${ref} on ${writer?.node}, from the copy of ${showTime(takenMs)} (${ageOf(takenMs)}).${lost}${later}`
}

function readCopies(text: string): number {
  return readCount(text, '--copies', { min: 0, max: COPIES_MAX })
}

function readSize(text: string): number {
  try {
    return size(SIZE_BYTES_MIN).read(text, '')
  } catch (cause) {
    throw new AgentError('usage', `--size ${reasonOf(cause)}`, { cause })
  }
}

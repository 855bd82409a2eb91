/** `agent pin`: keeps artifacts regardless of the quota. */

import type { Command } from 'commander'
import { printable } from '../../../base/printable.ts'
import { type CommandLine, IN_NETWORK } from '../../../tools/cli/command-line.ts'
import { Interrupted } from '../../../tools/cli/interruption.ts'
import { count, showShortDuration, showSize } from '../../../tools/cli/measures.ts'
import { fields, table } from '../../../tools/cli/table.ts'
import type { Terminal } from '../../../tools/cli/terminal.ts'
import { awaitFetch } from '../../artifacts/commands/fetching.ts'
import { strangerLines } from '../../artifacts/commands/search.ts'
import type { PinEvent, PinList, PinView } from '../schemas.ts'

/** The name of the open network. */
const OPEN = 'open'

export function addPin(line: CommandLine): void {
  const command = line
    .command({
      usage: 'pin <ref>',
      summary: 'fetch an artifact and keep it, even when space runs short',
      details:
        'The reference is a name, publisher/name, name@version, or a content id. All its parts are kept until it is unpinned, even if its publisher withdraws it. Store paths that this node shares from its own Nix store stay there: use a GC root to keep those.',
      examples: [
        ['pin hello', 'by name'],
        ['pin apple/toolchain --network home', 'the one published in home by the node apple'],
      ],
    })
    .usage('[options] <ref> | <command>')
    .option(...IN_NETWORK)
  line.asks<[string], { network?: string }>(command, async (session, { network }, ref) => {
    const { terminal, isJson } = session
    const signal = session.interrupted()
    try {
      const pin = await awaitFetch(session.client.events<PinEvent>('pins', { ref, network }, signal), session, {
        name: ref,
      })
      if (isJson) return terminal.json(pin)
      terminal.print(`Pinned ${pinText(pin)}`, `  ${printable(pin.cid)}`, ...strangerLines(pin))
      if (pin.inStore > 0)
        terminal.note(`  ${count(pin.inStore, 'part')} of it in the Nix store: use a GC root to keep them there.`)
    } catch (error) {
      if (signal.aborted) throw new Interrupted('Interrupted before pinning. Run the command again to resume.')
      throw error
    }
  })
  addList(line, command)
  addShow(line, command)
  addRemove(line, command)
}

function addShow(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'show <ref>',
      summary: 'show which content a pin keeps, and how much of it is here',
      examples: [['pin show hello', 'by its pinned name or content id']],
    })
    .option(...IN_NETWORK)
  line.asks<[string], { network?: string }>(command, async ({ client, terminal, isJson }, { network }, ref) => {
    const pin = await client.get<PinView>(`pins/${encodeURIComponent(ref)}`, { network })
    if (isJson) return terminal.json(pin)
    terminal.print(
      pinText(pin),
      '',
      ...fields([
        ['Content id', printable(pin.cid)],
        ['Pinned', `${ageText(pin.pinned, Date.now())} ago`],
        ['Here', `${pin.parts - pin.missing} of ${count(pin.parts, 'part')}`],
      ]),
    )
  })
}

function addRemove(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'rm <ref>',
      summary: 'remove the pin from an artifact',
      details:
        'It stays until the space is needed, or `agent gc --all` frees it. Content that is also pinned under another name or version is kept.',
      examples: [
        ['pin rm hello', 'by its pinned name, content id or store path'],
        ['pin rm holidays@1', 'one of several pinned versions'],
      ],
    })
    .option(...IN_NETWORK)
  line.asks<[string], { network?: string }>(command, async ({ client, terminal, isJson }, { network }, ref) => {
    const pin = await client.delete<PinView>(`pins/${encodeURIComponent(ref)}`, { network })
    if (isJson) terminal.json(pin)
    else terminal.print(`No longer pinned: ${pinText(pin)}`)
  })
}

function addList(line: CommandLine, parent: Command): void {
  const command = line.command({
    parent,
    usage: 'ls',
    summary: 'list pinned artifacts and whether they are complete',
    examples: [
      ['pin ls', 'oldest first'],
      ["pin ls --json | jq -r '.pins[].cid'", 'for scripts'],
    ],
  })
  line.asks(command, async ({ client, terminal, isJson }) => {
    const list = await client.get<PinList>('pins')
    if (isJson) return terminal.json(list)
    if (list.pins.length === 0) return terminal.print('Nothing is pinned. Keep something: agent pin <ref>')
    terminal.print(...pinTable(list.pins, terminal, Date.now()))
  })
}

export function pinTable(
  pins: readonly PinView[],
  terminal: Pick<Terminal, 'style' | 'columns'>,
  nowMs: number,
): string[] {
  const isMixed = pins.some(({ network }) => network !== OPEN)
  const byName = Map.groupBy(pins, ({ network, name }) => `${network}/${name}`)
  const labelOf = ({ network, name, version }: PinView) =>
    version === undefined || (version === 1 && byName.get(`${network}/${name}`)?.length === 1)
      ? name
      : `${name}@${version}`
  // `pin rm` asks for a CID where versions do not tell the pins of a name apart.
  const needsCids = byName
    .values()
    .some((same) => same.length > 1 && new Set(same.flatMap(({ version }) => version ?? [])).size < same.length)
  const columns = [
    { title: 'NAME', cut: 'middle' as const, style: (text: string) => terminal.style('bold', text) },
    ...(isMixed ? [{ title: 'NETWORK', cut: 'end' as const }] : []),
    { title: 'KIND' },
    { title: 'SIZE', align: 'right' as const },
    { title: 'PARTS', align: 'right' as const },
    { title: 'PINNED', align: 'right' as const },
    { title: 'HERE', style: (text: string) => (text === 'all' ? text : terminal.style('yellow', text)) },
    ...(needsCids ? [{ title: 'CID' }] : []),
  ]
  const rows = pins.map((pin) => [
    labelOf(pin),
    ...(isMixed ? [pin.network] : []),
    pin.type,
    showSize(pin.sizeBytes),
    String(pin.parts),
    ageText(pin.pinned, nowMs),
    pin.missing > 0 ? `${pin.missing} missing` : pin.inStore > 0 ? `${pin.inStore} in the store` : 'all',
    ...(needsCids ? [pin.cid] : []),
  ])
  return table(columns, rows, terminal.columns)
}

function pinText({ name, type, pathCount, sizeBytes, network }: PinView): string {
  const paths = pathCount === undefined ? '' : `${count(pathCount, 'path')}, `
  return `${printable(name)} (${type}, ${paths}${showSize(sizeBytes)}) in ${network === OPEN ? 'the open network' : printable(network)}`
}

function ageText(time: string, nowMs: number): string {
  const seconds = Math.max(0, (nowMs - Date.parse(time)) / 1_000)
  return Number.isNaN(seconds) ? '-' : showShortDuration(seconds)
}

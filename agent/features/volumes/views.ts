/** Describes a volume for people and scripts, and says what is wrong with it. */

import { type Snapshot, writerOf } from '../../../protocols/volume/volume.ts'
import { adviceIn } from '../../base/advice.ts'
import type { Warning } from '../../tools/api/schemas.ts'
import type { Holder, Volume } from './catalog.ts'
import { showTime } from './commands/moment.ts'
import { holdersOf } from './copies.ts'
import { choiceAbout, doubtAbout } from './doubt.ts'
import type { Peers } from './peers.ts'
import type { VolumeView } from './schemas.ts'

/** btrfs keeps about a tenth for itself. */
const NEARLY_FULL = 0.8
/** The items that a status reads in one network, in about half a second: as many as in 128 volumes, each with eight copies of 60 snapshots. */
export const STATUS_ITEMS_MAX = 100_000
/** What a record costs besides its lists. */
const ITEMS_PER_ENTRY = 16

type Surroundings = {
  peers: Pick<Peers, 'nameOf' | 'isOnline' | 'errorFrom'>
  network: string
  hasNamesake: boolean
  apps: string[]
}

export function viewOf(volume: Volume, { peers, network, hasNamesake, apps }: Surroundings): VolumeView {
  const { key, name, sizeBytes, copies, history, entries, doubted, writer, isOrphan, required } = volume
  const nodeOf = ({ peerId, trouble }: Holder) => ({
    peerId,
    node: peers.nameOf(peerId),
    isOnline: peers.isOnline(peerId),
    trouble,
  })
  const heads = history.heads(entries)
  const main = heads.find((one) => writerOf(one.name) === writer?.writing) ?? heads[0]
  const isMain = (one: Snapshot) => main !== undefined && history.contains(main.name, one.name)
  const holders = holdersOf(volume)
    .map((one) => {
      const newest = history.held([one]).find(isMain)
      const isCurrent = newest !== undefined && newest.name === main?.name
      const isTooOld = newest !== undefined && required !== undefined && !history.contains(newest.name, required)
      return { ...nodeOf(one), canAttach: one.store === 'image', takenMs: newest?.takenMs, isCurrent, isTooOld }
    })
    .sort((a, b) => a.node.localeCompare(b.node))
  const good = holders.filter(
    (one) => one.isOnline && one.trouble === undefined && one.takenMs !== undefined && !one.isTooOld,
  )
  const problems = [
    ...holders.flatMap(({ peerId, node, isOnline, trouble, takenMs, isTooOld }) => {
      if (!isOnline) return `${node} is offline`
      if (trouble) return peers.errorFrom(peerId, trouble)
      return takenMs === undefined ? `copying to ${node}` : isTooOld ? `${node} is far behind` : []
    }),
    ...entries.flatMap(({ peerId, shortage }) => (shortage && peers.isOnline(peerId) ? [shortage] : [])),
  ]
  const names = [good.map(({ node }) => node).join(', '), ...(good.length < copies ? new Set(problems) : [])].filter(
    Boolean,
  )
  const counted = `${good.length} of ${copies}${names.length > 0 ? `: ${names.join('; ')}` : ''}`
  const doubtedNames = new Set(history.held(doubted).map((one) => one.name))
  const isDoubted = (one: Snapshot) => doubtedNames.has(one.name)
  const nodeOfBranch = ({ name: head }: Snapshot) => peers.nameOf(history.writer(writerOf(head))?.node ?? '')
  const isUser = ({ mayUse, peerId }: Holder) => mayUse && peers.isOnline(peerId)
  const isCovered = history.coveredBy(entries.filter(isUser))
  const listings = Map.groupBy(
    [...entries, ...doubted].flatMap((holder) =>
      [...new Set(holder.holds.map((one) => one.name))].map((snapshot) => ({ snapshot, holder })),
    ),
    ({ snapshot }) => snapshot,
  )
  // Nothing proves the content, so a member without `volume:use` is not offered as the only source of a state that the users have left behind.
  const sourcesOf = (snapshot: string) => {
    const all = listings.get(snapshot)?.map(({ holder }) => holder) ?? []
    const isLeftBehind = !all.some(isUser) && isCovered(snapshot)
    return all.filter(({ mayUse }) => mayUse || !isLeftBehind)
  }
  const branchHeads = [
    ...heads.filter((one) => one !== main),
    ...history.heads(doubted).filter((one) => sourcesOf(one.name).length > 0),
  ]
  const branchesByNode = Map.groupBy(branchHeads, nodeOfBranch)
  return {
    name,
    id: key.slice(name.length + 1),
    // The whole id, since a member can choose one that begins like another.
    ref: isOrphan || hasNamesake ? key : name,
    network,
    sizeBytes,
    usedBytes: (writer ?? entries.find((one) => one.usedBytes !== undefined))?.usedBytes,
    copies,
    goodCopies: good.length,
    summary: copies === 0 && good.length === 0 ? 'none' : counted,
    writer: writer && nodeOf(writer),
    holders,
    apps,
    snapshots: history
      .held([...entries, ...doubted])
      .map(({ proof: _, ...one }) => ({
        ...one,
        isMain: isMain(one) && !isDoubted(one),
        isDoubted: isDoubted(one),
        holders: sourcesOf(one.name).map((holder) => ({ ...nodeOf(holder), canAttach: holder.store === 'image' })),
      }))
      .filter((one) => one.holders.length > 0),
    branches: branchHeads.map((head) => {
      const node = nodeOfBranch(head)
      // The oldest keeps the name that it had when it was the only one.
      const isOldest = branchesByNode.get(node)?.at(-1) === head
      const name = isOldest ? node : `${node}.${history.writer(writerOf(head.name))?.epoch}`
      return { name: isDoubted(head) ? head.name : name, node, snapshot: head.name }
    }),
  }
}

/** The volumes that a status reads: this node's, then others', each the smallest first. Members decide how many there are and how large, so some may stay `unread`. */
export function chosenForStatus(
  all: readonly Volume[],
  peers: Pick<Peers, 'isOnline'>,
  self: string,
): { chosen: Volume[]; unread: number } {
  const wanted = all
    .filter((volume) => mayWarnAbout(volume, peers, self))
    .map((volume) => ({ volume, isOwn: volume.entries.some(({ peerId }) => peerId === self), items: itemsOf(volume) }))
    .sort((a, b) => Number(b.isOwn) - Number(a.isOwn) || a.items - b.items)
  const chosen: Volume[] = []
  let total = 0
  for (const { volume, items } of wanted) {
    total += items
    if (total <= STATUS_ITEMS_MAX) chosen.push(volume)
  }
  return { chosen, unread: wanted.length - chosen.length }
}

export function itemsOf({ entries, doubted }: Volume): number {
  return [...entries, ...doubted].reduce(
    (sum, { writers, holds, dropped }) => sum + ITEMS_PER_ENTRY + writers.length + holds.length + dropped.length,
    0,
  )
}

/** Whether `warningsAbout` can have anything to say. */
function mayWarnAbout({ writer, entries }: Volume, peers: Pick<Peers, 'isOnline'>, self: string): boolean {
  const isStranded = writer !== undefined && !peers.isOnline(writer.peerId)
  return entries.some(({ peerId }) => peerId === self || (isStranded && peers.isOnline(peerId)))
}

/** A node that has nothing of the volume is only told that it is out of reach. */
export function warningsAbout(view: VolumeView, network: { name: string; self: string }): Warning[] {
  const {
    name,
    ref,
    writer,
    copies,
    goodCopies,
    summary,
    branches,
    snapshots,
    holders,
    sizeBytes,
    usedBytes = 0,
  } = view
  const show = `\`agent volume show ${ref}\` shows the details.`
  const warnings: Warning[] = []
  const warn = (code: string, message: string, next: string) =>
    warnings.push({ code: `volume.${code}`, message, next: adviceIn(network.name, next) })
  if (writer?.isOnline === false && goodCopies > 0)
    warn(
      'offline',
      `the volume ${ref} is attached on ${writer.node}, which is offline`,
      `If that machine is lost, run \`agent volume attach ${ref}\` on another.`,
    )
  if (![writer, ...holders].some((one) => one?.peerId === network.self)) return warnings
  if (writer === undefined)
    warn(
      'detached',
      `the volume ${ref} is not attached on any machine`,
      `Unless it is being moved, run \`agent volume attach ${ref}\` where it belongs.`,
    )
  if (usedBytes > sizeBytes * NEARLY_FULL)
    warn(
      'full',
      `the volume ${ref} is nearly full`,
      `Delete files or named snapshots, or grow it with \`agent volume set ${ref} --size SIZE\`.`,
    )
  const isCopying = holders.filter((one) => one.isOnline && !one.trouble && !one.isTooOld).length >= copies
  if (goodCopies < copies && !isCopying) warn('copies_missing', `the volume ${ref} lacks copies (${summary})`, show)
  if (writer?.trouble) warn('failing', `the volume ${ref} has a problem on ${writer.node}: ${writer.trouble}`, show)
  if (ref !== name)
    warn(
      'namesake',
      `two volumes are called ${name}`,
      '`agent volume ls` shows both. Check which one has your data, and delete the other by its full name.',
    )
  const byName = new Map(snapshots.map((one) => [one.name, one]))
  for (const branch of branches) {
    const head = byName.get(branch.snapshot)
    if (!head?.holders.some(({ isOnline }) => isOnline)) continue
    const at = `${ref}@${branch.name}`
    const next = `Look at it with \`agent volume open ${at} DIR\`, then delete it with \`agent volume rm ${at}\`.`
    if (head.isDoubted) warn('doubted', doubtAbout(at), choiceAbout(at))
    else
      warn(
        'branch',
        `${branch.node} wrote to the volume ${ref} before it was taken over; that is kept as ${at}, saved ${showTime(head.takenMs)}`,
        next,
      )
  }
  return warnings
}

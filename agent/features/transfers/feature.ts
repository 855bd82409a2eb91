/** `agent transfers`: the engine's downloads and uploads as one list, with names. */
import type { Digest } from '../../../protocols/artifact/artifact.ts'
import { AgentError } from '../../base/error.ts'
import { type Download, ENDED_MAX } from '../../engine/content/downloads.ts'
import type { Meter } from '../../engine/content/meter.ts'
import type { Upload } from '../../engine/content/serve/recipients.ts'
import type { Content } from '../../engine/content/start.ts'
import { FOLDER_MARK } from '../../engine/content/store/blob-notes.ts'
import { OPEN_NETWORK_NAME } from '../../engine/networks/admission-control.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import type { Part } from '../../feature.ts'
import type { Caller } from '../../tools/api/caller.ts'
import { transferRoutes } from './api.ts'
import type { Transfer, TransferAction } from './schemas.ts'

/** The list of a folder with a few hundred files. */
const LOOK_UP_BYTES_MAX = 64 * 1024

type Deps = {
  content: Pick<Content, 'downloads' | 'recipients'>
  networks: Pick<RunningNetworks, 'get' | 'localName' | 'nameOf'>
  /** Whatever may know what a blob belongs to, in the order in which it is asked. */
  namers: readonly { whatIs(digest: Digest): string | null | undefined }[]
}

export function startTransfers(deps: Deps): Part {
  return {
    routes: transferRoutes({ list: (caller) => list(caller, deps), change: (...asked) => change(...asked, deps) }),
    // A paused download could no longer be listed or resumed.
    forget(id) {
      for (const download of deps.content.downloads.list()) if (download.network === id) download.cancel()
    },
  }
}

function list({ confinedTo }: Caller, deps: Deps): Transfer[] {
  const { content, networks } = deps
  const isShown = ({ network }: { network: string }) =>
    networks.get(network) !== undefined && (confinedTo === undefined || confinedTo.id === network)
  const downloads = content.downloads.list().filter(isShown)
  const uploads = content.recipients.list().filter(isShown)
  // A blob's name may come from another network.
  const naming = confinedTo === undefined ? deps : { ...deps, namers: [] }
  const all = [
    ...downloads.map((one) => downloadView(one, deps)),
    ...uploads.filter((one) => !isLookUp(one, deps)).map((one) => uploadView(one, naming)),
  ]
  const { open = [], ended = [] } = Object.groupBy(all, ({ endedAt }) => (endedAt === null ? 'open' : 'ended'))
  const byEnd = (a: Transfer, b: Transfer) => (b.endedAt ?? '').localeCompare(a.endedAt ?? '')
  // Strangers decide how many uploads they cause, so those only fill the places that are left.
  const isStrangers = ({ direction, network }: Transfer) => Number(direction === 'out' && network === OPEN_NETWORK_NAME)
  const latest = ended.sort((a, b) => isStrangers(a) - isStrangers(b) || byEnd(a, b)).slice(0, ENDED_MAX)
  return [...open, ...latest.sort(byEnd)]
}

/** A peer that shows who has a folder reads its list of files first. Nobody would call that a transfer of the folder. */
function isLookUp({ meter, digest }: Upload, { namers }: Deps): boolean {
  return meter.bytes < LOOK_UP_BYTES_MAX && namers.some((one) => one.whatIs(digest)?.endsWith(FOLDER_MARK))
}

function change(id: string, action: TransferAction, deps: Deps): Transfer {
  const { downloads, recipients } = deps.content
  const download = downloads.list().find((one) => one.id === id)
  if (download === undefined && recipients.list().some((one) => one.id === id)) {
    throw new AgentError('usage', `cannot ${action} ${id}: it is an upload`, {
      next: 'To slow down uploads, set `upload_rate` in the configuration.',
    })
  }
  const next = '`agent transfers` lists the downloads under way.'
  if (download === undefined) throw new AgentError('not-found', `there is no transfer ${id}`, { next })
  if (download.endedMs !== undefined) throw new AgentError('usage', `cannot ${action} ${id}: it has ended`, { next })
  download[action]()
  return downloadView(download, deps)
}

function downloadView(download: Download, { networks }: Deps): Transfer {
  const { id, name, network, state, startedMs, endedMs, meter, peers } = download
  const { doneBytes, totalBytes } = download.progress
  const bytesPerSecond = rateOf(meter, state)
  const isTimed = totalBytes !== undefined && bytesPerSecond > 0
  return {
    id,
    direction: 'in',
    name: name ?? null,
    network: networks.localName(network),
    state,
    doneBytes,
    totalBytes: totalBytes ?? null,
    bytesPerSecond,
    secondsLeft: isTimed ? Math.ceil(Math.max(0, totalBytes - doneBytes) / bytesPerSecond) : null,
    startedAt: timeOf(startedMs),
    endedAt: endedMs === undefined ? null : timeOf(endedMs),
    peers: Array.from(peers, ([peerId, one]) => ({
      peerId,
      name: networks.nameOf(peerId, network),
      bytes: one.bytes,
      bytesPerSecond: rateOf(one, state),
    })).sort((a, b) => b.bytes - a.bytes),
  }
}

function uploadView(upload: Upload, { networks, namers }: Deps): Transfer {
  const { id, peerId, network, digest, meter, startedMs, activeMs, isOver } = upload
  const state = isOver ? 'done' : 'running'
  const bytesPerSecond = rateOf(meter, state)
  const what = namers.flatMap((one) => one.whatIs(digest) ?? [])[0]
  return {
    id,
    direction: 'out',
    name: (what?.endsWith(FOLDER_MARK) ? what.slice(0, -FOLDER_MARK.length) : what) ?? null,
    network: networks.localName(network),
    state,
    doneBytes: meter.bytes,
    totalBytes: null,
    bytesPerSecond,
    secondsLeft: null,
    startedAt: timeOf(startedMs),
    endedAt: isOver ? timeOf(activeMs) : null,
    peers: [{ peerId, name: networks.nameOf(peerId, network), bytes: meter.bytes, bytesPerSecond }],
  }
}

function rateOf(meter: Meter, state: Transfer['state']): number {
  return state === 'running' ? meter.bytesPerSecond(performance.now()) : 0
}

/** The offset between the two clocks is rounded, so that each reply has the same time. */
function timeOf(steadyMs: number): string {
  const offsetMs = Math.round((Date.now() - performance.now()) / 1_000) * 1_000
  return new Date(offsetMs + steadyMs).toISOString()
}

/** What is wrong with the volumes of a network: all that concerns this node's part in them, and what puts other members' data at risk. */
import { adviceIn } from '../../base/advice.ts'
import { lapseOf } from '../../engine/networks/lapse.ts'
import type { Reported } from '../../tools/health/trouble.ts'
import type { Volume } from './catalog.ts'
import type { VolumeView } from './schemas.ts'
import { itemsOf, STATUS_ITEMS_MAX, warningsAbout } from './views.ts'
import type { Volumes } from './volumes.ts'

/** These blame members for being offline, so they wait until this node knows. */
const ABOUT_ABSENCE = ['volume.offline', 'volume.copies_missing']
/** The others are for the machines that have the volume. */
const FOR_ALL = [...ABOUT_ABSENCE, 'volume.detached', 'volume.full', 'volume.failing']

export function volumeTroubles(volumes: Pick<Volumes, 'network' | 'warnings' | 'list'>): Reported[] {
  const { network } = volumes
  const { name, self } = network
  const local = volumes.warnings().map((one): Reported => ({ ...one, network: name }))
  // To a machine that is no longer a member all others look offline, and it has a warning of its own.
  const isLapsed = lapseOf(network) !== undefined
  const seen = isLapsed ? [] : readable(volumes).flatMap((view) => sharedTroubles(view, name, self))
  // A warning that both lists have is told once.
  const all = [...new Map([...local, ...seen].map((one) => [one.message, one])).values()]
  return isLapsed || network.absences.isUnsure ? all.filter(({ code }) => !ABOUT_ABSENCE.includes(code)) : all
}

/** Members decide how large volumes' records are, so those that do not fit the budget of a status stay unread. */
function readable(volumes: Pick<Volumes, 'list'>): VolumeView[] {
  let left = STATUS_ITEMS_MAX
  return volumes.list((volume: Volume) => {
    const items = itemsOf(volume)
    if (items > left) return false
    left -= items
    return true
  })
}

/** As the machine that it is attached on would see it. */
function sharedTroubles(view: VolumeView, network: string, self: string): Reported[] {
  const { ref, writer, holders, goodCopies } = view
  const peerId = (writer ?? holders[0])?.peerId
  if (peerId === undefined) return []
  const own = [writer, ...holders].some((one) => one?.peerId === self)
  const warnings = warningsAbout(view, { name: network, self: peerId }).filter(({ code }) => FOR_ALL.includes(code))
  if (writer?.isOnline === false && goodCopies === 0)
    warnings.unshift({
      code: 'volume.offline',
      message: `the volume ${ref} is attached on ${writer.node}, which is offline, and no other machine can provide it`,
      next: adviceIn(
        network,
        `Check that ${writer.node} is switched on. \`agent volume show ${ref}\` shows the details.`,
      ),
    })
  return warnings.map((one) => ({
    ...one,
    severity: one.code === 'volume.offline' ? 'down' : 'warning',
    network,
    about: { kind: 'volume', name: ref, peerId },
    own,
  }))
}

/** Lists, converts and deletes volumes on any member. No record says where an unused volume is, so those that have `run:host` are asked. */
import { withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { lapseOf } from '../../../engine/networks/lapse.ts'
import { memberNamed } from '../../../engine/networks/member-named.ts'
import type { VolumeSites } from '../../volumes/feature.ts'
import type { VolumeList, VolumeSetEvent, VolumeSetRequest } from '../../volumes/list-schemas.ts'
import type { Work } from '../../volumes/peers.ts'
import type { Site } from '../deploy.ts'
import { mayHostAny } from '../hosts.ts'
import type { RunRequests } from '../requests.ts'

const LIST_MS_MAX = 15_000
/** Deleting a volume takes as long as deleting its files. */
const DELETE_MS_MAX = 120_000

/** Resolves with names of volumes. */
type Question = (peerId: string) => Promise<{ volumes: string[] }>

export class VolumeRequests {
  readonly #run: Pick<RunRequests, 'onlySite'>
  readonly #replicated: Pick<VolumeSites, 'of'>

  constructor(run: Pick<RunRequests, 'onlySite'>, replicated: Pick<VolumeSites, 'of'>) {
    this.#replicated = replicated
    this.#run = run
  }

  list(network: string | undefined, node: string | undefined, signal: AbortSignal): Promise<VolumeList> {
    const site = this.#run.onlySite(network)
    const asking = { signal: withTimeout(LIST_MS_MAX, signal) }
    const question: Question = (peerId) => site.hosts.ask(peerId, { op: 'volumes' }, 'volumes', asking)
    return node === undefined ? askAll(site, question, signal) : askOne(site, hostNamed(site, node), question)
  }

  remove(name: string, network: string | undefined, node: string, signal: AbortSignal): Promise<VolumeList> {
    const site = this.#run.onlySite(network)
    const asking = { signal: withTimeout(DELETE_MS_MAX, signal) }
    const question: Question = (peerId) => site.hosts.ask(peerId, { op: 'delete-volume', name }, 'purged', asking)
    return askOne(site, hostNamed(site, node), question)
  }

  async set(request: VolumeSetRequest, work: Work): Promise<VolumeSetEvent> {
    const { ref, network, node, create, ...settings } = request
    const site = this.#run.onlySite(network)
    const { hosts } = site
    const volumes = this.#replicated.of(site.network)
    const plain = ref.includes('.') ? undefined : await this.#placeOfPlain(site, ref, work.signal)
    if (plain === undefined && (ref.includes('.') || volumes.find(ref) !== undefined || !create || !node)) {
      const change = (await volumes.set(ref, settings, work)) ? 'changed' : 'none'
      return { type: 'done', volume: volumes.view(ref), change }
    }
    const peerId = plain ?? hostNamed(site, node ?? '')
    if (!hosts.isOnline(peerId))
      throw new AgentError('failed', `${ref} is on ${hosts.nameOf(peerId)}, which is offline`, {
        next: 'Try again when it is back.',
      })
    // It would get this machine's own rights, and so room beyond `volume_room`.
    if (work.isConfined && peerId === site.network.self)
      throw new AgentError('not-allowed', 'a new volume takes room that all networks of this machine share', {
        next: 'Run it without --on.',
      })
    const { id } = await hosts.ask(peerId, { op: 'replicate-volume', name: ref, ...settings }, 'replicated', {
      signal: work.signal,
      onReply: (reply) => void (reply.type === 'step' && work.step(`${hosts.nameOf(peerId)}: ${reply.text}`)),
    })
    const key = `${ref}.${id}`
    // Its record may still be on its way.
    if (peerId !== site.network.self) await volumes.peers.ask(peerId, key, { op: 'state' }, work)
    return { type: 'done', volume: volumes.view(key), change: plain === undefined ? 'created' : 'converted' }
  }

  /**
   * The member with the plain volume that the name means. A replicated volume has the name instead, unless its own machine still has the plain
   * one: it is then being converted.
   *
   * @throws {AgentError} `usage` if there are several
   */
  async #placeOfPlain(site: Site, name: string, signal: AbortSignal): Promise<string | undefined> {
    const known = site.volumes.find(name)
    const recorded = site.dataPlaces.find(name, (one) => one === name).map(({ peerId }) => peerId)
    if (known !== undefined && !(known.writer?.isOnline && recorded.includes(known.writer.peerId))) return undefined
    // Records lag behind, so they count only for members that do not answer.
    const { volumes, skipped } = await this.list(site.network.id, known?.writer?.peerId, signal)
    const listed = volumes.flatMap((one) => (one.name === name ? one.peerId : []))
    const places = [...new Set([...listed, ...(skipped.length > 0 ? recorded : [])])]
    if (places.length <= 1) return places[0]
    const nodes = places.map((one) => site.hosts.nameOf(one)).join(' and ')
    throw new AgentError('usage', `${nodes} each have a plain volume ${name}, and only one can keep that name`, {
      next: `Delete the others with \`agent volume rm ${name} --node NAME\`.`,
    })
  }

  purge(project: string, network: string | undefined, signal: AbortSignal): Promise<VolumeList> {
    const site = this.#run.onlySite(network)
    const asking = { signal: withTimeout(DELETE_MS_MAX, signal) }
    return askAll(site, (peerId) => site.hosts.ask(peerId, { op: 'purge', name: project }, 'purged', asking), signal)
  }
}

/** A machine that has been revoked is no member, but still has its volumes. */
function hostNamed({ network }: Site, node: string): string {
  if (node === network.self) return node
  const lapse = lapseOf(network)
  if (lapse === undefined) return memberNamed(network, node).peerId
  throw new AgentError('not-found', lapse.message, {
    next: 'Leave out --node to reach its own volumes. `agent status` says what happened.',
  })
}

async function askAll(site: Site, question: Question, signal: AbortSignal): Promise<VolumeList> {
  const ask = (peerId: string) =>
    askOne(site, peerId, question).catch((error: unknown): VolumeList => {
      signal.throwIfAborted()
      return {
        volumes: [],
        skipped: [error instanceof AgentError ? error.message : `${site.hosts.nameOf(peerId)}: ${reasonOf(error)}`],
      }
    })
  const { network } = site
  const all = new Set([...network.members.list().map(({ peerId }) => peerId), network.self])
  const lists = await Promise.all([...all].filter((one) => one === network.self || mayHostAny(network, one)).map(ask))
  return { volumes: lists.flatMap((one) => one.volumes), skipped: lists.flatMap((one) => one.skipped) }
}

async function askOne({ hosts, directory }: Site, peerId: string, question: Question): Promise<VolumeList> {
  const node = hosts.nameOf(peerId)
  if (!hosts.isOnline(peerId)) throw new AgentError('failed', `${node} is offline`)
  const { volumes } = await question(peerId)
  const there = directory.list().filter((one) => one.peerId === peerId)
  const usersOf = (name: string) => [...new Set(there.flatMap((one) => (one.volumes.includes(name) ? one.name : [])))]
  return { volumes: volumes.map((name) => ({ name, node, peerId, apps: usersOf(name) })), skipped: [] }
}

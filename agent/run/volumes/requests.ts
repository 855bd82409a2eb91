/** Lists and deletes volumes on any member. No record says where an unused volume is, so those that have `run:host` are asked. */
import { withTimeout } from '../../abort.ts'
import { AgentError, reasonOf } from '../../error.ts'
import { lapseOf } from '../../networks/lapse.ts'
import { memberNamed } from '../../networks/member-named.ts'
import type { Site } from '../deploy.ts'
import { mayHostAny } from '../hosts.ts'
import type { RunRequests } from '../requests.ts'
import type { VolumeList } from './api.ts'

const LIST_MS_MAX = 15_000
/** Deleting a volume takes as long as deleting its files. */
const DELETE_MS_MAX = 120_000

/** Resolves with names of volumes. */
type Question = (peerId: string) => Promise<{ volumes: string[] }>

export class VolumeRequests {
  readonly #run: Pick<RunRequests, 'onlySite'>

  constructor(run: Pick<RunRequests, 'onlySite'>) {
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

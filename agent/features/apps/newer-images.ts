/** Newer images, from the asking node: which instances have one, and fetching them before an update. The nodes' part is host/image-updates.ts. */
import { z } from 'zod'
import { decodeApp, encodeApp, imageText, outlineOf } from '../../../protocols/run/app.ts'
import { slotName } from '../../../protocols/run/instance.ts'
import { withTimeout } from '../../base/abort.ts'
import { networkFor } from '../../tools/api/caller.ts'
import { type Route, route } from '../../tools/api/route.ts'
import { type Directory, idOf } from './directory.ts'
import type { Hosts } from './hosts.ts'
import type { DeployEvent, DeployRequest, PlanStep } from './schemas.ts'

/** A little longer than a node waits for a registry. */
const ANSWER_MS_MAX = 4_000
/** In a larger network, only so many members are asked. */
const ASKED_MAX = 64

/** `instances` are ids. */
const newerImages = z.object({ instances: z.array(z.string()) })
export type NewerImages = z.infer<typeof newerImages>

type Site = { directory: Directory; hosts: Hosts }
type Wanted = Pick<DeployRequest, 'pull' | 'recreate' | 'dryRun'> & { name: string; manifest: Uint8Array }
type Job = { site: Site; wanted: Wanted; emit: (event: DeployEvent) => void; signal: AbortSignal }
/** `renew` is for the request that runs it. */
export type Renewal = { renew?: 'container' | 'image' }

export function newerImagesRoute(requests: { sitesOf(network: string | undefined): Site[] }): Route {
  return route({
    method: 'GET',
    path: 'newer-images',
    remote: 'read',
    confines: true,
    summary: 'List the instances whose tag names a newer image, as far as their machines can find out within seconds',
    input: z.strictObject({ network: z.string().max(128).optional() }),
    reply: newerImages,
    async handle({ input, caller, signal }) {
      const sites = requests.sitesOf(networkFor(caller, input.network))
      return { instances: (await Promise.all(sites.map((site) => outdatedIn(site, signal)))).flat() }
    },
  })
}

/** Carries out `pull` and `recreate` for the steps of a plan, and changes their actions to match. A dry run pulls nothing. @throws {AgentError} */
export async function renew(job: Job, steps: readonly (Omit<PlanStep, 'standbys'> & Renewal)[]): Promise<void> {
  const { wanted, emit } = job
  const { image } = decodeApp(wanted.manifest)
  const isPulled = wanted.pull !== undefined && image !== undefined && image.digest === undefined
  if (isPulled && wanted.dryRun)
    emit({ type: 'note', text: `a newer ${imageText(image)} would be pulled, if there is one` })
  const replicas = steps.filter(({ action }) => action !== 'remove')
  for (const [peerId, own] of Map.groupBy(replicas, (one) => one.peerId)) {
    const outdated = await pullOn(job, peerId, own[0]?.slot ?? 0)
    for (const step of own) {
      const isSame = ['keep', 'start', 'restart'].includes(step.action)
      if (outdated.includes(step.slot)) {
        step.renew = 'image'
        if (isSame) Object.assign(step, { action: 'update', why: 'it has a newer image' })
      } else if (wanted.recreate && isSame)
        Object.assign(step, { renew: 'container', action: 'restart', why: 'it gets a new container, as requested' })
    }
  }
}

/** Has a member fetch the newest image, if the deployment asks for that. Resolves with the slots that run another there. @throws {AgentError} */
export async function pullOn({ site, wanted, emit, signal }: Job, peerId: string, slot: number): Promise<number[]> {
  const { name, manifest, pull, dryRun } = wanted
  const app = decodeApp(manifest)
  if (pull === undefined || dryRun || app.image === undefined || app.image.digest !== undefined) return []
  const node = site.hosts.nameOf(peerId)
  const request = { op: 'pull', name, app: encodeApp(outlineOf(app)), ageMs: pull.ageMs ?? 0 } as const
  const { instances } = await site.hosts.ask(peerId, request, 'outdated', {
    signal,
    onReply: (reply) => (reply.type === 'step' ? emit({ type: 'step', slot, node, text: reply.text }) : undefined),
  })
  return instances.map((one) => one.slot)
}

async function outdatedIn({ directory, hosts }: Site, signal: AbortSignal): Promise<string[]> {
  const byNode = Map.groupBy(directory.list(), ({ peerId }) => peerId)
  const asked = [...byNode].filter(([peerId]) => hosts.isOnline(peerId)).slice(0, ASKED_MAX)
  const ask = async ([peerId, placed]: (typeof asked)[number]) => {
    const asking = { signal: withTimeout(ANSWER_MS_MAX, signal) }
    const reply = await hosts.ask(peerId, { op: 'newer' }, 'outdated', asking).catch(() => undefined)
    const outdated = new Set(reply?.instances.map(slotName))
    return placed.filter((one) => outdated.has(slotName(one))).map(idOf)
  }
  return (await Promise.all(asked.map(ask))).flat()
}

/** Chooses the node for a group of services that must run on one machine. */
import { ITEMS_MAX } from '../../../../protocols/run/app.ts'
import type { Session } from '../../../tools/cli/command-line.ts'
import { deploy } from '../commands/run.ts'
import type { InstanceView, PlanStep } from '../schemas.ts'
import type { Group } from './placement.ts'
import type { PlannedService } from './plan.ts'
import type { Scope } from './removal.ts'
import { namingService } from './service-error.ts'

const DOWN = ['stopped', 'exited']

type Situation = {
  session: Session
  scope: Scope
  /** The project's instances before any change. */
  before: readonly InstanceView[]
  force: boolean
  say: (text: string) => void
}

/** Asks where an app would go that needs all that the group needs. A group that runs already stays. */
export async function chooseNode(
  { session, scope, before, force, say }: Situation,
  { labels }: Group,
  members: readonly PlannedService[],
  signal: AbortSignal,
): Promise<string> {
  const nodeOf = ({ name }: PlannedService) =>
    before.find((one) => one.name === name && one.online && !one.replaced)?.peerId
  // A service that a move has left behind, stopped, must not pull the others back.
  const sharing = sharingVolumes(before, members)
  const weightOf = (one: PlannedService) =>
    nodeOf(one) === undefined
      ? 0
      : [...members.map(nodeOf), ...sharing.map(({ peerId }) => peerId)].filter((at) => at === nodeOf(one)).length
  const first = members.reduce((best, one) => (weightOf(one) > weightOf(best) ? one : best))
  const apps = members.map(({ app }) => app)
  const volumes = new Map(apps.flatMap((app) => app.volumes ?? []).map((one) => [one.name, one]))
  const memoryBytes = weightOf(first) > 0 ? 0 : apps.reduce((sum, app) => sum + (app.memoryBytes ?? 0), 0)
  // Only one machine has these. The first app's own network has no bearing on the choice.
  const addresses = apps.flatMap(({ publishes = [] }) => publishes.filter(({ address }) => address)).slice(0, ITEMS_MAX)
  const { hostNetwork, networkOf, noNetwork, ...portable } = first.app
  const app = {
    ...(addresses.length > 0 ? portable : first.app),
    volumes: [...volumes.values()].slice(0, ITEMS_MAX),
    ...(addresses.length > 0 && { publishes: addresses }),
    ...(memoryBytes > 0 && { memoryBytes }),
    ...(apps.some(({ gpu }) => gpu) && { gpu: true as const }),
  }
  const movesWith = sharing.map(({ name }) => name)
  const request = {
    ...scope,
    name: first.name,
    app,
    labels,
    movesWith,
    replicas: 1,
    force,
    dryRun: true,
  }
  // Later requests name one node, and so cannot tell that another may have the data.
  const onNote = (line: string) => weightOf(first) === 0 && say(line)
  const { plan } = await deploy({ ...session, isJson: true }, request, signal, onNote).catch(namingService(first))
  const [{ node, peerId, why, action }] = plan as [PlanStep]
  if (action === 'create') say(`Chose ${node} for ${members.map(({ service }) => service).join(', ')}: ${why}.`)
  return peerId
}

/** The running instances of these services that share a replicated volume with another. */
export function sharingVolumes(instances: readonly InstanceView[], members: readonly PlannedService[]): InstanceView[] {
  const running = instances.filter(
    ({ name, state, replaced, online }) =>
      online && !replaced && !DOWN.includes(state) && members.some((one) => one.name === name),
  )
  const usersOf = (volume: string) => members.filter(({ app }) => app.volumes?.some(({ name }) => name === volume))
  return running.filter(({ replicated }) => replicated.some(({ name }) => usersOf(name).length > 1))
}

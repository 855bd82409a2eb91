/** What replicated volumes mean for a deployment. The asking node checks this before it changes anything, since each volume has one writer. */
import type { App } from '../../../protocols/run/app.ts'
import { slotName } from '../../../protocols/run/instance.ts'
import { AgentError } from '../../base/error.ts'
import type { VolumeView } from '../volumes/schemas.ts'
import type { Volumes } from '../volumes/volumes.ts'
import type { Directory, Placed } from './directory.ts'
import type { Candidate } from './placement.ts'
import type { DeployRequest } from './schemas.ts'

type Site = { directory: Pick<Directory, 'list'>; volumes: Pick<Volumes, 'find'> }
type Wanted = Pick<DeployRequest, 'project' | 'movesWith' | 'force' | 'dryRun' | 'unit'> & { name: string }
type Target = { slot: number; peerId: string; node: string }

export function replicatedOf({ volumes }: Site, app: App): VolumeView[] {
  return app.volumes?.flatMap(({ name }) => volumes.find(name) ?? []) ?? []
}

/** The volumes that stay on the instance's node. */
export function plainVolumesOf({ volumes, replicated }: Placed): string[] {
  return volumes.filter((name) => !replicated?.some((one) => one.name === name))
}

/** Refuses the nodes that do not know of a volume which this node or another knows to be replicated. They would create an empty one. */
export function agreeing(
  candidates: readonly Candidate[],
  known: readonly string[],
  isBelieved: (peerId: string, volume: string) => boolean,
): Candidate[] {
  const claimed = candidates.flatMap(
    ({ peerId, room }) => room?.replicated?.filter((name) => isBelieved(peerId, name)) ?? [],
  )
  const names = [...known, ...claimed]
  return candidates.map((candidate) => {
    const { room, ...member } = candidate
    const unknown = room && names.find((name) => !room.replicated?.includes(name))
    if (unknown === undefined) return candidate
    const refusal = new AgentError('failed', `${member.name}: it does not know the replicated volume ${unknown}`, {
      next: 'If the volume is new, try again. Otherwise that machine needs a newer agent, or the grant volume:use.',
    })
    return { ...member, refusal }
  })
}

/** @throws {AgentError} unless the app's replicated volumes can be attached where its replicas go */
export function expectAttachable(site: Site, wanted: Wanted, manifest: App, targets: readonly Target[]): void {
  const { name: app, project, movesWith = [] } = wanted
  const [to, other] = new Map(targets.map((one) => [one.peerId, one])).values()
  for (const { name, writer } of replicatedOf(site, manifest)) {
    if (other !== undefined)
      throw new AgentError(
        'usage',
        `${app} cannot run on both ${to?.node} and ${other.node}: only one machine at a time can use the volume ${name}`,
        { next: 'Ask for one replica, or put all on one machine with --node.' },
      )
    if (to === undefined || writer === undefined || writer.peerId === to.peerId) continue
    // `agent up --force` takes the volume over after its dry run.
    if (!writer.isOnline && project !== undefined && wanted.force && wanted.dryRun) continue
    if (!writer.isOnline)
      throw new AgentError(
        'failed',
        `${app} needs the volume ${name}, which is attached on ${writer.node}, and that is offline`,
        {
          next: `Wait for ${writer.node}, or run ${project === undefined ? `\`agent volume attach ${name}\` on ${to.node}` : '`agent up --force`'} to go on from the newest copy.`,
        },
      )
    const users = usersOf(site, name)
      .filter(({ peerId, state }) => peerId === writer.peerId && state !== 'stopped' && state !== 'exited')
      .filter((one) => (one.name === app ? one.slot !== to.slot : !movesWith.includes(one.name)))
      .map((one) => (one.slot > 0 || one.name === app ? slotName(one) : one.name))
    const together =
      project === undefined ? '' : ` To move the whole project, run \`agent move ${project} ${to.node}\`.`
    if (users.length > 0)
      throw new AgentError('taken', `the volume ${name} is in use on ${writer.node}, by ${users.join(', ')}`, {
        next: `Run ${app} on ${writer.node}, or first run \`agent stop ${users.join(' ')}\`.${together}`,
      })
  }
}

/** @throws {AgentError} `usage` unless a standby could go on with these volumes, and no other group would take them from it */
export function expectSurvivable(site: Site, wanted: Wanted, volumes: readonly VolumeView[], replicas: number): void {
  const { name: app, project, unit, dryRun } = wanted
  // The unit is chosen after a dry run.
  const isPartner = (one: Placed) => project !== undefined && one.project === project && (unit !== undefined || dryRun)
  for (const { name, copies } of volumes) {
    if (copies === 0)
      throw new AgentError('usage', `${app} cannot fail over: the volume ${name} has no copies`, {
        next: `Give it some with \`agent volume set ${name} --copies 2\`, or do without failover.`,
      })
    const rival = usersOf(site, name).find((one) => one.failover !== undefined && one.name !== app && !isPartner(one))
    if (rival !== undefined || replicas > 1)
      throw new AgentError(
        'usage',
        `${app} cannot fail over: it shares the volume ${name} with ${rival?.name ?? 'its other replicas'}, which could go to another machine`,
        { next: 'Use --failover for only one instance of those that share a volume.' },
      )
  }
}

/** The instances of all members that have a replicated volume, whether or not they are running. */
function usersOf({ directory }: Pick<Site, 'directory'>, volume: string): Placed[] {
  return directory.list().filter(({ replicated }) => replicated?.some(({ name }) => name === volume))
}

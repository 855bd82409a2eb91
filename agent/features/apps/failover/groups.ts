/**
 * The asking node's part in failover: it refuses what cannot work, chooses the standbys and voters of each replica, and gives them their seats.
 *
 * Known gap: a holder can pretend to remove an app, so that a standby brings the app back once that holder is revoked.
 */
import { type App, decodeApp } from '../../../../protocols/run/app.ts'
import { type Group, groupIdOf, VOTERS_MAX, VOTERS_MIN } from '../../../../protocols/run/failover.ts'
import { STANDBYS_MAX } from '../../../../protocols/run/instance.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { ClosedNetwork } from '../../../engine/networks/closed-network.ts'
import type { Placed } from '../directory.ts'
import type { Hosts } from '../hosts.ts'
import type { Candidate } from '../placement.ts'
import type { DeployEvent } from '../schemas.ts'
import { replicatedOf } from '../volume-rules.ts'
import type { Unit } from './units.ts'

/** Listed in an error. */
const REFUSALS_MAX = 4

type Job = {
  site: Parameters<typeof replicatedOf>[0] & { network: ClosedNetwork; hosts: Hosts }
  wanted: {
    name: string
    manifest: Uint8Array
    project?: string | undefined
    unit?: Unit | undefined
    origin?: { authors: string[]; isForeign?: boolean } | undefined
  }
  emit: (event: DeployEvent) => void
  signal: AbortSignal
}

/** @throws {AgentError} `usage` unless another machine could take the app over with its data */
export function expectMovable(name: string, app: App, replicated: { has(volume: string): boolean }): void {
  const { volumes = [], binds = [], restart } = app
  const plain = volumes.map((one) => one.name).filter((one) => !replicated.has(one))
  const [data] = [...plain, ...binds.flatMap((one) => (one.readOnly ? [] : one.source))]
  if (data !== undefined)
    throw new AgentError('usage', `${name} cannot fail over: its data in ${data} would stay behind`, {
      next: 'Leave out --failover, or keep the data in a replicated volume: see `agent volume create --help`.',
    })
  if (restart !== 'always')
    throw new AgentError('usage', `${name} cannot fail over: only an app that always restarts can`, {
      next: 'Add `--restart always`, or leave out --failover.',
    })
}

/** The members that could vote, this node last: it is often a laptop. @throws {AgentError} `usage`, `failed` if there are too few */
export function votersOf({ site: { network, hosts }, wanted: { name } }: Job): string[] {
  const members = network.members.list().filter(({ hasLeft }) => !hasLeft)
  if (members.length < VOTERS_MIN)
    throw new AgentError(
      'usage',
      `failover needs a third member, and ${network.name} has ${members.length}: two machines cannot tell a crash from a broken link`,
      { next: 'Add any machine with `agent invite`; it need not run containers. Or leave out --failover.' },
    )
  const able = members.filter(({ peerId, key }) => hosts.isOnline(peerId) && network.allows(key, `run:host ${name}`))
  if (able.length < VOTERS_MIN) throw tooFew(name, able.length)
  return able.map(({ peerId }) => peerId).sort((a, b) => Number(a === network.self) - Number(b === network.self))
}

/**
 * The group of a replica on `holder`. `candidates` are the members that may stand by, best first.
 *
 * @throws {AgentError} `failed`
 */
export function chooseGroup(
  name: string,
  holder: string,
  candidates: readonly Candidate[],
  voters: string[],
): Omit<Group, 'id'> {
  const others = candidates.filter(({ peerId }) => peerId !== holder)
  const standbys = others.filter(({ peerId, room }) => room !== undefined && voters.includes(peerId))
  if (standbys.length === 0) {
    const lines = others.flatMap(({ refusal }) => (refusal ? [`\n  ${refusal.message}`] : [])).slice(0, REFUSALS_MAX)
    throw new AgentError('failed', `${name} cannot fail over: no other machine could run it${lines.join('')}`, {
      next: 'Run `sudo agent install --run` on a second machine, or leave out --failover.',
    })
  }
  const hosts = [holder, ...standbys.slice(0, STANDBYS_MAX).map(({ peerId }) => peerId)]
  const all = [...new Set([...hosts, ...voters])]
  if (all.length < VOTERS_MIN) throw tooFew(name, all.length)
  return { voters: all.slice(0, VOTERS_MAX), hosts }
}

/** Seats everybody but the holder. A member that cannot stand by only votes, and one that cannot vote is left out, if the rest suffice. @throws {AgentError} */
export async function formGroup(
  job: Job,
  { slot, epoch }: Pick<Placed, 'slot' | 'epoch'>,
  holder: string,
  candidates: readonly Candidate[],
): Promise<Group> {
  const { site, wanted, emit, signal } = job
  const { name, manifest, project, origin, unit } = wanted
  const volumeIds = replicatedOf(site, decodeApp(manifest)).map(({ id }) => id)
  for (let [voters, all] = [votersOf(job), candidates]; ;) {
    const chosen = chooseGroup(name, holder, all, voters)
    const id = groupIdOf({ ...chosen, name, slot, asker: site.network.self })
    const group = { ...chosen, id, ...(unit && { unit: unit.id }) }
    const seat = async (peerId: string) => {
      const node = site.hosts.nameOf(peerId)
      const step = (text: string) => emit({ type: 'step', slot, node, text })
      const app = group.hosts.includes(peerId) && {
        app: manifest,
        ...(volumeIds.length > 0 && { volumeIds }),
        ...(project && { project }),
        ...(origin && { authors: origin.authors }),
        ...(origin?.isForeign && { foreign: true as const }),
      }
      try {
        await site.hosts.ask(peerId, { op: 'standby', name, slot, epoch, group, ...app }, 'seated', {
          signal,
          onReply: (reply) => (reply.type === 'step' ? step(reply.text) : undefined),
        })
        step(app ? 'standing by' : 'voting on failover')
        return []
      } catch (error) {
        signal.throwIfAborted()
        emit({
          type: 'note',
          text: `${node} ${app ? 'cannot stand by' : 'takes no part in failover'} (${reasonOf(error)})`,
        })
        return [{ peerId, error }]
      }
    }
    const refused = (await Promise.all(group.voters.filter((one) => one !== holder).map(seat))).flat()
    if (refused.length === 0) return group
    const hasRefused = (one: string) => refused.some(({ peerId }) => peerId === one)
    voters = voters.filter((one) => !hasRefused(one) || group.hosts.includes(one))
    all = all.filter(({ peerId }) => !hasRefused(peerId))
    const hasStandby = all.some(({ peerId, room }) => peerId !== holder && room && voters.includes(peerId))
    const cause = refused.find(({ peerId }) => group.hosts.includes(peerId))?.error
    // The others of a unit could otherwise go where this one cannot.
    if ((!hasStandby || unit !== undefined) && cause instanceof AgentError)
      throw new AgentError('failed', `${name} cannot fail over: ${cause.message}`, {
        cause,
        next: cause.next ?? 'Try again, or leave out --failover.',
      })
  }
}

/** For an instance that should run, and whose machine is offline. Only a voter knows the `group`. */
export function whyNoTakeover(
  { peerId, state, failover }: Pick<Placed, 'peerId' | 'state' | 'failover'>,
  group: Pick<Group, 'voters'> | undefined,
  hosts: Pick<Hosts, 'isOnline' | 'nameOf'>,
): string | undefined {
  if (failover === undefined || state === 'stopped' || hosts.isOnline(peerId)) return undefined
  const voters = group?.voters ?? []
  const away = voters.filter((one) => !hosts.isOnline(one)).map((one) => hosts.nameOf(one))
  if (group !== undefined && 2 * away.length >= voters.length)
    return `no standby can take over until most of its ${voters.length} voters are online; ${away.join(', ')} are not`
  if (!failover.standbys.some((one) => hosts.isOnline(one))) return 'no standby that was ready to take over is online'
  return 'a standby takes over within 45 seconds, provided that it reaches most of the voters'
}

function tooFew(name: string, count: number): AgentError {
  return new AgentError(
    'failed',
    `failover needs ${VOTERS_MIN} members that are online and have run:host for ${name}, and only ${count} can take part`,
    { next: '`agent member ls` shows who is online, and `agent policy show` what they may do.' },
  )
}

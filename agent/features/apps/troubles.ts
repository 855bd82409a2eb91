/** Which apps of a network do not run as they should, on any member. One that was stopped, or has ended with status 0, is no trouble. */
import { adviceIn } from '../../base/advice.ts'
import { publisherOf } from '../../engine/credentials/keys/peer-id.ts'
import { lapseOf } from '../../engine/networks/lapse.ts'
import type { Reported } from '../../tools/health/trouble.ts'
import type { Placed } from './directory.ts'
import { endingOf, isAiling, isOver } from './ending.ts'
import type { Host } from './host/host.ts'
import { isServing } from './host/supervisor.ts'
import { type RunSite, viewer } from './requests.ts'
import type { InstanceView } from './schemas.ts'

/** Described in one status, this node's first: members decide how many there are. */
const AILING_MAX = 1_000
/** An app that has been restarted this often is a trouble until it has stayed up for this long. */
const CRASHING = { restarts: 2, ms: 60_000 }

export function appTroubles(site: RunSite, host: Pick<Host, 'list'>): Reported[] {
  const { network, directory, hosts } = site
  const { self } = network
  // From the host, since a full disk may keep its records from changing.
  const key = publisherOf(self) as Uint8Array
  const own = host.list().map(({ body }): Placed => ({ ...body, peerId: self, key }))
  // To a machine that is no longer a member all others look offline, and it has a warning of its own.
  const others = lapseOf(network) ? [] : directory.list().filter(({ peerId }) => peerId !== self)
  const all = [...own, ...others]
  const isTrouble = (one: Placed) => {
    const standing = one.peerId === self ? 'online' : network.absences.standingOf(one.peerId)
    return standing === 'online'
      ? isAiling(one) || keepsCrashing(one)
      : standing === 'offline' && (!isOver(one) || isAiling(one))
  }
  const ailing = all.filter(isTrouble).slice(0, AILING_MAX)
  if (ailing.length === 0) return []
  const serving = new Set(all.filter((one) => isServing(one) && hosts.isOnline(one.peerId)).map(({ name }) => name))
  const withReplicas = new Set(all.filter(({ slot }) => slot > 0).map(({ name }) => name))
  return ailing
    .map(viewer(site))
    .filter(({ replaced }) => !replaced)
    .map((one) => {
      const { name, slot, peerId } = one
      const { next, ...rest } = describe(one, withReplicas.has(name) ? `${name}.${slot}` : name)
      return {
        ...rest,
        next: adviceIn(network.name, next),
        severity: serving.has(name) ? 'warning' : 'down',
        network: network.name,
        about: { kind: 'app', name, peerId, id: one.id },
        own: peerId === self,
      }
    })
}

function keepsCrashing({ state, restarts, since }: Placed): boolean {
  return !isOver({ state }) && restarts >= CRASHING.restarts && Date.now() - since < CRASHING.ms
}

function describe(instance: InstanceView, label: string): Reported {
  const { node, state, online, why } = instance
  if (!online && !isOver(instance))
    return {
      code: 'instance.offline',
      message: `${label} is down: ${node} is offline${instance.failover && why ? `; ${why}` : ''}`,
      next: `Check that ${node} is switched on and its agent is running. If it is gone for good, \`agent member revoke ${node}\` forgets it and its apps.`,
    }
  if (!isAiling(instance))
    return {
      code: 'instance.restarting',
      message: `${label} on ${node} keeps stopping: it has been restarted ${instance.restarts} times`,
      next: `\`agent logs ${label}\` shows its output.`,
    }
  const how = state === 'exited' ? `has ${endingOf(instance)}` : state === 'failed' ? 'has failed' : `is ${state}`
  const ways = isOver(instance) ? ` \`agent start ${label}\` runs it again, and \`agent rm ${label}\` removes it.` : ''
  return {
    code: `instance.${state}`,
    message: `${label} on ${node} ${how}${why ? `: ${why}` : ''}`,
    next: `\`agent logs ${label}\` shows its output.${ways}`,
  }
}

/** What is wrong with a network's members, or worth knowing about them. What runs on a member reports for itself. */
import { adviceIn } from '../../base/advice.ts'
import type { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import { lapseOf } from '../../engine/networks/lapse.ts'
import { showShortDuration } from '../../tools/cli/measures.ts'
import { CHECKING, FIRST_STEP, type Reported } from '../../tools/health/trouble.ts'

/** A member that goes offline is a warning for this long, and a notice afterwards: laptops sleep. */
export const NEWS_MS = 15 * 60_000

type Network = Pick<ClosedNetwork, 'name' | 'membership' | 'absences' | 'nameOf'>

export function memberTroubles(network: Network, nowMs = Date.now()): Reported[] {
  // To a machine that is no longer a member all others look offline, and it has a warning of its own.
  if (lapseOf(network) !== undefined) return []
  const { name, absences } = network
  const latestFirst = [...absences.update()].sort(([, a], [, b]) => b - a)
  const offline = latestFirst.map(([peerId, sinceMs]): Reported => {
    const [node, isNews] = [network.nameOf(peerId), nowMs - sinceMs < NEWS_MS]
    return {
      code: 'member.offline',
      severity: isNews ? 'warning' : 'notice',
      network: name,
      about: { kind: 'member', name: node, peerId },
      own: false,
      message: `${node} ${isNews ? 'is offline' : `has been offline for ${showShortDuration((nowMs - sinceMs) / 1_000)}`}`,
      next: adviceIn(
        name,
        `If it should be on, run \`agent doctor\` there. If it is gone for good, \`agent member revoke ${node}\` removes it.`,
      ),
    }
  })
  if (!absences.isUnsure) return offline
  const message = `still looking for the other members of ${name}`
  return [
    {
      code: CHECKING,
      severity: 'notice',
      network: name,
      message,
      next: 'This takes a few seconds, or a minute if one has just gone offline.',
    },
    ...offline,
  ]
}

/** For a machine without peers, in these closed networks. Nothing, once it knows of another member. */
export function firstStep(networks: readonly ClosedNetwork[]): Reported[] {
  const isAlone = ({ membership, members }: ClosedNetwork) =>
    membership.rootKey !== 'absent' && members.list().length < 2
  if (!networks.every(isAlone)) return []
  const name = networks[0]?.name
  const [message, next] =
    name === undefined
      ? [
          'create a network, or join one, to connect your machines',
          'Run `agent network create home` here, or `agent join` if another machine has a network. To find peers in the open network only, see `agent doctor`.',
        ]
      : [`add a second machine to ${name}`, `Run \`agent invite --network ${name}\` here, and \`agent join\` there.`]
  return [{ code: FIRST_STEP, severity: 'notice', message, next }]
}

/** A reminder to back up the root key, once other machines depend on it. */
export function rootKeyNotices({ name, membership, members }: ClosedNetwork): Reported[] {
  if (membership.rootKey !== 'here' || members.list().length < 2) return []
  const message = `only this machine has the root key of ${name}`
  const next = `If it is lost, nobody can add machines or renew their membership. Save the key with \`agent network export-root ${name} --to ${name}-root.age\`, and keep the file somewhere else.`
  return [{ code: 'root.not-exported', severity: 'notice', network: name, message, next }]
}

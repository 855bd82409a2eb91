/** From a policy to ranges of ports. The work grows with members times the square of the grants, and others choose both, so each network has a budget. */
import { comparisonsMade, covers, entriesBetween } from '../../../protocols/membership/policy.ts'
import { sameBytes } from '../../../protocols/membership/statement.ts'
import { piecesOf } from '../../../protocols/vpn/ports.ts'
import type { Judged, Membership } from '../../engine/credentials/membership.ts'
import type { Ports } from '../../system/helpers/vpn/wanted.ts'

/** In comparisons of a request with a grant. About a second. */
const STEPS_MAX = 10_000_000
/** What a decision costs besides those. */
export const DECISION_STEPS = 64

type Deciding = Pick<Membership, 'policy' | 'self' | 'subjectOf' | 'decide'>

export class OverBudget extends Error {}

/** For one plan of one network. Use it without a pause, since it counts all of this thread's comparisons. Throws OverBudget beyond STEPS_MAX. */
export class GrantedPorts {
  readonly #membership: Deciding
  /** Members to whom the same grants and denials apply get the same ports. */
  readonly #alike = new Map<string, Ports>()
  readonly #comparisonsBefore = comparisonsMade()
  #steps = 0

  constructor(membership: Deciding) {
    this.#membership = membership
  }

  /** For work other than comparisons. */
  spend(steps: number): void {
    this.#steps += steps
    if (this.#steps + comparisonsMade() - this.#comparisonsBefore > STEPS_MAX) throw new OverBudget()
  }

  /** What all `clients` may reach at the server. `head` is as for `portsAt`. */
  between(clients: readonly Judged[], server: Judged, head: string): Ports {
    const membership = this.#membership
    const [grants, to] = [membership.policy?.statement.grants ?? [], membership.subjectOf(server)]
    const found = clients.flatMap((client) => {
      const from = membership.subjectOf(client)
      return [head, 'net:ping'].map((verb) => entriesBetween(grants, from, to, verb))
    })
    this.spend(found.reduce((sum, { total }) => sum + total, DECISION_STEPS))
    // While it waits for its inviter's revocations, a node gives only itself any rights.
    const isOwn = clients.map(({ key }) => sameBytes(key, membership.self.key))
    const key = JSON.stringify([head, isOwn, found.map(({ places }) => places)])
    const allows = (verb: string) => {
      this.spend(DECISION_STEPS)
      return clients.every((one) => membership.decide(one, server, verb).allowed)
    }
    const ports =
      this.#alike.get(key) ??
      portsAt(
        found.flatMap(({ verbs }) => verbs),
        head,
      )(allows)
    this.#alike.set(key, ports)
    return ports
  }
}

/** Finds the open ports of a member (`head` is `net:connect`) or of a subnet (`route:use SUBNET`). It asks once for each range that `verbs` treat alike. */
export function portsAt(verbs: readonly string[], head: string): (allows: (verb: string) => boolean) => Ports {
  const own = verbs.filter((verb) => covers(verb.slice(0, verb.lastIndexOf(' ')), head))
  const pieces = { tcp: piecesOf(own, 'tcp'), udp: piecesOf(own, 'udp') }
  return (allows) => {
    const rangesOf = (protocol: 'tcp' | 'udp') => {
      const ranges: [number, number][] = []
      for (const [first, last] of pieces[protocol].filter(([port]) => allows(`${head} ${protocol}/${port}`))) {
        const before = ranges.at(-1)
        if (before?.[1] === first - 1) before[1] = last
        else ranges.push([first, last])
      }
      return ranges
    }
    return { ping: allows(head === 'net:connect' ? 'net:ping' : head), tcp: rangesOf('tcp'), udp: rangesOf('udp') }
  }
}

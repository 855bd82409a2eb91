/**
 * The address ranges, or single addresses, that members have used. Connections from there go first, before they have
 * authenticated. A range stays listed until all of its members have been revoked.
 *
 * Known gap: a stranger that forwards the encrypted bytes between two members gets its own range listed until
 * the next restart.
 */
import { BoundedMap } from '../../../../protocols/bounded-map.ts'
import type { Gate } from './gate.ts'

const RANGES_MAX = 1_024
/** Per range, the latest. One is enough to keep the range listed. */
const MEMBERS_MAX = 16
/**
 * The latest. A member, or anyone who forwards its connections, could otherwise favour any number of ranges, and
 * displace those of the others.
 */
const RANGES_PER_MEMBER_MAX = 8

export class MemberAddresses {
  readonly #gate: Pick<Gate, 'revocationTest'>
  /** By range and then by peer id, the latest last: whether that member has been revoked. */
  readonly #ranges = new BoundedMap<string, Map<string, () => boolean>>(RANGES_MAX)

  constructor(gate: Pick<Gate, 'revocationTest'>) {
    this.#gate = gate
  }

  note(range: string, peerId: string): void {
    const members = this.#ranges.get(range) ?? new BoundedMap<string, () => boolean>(MEMBERS_MAX)
    members.set(peerId, this.#gate.revocationTest(peerId))
    const own = this.#ranges.entries().filter(([one, users]) => one !== range && users.has(peerId))
    for (const [one, users] of own.toArray().slice(0, 1 - RANGES_PER_MEMBER_MAX)) {
      users.delete(peerId)
      if (users.size === 0) this.#ranges.delete(one)
    }
    this.#ranges.set(range, members)
  }

  has(range: string): boolean {
    for (const isRevoked of this.#ranges.get(range)?.values() ?? []) if (!isRevoked()) return true
    this.#ranges.delete(range)
    return false
  }

  /** The latest last. */
  list(): string[] {
    return [...this.#ranges.keys()].filter((range) => this.has(range))
  }
}

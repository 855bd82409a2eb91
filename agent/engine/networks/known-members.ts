/**
 * The members that this node knows of, and which of them a user means: the only place where a name becomes a key, or a certificate a name to
 * show (`nameOf`). A member can withhold its record, so connections and the certificates issued here count too.
 *
 * A delegate can certify any key under any name, its own included, and can revoke the name's bearer. So a name that has meant two keys grants and
 * revokes nothing (`soleBearer`). It reaches nobody either (`meantBy`), unless the root key itself gave it to its latest bearer.
 * Nor does a name that this node has promised in an invitation, if a delegate gives it to a key first.
 * Revoking a member that the root key named does not pass its grants to a key that a delegate gives the name, before or afterwards (`isStandIn`).
 */
import { hexOf } from '../../../protocols/hex.ts'
import type { Member } from '../../../protocols/membership/certificate.ts'
import { invitedAs } from '../../../protocols/membership/name-origin.ts'
import { sameBytes } from '../../../protocols/membership/statement.ts'
import { looksLikeId } from '../../../protocols/membership/words.ts'
import { AgentError } from '../../base/error.ts'
import type { Members } from '../catalog/members.ts'
import type { Invitations } from '../credentials/issuing/invitations.ts'
import type { Issuer } from '../credentials/issuing/issuing.ts'
import { peerIdOf, publisherOf } from '../credentials/keys/peer-id.ts'
import type { Judged, Membership } from '../credentials/membership.ts'
import { withoutSuffix } from '../credentials/names/member-names.ts'
import type { Gate } from '../mesh/admission/gate.ts'

/** Peer ids listed in the error about an ambiguous name. */
const NAMED_MAX = 5

/** `issues` and `hasRootKey` come from the member's record, so they may be missing for this node itself. */
export type Known = Member & {
  readonly issues?: boolean
  readonly hasRootKey?: boolean
  /** The name in an older certificate that it is using too. Its issuer chose that one's date. */
  readonly alsoCalled?: string | undefined
  /** Its known certificates, any of which it may present. The newest is omitted if it has this name and these labels. */
  readonly others?: readonly Member[]
}

type Announced = Pick<Members, 'list' | 'announcing' | 'of' | 'nameOf'>

export type Witnesses = {
  gate: Pick<Gate, 'memberOf' | 'membersOf'>
  invitations: Pick<Invitations, 'isPromisedAway'>
  issuer: Pick<Issuer, 'names' | 'naming' | 'formerLabels' | 'subjects' | 'certified' | 'lastSeen'>
}

export class KnownMembers {
  readonly #membership: Membership
  readonly #announced: Announced | undefined
  readonly #witnesses: Witnesses
  #isGuest: ((name: string) => boolean) | undefined

  /** `announced` is undefined while the network does not run. */
  constructor(membership: Membership, announced: Announced | undefined, witnesses: Witnesses) {
    this.#membership = membership
    this.#announced = announced
    this.#witnesses = witnesses
  }

  hasGuest(name: string): boolean {
    return this.#isGuest?.(name) === true
  }

  /** Until disposed, a member's claim to the name of one of this node's VPN guests is contested, unless this node gave it that name. */
  heedGuests(isGuest: (name: string) => boolean): Disposable {
    this.#isGuest = isGuest
    return {
      [Symbol.dispose]: () => {
        this.#isGuest = undefined
      },
    }
  }

  /** Every key known to have a valid certificate, and always this node. */
  list(): Known[] {
    return this.#all()
  }

  /** A member by the newest certificate it has used, with the labels of all its known certificates, since it may present any of them. */
  of(key: Uint8Array): Known | undefined {
    const membership = this.#membership
    const { gate, issuer } = this.#witnesses
    const announced = this.#announced?.of(key)
    if (sameBytes(key, membership.self.key)) return announced ?? membership.self
    const isFormer = (name: string) => this.#isFormer({ key, name })
    const connected = gate.memberOf(membership.network, peerIdOf(key))
    const used = (announced || connected ? [announced, connected] : [issuer.lastSeen(membership, key)])
      .flatMap((one) => (one ? this.#renamed(one) : []))
      .sort((a, b) => Number(isFormer(a.name)) - Number(isFormer(b.name)) || b.issued - a.issued)
    const issued = issuer.certified(membership, key)
    const certified = issued && this.#renamed(issued)
    const all = used.concat(certified ?? [])
    const renamed = all.length > 0 ? membership.renamedChain(key) : undefined
    if (renamed && !all.some(({ chain }) => sameBytes(chain.statement.id, renamed.statement.id)))
      all.push({ ...renamed.statement, key, chain: renamed })
    const labels = Object.fromEntries(all.toReversed().flatMap((one) => Object.entries(one.labels)))
    const [newest] = all
    if (newest === undefined) return undefined
    // The rename's certificate has ended, but this node will issue another.
    const isRenamed = certified !== undefined && certified.name !== newest.name && isFormer(newest.name)
    const name = isRenamed ? certified.name : newest.name
    const alsoCalled = used.find((one) => one.name !== name && !isFormer(one.name))?.name
    // Only so many labels count, so those of older certificates could hide the newest one's.
    const isAltered = isRenamed || Object.keys(labels).length > Object.keys(newest.labels).length
    return {
      ...newest,
      name,
      alsoCalled,
      // Under their own names, by which the policy judges them.
      others: all.filter(({ chain }) => isAltered || !sameBytes(chain.statement.id, newest.chain.statement.id)),
      labels,
      issues: announced?.issues ?? false,
      hasRootKey: announced?.hasRootKey ?? false,
    }
  }

  /** The member as the policy would see it if delegates gave back the labels that they took. Never use it to give that member anything. */
  restored(member: Judged): Judged {
    const { key, labels } = member
    let pairs: Set<string> | undefined
    const hadLabel = (pair: string) => {
      pairs ??= this.#witnesses.issuer.formerLabels.of(this.#membership, { key, labels })
      return pairs.has(pair)
    }
    return { ...member, hadLabel }
  }

  /** Resolves a peer id or a name. @throws {AgentError} `usage` if it could mean more than one member */
  meantBy(reference: string): Known | undefined {
    const key = publisherOf(reference)
    if (key !== undefined) return this.of(key)
    if (looksLikeId(reference))
      throw new AgentError('usage', `"${reference.slice(0, 80)}" could be a name or part of a peer id`, {
        next: 'Give the whole peer id, which begins with 12D3KooW: `agent member ls --json` shows them.',
      })
    const found = this.#all(reference).filter((one) => one.name === reference)
    const claimants = distinct([...this.#assignedAs(reference), ...found].map((one) => one.key))
    if (claimants.length > 1) throw this.#ambiguity(reference, claimants)
    const [member] = found
    if (member !== undefined && this.#isUninvited(member)) throw this.#uninvited(member)
    // A decoy that came and went takes nothing from the member that this node gave the name to.
    if (member === undefined || this.#assignedAs(reference).length > 0) return member
    const bearers = distinct([...this.#bearers(reference), member.key])
    if (bearers.length > 1 && !this.#isSuccessor(member, bearers)) throw this.#ambiguity(reference, bearers)
    // Other nodes cannot confirm an honest replacement, so they would lose the name for good. That has an assigned name, though.
    const canTell = this.#membership.rootKey !== 'absent' || invitedAs(member.chain.statement) !== undefined
    if (canTell && this.isStandIn(member)) throw this.#unconfirmed(member)
    return member
  }

  /** As `meantBy`, for commands that grant or revoke. @throws {AgentError} `usage` also if the name has meant another key before, or two machines chose it */
  soleBearer(reference: string): Known | undefined {
    const found = this.meantBy(reference)
    if (found?.name !== reference) return found
    const isSettled = (key: Uint8Array) =>
      this.#isFormer({ key, name: reference }) && (this.#isAssignedByRoot(found) || this.#isNamedHere(found))
    const claimants = distinct([...this.#bearers(reference).filter((key) => !isSettled(key)), found.key])
    if (claimants.length > 1) throw this.#ambiguity(reference, claimants)
    if (this.isStandIn(found)) throw this.#unconfirmed(found)
    const rival = this.#rivalOf(found)
    if (rival !== undefined) throw this.#wantedTwice(found, rival)
    return found
  }

  /** The keys that had a name, and what became of them; empty if none did. */
  formerText(name: string): string {
    return this.#listed(name, this.#bearers(name))
  }

  /** Adds its last name to the peer id of each revoked member in a text. The id stays, since another machine may have that name now. */
  withFormerNames(text: string): string {
    const { id, revocations } = this.#membership
    return text.replace(/\b12D3KooW\w+/g, (peerId) => {
      const key = publisherOf(peerId)
      const name = key && revocations.isRevoked(key) ? this.#witnesses.issuer.names.nameOf(id, key) : undefined
      return name === undefined || name === peerId ? peerId : `the former ${name} (${peerId})`
    })
  }

  /** What to call a key that has this name in a certificate: the name if no other member has it, and otherwise its peer id. */
  nameOf(named: Pick<Member, 'key' | 'name'>): string {
    const [{ key }, name] = [named, this.#membership.nameNow(named)]
    const peerId = peerIdOf(key)
    if (name === undefined) return peerId
    if (this.#announced?.of(key)?.name === name) return this.#announced.nameOf(peerId) ?? peerId
    return looksLikeId(name) || this.isTaken(name, key) || this.#isUninvited({ key, name }) ? peerId : name
  }

  /** Whether the member's name is this node's own, or one that it promised to another machine or gave to another key that is still a member. */
  isDecoy({ key, name }: Pick<Member, 'key' | 'name'>): boolean {
    return this.#assignedAs(name).some((one) => !sameBytes(one.key, key)) || this.#isUninvited({ key, name })
  }

  /**
   * Whether the name has meant another key, and neither this node nor the root key passed it on to the member. A delegate can give one name to
   * thousands, so calls for a list of members share `bearersByName`, and only those that the root key named read all of a name's bearers.
   */
  isInherited({ key, name }: Pick<Member, 'key' | 'name'>, bearersByName: Map<string, Uint8Array[]>): boolean {
    const found = this.#witnesses.issuer.names.isShared(this.#membership.id, { key, name }) && this.of(key)
    if (!found || this.#assignedAs(name).some((one) => sameBytes(one.key, key))) return false
    const member = { ...found, name }
    if (this.isStandIn(member)) return true
    const bearers = bearersByName.get(name) ?? this.#bearers(name)
    bearersByName.set(name, bearers)
    if (bearers.every((one) => sameBytes(one, key))) return false
    if (!this.#isAssignedByRoot(member)) return true
    return !this.#isSuccessor(member, bearers.some((one) => sameBytes(one, key)) ? bearers : [...bearers, key])
  }

  /** The decoys, by the certificate in their records or in their hellos, which may differ. */
  decoys(): Member[] {
    const announced = this.#announced
    // Announced names that are shown as they are need no second look.
    const isShown = ({ key, name }: Member) => announced?.nameOf(peerIdOf(key)) === name
    const decoys = this.#shown()
      .filter((one) => !this.#isFormer(one))
      .filter((one) => !isShown(one) && this.isDecoy(one))
    return [...new Map(decoys.map((one) => [hexOf(one.key), one])).values()]
  }

  /**
   * The keys that have the name in a certificate. All are contested but the one with the best claim, if there is just one: this node, then the member
   * that it gave the name to, then one that has had it from the root key. Dates do not count, since issuers choose them.
   */
  claimsTo(name: string): { key: Uint8Array; isContested: boolean }[] {
    const { id, chain } = this.#membership
    const { names } = this.#witnesses.issuer
    const assignee = names.assigneeOf(id, name)
    const all = this.#all(name)
    const current = all.filter((one) => one.name === name)
    const byRank = Object.groupBy(current, (one) => names.rankOf(id, one))
    const [best, rival] =
      [
        current.filter(({ key }) => sameBytes(key, chain.statement.subject)),
        current.filter(({ key }) => assignee !== undefined && sameBytes(key, assignee)),
        byRank[2] ?? byRank[1] ?? current,
      ].find((some) => some.length > 0) ?? all
    return all.map((one) => ({
      key: one.key,
      isContested:
        one !== best ||
        rival !== undefined ||
        this.#isUninvited({ key: one.key, name }) ||
        this.isStandIn({ ...one, name }) ||
        (this.hasGuest(name) && !this.#isNamedHere({ key: one.key, name })),
    }))
  }

  /** The members that have one of these names from a delegate, although the root key gave it to another machine. */
  standIns(names: readonly string[]): Known[] {
    return names.flatMap((name) =>
      this.#all(name)
        .filter((one) => one.name === name || one.alsoCalled === name)
        .map((one) => ({ ...one, name }))
        .filter((one) => this.isStandIn(one)),
    )
  }

  /** The members that have only a name which the root key has taken from them. */
  nameless(): Known[] {
    const keys = this.#shown().flatMap((one) => (this.#isFormer(one) ? [one.key] : []))
    const members = distinct(keys).flatMap((key) => this.of(key) ?? [])
    return members.filter((one) => this.#isFormer(one))
  }

  /** The names that several members announce or present. */
  sharedNames(): string[] {
    const named = this.#shown().filter((one) => !this.#isFormer(one))
    const byName = Map.groupBy(named, ({ name }) => name)
    return [...byName].flatMap(([name, all]) => (distinct(all.map(({ key }) => key)).length > 1 ? name : []))
  }

  /** Whether the root key took the name from a member, and it is not this key's now. */
  isRetired(name: string, key: Uint8Array): boolean {
    if (!this.#membership.revocations.names.wasEnded(name)) return false
    return this.#isFormer({ key, name }) || this.of(key)?.name !== name
  }

  /** Whether a member, other than `except`, announces the name, was given it by this node or the root key, or is this node. */
  isTaken(name: string, except?: Uint8Array): boolean {
    if (this.#isHeldByRoot(name, except)) return true
    const bears = ({ key }: Member) => !this.#isFormer({ key, name }) && !(except && sameBytes(key, except))
    return this.#announced?.announcing(name).some(bears) || this.#assignedAs(name).some(bears)
  }

  /** A member's record ends with the delegate that last certified it, but it can return with the root key's certificate. */
  #isHeldByRoot(name: string, except: Uint8Array | undefined): boolean {
    const { id, revocations } = this.#membership
    const keys = this.#witnesses.issuer.names
      .unexpiredBearersOf(id, name)
      .filter((key) => !revocations.isRevoked(key) && !this.#isFormer({ key, name }))
    return keys.length > 0 && !keys.some((key) => except && sameBytes(key, except))
  }

  /**
   * This node if the name is its own, and the member that it gave the name to, whatever that is called now. A node without the root key cannot
   * tell whether the root renamed that member, so it insists only while it vouches for it.
   */
  #assignedAs(name: string): Known[] {
    const membership = this.#membership
    const { issuer } = this.#witnesses
    const own = membership.chain.statement.name === name && !this.#isFormer(membership.self) ? [membership.self] : []
    const key = issuer.names.assigneeOf(membership.id, name)
    if (key === undefined || (membership.rootKey === 'absent' && !issuer.certified(membership, key))) return own
    const member = this.of(key)
    return member === undefined || this.#isFormer({ key, name }) ? own : [...own, member]
  }

  #isNamedHere(named: Pick<Member, 'key' | 'name'>): boolean {
    return this.#witnesses.issuer.naming.isNamedHere(this.#membership, named)
  }

  /** Whether the root key gave the member's name to another key, whatever became of that one, and neither it nor this node gave it to the member. Assigning a name outranks accepting it. */
  isStandIn(member: Member): boolean {
    const { id, rootKey } = this.#membership
    const { names } = this.#witnesses.issuer
    if (this.#isNamedHere(member)) return false
    const [{ name }, rank] = [member, names.rankOf(id, member)]
    return (
      rank < names.bestRank(id, name) ||
      (rank === 0 && rootKey !== 'absent' && names.assigneeOf(id, name) !== undefined)
    )
  }

  /** Whether the root key has assigned or accepted its name, or this node has given it. */
  hasTrustedName(member: Member): boolean {
    return this.#witnesses.issuer.names.rankOf(this.#membership.id, member) > 0 || this.#isNamedHere(member)
  }

  #isAssignedByRoot(member: Pick<Member, 'key' | 'name' | 'chain'>): boolean {
    return this.#witnesses.issuer.names.rankOf(this.#membership.id, member) === 2
  }

  #isFormer(named: Pick<Member, 'key' | 'name'>): boolean {
    return this.#membership.revocations.names.isFormer(named)
  }

  #renamed(member: Member): Member {
    const name = this.#membership.nameNow(member) ?? member.name
    return name === member.name ? member : { ...member, name }
  }

  /** The members by the certificates in their records and in their hellos, so most are listed twice. With `name`, records with another are left out. */
  #shown(name?: string): Member[] {
    const connected = this.#witnesses.gate.membersOf(this.#membership.network)
    const announced = name === undefined ? this.#announced?.list() : this.#announced?.announcing(name)
    return [...(announced ?? []), ...connected.map(({ member }) => this.#renamed(member))]
  }

  /** A member that got a suffix because this one had chosen its name first. Either may be the machine that the user knows by it. */
  #rivalOf(member: Known): Known | undefined {
    if (invitedAs(member.chain.statement) === undefined || this.#isAssignedByRoot(member)) return undefined
    for (const { key, name } of this.#witnesses.issuer.names.extending(this.#membership.id, member.name)) {
      const rival = withoutSuffix(name, key) === member.name ? this.of(key) : undefined
      if (rival?.name === name) return rival
    }
    return undefined
  }

  #wantedTwice({ key, name }: Known, rival: Known): AgentError {
    const [peerId, where] = [peerIdOf(key), `--network ${this.#membership.name}`]
    return new AgentError(
      'usage',
      `two machines asked for the name ${name}: ${peerId} got it, and ${peerIdOf(rival.key)} became ${rival.name}`,
      {
        next: `Give the peer id that \`agent status\` shows on the machine that you mean. If the first should keep the name, run \`agent member confirm ${peerId} ${name} ${where}\` on the machine with the root key. If the second replaces it, run \`agent member revoke ${peerId} ${where}\` and \`agent member rename ${rival.name} ${name} ${where}\` there.`,
      },
    )
  }

  #unconfirmed({ key, name }: Known): AgentError {
    const { name: network, rootKey } = this.#membership
    const peerId = peerIdOf(key)
    const confirm =
      rootKey === 'absent'
        ? ''
        : `, or confirm the name for this machine: \`agent member confirm ${peerId} ${name} --network ${network}\``
    return new AgentError(
      'usage',
      `a delegate gave the name ${name} to ${peerId}, but the root key gave it to another machine`,
      {
        next: `Compare that peer id with \`agent status\` on the machine that you mean. If they match, give the peer id instead${confirm}.`,
      },
    )
  }

  /** Whether another issuer gave the key a name that an invitation of this node specifies. The root key too gives names that are asked for. */
  #isUninvited(named: Pick<Member, 'key' | 'name'>): boolean {
    return this.#witnesses.invitations.isPromisedAway(this.#membership.id, named) && !this.#isNamedHere(named)
  }

  #uninvited({ key, name }: Known): AgentError {
    const peerId = peerIdOf(key)
    return new AgentError(
      'usage',
      `${peerId} is called ${name}, but did not use the invitation that was made here for that name`,
      {
        next: `Another machine admitted it. Compare that peer id with \`agent status\` on the machine that you invited. If they match, cancel the invitation: \`agent invite ls\`, then \`agent invite rm ID\`. Otherwise run \`agent member revoke ${peerId}\`.`,
      },
    )
  }

  /**
   * Whether the root key gave the name to the member, the last of its bearers. A certificate does not show that if the root key has kept members of a
   * revoked delegate, since their renewals omit it. Then the name passes only from members that have been renamed.
   */
  #isSuccessor({ key, name, chain }: Member, bearers: readonly Uint8Array[]): boolean {
    const isCurrent = (one: Uint8Array) => !this.#isFormer({ key: one, name })
    const before = bearers.slice(0, Math.max(0, bearers.findLastIndex(isCurrent)))
    if (isCurrent(key) && before.some((one) => sameBytes(one, key))) return false
    if (!this.#isAssignedByRoot({ key, name, chain })) return false
    const earlier = before.filter(isCurrent)
    const isRenamed = (member: Known | undefined) => member !== undefined && member.name !== name
    return earlier.every((one) => isRenamed(this.of(one))) || !this.#membership.revocations.hasKeptAny
  }

  /**
   * The keys seen under a name. Only a revocation by the root key or by this node releases it: another delegate's may be part of the trick.
   * It may be of the key itself, or of the delegates that certified it, which can have invented thousands.
   */
  #bearers(name: string): Uint8Array[] {
    const { id, self, revocations } = this.#membership
    const isReleased = (key: Uint8Array) =>
      revocations
        .asMember(key)
        .some(({ statement, delegation }) => !delegation || sameBytes(statement.issuer, self.key))
    const { names } = this.#witnesses.issuer
    const orphans = names.orphansOf(id, name, revocations)
    const isOrphan = (key: Uint8Array) => orphans.has(hexOf(key)) && this.of(key) === undefined
    return names.bearersOf(id, name).filter((key) => !isReleased(key) && !isOrphan(key))
  }

  #ambiguity(name: string, current: readonly Uint8Array[]): AgentError {
    const keys = distinct([...this.#bearers(name), ...current])
    return new AgentError('usage', `${keys.length} machines are or were called ${name}`, {
      next: `Give the peer id instead. In the order in which they got the name here: ${this.#listed(name, keys)}. Once you know which is the right one, revoke the others on the machine with the root key: \`agent member revoke PEER-ID\`.`,
    })
  }

  #listed(name: string, keys: readonly Uint8Array[]): string {
    const stateOf = (key: Uint8Array) => {
      if (this.#membership.revocations.isRevoked(key)) return 'revoked by a delegate'
      const called = this.of(key)?.name
      if (called === undefined) return 'not seen lately'
      return called === name ? `called ${name}` : `now called ${called}`
    }
    const more = keys.length > NAMED_MAX ? ` and ${keys.length - NAMED_MAX} more` : ''
    return (
      keys
        .slice(0, NAMED_MAX)
        .map((key) => `${peerIdOf(key)} (${stateOf(key)})`)
        .join(', ') + more
    )
  }

  /** With `name`, only those that have it in some certificate, and from which the root key has not taken it. */
  #all(name?: string): Known[] {
    const membership = this.#membership
    const keys = [...this.#shown(name), membership.self]
      .flatMap((one) => (name === undefined || (one.name === name && !this.#isFormer(one)) ? [one.key] : []))
      .concat(this.#witnesses.issuer.subjects(membership, name))
    return distinct(keys).flatMap((key) => this.of(key) ?? [])
  }
}

function distinct(keys: readonly Uint8Array[]): Uint8Array[] {
  return [...new Map(keys.map((key) => [hexOf(key), key])).values()]
}

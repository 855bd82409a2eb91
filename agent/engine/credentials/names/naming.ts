/** The rules by which this node, as an issuer, decides which key may have which name. See protocols/membership/spec.md, "Certificate". */

import { type Chain, isLetInBy, type Member } from '../../../../protocols/membership/certificate.ts'
import { invitedAs, isNamedByRoot } from '../../../../protocols/membership/name-origin.ts'
import { type Grant, namesIn, rulesOf } from '../../../../protocols/membership/policy.ts'
import { sameBytes } from '../../../../protocols/membership/statement.ts'
import { AgentError } from '../../../base/error.ts'
import { SEARCHED_HOSTS, SHARED_SERVICE } from '../../../base/reserved-names.ts'
import type { IssuedCertificates } from '../issuing/issued-certificates.ts'
import type { Membership } from '../membership.ts'
import type { PolicyHistory } from '../policy/policy-history.ts'
import type { GivenNames, Named } from './given-names.ts'
import { memberNameFor } from './member-names.ts'

/**
 * Only for invitations that specify them. `everyone` means all members in `agent allow`, programs trust the searched hosts, and the dashboard needs its name.
 * The rest, like the network's own name, would make `publisher/name` look like the name of an image.
 */
const SPECIAL_NAMES = ['everyone', 'localhost', 'open', SHARED_SERVICE, ...SEARCHED_HOSTS.keys()]

/** Whether something would lose the name if the member with this key took it. A name is self-chosen unless an issuer's user typed it. */
export type NameUse = (name: string, key: Uint8Array, isSelfChosen: boolean) => boolean

export type NameRefusal = { readonly fault: 'name-taken'; readonly why: string }

type Claim = { readonly subject: Uint8Array; readonly name: string; readonly isRename?: boolean }
/** A certificate that the name may be copied from. */
type Source = Pick<Member, 'name' | 'chain'>

type NamingDeps = {
  readonly names: GivenNames
  readonly history: Pick<PolicyHistory, 'changes'>
  readonly certificates: Pick<IssuedCertificates, 'get'>
  /** The keys that have the name in a certificate from this node, and have not gone out, by themselves or with an issuer. */
  readonly certifiedAs: (membership: Membership, name: string) => Uint8Array[]
  /** The key's name by this node's certificates; undefined if none is valid. */
  readonly certifiedName: (membership: Membership, key: Uint8Array) => string | undefined
  /** The keys of the members that announce the name in the network with this id. */
  readonly holdersOf: (id: string, name: string) => Uint8Array[]
}

export class Naming {
  readonly #deps: NamingDeps
  readonly #reserved = new Set<{ id: string; isInUse: NameUse }>()

  constructor(deps: NamingDeps) {
    this.#deps = deps
  }

  /**
   * Picks a name that no other known member has. `promised` lists the names of unused invitations, and a holder that `yields` does not count.
   *
   * @throws {AgentError} `not-allowed` when this node may give none
   */
  pick(
    membership: Membership,
    key: Uint8Array,
    wished: string | undefined,
    pattern: string | undefined,
    { promised, yields }: { promised: readonly string[]; yields: (holder: Named) => boolean },
  ): string {
    const isAnothers = (name: string) => !sameBytes(membership.revocations.names.bearerOf(name) ?? key, key)
    const isTaken = (name: string) =>
      this.#isTaken(membership, key, name, isAnothers(name) ? undefined : yields) ||
      (membership.rootKey === 'absent' && isAnothers(name))
    const { id } = membership
    // Not only the policy in force: a delegate could hide a selector for a moment, and `undo` and `redo` bring old ones back.
    const policies = membership.contenders().map(({ statement }) => statement.grants)
    const selected = [...namesIn(policies.flat()), ...policies.flatMap(servicesIn), ...SPECIAL_NAMES, membership.name]
    const stored = membership.policies().flatMap(({ statement }) => statement.grants)
    const changed = this.#deps.history.changes(id).flatMap(({ before, after }) => [...before, ...after])
    const former = [...namesIn([...stored, ...changed]), ...servicesIn(stored)]
    const wasSelected = (name: string) => this.#deps.names.isKept(id, { key, name }, former, pattern)
    const isKept = (name: string) =>
      promised.includes(name) ||
      isAnothers(name) ||
      this.#deps.names.isKept(id, { key, name }, selected, pattern) ||
      membership.revocations.names.wasEnded(name) ||
      this.#isReserved(id, key, name, true)
    const allowed = membership.can('issue')?.delegation?.names
    // Only the root key can give a renamed key another name.
    const renamed = membership.rootKey === 'absent' ? membership.revocations.names.of(key)?.chain : undefined
    return memberNameFor({
      key,
      wished: renamed?.statement.name ?? wished,
      pattern,
      allowed,
      isTaken,
      isKept,
      wasSelected,
    })
  }

  /** Until disposed, names that something other than a member uses are given only to invitations that specify them, and never by a rename. */
  reserve(id: string, isInUse: NameUse): Disposable {
    const reservation = { id, isInUse }
    this.#reserved.add(reservation)
    return { [Symbol.dispose]: () => void this.#reserved.delete(reservation) }
  }

  /** @throws {AgentError} `taken` if the member cannot be renamed to this */
  checkFree(membership: Membership, key: Uint8Array, name: string): void {
    if (this.#isTaken(membership, key, name))
      throw new AgentError('taken', `the name ${name} is taken in "${membership.name}"`, {
        next: 'Choose another name, or first rename or revoke the member that has it.',
      })
    if (this.#isReserved(membership.id, key, name, false))
      throw new AgentError(
        'taken',
        `${name} is the name of a service or VPN guest in "${membership.name}", which would stop working`,
        {
          next: 'Choose another name, or first remove that service or guest.',
        },
      )
  }

  /** The name under which this node first saw the key, unless something else uses it. A delegate can sign itself another before a rename. */
  firstNameOf(membership: Membership, key: Uint8Array): string | undefined {
    const name = this.#deps.names.firstNameOf(membership.id, key)
    if (name === undefined || this.#isTaken(membership, key, name)) return undefined
    return this.#isReserved(membership.id, key, name, false) ? undefined : name
  }

  /** Why a certificate may not have this name, if it may not. `isCertified` tells whether a key still has a usable certificate. */
  refusal(
    membership: Membership,
    wanted: Claim,
    held: readonly Source[],
    isCertified: (key: Uint8Array) => boolean,
  ): NameRefusal | undefined {
    const { subject, name, isRename } = wanted
    if (this.#isDecoy(membership, wanted, held, isCertified))
      return { fault: 'name-taken', why: `this node gave the name ${name} to another member` }
    const isFormer = !isRename && membership.revocations.names.isFormer({ key: subject, name })
    if (isFormer && (membership.rootKey === 'absent' || held.some((one) => one.name === name)))
      return {
        fault: 'name-taken',
        why: `after a rename by the root key, that member cannot be called ${name}: invite it or run \`agent member rename\` on the machine with the root key`,
      }
    return undefined
  }

  /** The name itself, unless the root key took it from the key: then the one that this node gave instead, if that is still the key's. */
  current({ id, revocations }: Membership, named: Named): string | undefined {
    return revocations.names.isFormer(named) ? this.#deps.names.assignedTo(id, named.key) : named.name
  }

  /**
   * The name to copy from a certificate. The one that this node gave replaces one that it took away, and a second one from a delegate that did not
   * know the member. That ends with this node's certificate: a key that went out and came back must not regain a name by choosing its old one.
   */
  next(membership: Membership, { key, name }: Named, chain?: Chain): string {
    const { id, rootKey, revocations } = membership
    const { names, certifiedName } = this.#deps
    const given = names.assignedTo(id, key)
    if (given === undefined || given === name) return name
    const isSecond = chain !== undefined && rootKey !== 'absent' && names.rankOf(id, { key, name, chain }) === 0
    return (isSecond || revocations.names.isFormer({ key, name })) && certifiedName(membership, key) === given
      ? given
      : name
  }

  /** Whether the key has the name by a rename here, and has not gone out and chosen it again. */
  isStillRenamed(membership: Membership, named: Named): boolean {
    const { names, certificates, certifiedName } = this.#deps
    if (!names.isRenamedTo(membership.id, named) || certifiedName(membership, named.key) !== named.name) return false
    const latest = certificates.get(membership.id, named.key)?.chain.statement
    return latest?.name === named.name && invitedAs(latest) === undefined
  }

  /** Whether a delegate has signed itself another name than it came with or got from the root key, or calls one assigned that it chose. */
  isSelfGiven({ id: network, revocations }: Membership, chain: Chain): boolean {
    const { statement } = chain
    const { subject: key, name } = statement
    const { names } = this.#deps
    if (!isLetInBy(chain, key) || names.isRenamedTo(network, { key, name })) return false
    const rank = names.rankOf(network, { key, name })
    if (revocations.names.isFormer({ key, name })) return true
    if (rank === 0) return (names.firstNameOf(network, key) ?? name) !== name
    return names.credibleOrigin(network, { key, name }, invitedAs(statement)) !== invitedAs(statement)
  }

  /**
   * The pattern within which the member chose the certificate's name; undefined if it was assigned. With the root key, what this node has recorded
   * overrules a delegate. Without it, this node cannot know whether the root key has confirmed the name since.
   */
  originOf(membership: Membership, chain: Chain): string | undefined {
    const { subject: key, name } = chain.statement
    const claimed = invitedAs(chain.statement)
    if (membership.rootKey === 'absent' || isNamedByRoot(name, chain)) return claimed
    return this.#deps.names.credibleOrigin(membership.id, { key, name }, claimed)
  }

  /** Whether the certificate has a former name, which this node can replace. */
  isReverted(membership: Membership, { statement: { subject: key, name } }: Chain): boolean {
    return membership.rootKey !== 'absent' && membership.revocations.names.isFormer({ key, name })
  }

  /** Whether the key is this node's, or this node gave it the name. */
  isNamedHere({ id, self }: Membership, { key, name }: Named): boolean {
    const assignee = this.#deps.names.assigneeOf(id, name)
    return sameBytes(key, self.key) || (assignee !== undefined && sameBytes(key, assignee))
  }

  /** Whether the key has the name only on another delegate's word, as far as this certificate and this node's own records show. */
  isDoubtful(membership: Membership, named: Named, chain: Chain): boolean {
    const { self, revocations } = membership
    if (this.isNamedHere(membership, named)) return false
    if (chain.statement.name !== named.name) return true
    return revocations.renewedBy(chain).some(({ issuer }) => !sameBytes(issuer, self.key))
  }

  /** Whether the key has the name only because the root key, which is here, kept it. Its renewals no longer show that. */
  isMerelyKept(membership: Membership, named: Named): boolean {
    const { rootKey, revocations } = membership
    return rootKey !== 'absent' && !this.isNamedHere(membership, named) && revocations.isKeptByRoot(named.key)
  }

  #isTaken(membership: Membership, key: Uint8Array, name: string, yields?: (holder: Named) => boolean): boolean {
    const { id, self } = membership
    if (self.name === name && !sameBytes(self.key, key)) return true
    return [...this.#deps.holdersOf(id, name), ...this.#deps.certifiedAs(membership, name)].some(
      (one) => !sameBytes(one, key) && !yields?.({ key: one, name }),
    )
  }

  #isReserved(network: string, key: Uint8Array, name: string, isSelfChosen: boolean): boolean {
    return this.#reserved.values().some(({ id, isInUse }) => id === network && isInUse(name, key, isSelfChosen))
  }

  /**
   * Whether the name comes from another delegate, and is this node's own or one that it gave to another member. Unlike `#isTaken`, this ignores
   * the names that other issuers gave, or one of them could keep any member from renewing.
   */
  #isDecoy(
    membership: Membership,
    { subject: key, name }: Claim,
    held: readonly Source[],
    isCertified: (key: Uint8Array) => boolean,
  ): boolean {
    const { id, self, revocations } = membership
    const source = held.find((one) => one.name === name)
    // Revoked delegates count too: keeping a member must not give a name twice.
    const isCopied = source && delegatesOf(source.chain).some(({ issuer }) => !sameBytes(issuer, self.key))
    if (!isCopied || sameBytes(key, self.key)) return false
    const owner = name === self.name ? self.key : this.#deps.names.assigneeOf(id, name)
    if (owner === undefined || sameBytes(owner, key) || revocations.isRevoked(owner)) return false
    return owner === self.key || isCertified(owner)
  }
}

function delegatesOf({ statement, delegation }: Chain): { issuer: Uint8Array }[] {
  return [...(statement.renews ?? []), ...(delegation ? [statement] : [])]
}

/** The services that grants spell out. A member with such a name would get their clients, even if they do not run yet. */
function servicesIn(grants: readonly Grant[]): string[] {
  return rulesOf(grants).flatMap(({ allow }) => allow.flatMap((verb) => /^service:\w+ ([^*]+)$/.exec(verb)?.[1] ?? []))
}

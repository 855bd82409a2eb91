/**
 * The members that this node knows of, and which of them a user means: the only place where a name becomes a key. A member can withhold its record,
 * so connections and the certificates issued here count too.
 */
import { hexOf } from '../../protocols/hex.ts'
import type { Member } from '../../protocols/membership/certificate.ts'
import { sameBytes } from '../../protocols/membership/statement.ts'
import { looksLikeId } from '../../protocols/membership/words.ts'
import type { Members } from '../catalog/members.ts'
import { AgentError } from '../error.ts'
import type { Issuer } from '../identity/issuing.ts'
import type { Membership } from '../identity/membership.ts'
import { peerIdOf, publisherOf } from '../identity/peer-id.ts'
import type { Gate } from '../mesh/admission/gate.ts'

/** Peer ids listed in the error about an ambiguous name. */
const NAMED_MAX = 5

/** `issues` is what the member announces; it is not set for this node itself. */
export type Known = Member & { readonly issues?: boolean }

export type Witnesses = {
  gate: Pick<Gate, 'memberOf' | 'membersOf'>
  issuer: Pick<Issuer, 'formerNames' | 'subjects' | 'certified'>
}

export class KnownMembers {
  readonly #membership: Membership
  readonly #announced: Pick<Members, 'list' | 'of'> | undefined
  readonly #witnesses: Witnesses

  /** `announced` is undefined while the network does not run. */
  constructor(membership: Membership, announced: Pick<Members, 'list' | 'of'> | undefined, witnesses: Witnesses) {
    this.#membership = membership
    this.#announced = announced
    this.#witnesses = witnesses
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
    const used = [announced, gate.memberOf(membership.network, peerIdOf(key))].filter((one) => one !== undefined)
    const certified = issuer.certified(membership, key)
    const all = used.sort((a, b) => b.issued - a.issued).concat(certified ?? [])
    const labels = Object.fromEntries(all.toReversed().flatMap((one) => Object.entries(one.labels)))
    const [newest] = all
    if (newest === undefined) return undefined
    // A member that was renamed here goes by its new name even before it uses the certificate.
    const isRenamed =
      certified !== undefined &&
      certified.name !== newest.name &&
      issuer.formerNames.list(membership.id).some((one) => one.name === newest.name && sameBytes(one.key, key))
    return { ...newest, name: isRenamed ? certified.name : newest.name, labels, issues: announced?.issues ?? false }
  }

  /** Resolves a peer id or a name. @throws {AgentError} `usage` if it could mean more than one member */
  meantBy(reference: string): Known | undefined {
    const key = publisherOf(reference)
    if (key !== undefined) return this.of(key)
    if (looksLikeId(reference))
      throw new AgentError('usage', `"${reference.slice(0, 80)}" could be a name or part of a peer id`, {
        next: 'Give the whole peer id, which begins with 12D3KooW: `agent member ls --json` shows them.',
      })
    // A delegate can rename itself and pass its name to another key, which a command must not then act on in its place.
    const renamed = this.#certifiedAs(reference).find(({ name }) => name !== reference)
    if (renamed !== undefined)
      throw new AgentError(
        'usage',
        `the member that this node certified as ${reference} is now called ${renamed.name}`,
        {
          next: `Give the peer id: ${peerIdOf(renamed.key)} for that member, or another from \`agent member ls\`.`,
        },
      )
    const found = this.#all(reference).filter(({ name }) => name === reference)
    if (found.length <= 1) return found[0]
    const ids = found.slice(0, NAMED_MAX).map((one) => peerIdOf(one.key))
    throw new AgentError('usage', `${found.length} members are called ${reference}`, {
      next: `Give the peer id: ${ids.join(' or ')}.`,
    })
  }

  /** Whether this node gave the member's name to another key that is still a member. */
  isDecoy({ key, name }: Pick<Member, 'key' | 'name'>): boolean {
    return this.#certifiedAs(name).some((one) => !sameBytes(one.key, key))
  }

  /** Whether a member, other than `except`, announces the name or was given it by this node. */
  isTaken(name: string, except?: Uint8Array): boolean {
    const bearers = [...(this.#announced?.list().filter((one) => one.name === name) ?? []), ...this.#certifiedAs(name)]
    return bearers.some(({ key }) => except === undefined || !sameBytes(key, except))
  }

  #certifiedAs(name: string): Known[] {
    return this.#witnesses.issuer.subjects(this.#membership, name).flatMap((key) => this.of(key) ?? [])
  }

  /** With `name`, only those that have it in some certificate. */
  #all(name?: string): Known[] {
    const membership = this.#membership
    const { gate, issuer } = this.#witnesses
    const connected = gate.membersOf(membership.network).map(({ member }) => member)
    const keys = [...(this.#announced?.list() ?? []), ...connected, membership.self]
      .flatMap((one) => (name === undefined || one.name === name ? [one.key] : []))
      .concat(issuer.subjects(membership, name))
    return [...new Map(keys.map((key) => [hexOf(key), key])).values()].flatMap((key) => this.of(key) ?? [])
  }
}

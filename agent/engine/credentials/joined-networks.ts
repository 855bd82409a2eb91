/**
 * Creates, joins, leaves and persists closed networks. Every change is on disk before it is reported as done.
 *
 * The open network is not managed here: it has no members, secret or policy.
 */

import { randomBytes } from 'node:crypto'
import { existsSync, rmSync, writeFileSync } from 'node:fs'
import { inspect } from 'node:util'
import { WireError } from '../../../protocols/error.ts'
import type { Grant, Joined, Party } from '../../../protocols/hello/hello.ts'
import { NETWORKS_MAX } from '../../../protocols/hello/limits.ts'
import { fromHex, hexOf } from '../../../protocols/hex.ts'
import {
  type Chain,
  decodeChain,
  type Fault,
  issueCertificate,
  judgeChain,
} from '../../../protocols/membership/certificate.ts'
import { isSecretSigned, SECRET_BYTES, signSecret } from '../../../protocols/membership/network.ts'
import { DEFAULT_GRANTS, issuePolicy } from '../../../protocols/membership/policy.ts'
import { decodeRevocation, Revocations } from '../../../protocols/membership/revocation.ts'
import { type StatementSigner, sameBytes } from '../../../protocols/membership/statement.ts'
import { isGoodName } from '../../../protocols/membership/words.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import { Listeners } from '../../base/listeners.ts'
import type { Log } from '../../base/log.ts'
import { RESERVED_NETWORK_NAMES } from '../../base/reserved-names.ts'
import type { Database } from '../state/database.ts'
import { RESTORED_SUFFIX } from '../state/directory.ts'
import { entryIn } from '../state/entries.ts'
import { harmOf } from './issuing/certificate-harm.ts'
import { hasLabels } from './issuing/issued-certificates.ts'
import { LIFETIME_MS } from './issuing/issuing.ts'
import { signerOf } from './keys/key-file.ts'
import { peerIdOf } from './keys/peer-id.ts'
import { type ExportedRoot, formatRoot, parseRoot } from './keys/root-export.ts'
import { RootKeys } from './keys/root-keys.ts'
import { sealRevocations, unsealRevocation } from './left-revocations.ts'
import { Membership, type MembershipChange } from './membership.ts'
import { checkLabels, toMemberName } from './names/member-names.ts'
import { type NetworkRow, NetworkRows } from './network-rows.ts'

/** The shortest id prefix that users may type. Anything shorter is treated as a name. */
const PREFIX_LENGTH_MIN = 4
/** Matches ids as lists display them, which are not allowed as names. */
const ID_PATTERN = /^[0-9a-f]{12,}$/
/** Used when the inviting node's name for the network is invalid here. */
const DEFAULT_NAME = 'network'
/** States in which this node still presents a network in its hello: peers may not know of the revocation yet. */
const SPOKEN_OF: ReadonlySet<Fault | undefined> = new Set([undefined, 'revoked', 'issuer-revoked'])

export type NetworkChange = {
  /** The network's id. */
  readonly id: string
  readonly what: 'joined' | 'left' | MembershipChange
}

export type NetworksOptions = {
  readonly db: Database
  /** Where root keys are kept. */
  readonly directory: string
  /** This node's key. */
  readonly key: StatementSigner
  readonly now?: () => number
  readonly log: Log
}

type Kept = Omit<NetworkRow, 'chain'> & { readonly chain: Chain }
/** What this node is called in the network. */
type Own = { memberName: string; labels?: Record<string, string> }

export class Networks {
  readonly key: StatementSigner
  readonly now: () => number
  /** Networks for which only the root key remains, because the database was lost. */
  readonly orphans: readonly string[]
  readonly #log: Log
  readonly #rows: NetworkRows
  readonly #roots: RootKeys
  readonly #directory: string
  readonly #all = new Map<string, Membership>()
  /** Names by id, in the order of joining. Includes networks whose certificate is damaged, so that the next one does not take their place. */
  readonly #joined = new Map<string, string>()
  /** Networks whose local root key has been exported. */
  readonly #exported = new Set<string>()
  /** See `awaited`. By network id. */
  readonly #awaited = new Map<string, string>()
  readonly #listeners = new Listeners<[change: NetworkChange]>()
  /** Those that it is configured to join, and whether it has left them since. */
  readonly #expected = new Map<string, boolean>()
  /** The names that the user has chosen for networks that are being joined. */
  readonly #chosen = new Set<{ id: string; name: string }>()
  /** See `wasFirst`. */
  readonly #firsts = new Set<string>()

  constructor({ db, directory, key, now = Date.now, log }: NetworksOptions) {
    this.key = { publicKey: key.publicKey, sign: (bytes) => key.sign(bytes) }
    this.now = now
    this.#log = log
    this.#rows = new NetworkRows(db)
    this.#directory = directory
    this.#roots = new RootKeys(directory, log)
    const orphans = this.#roots.recover((id) => this.#rows.has(id))
    for (const row of this.#rows.all()) {
      try {
        const name = this.#freeName(row.name, row.id, true)
        if (name !== row.name) this.#rows.rename(row.id, name)
        this.#joined.set(row.id, name)
        if (row.wasFirst) this.#firsts.add(row.id)
        const chain = decodeChain(row.chain)
        if (!sameBytes(chain.statement.subject, key.publicKey)) {
          this.#joined.delete(row.id)
          throw new WireError('refused', 'the certificate does not match the current node key')
        }
        this.#keep({ ...row, name, chain })
      } catch (error) {
        if (!(error instanceof WireError)) throw error
        log.error({ network: row.id, name: row.name, reason: reasonOf(error) }, 'network.load_failed')
      }
    }
    this.orphans = orphans.filter((id) => !this.#comeBack(id))
  }

  /** Enters a network of which only the root key is left. As after a restore, its statements have to come from the members. */
  #comeBack(id: string): boolean {
    try {
      if (!this.mayBeLost(id)) return false
      const { own, ...root } = this.#roots.wayBack(id)
      this.#certifySelf({ ...root, id }, own)
      return true
    } catch (error) {
      this.#log.error({ network: id, reason: reasonOf(error) }, 'network.load_failed')
      return false
    }
  }

  /** Whether this node may have been in the network when its database was lost. What it stores for that is no leftover. */
  mayBeLost(id: string): boolean {
    return this.#rows.mayBeLost(id)
  }

  /** Sorted by name. */
  list(): Membership[] {
    return [...this.#all.values()].sort((a, b) => (a.name < b.name ? -1 : 1))
  }

  /** The network that this node has been in longest, whatever its standing there. Only leaving it changes that. */
  first(): { id: string; name: string } | undefined {
    const [first] = this.#joined
    return first && { id: first[0], name: first[1] }
  }

  /** Whether this is the default network, and did not merely become it when this node left another. */
  wasFirst(id: string): boolean {
    return this.first()?.id === id && this.#firsts.has(id)
  }

  /** Until disposed, joining that network gives it this name instead of the inviter's. @throws {AgentError} `usage`, `taken` */
  chooseName(id: string, name: string): Disposable {
    const present = this.#all.get(id)?.name ?? name
    if (present !== name)
      throw new AgentError('taken', `this node is already in that network, under the name "${present}"`, {
        next: `To change the name, run \`agent network leave ${present}\` first. Nix trusts a network that you join while you are in no other.`,
      })
    this.#checkName(name, id)
    const choice = { id, name }
    this.#chosen.add(choice)
    return { [Symbol.dispose]: () => void this.#chosen.delete(choice) }
  }

  /** Whether the name is reserved for a network that this node has left. Settings, scripts and browsers may still use it. */
  isReserved(name: string): boolean {
    return this.#rows.wasAnothers(name) && !this.#rows.isTaken(name)
  }

  /** Call for each network that this node is configured to join, starting with its default one. */
  expect(id: string): void {
    this.#expected.set(id, false)
  }

  /** Whether it has yet to join one of them, whose name is therefore unknown. */
  get isJoining(): boolean {
    return this.#expected.entries().some(([id, hasLeft]) => !hasLeft && !this.#joined.has(id))
  }

  /** Whether this node is in no closed network and is not meant to be. Only then may a name without a network mean a stranger's. */
  get isAlone(): boolean {
    return this.#expected.size === 0 && this.#joined.size === 0
  }

  get(id: string): Membership | undefined {
    return this.#all.get(id)
  }

  /**
   * Finds a network by name or id prefix. A name comes first, since another network's owner can choose how its id begins.
   *
   * @throws {AgentError} `not-found`; `usage` if the reference is ambiguous
   */
  find(reference: string): Membership {
    const all = this.list()
    const named = all.filter(({ name }) => name === reference)
    const isPrefix = named.length === 0 && reference.length >= PREFIX_LENGTH_MIN && !this.isReserved(reference)
    const [found, ...others] =
      named.length > 0 ? named : all.filter(({ id }) => isPrefix && id.startsWith(reference.toLowerCase()))
    if (others.length > 0)
      throw new AgentError('usage', `${reference} matches several networks`, {
        next: `Give more of the id: ${[found, ...others].map((one) => `${one?.id} (${one?.name})`).join(' or ')}.`,
      })
    if (found !== undefined) return found
    const names = all.map(({ name }) => name).join(', ')
    throw new AgentError('not-found', `this node is not in a closed network named "${reference.slice(0, 80)}"`, {
      next:
        names === '' ? 'Create one with `agent network create`, or join one with `agent join`.' : `It is in: ${names}.`,
    })
  }

  /** The network that a request names, or else the only one. @throws {AgentError} `usage`, `not-found` */
  meant(network: string | undefined): Membership {
    if (network !== undefined) return this.find(network)
    const [only, ...others] = this.list()
    if (only === undefined)
      throw new AgentError('usage', 'this node is not in any closed network', {
        next: 'Create one with `agent network create NAME`, or join one with `agent join`.',
      })
    if (others.length === 0) return only
    const names = this.list().map(({ name }) => name)
    throw new AgentError('usage', `this node is in ${names.length} networks: ${names.join(', ')}`, {
      next: `Choose one with --network, for example --network ${only.name}.`,
    })
  }

  /**
   * Creates a network and its root key, with this node as the first member.
   *
   * @throws {AgentError} `usage`, `taken`, `limit`
   */
  create(name: string, own: Own, grants = DEFAULT_GRANTS): Membership {
    this.#checkName(name)
    this.#checkRoom()
    checkLabels(own.labels ?? {})
    const { id, network, signer } = this.#roots.make()
    try {
      const secret = Uint8Array.from(randomBytes(SECRET_BYTES))
      const chain = this.#certify(network, own, signer)
      const policy = issuePolicy({ network, version: 1, grants: [...grants], issued: this.now() }, signer)
      const row = { kind: 'policy', key: hexOf(signer.publicKey), bytes: policy.bytes } as const
      const kept = { id, name, secret, chain, awaited: undefined, wasFirst: this.#joined.size === 0 }
      this.#rows.add({ ...kept, chain: chain.bytes }, [row])
      this.#roots.settle(id)
      return this.#enter({ ...kept, rootExportedMs: undefined })
    } catch (error) {
      if (!this.#rows.has(id)) this.#roots.remove(id)
      throw error
    }
  }

  /**
   * Stores the membership obtained with a token from the peer `inviter`. Rejoining only renews the certificate.
   *
   * @throws {AgentError} `not-allowed` if the credentials are invalid; `limit`
   */
  join({ network, name, secret, signature, chain }: Joined, inviter?: string): Membership {
    const id = hexOf(network)
    const present = this.#all.get(id)
    if (present !== undefined) return this.#rejoin(present, { secret, chain }, inviter)
    const revocations = this.#revocationsOf(network)
    const verdict = judgeChain(chain, { network, subject: this.key.publicKey, now: this.now(), revocations })
    if ('fault' in verdict) throw new AgentError('not-allowed', `the network cannot be joined: ${verdict.why}`)
    this.#checkSecret(id, { secret, signature, chain })
    this.#checkRoom()
    // Such a name would hide the other network from those who type its id.
    const isPrefix = name.length >= PREFIX_LENGTH_MIN && this.#all.keys().some((other) => other.startsWith(name))
    const chosen = [...this.#chosen].findLast((one) => one.id === id)?.name
    const local = this.#freeName(chosen ?? (isPrefix ? `${name}-2` : name), id, chosen !== undefined)
    // The inviter of a further configured network could stall until this node has left its first.
    const place = [...this.#expected.keys()].indexOf(id)
    const isFurther = place > 0 || (place === 0 && this.#rows.hasLeftAnother(id))
    const wasFirst = (this.#joined.size === 0 && !isFurther) || this.wasFirst(id)
    const kept = { id, name: local, secret: Uint8Array.from(secret), chain, awaited: inviter, wasFirst }
    const rows = revocations
      .list()
      .map(({ statement, bytes }) => ({ kind: 'revocation' as const, key: hexOf(statement.id), bytes }))
    this.#rows.add({ ...kept, chain: chain.bytes }, rows)
    // The row may date from an earlier key of this node.
    if (!this.#joined.has(id)) this.#rows.moveLast(id)
    return this.#enter({ ...kept, rootExportedMs: undefined })
  }

  /**
   * The peer id of the inviter, until it has sent its statements. A new machine knows no revocation, so no other peer counts as a member meanwhile,
   * and only this node has grants.
   */
  awaited(id: string): string | undefined {
    return this.#awaited.get(id)
  }

  /** Whether a peer has to wait for the inviter. */
  isHeldBack(network: Uint8Array, peerId: string): boolean {
    return this.#awaited.size > 0 && (this.#awaited.get(hexOf(network)) ?? peerId) !== peerId
  }

  /** Call once the inviter has sent its statements. If the disk is full, a restart waits for them again. */
  stopAwaiting(id: string): void {
    this.#awaited.delete(id)
    try {
      if (this.#all.get(id)?.hasUnsaved === false) this.#rows.setAwaited(id, undefined)
    } catch (error) {
      this.#log.warn({ network: id, reason: reasonOf(error) }, 'join.save_failed')
    }
    this.#all.get(id)?.rightsChanged()
  }

  /**
   * Leaves a network and deletes all its data, including the root key. Its name stays reserved, unless it `wasUnused`, and those that the root key has revoked cannot invite this node back.
   *
   * @throws {AgentError} `usage` while the only copy of the root key is here, unless forced
   */
  leave(id: string, { force = false, wasUnused = false } = {}): void {
    const membership = this.find(id)
    if (membership.rootKey === 'here' && !force)
      throw new AgentError(
        'usage',
        `the only copy of the root key of "${membership.name}" is on this node and would be lost`,
        {
          next: `Export it first: agent network export-root ${membership.name} --to FILE. Without it, issuers can never be added or revoked again. To delete it anyway, add --force.`,
        },
      )
    this.#roots.unsettle(membership.id)
    try {
      this.#rows.remove(membership.id, {
        reservesName: !wasUnused,
        sealedRevocations: sealRevocations(membership.id, membership.revocations.list()),
        secret: membership.secret,
      })
    } catch (error) {
      this.#roots.settle(membership.id)
      throw error
    }
    this.#all.delete(membership.id)
    this.#joined.delete(membership.id)
    if (this.#expected.has(membership.id)) this.#expected.set(membership.id, true)
    this.#awaited.delete(membership.id)
    this.#roots.remove(membership.id)
    this.#listeners.emit({ id: membership.id, what: 'left' })
  }

  /** A live view of the credentials that this node presents in a hello. */
  party(open: () => boolean): Party {
    return {
      key: this.key,
      networks: () => [...this.#all.values()].filter((one) => SPOKEN_OF.has(one.fault()?.fault)),
      chains: () => [...this.#all.values()].map(({ chain }) => chain),
      isOpen: open,
      revocations: (network) => this.#revocationsOf(network),
      hear: (network, revocation, peer) => this.#hear(hexOf(network), revocation, peer),
      now: this.now,
    }
  }

  /** Subscribes to changes. Returns a function that unsubscribes. */
  onChange(listener: (change: NetworkChange) => void): () => void {
    return this.#listeners.add((change) => listener(change))
  }

  /**
   * Exports the root key, and everything else needed to rejoin. The caller encrypts it.
   *
   * @throws {AgentError} `not-found` when it is not here
   */
  exportRoot(id: string): string {
    const membership = this.find(id)
    const { name, secret } = membership
    const rootKey = this.#roots.secret(membership.id)
    if (rootKey === undefined) throw rootAbsent(membership)
    const text = formatRoot({ id: membership.id, name, secret, rootKey })
    this.#rows.setRootExported(membership.id, this.now())
    this.#exported.add(membership.id)
    membership.rightsChanged()
    return text
  }

  /**
   * Imports a network's root key.
   *
   * @throws {AgentError} `corrupt`; `usage` if it belongs to another network; `not-allowed` if this node has a false secret
   */
  importRoot(id: string, text: string): void {
    const membership = this.find(id)
    const root = parseRoot(text)
    if (root.id !== membership.id)
      throw new AgentError('usage', `this is the root key of another network, called "${root.name}" where it was made`)
    // The root key would vouch for the false one, and its revocations would reach no honest member.
    if (!sameBytes(root.secret, membership.secret))
      throw new AgentError(
        'not-allowed',
        `the node that invited this machine gave it a false secret for "${membership.name}"`,
        {
          next: `Run \`agent network leave ${membership.name}\`, rejoin with \`agent network restore FILE\`, and revoke that node.`,
        },
      )
    this.#takeRoot(membership, root)
  }

  /**
   * Joins a network by certifying this node with the exported root key. This recovers a network that has lost every node able to invite.
   *
   * @throws {AgentError} as importRoot; `taken` when this node is in the network
   */
  restore(text: string, own: Own): Membership {
    const root = parseRoot(text)
    const present = this.#all.get(root.id)
    if (present !== undefined)
      throw new AgentError('taken', `this node is already in that network, under the name "${present.name}"`)
    checkLabels(own.labels ?? {})
    const membership = this.#certifySelf({ ...root, signer: signerOf(root.rootKey) }, own)
    this.#takeRoot(membership, root)
    return membership
  }

  /** @throws {AgentError} `not-found` if the key is absent; `usage` if it has not been exported */
  removeRoot(id: string): void {
    const membership = this.find(id)
    if (membership.rootKey === 'absent') throw rootAbsent(membership)
    if (membership.rootKey === 'here')
      throw new AgentError('usage', `the only copy of the root key of "${membership.name}" is here`, {
        next: `Export it first: agent network export-root ${membership.name} --to FILE.`,
      })
    this.#roots.remove(membership.id)
    this.#exported.delete(membership.id)
    this.#rows.setRootExported(membership.id, undefined)
    membership.rightsChanged()
  }

  /** Whether this node was restored, and the user has yet to confirm its policy. No member can do that: it may have been revoked since the backup. */
  isFromBackup(id: string): boolean {
    return existsSync(this.#restoreMark(id))
  }

  confirmPolicy(id: string): void {
    rmSync(this.#restoreMark(id), { force: true })
  }

  /** For a network that this node has left, those that it has kept. */
  #revocationsOf(network: Uint8Array): Revocations {
    const id = hexOf(network)
    const present = this.#all.get(id)
    if (present !== undefined) return present.revocations
    const kept = new Revocations(network)
    for (const sealed of this.#rows.sealedRevocations(id)) kept.add(unsealRevocation(id, sealed))
    return kept
  }

  /**
   * With a false secret, this node would never meet a member, or hear that its inviter was revoked. The earlier one may have been the false one,
   * so the root key's signature settles it. `chain` must have been verified.
   */
  #checkSecret(id: string, { secret, signature, chain }: Omit<Grant, 'name'>): void {
    const rootKey = (chain.delegation ?? chain.statement).issuer
    if (!this.#rows.hadOtherSecret(id, secret) || (signature && isSecretSigned(secret, signature, rootKey))) return
    throw new AgentError(
      'not-allowed',
      'the inviting node sent a different network secret than this machine had before',
      {
        next: 'One of the two inviters has lied. Get a token from the machine with the root key.',
      },
    )
  }

  #restoreMark(id: string): string {
    return entryIn(this.#directory, `${id}.db${RESTORED_SUFFIX}`)
  }

  toJSON(): Membership[] {
    return this.list()
  }

  [inspect.custom](): string {
    return `Networks(${this.list()
      .map(({ name }) => name)
      .join(' ')})`
  }

  /** Anyone who knows the secret can send one in a hello, so what a revoked key signed must come through a member. */
  #hear(id: string, revocation: Uint8Array, peer: Uint8Array): boolean {
    const membership = this.#all.get(id)
    if (membership === undefined) return false
    try {
      const { revocations, network } = membership
      const heard = decodeRevocation(revocation, network)
      if (heard.delegation !== undefined && this.isHeldBack(network, peerIdOf(peer))) return false
      if (!revocations.noteIfVoid(heard, peer) && !revocations.noteIfMisled(heard, peer))
        membership.takeRevocation(revocation)
      return true
    } catch (error) {
      this.#log.warn({ network: id, reason: reasonOf(error) }, 'revocation.refused')
      return false
    }
  }

  #certify(network: Uint8Array, { memberName, labels = {} }: Own, root: StatementSigner) {
    const issued = this.now()
    const subject = this.key.publicKey
    const times = { issued, notBefore: issued, notAfter: issued + LIFETIME_MS }
    return issueCertificate({ network, subject, name: toMemberName(memberName) ?? 'node', labels, ...times }, root)
  }

  #certifySelf({ id, name, secret, signer }: Omit<ExportedRoot, 'rootKey'> & { signer: StatementSigner }, own: Own) {
    const network = Uint8Array.from(fromHex(id))
    const chain = this.#certify(network, own, signer)
    const membership = this.join({ network, name, secret, signature: signSecret(secret, signer), chain })
    writeFileSync(this.#restoreMark(id), '', { mode: 0o600, flush: true })
    return membership
  }

  #rejoin(
    present: Membership,
    { secret, chain }: Pick<Joined, 'secret' | 'chain'>,
    inviter: string | undefined,
  ): Membership {
    if (!sameBytes(secret, present.secret))
      throw new AgentError(
        'not-allowed',
        `the inviting node has a different secret for the network "${present.name}"`,
        {
          next: `One of the two nodes was given a false secret. Leave the network and rejoin with a token from someone you trust.`,
        },
      )
    const { network, revocations } = present
    const verdict = judgeChain(chain, { network, subject: this.key.publicKey, now: this.now(), revocations })
    // A machine that was no longer a member may have missed any number of revocations.
    const isBehind = this.#awaited.has(present.id) || present.fault() !== undefined
    if (isBehind && inviter !== undefined && 'member' in verdict) {
      this.#rows.setAwaited(present.id, inviter)
      this.#awaited.set(present.id, inviter)
    }
    // Any delegate can make a token, and call it one for another network.
    if ('member' in verdict && present.fault() === undefined && harmOf(chain, present, this.now())) {
      const { name, labels } = present.self
      if (verdict.member.name === name && hasLabels(labels, verdict.member.labels)) return present
      throw new AgentError(
        'not-allowed',
        `this machine is already ${name} in "${present.name}", and a delegate’s token cannot replace its certificate with a lesser one`,
        {
          next: 'To change its name or labels, run `agent member rename` or `agent member label` on the machine with the root key.',
        },
      )
    }
    try {
      present.takeChain(chain)
    } catch (cause) {
      throw new AgentError('not-allowed', `"${present.name}" cannot be joined: ${reasonOf(cause)}`, { cause })
    }
    return present
  }

  #takeRoot(membership: Membership, { id, rootKey }: ExportedRoot): void {
    this.#roots.put(id, rootKey)
    this.#rows.setRootExported(id, this.now())
    this.#exported.add(id)
    membership.rightsChanged()
  }

  #enter(row: Kept): Membership {
    const membership = this.#keep(row)
    this.#joined.set(row.id, row.name)
    if (row.wasFirst) this.#firsts.add(row.id)
    else this.#firsts.delete(row.id)
    this.#listeners.emit({ id: row.id, what: 'joined' })
    return membership
  }

  #keep({ id, name, secret, chain, rootExportedMs, awaited }: Kept): Membership {
    if (awaited !== undefined) this.#awaited.set(id, awaited)
    if (rootExportedMs !== undefined) this.#exported.add(id)
    const membership = new Membership({
      id,
      name,
      secret,
      chain,
      key: this.key,
      root: { signer: () => this.#roots.signer(id), isExported: () => this.#exported.has(id) },
      isAwaiting: () => this.#awaited.has(id),
      isFirst: () => this.wasFirst(id),
      rows: this.#rows,
      now: this.now,
      log: this.#log,
    })
    const saveWayBack = () => this.#roots.saveWayBack(id, { name, secret, chain: membership.chain.bytes })
    saveWayBack()
    membership.onChange(saveWayBack)
    membership.onChange((what) => this.#listeners.emit({ id, what }))
    this.#all.set(id, membership)
    return membership
  }

  /** For a name that the user has chosen. @throws {AgentError} `usage`, `taken` */
  #checkName(name: string, id?: string): void {
    if (!canBeCalled(name))
      throw new AgentError('usage', `"${name.slice(0, 80)}" is not a valid network name`, {
        next: 'Use lower-case letters, digits and hyphens, at most 63, and nothing that looks like an id.',
      })
    if (RESERVED_NETWORK_NAMES.has(name))
      throw new AgentError('usage', `a network cannot be called "${name}": that name is reserved`, {
        next: `Choose another one, like "my-${name}".`,
      })
    if (this.#isTaken(name, id)) throw new AgentError('taken', `there is a network "${name}" here already`)
  }

  /** Whether another network has the name, or is to get it. */
  #isTaken(name: string, id: string | undefined): boolean {
    return this.#rows.isTaken(name, id) || this.#chosen.values().some((one) => one.name === name && one.id !== id)
  }

  /** The limit is the number of networks that fit in a hello. */
  #checkRoom(): void {
    if (this.#all.size >= NETWORKS_MAX)
      throw new AgentError('limit', `a node can be in at most ${NETWORKS_MAX} networks`, {
        next: 'Leave another one first.',
      })
  }

  /** The name if valid, with a number appended if it is taken or reserved. Only the user's own choice may be that of a network that was left. */
  #freeName(given: string, id: string, isOwnChoice: boolean): string {
    const isInherited = (one: string) => this.#rows.wasAnothers(one, id) && !(isOwnChoice && one === given)
    const isFree = (one: string) => !this.#isTaken(one, id) && !isInherited(one)
    const name = canBeCalled(given) ? given : DEFAULT_NAME
    if (!RESERVED_NETWORK_NAMES.has(name) && isFree(name)) return name
    for (let number = 2; ; number++) {
      const numbered = `${name.slice(0, 63 - `-${number}`.length)}-${number}`
      if (isFree(numbered)) return numbered
    }
  }
}

function canBeCalled(name: string): boolean {
  return isGoodName(name) && !ID_PATTERN.test(name)
}

function rootAbsent({ name }: Membership): AgentError {
  return new AgentError('not-found', `the root key of "${name}" is not on this node`, {
    next: `Import it with \`agent network import-root ${name} FILE\`.`,
  })
}

/**
 * Stores the invitations that this node created: their secrets, what they grant, and who used them. Only this node redeems its tokens, so
 * use counts are exact despite concurrent joins and power failures.
 *
 * Uses are counted per key. A key that retries gets another certificate, since the reply may have been lost, but with its current name and
 * labels. Expired and used-up invitations are kept for a week so that the error can give the reason; withdrawn ones are deleted
 * immediately.
 */
import { randomBytes } from 'node:crypto'
import type { Multiaddr } from '@multiformats/multiaddr'
import type { Grant, TokenDesk, TokenFault } from '../../../../protocols/hello/hello.ts'
import { fromHex, hexOf } from '../../../../protocols/hex.ts'
import { type Labels, namedIn } from '../../../../protocols/membership/labels.ts'
import { signSecret } from '../../../../protocols/membership/network.ts'
import { encodePass } from '../../../../protocols/membership/pass.ts'
import { secretCommitment, TOKEN_SECRET_BYTES, type Token, tokenId } from '../../../../protocols/membership/token.ts'
import { NAME_GLOB_PATTERN } from '../../../../protocols/membership/words.ts'
import { AgentError } from '../../../base/error.ts'
import { type Database, durably, migrate } from '../../state/database.ts'
import type { Networks } from '../joined-networks.ts'
import type { Membership } from '../membership.ts'
import type { Named } from '../names/given-names.ts'
import { checkLabels, toMemberName } from '../names/member-names.ts'
import { inheritedRules, passOnRules, type Replaced, type Succession } from './inheritance.ts'
import type { Issuer } from './issuing.ts'

/** How long an expired or used-up token still gets a specific error. */
const ENDED_KEPT_MS = 7 * 24 * 3_600_000
/** Enough for a fleet. Each use is a database row. */
const USES_MAX = 10_000
/** Tokens in configuration files are long-lived, but one that outlives its machines gets forgotten. */
const LIFETIME_MS_MAX = 366 * 24 * 3_600_000
/** Includes expired and used-up invitations. */
const INVITATIONS_MAX = 1_000
/** The shortest id prefix that users may type. */
const PREFIX_LENGTH_MIN = 4

/** Runs after the Networks and Issuer migrations. */
const SCHEMA = [
  `CREATE TABLE invitations (
     id TEXT PRIMARY KEY,
     network TEXT NOT NULL REFERENCES networks (id) ON DELETE CASCADE,
     secret BLOB NOT NULL,
     name TEXT,
     labels TEXT NOT NULL,
     uses INTEGER NOT NULL,
     issued_ms INTEGER NOT NULL,
     expires_ms INTEGER NOT NULL
   ) STRICT;
   CREATE TABLE invitation_uses (
     invitation TEXT NOT NULL REFERENCES invitations (id) ON DELETE CASCADE,
     key TEXT NOT NULL,
     used_ms INTEGER NOT NULL,
     PRIMARY KEY (invitation, key)
   ) STRICT;`,
  `ALTER TABLE invitations ADD COLUMN incumbent TEXT;
   CREATE INDEX invitations_by_name ON invitations (network, name);
   UPDATE invitations SET incumbent = (SELECT key FROM given_names AS given
     WHERE given.network = invitations.network AND given.name = invitations.name ORDER BY given.rowid);`,
  // JSON: see Replaced.
  'ALTER TABLE invitations ADD COLUMN replaced TEXT;',
]

export type InvitationWish = {
  readonly membership: Membership
  /** This node's listen addresses, without peer ids. */
  readonly addresses: readonly Multiaddr[]
  /** Addresses of members that relay joining nodes to this one. */
  readonly relays?: readonly Multiaddr[]
  /** A name, or a pattern with one `*`. If omitted, the new member chooses. */
  readonly name?: string | undefined
  /** The member that has the name already, and keeps it until it is revoked or renamed. */
  readonly incumbent?: Uint8Array | undefined
  /** The revoked machine whose grants and delegation the new one gets. Requires `name`. */
  readonly replaced?: Replaced | undefined
  readonly labels?: Readonly<Record<string, string>>
  /** How many keys may use it; defaults to 1. */
  readonly uses?: number
  readonly expires: number
}

export type Invitation = {
  /** Hexadecimal. Reveals nothing about the secret. */
  readonly id: string
  /** The network's id. */
  readonly network: string
  readonly name: string | undefined
  readonly labels: Readonly<Record<string, string>>
  readonly uses: number
  readonly used: number
  readonly issued: number
  readonly expires: number
  readonly state: 'open' | 'used-up' | 'expired'
}

/** A newly admitted member. */
export type Redeemed = {
  readonly membership: Membership
  readonly invitation: string
  readonly key: Uint8Array
  readonly name: string
}

type Row = {
  id: string
  network: string
  secret: Uint8Array
  name: string | null
  incumbent: string | null
  replaced: string | null
  labels: string
  uses: number
  issued_ms: number
  expires_ms: number
  used: number
  last_used_ms: number | null
}

const SELECT = `SELECT invitations.*, count(used_ms) AS used, max(used_ms) AS last_used_ms
  FROM invitations LEFT JOIN invitation_uses ON invitation = id`

export type InvitationsOptions = {
  readonly db: Database
  readonly networks: Pick<Networks, 'get' | 'key' | 'isFromBackup'>
  readonly issuer: Issuer
  readonly now?: () => number
  /** No token is redeemed in a network that does not run, since the names in use there are unknown. */
  readonly isRunning?: (network: string) => boolean
  /** Called once a key's first use of an invitation has been stored. */
  readonly onRedeemed?: (redeemed: Redeemed) => void
  /** Called when a key has proven a token, but may not join with it. */
  readonly onRefused?: (refused: Omit<Redeemed, 'name'>, fault: TokenFault) => void
}

export class Invitations implements TokenDesk {
  readonly #options: InvitationsOptions
  readonly #db: Database
  readonly #now: () => number

  constructor(options: InvitationsOptions) {
    migrate(options.db, 'invitations', SCHEMA)
    this.#options = options
    this.#db = options.db
    this.#now = options.now ?? Date.now
    this.#forgetEnded()
  }

  /**
   * Creates an invitation. The token is a secret: anyone who has it can join.
   *
   * @throws {AgentError} `usage`, `not-allowed` when this node could not issue what is promised, `limit`
   */
  create(wish: InvitationWish): { token: Token; invitation: Invitation } {
    const { membership, relays = [], name, incumbent, replaced, labels = {}, uses = 1, expires } = wish
    const now = this.#now()
    checkWish({ name, labels, uses, lifetimeMs: expires - now })
    const { key } = this.#options.networks
    const subject = Uint8Array.from(randomBytes(32))
    const example = this.#options.issuer.nameFor(membership, subject, undefined, name, { incumbent })
    this.#options.issuer.check(membership, { subject, name: example, labels })
    // Otherwise the token may be for the same machine to rejoin, which inherits nothing.
    if (name !== undefined && replaced !== undefined) this.inherited(membership, name, replaced)
    this.#forgetEnded()
    if (this.list().length >= INVITATIONS_MAX)
      throw new AgentError('limit', `there are ${INVITATIONS_MAX} invitations already`, {
        next: 'Withdraw some first.',
      })
    const secret = Uint8Array.from(randomBytes(TOKEN_SECRET_BYTES))
    const id = hexOf(tokenId(secret))
    durably(this.#db, () =>
      this.#db
        .prepare('INSERT INTO invitations VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)')
        .run(
          id,
          membership.id,
          secret,
          name ?? null,
          JSON.stringify(labels),
          uses,
          now,
          expires,
          incumbent ? hexOf(incumbent) : null,
          replaced ? JSON.stringify(replaced) : null,
        ),
    )
    const invitation = this.#read(this.#row(id) as Row)
    const { network } = membership
    // A pass makes the token longer, so include one only if there are relays.
    const pass = relays.length > 0 ? encodePass({ network, expires }, key).bytes : undefined
    const addresses = [...wish.addresses, ...relays]
    const commit = secretCommitment(membership, secret)
    return { token: { network, issuer: key.publicKey, addresses, secret, commit, expires, pass }, invitation }
  }

  /** The rules that a machine would get by joining under the name. @throws {AgentError} `not-allowed` if this node cannot pass them on */
  inherited(membership: Membership, name: string, replaced?: Replaced): string[] {
    return inheritedRules(membership, this.#options.issuer, this.#succession(membership, name, replaced))
  }

  /** Newest first, optionally filtered by network id. */
  list(network?: string): Invitation[] {
    const rows = this.#db.prepare(`${SELECT} GROUP BY id ORDER BY issued_ms DESC, id`).all() as Row[]
    return rows.filter((row) => network === undefined || row.network === network).map((row) => this.#read(row))
  }

  /** The invitations that the key has used, and that another key can still use. */
  stillOpenAfter(network: string, key: Uint8Array): Invitation[] {
    const use = this.#db.prepare('SELECT 1 FROM invitation_uses WHERE invitation = ? AND key = ?')
    return this.list(network).filter(({ id, state }) => state === 'open' && use.get(id, hexOf(key)) !== undefined)
  }

  /** The open invitations whose token gives back what a key has lost, each with one such key. `label` is what it lost, unless it was revoked. */
  waysBack({ id: network, revocations }: Membership): { id: string; key: Uint8Array; label?: string }[] {
    const users = this.#db.prepare('SELECT key FROM invitation_uses WHERE invitation = ?')
    return this.list(network).flatMap(({ id, state, labels }) => {
      const keys = state === 'open' ? users.all(id).map(({ key }) => fromHex(key as string)) : []
      const revoked = keys.find((one) => revocations.isRevoked(one))
      if (revoked) return { id, key: revoked }
      for (const key of keys) {
        if (revocations.effectiveFor(key).length === 0) continue
        const name = this.#options.issuer.names.nameOf(network, key)
        const left = revocations.labelsNow(key, labels, this.#now(), { name })
        const lost = Object.entries(labels).find(([label, value]) => left[label] !== value)
        if (lost) return { id, key, label: lost.join('=') }
      }
      return []
    })
  }

  /** Deletes an invitation. Members that already used it stay. @throws {AgentError} as `get` */
  withdraw(reference: string): Invitation {
    const found = this.get(reference)
    durably(this.#db, () => this.#db.prepare('DELETE FROM invitations WHERE id = ?').run(found.id))
    return found
  }

  /** By a prefix of its id. @throws {AgentError} `not-found`; `usage` if the prefix is ambiguous */
  get(reference: string): Invitation {
    const isPrefix = reference.length >= PREFIX_LENGTH_MIN
    const [found, ...others] = isPrefix ? this.list().filter(({ id }) => id.startsWith(reference.toLowerCase())) : []
    if (others.length > 0) throw new AgentError('usage', `several invitations have an id that begins with ${reference}`)
    if (found === undefined)
      throw new AgentError('not-found', `this node has no invitation ${reference.slice(0, 80)}`, {
        next: '`agent network show` lists its invitations.',
      })
    return found
  }

  isPromised(network: string, name: string): boolean {
    return this.#promising(network, name).length > 0
  }

  /** Whether an invitation promises the name to another machine. */
  isPromisedAway(network: string, { key, name }: Named): boolean {
    return this.#promising(network, name).some((row) => row.incumbent !== hexOf(key) && !this.hasUsed(row.id, key))
  }

  find(id: Uint8Array): Pick<Token, 'network' | 'secret'> | undefined {
    const row = this.#row(hexOf(id))
    const membership = row && this.#options.networks.get(row.network)
    if (row === undefined || membership === undefined || this.#isForgotten(row)) return undefined
    return { network: membership.network, secret: row.secret }
  }

  refused(id: Uint8Array, key: Uint8Array, fault: TokenFault): void {
    const row = this.#row(hexOf(id))
    const membership = row && this.#options.networks.get(row.network)
    if (membership) this.#options.onRefused?.({ membership, invitation: hexOf(id), key }, fault)
  }

  /** Synchronous and in one transaction, so concurrent joins are serialised. */
  redeem(id: Uint8Array, key: Uint8Array, wished?: string): Grant | TokenFault {
    const { networks, issuer, isRunning, onRedeemed } = this.#options
    const row = this.#row(hexOf(id))
    const membership = row && networks.get(row.network)
    if (row === undefined || membership === undefined || this.#isForgotten(row)) return 'unknown-token'
    if (membership.revocations.isRevoked(key)) return 'revoked'
    const isAgain = this.hasUsed(row.id, key)
    if (!isAgain && row.used >= row.uses) return 'used-up'
    if (this.#now() >= row.expires_ms) return 'token-expired'
    if (membership.can('issue') === undefined || membership.fault() !== undefined) return 'not-issuing'
    if (isRunning?.(membership.id) === false) return 'not-issuing'
    const replaced = row.replaced === null || isAgain ? undefined : (JSON.parse(row.replaced) as Replaced)
    try {
      if (row.name !== null && !isAgain)
        passOnRules(membership, issuer, key, this.#succession(membership, row.name, replaced))
      const chain = durably(this.#db, () => {
        const promised = this.#promising(row.network).flatMap(({ name }) => name ?? [])
        const incumbent = row.incumbent === null ? undefined : fromHex(row.incumbent)
        const invited = () => ({
          name: issuer.nameFor(membership, key, wished, row.name ?? undefined, { promised, incumbent }),
          invitedAs: row.name ?? '*',
          labels: labelsFor(membership, key, row),
        })
        if (isAgain) return issuer.reissue(membership, key, invited)
        this.#db.prepare('INSERT OR IGNORE INTO invitation_uses VALUES (?, ?, ?)').run(row.id, hexOf(key), this.#now())
        return issuer.issue(membership, { subject: key, ...invited() })
      })
      const delegation = replaced?.delegation
      if (delegation && delegation.notAfter > this.#now() && membership.rootKey !== 'absent')
        issuer.delegate(membership, key, delegation)
      if (!isAgain) onRedeemed?.({ membership, invitation: row.id, key, name: chain.statement.name })
      const { name, secret } = membership
      const root = membership.ways('issue').find(({ delegation }) => delegation === undefined)
      return { name, secret, signature: root && signSecret(secret, root.signer), chain }
    } catch (error) {
      // The delegation no longer allows this name, the name makes the certificate too long, or its denials cannot be passed on.
      if (error instanceof AgentError) return 'not-issuing'
      throw error
    }
  }

  /**
   * Those with this name, or any, that have uses left or whose users got other names. They count until they are forgotten, since the inviter may
   * not have noticed that one expired, or that the name was taken.
   */
  #promising(network: string, name?: string): Row[] {
    const sql = `${SELECT} WHERE network = ? AND name = coalesce(?, name) GROUP BY id`
    const rows = this.#db.prepare(sql).all(network, name ?? null) as Row[]
    const isKept = (row: Row) =>
      this.#options.issuer.names.bearersOf(network, row.name as string).some((key) => this.hasUsed(row.id, key))
    return rows.filter((row) => !this.#isForgotten(row) && (row.used < row.uses || !isKept(row)))
  }

  #succession({ id }: Membership, name: string, replaced: Replaced | undefined): Succession {
    return { name, replaced, isPolicyStale: this.#options.networks.isFromBackup(id) }
  }

  #row(id: string): Row | undefined {
    return this.#db.prepare(`${SELECT} WHERE id = ? GROUP BY id`).get(id) as Row | undefined
  }

  hasUsed(id: string, key: Uint8Array): boolean {
    return (
      this.#db.prepare('SELECT 1 FROM invitation_uses WHERE invitation = ? AND key = ?').get(id, hexOf(key)) !==
      undefined
    )
  }

  #read(row: Row): Invitation {
    const { id, network, uses, used } = row
    const isExpired = this.#now() >= row.expires_ms
    return {
      id,
      network,
      name: row.name ?? undefined,
      labels: JSON.parse(row.labels) as Record<string, string>,
      uses,
      used,
      issued: row.issued_ms,
      expires: row.expires_ms,
      state: used >= uses ? 'used-up' : isExpired ? 'expired' : 'open',
    }
  }

  #isForgotten(row: Row): boolean {
    const usedUp = row.used >= row.uses ? (row.last_used_ms ?? row.issued_ms) : Number.POSITIVE_INFINITY
    return this.#now() >= Math.min(row.expires_ms, usedUp) + ENDED_KEPT_MS
  }

  #forgetEnded(): void {
    const rows = this.#db.prepare(`${SELECT} GROUP BY id`).all() as Row[]
    const ended = rows.filter((row) => this.#isForgotten(row))
    if (ended.length === 0) return
    durably(this.#db, () => {
      for (const { id } of ended) this.#db.prepare('DELETE FROM invitations WHERE id = ?').run(id)
    })
  }
}

/**
 * The invitation's labels, except those that the key has lost since it was created. Redeeming is dated now, and would undo that. Only the root key's
 * word brings one back, since a delegate's would otherwise outlast the delegate.
 */
function labelsFor({ revocations }: Membership, key: Uint8Array, row: Row): Labels {
  const since = revocations.effectiveFor(key).filter(({ statement }) => statement.issued > row.issued_ms)
  const isKept = ([label, value]: [string, string]) => {
    const last = since.find(({ statement, delegation }) =>
      statement.labels?.[label] === value ? delegation === undefined : (namedIn(statement)?.includes(label) ?? true),
    )
    return last === undefined || last.statement.labels?.[label] === value
  }
  return Object.fromEntries(Object.entries(JSON.parse(row.labels) as Labels).filter(isKept))
}

type Checked = Required<Pick<InvitationWish, 'labels' | 'uses'>> & { name: string | undefined; lifetimeMs: number }

/** @throws {AgentError} `usage` */
function checkWish({ name, labels, uses, lifetimeMs }: Checked): void {
  checkLabels(labels)
  if (!Number.isInteger(uses) || uses < 1 || uses > USES_MAX)
    throw new AgentError('usage', `an invitation must allow 1 to ${USES_MAX} uses`)
  if (!(lifetimeMs > 0 && lifetimeMs <= LIFETIME_MS_MAX))
    throw new AgentError('usage', 'an invitation must expire between now and one year from now')
  if (name === undefined) return
  const isGood = NAME_GLOB_PATTERN.test(name) && toMemberName(name.replace('*', 'x')) === name.replace('*', 'x')
  if (!isGood)
    throw new AgentError('usage', `"${name.slice(0, 80)}" is not a valid member name`, {
      next: "Use up to 63 lower-case letters, digits and hyphens. A * is replaced by characters unique to each member: 'ci-*'.",
    })
}

/**
 * The trusted signing keys, and verification of store paths against them. Keys come from the configuration, from `agent
 * trust add` (stored in the state database), and from members of closed networks with the `content:sign` grant. A path
 * is trusted if the required number of distinct signers signed it, or if the agent's own key did, which signs only locally
 * built or already verified paths.
 */
import { AgentError } from '../../../base/error.ts'
import { type Database, migrate } from '../../../engine/state/database.ts'
import { contentAddressFits, provesContents } from '../formats/content-address.ts'
import { isSignedBy, type PublicKey, parsePublicKey, type SignedFacts, signerOf } from '../formats/signing.ts'
import { CACHE_NIXOS_ORG } from '../keys.ts'

/** Each is tried for a signature that bears its name; a list longer than this is a mistake. */
const KEYS_MAX = 1_000
/** Key names listed in a refusal. */
const NAMED_MAX = 5

const SCHEMA = [`CREATE TABLE trusted_keys (key TEXT PRIMARY KEY, added INTEGER NOT NULL) STRICT`]

export type TrustedKey = { name: string; key: string; origin: 'own' | 'config' | 'added' }

/** All keys of one member count as one signer. */
export type MemberKey = PublicKey & { readonly member?: string }

/** Whether a path may be served to the local Nix, and why. */
export type Verdict =
  /**
   * Either signed by a trusted key, so the agent may re-sign it for this machine, or named after the hash of
   * its NAR. `ca` is set only if it is valid, because signatures do not cover it. `member` is set if the key is trusted only as that member's, who chose its name.
   */
  | { ok: true; by: 'signature'; keyName: string; member?: string; ca: string | undefined }
  | { ok: true; by: 'content'; ca: string }
  /**
   * `forged`: a trusted key is named, but did not sign this. `untrusted`: too few trusted keys have signed it; `counted`
   * has their signatures, if there are any.
   */
  | { ok: false; fault: 'forged' | 'untrusted'; reason: string; counted?: readonly string[] }

export class TrustedKeys {
  readonly #db: Database
  readonly #own: PublicKey
  #config: PublicKey[]
  #required: number
  #added: PublicKey[]
  #changes = 0

  /**
   * `required` is the number of distinct keys that must sign a path. @throws {AgentError} `usage` for an invalid
   * configured key.
   */
  constructor(db: Database, own: PublicKey, config: readonly string[], required = 1) {
    migrate(db, 'trust', SCHEMA)
    this.#db = db
    this.#own = own
    this.#config = config.map(parsePublicKey)
    this.#required = required
    const rows = db.prepare('SELECT key FROM trusted_keys ORDER BY added, key').all() as { key: string }[]
    this.#added = rows.map(({ key }) => parsePublicKey(key))
  }

  /** Applies a reloaded configuration. @throws {AgentError} `usage`, leaving everything unchanged */
  configure(config: readonly string[], required = this.#required): void {
    this.#config = config.map(parsePublicKey)
    this.#required = required
    this.#changes++
  }

  /** Grows whenever a path that was trusted may no longer be. */
  get changes(): number {
    return this.#changes
  }

  list(): TrustedKey[] {
    const view = (origin: TrustedKey['origin']) => (key: PublicKey) => ({ name: key.name, key: key.text, origin })
    return [view('own')(this.#own), ...this.#config.map(view('config')), ...this.#added.map(view('added'))]
  }

  /** Whether this exact key (`name:base64`) is trusted. */
  has(text: string): boolean {
    return this.#keys().some((key) => key.text === text)
  }

  /** Whether the user chose to trust this key. Anyone can name the default key or this agent's own, and no other agent signs with them. */
  isChosen(text: string): boolean {
    return text !== CACHE_NIXOS_ORG && text !== this.#own.text && this.has(text)
  }

  /** Trusts a key. Idempotent. @throws {AgentError} `usage`, `limit` */
  add(text: string): TrustedKey {
    const key = parsePublicKey(text)
    const known = this.list().find((each) => each.key === key.text)
    if (known) return known
    if (this.#keys().length >= KEYS_MAX)
      throw new AgentError('limit', `the limit of ${KEYS_MAX} trusted keys has been reached`)
    this.#db.prepare('INSERT INTO trusted_keys (key, added) VALUES (?, ?)').run(key.text, Date.now())
    this.#added.push(key)
    return { name: key.name, key: key.text, origin: 'added' }
  }

  /**
   * Stops trusting a key, given in full or by name.
   * @throws {AgentError} `not-found`; `usage` if the name is ambiguous or the key did not come from `agent trust add`.
   */
  remove(keyOrName: string): TrustedKey {
    const wanted = keyOrName.trim()
    const found = this.list().filter(({ name, key }) => key === wanted || name === wanted)
    const [one] = found
    if (!one) {
      throw new AgentError('not-found', `${JSON.stringify(wanted)} is not a key that you have added`, {
        next: 'See `agent trust ls`. To stop trusting a member, run `agent deny NAME content:sign`.',
      })
    }
    if (found.length > 1) {
      throw new AgentError('usage', `${found.length} trusted keys are named ${wanted}`, {
        next: `Specify the full key: ${found.map(({ key }) => key).join(' or ')}`,
      })
    }
    if (one.origin !== 'added') {
      const where = one.origin === 'own' ? "is this agent's own key" : 'comes from the configuration'
      throw new AgentError('usage', `${one.name} ${where} and cannot be removed with this command`, {
        ...(one.origin === 'config' && { next: 'Remove it from `trusted_keys` and reload the agent.' }),
      })
    }
    this.#db.prepare('DELETE FROM trusted_keys WHERE key = ?').run(one.key)
    this.#added = this.#added.filter(({ text }) => text !== one.key)
    this.#changes++
    return one
  }

  /**
   * Verifies a path by its signatures or content address. `members` are the keys that the source network's policy
   * allows to sign.
   */
  judge(
    facts: SignedFacts & { ca?: string | undefined },
    signatures: readonly string[],
    members: readonly MemberKey[] = [],
  ): Verdict {
    const ca = facts.ca !== undefined && contentAddressFits(facts, facts.ca) ? facts.ca : undefined
    const configured = this.#keys()
    const keys = [...configured, ...members]
    const signers = new Map<string, PublicKey>()
    const counted = new Map<string, string>()
    for (const signature of signatures) {
      const signer: MemberKey | undefined = keys.find(
        (key) => !signers.has(key.text) && isSignedBy(key, facts, signature),
      )
      if (!signer) continue
      signers.set(signer.text, signer)
      counted.set(namelessOf(signer), signature)
      if (signer.text === this.#own.text || countSigners([...counted.keys()], configured, members) >= this.#required)
        return { ok: true, by: 'signature', keyName: signer.name, ...(signer.member && { member: signer.member }), ca }
    }
    // Asked for a derivation, Nix runs its builder.
    if (ca !== undefined && provesContents(facts, ca) && !facts.path.endsWith('.drv'))
      return { ok: true, by: 'content', ca }
    if (facts.ca !== ca) {
      return { ok: false, fault: 'forged', reason: `its content address does not match ${facts.path}` }
    }
    const good = [...signers.values()].map(({ name }) => name)
    const others = [...new Set(signatures.map(signerOf))].filter((name) => !good.includes(name))
    const forged = others.find((name) => keys.some((key) => key.name === name))
    if (forged !== undefined) {
      return {
        ok: false,
        fault: 'forged',
        reason: `its signature by ${forged} does not match the metadata that the peer sent`,
      }
    }
    return {
      ok: false,
      fault: 'untrusted',
      reason: `it is ${this.#lack(good, others, keys)}`,
      ...(counted.size > 0 && { counted: [...counted.values()] }),
    }
  }

  /** As `judge`, with the members of any one network. Those of two networks do not add up. */
  judgeInAny(
    path: SignedFacts & { signatures: readonly string[] },
    networks: readonly (readonly MemberKey[])[],
  ): Verdict {
    const verdicts = networks.values().map((members) => this.judge(path, path.signatures, members))
    return verdicts.find(({ ok }) => ok) ?? this.judge(path, path.signatures)
  }

  /** Explains which keys signed, how many are required, and which are trusted. */
  #lack(good: readonly string[], others: readonly string[], keys: readonly PublicKey[]): string {
    const signed = [
      ...(good.length > 0 ? [`signed by ${named(good)}, which this agent trusts`] : []),
      ...(others.length > 0 ? [`signed by ${named(others)}, which this agent does not trust`] : []),
    ]
    const count = this.#required === 1 ? 'a signature' : `signatures by ${this.#required} different keys`
    const names = keys.map(({ name }) => name).filter((name) => name !== this.#own.name)
    const of = names.length > 0 ? `: ${named([...new Set(names)])}` : ', but no trusted keys are configured'
    return `${signed.join(' and ') || 'not signed'}; it needs ${count} that this agent trusts${of}`
  }

  #keys(): PublicKey[] {
    return [this.#own, ...this.#config, ...this.#added]
  }
}

/**
 * How many different parties are behind some keys. Members announce keys without proof, so a claim to somebody else's key must never
 * lower the count: each member is matched with one of its keys, in the way that covers the most.
 */
function countSigners(
  keys: readonly string[],
  configured: readonly PublicKey[],
  members: readonly MemberKey[],
): number {
  const keyOf = new Map<string, string>()
  const match = (key: string, tried: Set<string>): boolean => {
    const claimants = members.filter((one) => namelessOf(one) === key).map(({ member }) => member ?? key)
    for (const member of claimants) {
      if (tried.has(member)) continue
      tried.add(member)
      const earlier = keyOf.get(member)
      if (earlier !== undefined && !match(earlier, tried)) continue
      keyOf.set(member, key)
      return true
    }
    return claimants.length === 0
  }
  return Math.max(
    keys.filter((key) => match(key, new Set())).length,
    keys.filter((key) => configured.some((one) => namelessOf(one) === key)).length,
  )
}

/** A key is the same under any name. */
function namelessOf({ name, text }: PublicKey): string {
  return text.slice(name.length)
}

function named(names: readonly string[]): string {
  const more = names.length > NAMED_MAX ? `, and ${names.length - NAMED_MAX} more` : ''
  return `${names.slice(0, NAMED_MAX).join(', ')}${more}`
}

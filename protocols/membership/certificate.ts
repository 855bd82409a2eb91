/**
 * Member certificates, issuer delegations, and the verification of both. See spec.md.
 *
 * A network's id identifies its root key, so a chain is self-contained: verification looks up nothing but revocations.
 */
import { z } from 'zod'
import { decodeCbor, encodeCbor } from '../cbor.ts'
import { WireError } from '../error.ts'
import { networkOf } from './network.ts'
import {
  bytes32,
  encodeStatement,
  type Form,
  fitsName,
  isLabelValue,
  isSigned,
  LIFETIME_MS_MAX,
  labelMap,
  memberName,
  parseStatement,
  SKEW_MS_MAX,
  STATEMENT_BYTES_MAX,
  type Statement,
  type StatementSigner,
  sameBytes,
  statementBytes,
  timeMs,
} from './statement.ts'
import { isMisleading, NAME_GLOB_PATTERN } from './words.ts'

/** A statement and its delegation, plus encoding overhead. */
export const CHAIN_BYTES_MAX = 2 * STATEMENT_BYTES_MAX + 16
/** Names and label values that a delegation lists. */
const LISTED_MAX = 16
/** Earlier issuers that a renewed certificate can list. The maximum makes it a third longer. */
export const RENEWED_MAX = 4
/** Revocations of those issuers that it can name. */
export const HEEDED_MAX = 8
/** Caches parsed chains (4 KB each) and their signature checks, since the same peers keep reconnecting. */
const CHAINS_KEPT_MAX = 1_024

/** Why a chain is invalid. The code is sent to the peer so that it can inform its user. */
export type Fault =
  /** From another network, or signed by an unauthorised key. */
  | 'foreign'
  /** Issued to a key other than the presenter's. */
  | 'not-yours'
  | 'bad-signature'
  /** The issuer exceeded its delegation. */
  | 'exceeds'
  | 'not-yet-valid'
  | 'expired'
  | 'revoked'
  | 'issuer-revoked'

const lifetime = { issued: timeMs, notBefore: timeMs, notAfter: timeMs }

/** The facts about a delegate's certificate that still matter after another issuer renews it. `delegated` dates its delegation. */
const renewed = z.strictObject({ issuer: bytes32, issued: timeMs, delegated: timeMs })

const certificateFields = z
  .strictObject({
    v: z.literal(1),
    network: bytes32,
    subject: bytes32,
    name: memberName,
    labels: labelMap(isLabelValue),
    /** The earlier certificates it relies on. Voiding one of them voids this one too. */
    renews: z.array(renewed).min(1).max(RENEWED_MAX).optional(),
    /** The revocations of those delegates' certificates that the issuer knew and applied: see `heedMark`. */
    heeds: z.array(bytes32).min(1).max(HEEDED_MAX).optional(),
    ...lifetime,
    issuer: bytes32,
  })
  .refine(hasLifetime, 'not a lifetime')

/** Unknown rights grant nothing, so later versions can add more. */
const right = z.string().regex(/^[a-z-]{1,32}$/, 'not a right')

const delegationFields = z
  .strictObject({
    v: z.literal(1),
    network: bytes32,
    subject: bytes32,
    may: z.array(right).min(1).max(8),
    names: z.array(z.string().regex(NAME_GLOB_PATTERN, 'not a pattern of names')).max(LISTED_MAX).optional(),
    labels: labelMap(isListOfValues).optional(),
    lifetimeMsMax: timeMs,
    ...lifetime,
    issuer: bytes32,
  })
  .refine(hasLifetime, 'not a lifetime')

const endorsedParts = z.array(z.instanceof(Uint8Array)).min(1).max(2)

export type CertificateFields = z.infer<typeof certificateFields>
export type DelegationFields = z.infer<typeof delegationFields>
export type Renewed = z.infer<typeof renewed>
type Certificate = Statement<CertificateFields>
export type Delegation = Statement<DelegationFields>
/** What a delegation can give. */
export type Right = 'issue' | 'revoke' | 'policy'

const CERTIFICATE: Form<CertificateFields> = {
  domain: 'undernet/member/1\0',
  schema: certificateFields,
  bytesMax: STATEMENT_BYTES_MAX,
}
const DELEGATION: Form<DelegationFields> = {
  domain: 'undernet/issuer/1\0',
  schema: delegationFields,
  bytesMax: STATEMENT_BYTES_MAX,
}

/** A statement with the delegation of its issuer; without one the issuer is the root key. */
export type Endorsed<T> = {
  readonly statement: Statement<T>
  readonly delegation: Delegation | undefined
  /** The encoding of both, for transmission and storage. */
  readonly bytes: Uint8Array
}

/** A certificate with its issuer's delegation. */
export type Chain = Endorsed<CertificateFields>

/** A member, as described by a verified chain. */
export type Member = {
  readonly network: Uint8Array
  /** The node's raw Ed25519 public key. */
  readonly key: Uint8Array
  readonly name: string
  readonly labels: Readonly<Record<string, string>>
  readonly issued: number
  readonly notAfter: number
  /** The key that signed the certificate: the root's, or a delegate's. */
  readonly issuer: Uint8Array
  readonly chain: Chain
}

/** Any statement, with its delegation unless the root key signed it. */
export type Signed = {
  readonly statement: {
    readonly id: Uint8Array
    readonly issuer: Uint8Array
    readonly issued: number
    /** Certificates only. */
    readonly renews?: readonly Renewed[] | undefined
    readonly heeds?: readonly Uint8Array[] | undefined
  }
  readonly delegation: { readonly issued: number } | undefined
}

/** Checks a member against known revocations; see Revocations. */
export type RevocationCheck = {
  faultOf(member: { readonly key: Uint8Array; readonly chain: Signed }): 'revoked' | 'issuer-revoked' | undefined
}

export type JudgedBy = {
  readonly network: Uint8Array
  /** The expected subject: the key authenticated by the secure channel. */
  readonly subject: Uint8Array
  readonly now: number
  readonly revocations: RevocationCheck
}

export type Refusal = { readonly fault: Fault; readonly why: string }
export type Verdict = { readonly member: Member } | Refusal

/** @throws {RangeError} if the result would be invalid, which is a bug in the caller. */
export function issueCertificate(
  fields: Omit<CertificateFields, 'v' | 'issuer'>,
  issuer: StatementSigner,
  delegation?: Delegation,
): Chain {
  const certificate = encodeStatement<CertificateFields>(
    CERTIFICATE,
    { v: 1, ...fields, issuer: issuer.publicKey },
    issuer,
  )
  return endorse(certificate, delegation)
}

/** @throws {RangeError} if the result would be invalid, which is a bug in the caller. */
export function issueDelegation(fields: Omit<DelegationFields, 'v' | 'issuer'>, root: StatementSigner): Delegation {
  return encodeStatement(DELEGATION, { v: 1, ...fields, issuer: root.publicKey }, root)
}

/** Claims that are copied from valid certificates may not fit, since `renews` grows. */
export function fitsInCertificate(fields: Omit<CertificateFields, 'v' | 'issuer'>): boolean {
  return statementBytes({ v: 1, ...fields, issuer: new Uint8Array(32) }) <= CERTIFICATE.bytesMax
}

export function endorse<T>(statement: Statement<T>, delegation: Delegation | undefined): Endorsed<T> {
  const parts = delegation === undefined ? [statement.bytes] : [statement.bytes, delegation.bytes]
  return { statement, delegation, bytes: encodeCbor(parts) }
}

/**
 * Parses a statement and its delegation without checking signatures or context.
 *
 * @throws {WireError} `too-large`, `malformed`
 */
export function decodeEndorsed<T>(form: Form<T>, bytes: Uint8Array): Endorsed<T> {
  if (bytes.byteLength > form.bytesMax + STATEMENT_BYTES_MAX + 16) throw new WireError('too-large', 'too many bytes')
  const [first, second] = decodeCbor(bytes, endorsedParts)
  if (first === undefined) throw new WireError('malformed', 'no statement')
  const statement = parseStatement(form, first)
  return { statement, delegation: second && keptIn(delegationsKept, second, decodeDelegation), bytes }
}

/** @throws {WireError} `too-large`, `malformed` */
export function decodeChain(bytes: Uint8Array): Chain {
  if (bytes.byteLength > CHAIN_BYTES_MAX) throw new WireError('too-large', `a chain of ${bytes.byteLength} bytes`)
  return keptIn(chainsKept, bytes, (copy) => decodeEndorsed(CERTIFICATE, copy))
}

/** @throws {WireError} `too-large`, `malformed` */
export function decodeDelegation(bytes: Uint8Array): Delegation {
  return parseStatement(DELEGATION, bytes)
}

/**
 * Parses a delegation and verifies that this network's root signed it. Does not check its validity period.
 *
 * @throws {WireError} `too-large`, `malformed`, `bad-signature`, `refused`
 */
export function verifyDelegation(bytes: Uint8Array, network: Uint8Array): Delegation {
  const delegation = decodeDelegation(bytes)
  if (!sameBytes(delegation.network, network) || !sameBytes(networkOf(delegation.issuer), network))
    throw new WireError('refused', 'the delegation is not by the root key of this network')
  if (!isSigned(DELEGATION, delegation, delegation.issuer))
    throw new WireError('bad-signature', 'the delegation has an invalid signature')
  return delegation
}

/** Whether the chain makes its subject a member now, and if not, why. Depends on nothing but its arguments. Reasons omit the name, which may be another's. */
export function judgeChain(chain: Chain, by: JudgedBy): Verdict {
  const { statement: certificate, delegation } = chain
  const { subject, name, labels: given, issued, notBefore, notAfter, issuer } = certificate
  if (!sameBytes(certificate.network, by.network)) return no('foreign', 'the certificate belongs to another network')
  if (!sameBytes(subject, by.subject)) return no('not-yours', 'the certificate belongs to another key')
  const fault = endorsementFault(CERTIFICATE, chain, 'issue') ?? excessOf(certificate, delegation)
  if (fault !== undefined) return fault
  // Any revocation of that issuer would end it, even one by its own holder that keeps it.
  if (certificate.renews?.some((one) => one.issued > notBefore + SKEW_MS_MAX))
    return no('exceeds', 'the certificate renews one that is dated after it')
  if (by.now + SKEW_MS_MAX < notBefore)
    return no('not-yet-valid', `the certificate begins at ${iso(notBefore)}, and it is ${iso(by.now)}`)
  if (by.now >= notAfter) return no('expired', `the certificate expired at ${iso(notAfter)}`)
  const member = { network: by.network, key: subject, name, labels: given, issued, notAfter, issuer, chain }
  const revoked = by.revocations.faultOf(member)
  if (revoked === 'revoked') return no(revoked, 'the key was revoked')
  if (revoked !== undefined) return no(revoked, 'the issuer of the certificate was revoked')
  return { member }
}

/** Reads and judges a chain. @throws {WireError} `too-large`, `malformed`, `bad-signature`, `refused` */
export function verifyChain(bytes: Uint8Array, by: JudgedBy): Member {
  const verdict = judgeChain(decodeChain(bytes), by)
  if ('member' in verdict) return verdict.member
  throw new WireError(verdict.fault === 'bad-signature' ? 'bad-signature' : 'refused', verdict.why)
}

/** Verifies both signatures, and that the issuer is the network's root or held the required right at the time of issue. */
export function endorsementFault<T extends { network: Uint8Array; issuer: Uint8Array; issued: number }>(
  form: Form<T>,
  endorsed: Endorsed<T>,
  needed: Right,
): Refusal | undefined {
  const { statement, delegation } = endorsed
  const root = delegation?.issuer ?? statement.issuer
  if (!sameBytes(networkOf(root), statement.network)) return no('foreign', 'not issued by this network')
  if (delegation !== undefined) {
    if (!sameBytes(delegation.network, statement.network))
      return no('foreign', 'the delegation belongs to another network')
    if (!sameBytes(delegation.subject, statement.issuer)) return no('foreign', 'the delegation belongs to another key')
  }
  if (!isWellSigned(form, statement) || (delegation !== undefined && !isWellSigned(DELEGATION, delegation)))
    return no('bad-signature', 'a signature is invalid')
  if (delegation === undefined) return undefined
  if (!delegation.may.includes(needed)) return no('exceeds', `its issuer has no right to ${needed}`)
  if (statement.issued < delegation.notBefore || statement.issued >= delegation.notAfter)
    return no('exceeds', 'it was issued outside the validity period of its delegation')
  return undefined
}

/** Checks that a certificate stays within its issuer's delegation. */
function excessOf(certificate: Certificate, delegation: Delegation | undefined): Refusal | undefined {
  if (delegation === undefined) return undefined
  const { lifetimeMsMax } = delegation
  if (certificate.notAfter > delegation.notAfter) return no('exceeds', 'the certificate outlives its issuer')
  if (certificate.notAfter - certificate.issued > lifetimeMsMax)
    return no('exceeds', 'the certificate lasts longer than its delegation allows')
  const excess = excessIn(certificate, delegation)
  return excess === undefined ? undefined : no('exceeds', `its issuer may not give ${excess}`)
}

/** Describes a name or label that the delegate may not assign; undefined if all are allowed. */
export function excessIn(
  { name, labels }: { readonly name?: string; readonly labels: Readonly<Record<string, string>> },
  { names, labels: allowed }: Pick<DelegationFields, 'names' | 'labels'>,
): string | undefined {
  if (name !== undefined && isMisleading(name)) return 'a name that passes for an id or for all members'
  if (name !== undefined && names !== undefined && !names.some((pattern) => fitsName(pattern, name)))
    return `the name "${name}"`
  for (const [key, value] of Object.entries(labels)) {
    const values = allowed && Object.hasOwn(allowed, key) ? allowed[key] : undefined
    if (allowed !== undefined && !(values?.includes(value) || values?.includes('*'))) return `the label ${key}=${value}`
  }
  return undefined
}

/** Whether the newer delegation allows every name that the older one does. */
export function areNamesWithin(older: Delegation, { names }: Delegation): boolean {
  return names === undefined || older.names?.every((name) => names.includes(name)) === true
}

/** Whether the newer delegation grants everything the older one does, for at least as long. */
export function isWithin(older: Delegation, newer: Delegation): boolean {
  const areLabelsWithin =
    newer.labels === undefined ||
    (older.labels !== undefined &&
      Object.entries(older.labels).every(([key, values]) => {
        const allowed = newer.labels && Object.hasOwn(newer.labels, key) ? newer.labels[key] : undefined
        return values.every((value) => allowed?.includes(value) || allowed?.includes('*'))
      }))
  return (
    older.may.every((right) => newer.may.includes(right)) &&
    areNamesWithin(older, newer) &&
    areLabelsWithin &&
    older.lifetimeMsMax <= newer.lifetimeMsMax &&
    older.notAfter <= newer.notAfter
  )
}

/** Keyed by their full encoding. */
const chainsKept = new Map<string, Chain>()
/** A delegate attaches the same one to thousands of statements. */
const delegationsKept = new Map<string, Delegation>()
/** Immutable objects whose signatures have been verified. */
const wellSigned = new WeakSet<object>()

function keptIn<T>(cache: Map<string, T>, bytes: Uint8Array, decode: (bytes: Uint8Array) => T): T {
  const name = Buffer.from(bytes.buffer, bytes.byteOffset, bytes.byteLength).toString('latin1')
  const kept = cache.get(name)
  if (kept !== undefined) return kept
  // A copy: what arrived may be part of a much larger buffer.
  const decoded = decode(Uint8Array.from(bytes))
  if (cache.size >= CHAINS_KEPT_MAX) cache.clear()
  cache.set(name, decoded)
  return decoded
}

function isWellSigned(form: Pick<Form<unknown>, 'domain'>, statement: Statement<{ issuer: Uint8Array }>): boolean {
  if (wellSigned.has(statement)) return true
  if (isSigned(form, statement, statement.issuer)) wellSigned.add(statement)
  return wellSigned.has(statement)
}

function no(fault: Fault, why: string): Refusal {
  return { fault, why }
}

function iso(ms: number): string {
  return new Date(Math.min(ms, 8.64e15)).toISOString()
}

/** `*` stands for any value. */
function isListOfValues(value: unknown): value is string[] {
  return Array.isArray(value) && value.length <= LISTED_MAX && value.every((one) => one === '*' || isLabelValue(one))
}

/** Requires issued <= notBefore < notAfter, within the maximum lifetime. */
function hasLifetime({
  issued,
  notBefore,
  notAfter,
}: {
  issued: number
  notBefore: number
  notAfter: number
}): boolean {
  return issued <= notBefore && notBefore < notAfter && notAfter - issued <= LIFETIME_MS_MAX
}

/** Whether the key signed the certificate, or one that it renews. */
export function isLetInBy({ statement: { issuer, renews = [] } }: Chain, key: Uint8Array): boolean {
  return sameBytes(issuer, key) || renews.some((one) => sameBytes(one.issuer, key))
}

/** Whether the chain depends on more than one delegate. Any of them could have made the others up. */
export function isJoint(chain: Chain): boolean {
  const [first, ...others] = delegatesOf(chain)
  return first !== undefined && others.some((other) => !sameBytes(other, first))
}

/** The delegates that a chain depends on, perhaps with repeats. */
export function delegatesOf({ statement: { issuer, renews = [] }, delegation }: Chain): Uint8Array[] {
  return [...(delegation ? [issuer] : []), ...renews.map((one) => one.issuer)]
}

/** Whether the clock is outside the certificate's lifetime. Its revocations have then not been checked. */
export function isOutOfTime(refusal: Refusal | undefined): boolean {
  return refusal?.fault === 'expired' || refusal?.fault === 'not-yet-valid'
}

/**
 * The hello handshake, which runs on every connection before any other protocol. Both sides prove membership in the networks they share
 * without revealing the others, and a dialler with a token can join. See spec.md.
 *
 * (1) The dialler sends tags that only members can recognise. (2) If the listener finds a shared network, the open network or one of its
 * tokens, it replies with its proofs. (3) The dialler verifies them, sends its own and may proceed. (4) The listener verifies those and
 * sends a verdict with any refusals or grants.
 *
 * This module does not dial, store or log. It throws WireError, after which the connection must be closed.
 */
import { randomBytes, randomInt, timingSafeEqual } from 'node:crypto'
import { WireError } from '../error.ts'
import type { Frames } from '../frame.ts'
import { hexOf } from '../hex.ts'
import {
  type Chain,
  decodeChain,
  type Fault,
  judgeChain,
  type Member,
  type RevocationCheck,
} from '../membership/certificate.ts'
import type { NetworkSecret } from '../membership/network.ts'
import { decodePass, type Pass } from '../membership/pass.ts'
import type { Revocation, Revocations } from '../membership/revocation.ts'
import { SKEW_MS_MAX, type StatementSigner, sameBytes } from '../membership/statement.ts'
import { secretCommitment, type Token, tokenId } from '../membership/token.ts'
import { NETWORKS_MAX } from './limits.ts'
import {
  CHAINS_BYTES_MAX,
  decodeOpening,
  encodeOpening,
  MESSAGE_BYTES_MAX,
  NONCE_BYTES,
  OPENING_BYTES_MAX,
  type Opening,
  type Proof,
  REFUSAL_BYTES_MAX,
  type Refused,
  TAG_BYTES,
  Transcript,
  tagOf,
  UNDOINGS_MAX,
  VERSION,
  type Verdict,
} from './messages.ts'

/** Used to repeat the hello on an established connection after a membership change. */
export const HELLO_PROTOCOL = '/undernet/hello/1'
/** What anyone can cause without a certificate of the network. */
const FORGED = new Set<Fault>(['foreign', 'not-yours', 'bad-signature'])

/** A network that this node is in. */
export type Credentials = NetworkSecret & {
  /** This node's certificate. */
  readonly chain: Chain
}

/** A live view of the local node's credentials. */
export type Party = {
  readonly key: StatementSigner
  /** At most NETWORKS_MAX. Includes networks this node was revoked from, so that it can pass the revocation on. */
  networks(): readonly Credentials[]
  /** All of this node's certificates, if `networks()` omits those outside their validity period. */
  chains?(): readonly Chain[]
  /** Whether this node takes part in the open network. */
  isOpen(): boolean
  revocations(
    network: Uint8Array,
  ): Pick<Revocations, 'faultOf' | 'against' | 'asMember' | 'isRevoked' | 'noteRefusal' | 'undoings' | 'reprieves'>
  /** Applies a revocation that the peer cited, and returns whether it is valid. Never throws, which would reveal to strangers which networks exist. */
  hear(network: Uint8Array, revocation: Uint8Array, peer: Uint8Array): boolean
  now(): number
}

/** What a token gives. */
export type Grant = {
  /** The network's display name. */
  readonly name: string
  readonly secret: Uint8Array
  /** `signSecret`, if the issuer has the root key. The hello does not check it. */
  readonly signature?: Uint8Array | undefined
  /** The new member's certificate. */
  readonly chain: Chain
}

/** The inviting node's token store. */
export type TokenDesk = {
  /** Also finds recently used-up or expired tokens, so that the holder gets a specific error. */
  find(id: Uint8Array): Pick<Token, 'network' | 'secret'> | undefined
  /**
   * Redeems the token for a key that has proven possession, or returns a fault such as `used-up`. A retry by the same key does not count
   * again, since the reply may have been lost. `wished` is the requested name and is not binding.
   */
  redeem(id: Uint8Array, key: Uint8Array, wished?: string): Promise<Grant | TokenFault> | Grant | TokenFault
  /** Called when a key has proven possession, but may not join. */
  refused?(id: Uint8Array, key: Uint8Array, fault: TokenFault): void
}

/** A relay's admission check for guests. */
export type Door = {
  /** Whether to admit the holder of this pass. Its signature is already verified. */
  admits(pass: Pass): boolean
}

export type TokenFault = 'unknown-token' | 'used-up' | 'token-expired' | 'wrong-secret' | 'not-issuing' | 'revoked'

/** The outcome of a hello. */
export type Admission = {
  /** Both take part in the open network. */
  readonly open: boolean
  /** The peer's memberships, of the networks that both are in. */
  readonly members: readonly Member[]
  /** The peer's rejected chains. Its other memberships still count. */
  readonly faults: readonly ChainFault[]
  /** The pass by which the dialler was admitted, only to be relayed to its signer. */
  readonly guest?: Pass | undefined
}

/** For the peer, which may not have heard of them. */
type Cited = Pick<Refused[number], 'revocation' | 'certificates'>

type ChainFault = Cited & {
  readonly network: Uint8Array
  /** `not-member` means that the local node was revoked. */
  readonly fault: Fault | 'not-member'
  readonly why: string
  /** The rejected chain, if only the time was against it. */
  readonly untimely?: Chain
}

/** The membership obtained with a token. Store it before using it. */
export type Joined = Grant & { readonly network: Uint8Array }

export type Greeting = Admission & {
  readonly joined: Joined | undefined
  /**
   * Resolves to the chains that the listener rejected, if any, or rejects if the stream ends without a verdict. The caller may proceed
   * without waiting for it.
   */
  readonly afterwards: Promise<Refused>
}

export type HelloOptions = {
  readonly party: Party
  /** The raw Ed25519 key that the secure channel proved. */
  readonly peer: Uint8Array
  readonly frames: Pick<Frames, 'read' | 'write'>
  readonly signal: AbortSignal
}

/** A dialler that has sent its proof, with its chains for the networks in `shown`. */
type Dialled = { options: HelloOptions; transcript: Transcript; shown: readonly Credentials[] }

type ListenerOptions = HelloOptions & { readonly desk?: TokenDesk | undefined; readonly door?: Door | undefined }

/**
 * The dialler's side. With a token or a pass, it waits for the verdict. With a token, the peer must be its issuer, and `wished` (a DNS
 * label) is sent as the requested name.
 *
 * @throws {WireError} `refused` with a readable reason; other codes for invalid messages
 */
export async function greet(
  options: HelloOptions & { token?: Token; wished?: string | undefined; pass?: Pass | undefined },
): Promise<Greeting> {
  const { party, peer, frames, signal, token, wished, pass } = options
  notOurselves(options)
  if (token !== undefined && !sameBytes(token.issuer, peer))
    throw new WireError('refused', 'the token was issued by another node')
  const pair = { dialler: party.key.publicKey, listener: peer }
  const transcript = new Transcript(pair)
  const credentials = usable(party)
  const nonce = randomBytes(NONCE_BYTES)
  const opening: Opening = {
    v: VERSION,
    nonce,
    tags: shuffledTags(credentials.map((one) => tagOf(one, nonce, pair))),
    open: party.isOpen(),
    ...(token && { token: tokenId(token.secret) }),
    ...(pass && { pass: pass.bytes }),
  }
  const first = encodeOpening(opening)
  transcript.begin(first)
  await frames.write(first, signal)

  const silence = token === undefined ? 'the peer shares no network with this node' : tokenFaultText('unknown-token')
  const reply = transcript.readReply(await readOr(options, silence))
  const open = opening.open && reply.open
  const certified = certifiedNetworks(reply.chains, credentials, options)
  hear(options, reply, certified)
  const judged = judgeAll(reply.chains, credentials, options)
  const shown = credentials.filter(({ network }) => judged.members.some((one) => sameBytes(one.network, network)))
  const chains = shown.map(({ chain }) => chain.bytes)
  const refused = refusedOf(judged.faults, chains)
  const proof = {
    chains,
    undoings: undoingsOf(options, certified, [
      ...chains,
      ...refused.flatMap((one) => [one.revocation, one.certificates]),
    ]),
    ...(refused.length > 0 && { refused }),
    ...(token && { token: transcript.tokenProof(token), ...(wished !== undefined && { name: wished }) }),
  }
  await frames.write(transcript.sign(proof, party.key), signal)
  const dialled = { options, transcript, shown }
  if (token !== undefined) return join(dialled, token, { open, ...judged })
  if (pass !== undefined) return visit(dialled, pass, { open, ...judged })
  if (!open && judged.members.length === 0) throw nothingShared(judged.faults)
  const afterwards = readVerdict(dialled).then((verdict) => verdict.refused ?? [])
  // Callers that await it still get the error.
  afterwards.catch(() => undefined)
  return { open, ...judged, joined: undefined, afterwards }
}

/**
 * The listener's side.
 *
 * @throws {WireError} `refused` with a readable reason; other codes for invalid messages
 */
export async function answer(options: ListenerOptions): Promise<Admission> {
  const { party, peer, frames, signal } = options
  notOurselves(options)
  const pair = { dialler: peer, listener: party.key.publicKey }
  const transcript = new Transcript(pair)
  const first = await readOr(options, 'the peer sent nothing', OPENING_BYTES_MAX)
  const opening = decodeOpening(first)
  transcript.begin(first)
  const shared = sharedNetworks(opening, usable(party), pair)
  const token = opening.token && options.desk?.find(opening.token)
  const open = opening.open && party.isOpen()
  const guest = guestBy(opening.pass, options)
  if (shared.length === 0 && !open && token === undefined && guest === undefined)
    throw new WireError(
      'refused',
      `the peer shares no network with this node${opening.token ? ', and its token was not issued by this node' : ''}`,
    )
  const chains = shared.map(({ chain }) => chain.bytes)
  const reply = {
    v: VERSION,
    nonce: randomBytes(NONCE_BYTES),
    open: party.isOpen(),
    chains,
    undoings: undoingsOf(options, shared, chains),
  } as const
  await frames.write(transcript.sign(reply, party.key), signal)

  const expected = token && transcript.tokenProof(token)
  const proof = transcript.readProof(await readOr(options, 'the peer gave up'))
  hear(options, proof, shared)
  const judged = { open, ...judgeAll(proof.chains, shared, options), ...(guest && { guest }) }
  const isProven = expected !== undefined && proof.token !== undefined && timingSafeEqual(expected, proof.token)
  const shown = opening.token && { id: opening.token, isProven, network: token?.network, wished: proof.name }
  const used = shown && (await useToken(options, shown))
  const verdict = verdictOf(judged.faults, used, guest)
  await frames.write(verdict === undefined ? ALL_WELL : transcript.sign(verdict, party.key), signal)
  const admission = typeof used === 'object' ? { ...judged, members: withMember(judged.members, used.member) } : judged
  if (open || admission.members.length > 0 || (guest !== undefined && used === undefined)) return admission
  throw used === undefined
    ? nothingShared(judged.faults, proof.refused)
    : new WireError('refused', `the peer's token: ${used as TokenFault}`)
}

type Used = { grant: Grant; own: Chain; member: Member } | TokenFault
type ShownToken = {
  readonly id: Uint8Array
  readonly isProven: boolean
  /** Undefined for an unknown token. */
  readonly network: Uint8Array | undefined
  readonly wished: string | undefined
}

/** Uses the token that the dialler named, if it proved that it holds it. */
async function useToken(options: ListenerOptions, shown: ShownToken): Promise<Used> {
  const used = await redeemToken(options, shown)
  if (shown.isProven && typeof used === 'string') options.desk?.refused?.(shown.id, options.peer, used)
  return used
}

async function redeemToken(
  { party, peer, desk }: ListenerOptions,
  { id, isProven, network, wished }: ShownToken,
): Promise<Used> {
  if (desk === undefined || network === undefined) return 'unknown-token'
  if (!isProven) return 'wrong-secret'
  if (party.revocations(network).isRevoked(peer)) return 'revoked'
  const own = usable(party).find((one) => sameBytes(one.network, network))
  if (own === undefined) return 'not-issuing'
  const grant = await desk.redeem(id, peer, wished)
  if (typeof grant === 'string') return grant
  const by = { network, subject: peer, now: party.now(), revocations: party.revocations(network) }
  const judged = judgeChain(grant.chain, by)
  return 'member' in judged ? { grant, own: own.chain, member: judged.member } : 'not-issuing'
}

/** Undefined when all is well. */
function verdictOf(faults: readonly ChainFault[], used: Used | undefined, guest?: Pass): Verdict | undefined {
  if (faults.length === 0 && used === undefined && guest === undefined) return undefined
  const granted = typeof used === 'object' ? [used.grant.chain.bytes, used.own.bytes] : []
  const refused = {
    ...(faults.length > 0 && { refused: refusedOf(faults, granted) }),
    ...(guest !== undefined && { guest: true as const }),
  }
  if (typeof used !== 'object') return { ...refused, ...(used && { token: used }) }
  const { grant, own } = used
  const { name, secret, signature, chain } = grant
  return { ...refused, grant: { name, secret, chain: chain.bytes, issuer: own.bytes, ...(signature && { signature }) } }
}

export const INVITER_FAULT = 'the issuer is not a member itself'
export const FALSE_SECRET = 'the inviting node sent a network secret that does not match its token'

/** The dialler's last step with a token. */
async function join(dialled: Dialled, token: Token, before: Admission): Promise<Greeting> {
  const { party, peer } = dialled.options
  const verdict = await readVerdict(dialled)
  const { network } = token
  if (verdict.grant === undefined) throw new WireError('refused', tokenFaultText(verdict.token ?? 'unknown-token'))
  const { name, secret, signature } = verdict.grant
  if (token.commit !== undefined && !sameBytes(token.commit, secretCommitment({ network, secret }, token.secret)))
    throw new WireError('refused', FALSE_SECRET)
  const chain = decodeChain(verdict.grant.chain)
  const by = { network, now: party.now(), revocations: NOTHING_REVOKED }
  const own = judgeChain(chain, { ...by, subject: party.key.publicKey })
  if (!('member' in own)) throw new WireError('refused', `the issuer sent an invalid certificate: ${own.why}`)
  // Anyone can make a token, also for a network that this node is in, and replay its certificate.
  const revocations = party.revocations(network)
  const issuer = judgeChain(decodeChain(verdict.grant.issuer), { ...by, revocations, subject: peer })
  if (!('member' in issuer)) throw new WireError('refused', `${INVITER_FAULT}: ${issuer.why}`)
  const members = withMember(before.members, issuer.member)
  // What was refused there is the certificate that the new one replaces.
  const refused = (verdict.refused ?? []).filter((one) => !sameBytes(one.network, network))
  return {
    ...before,
    members,
    joined: { network, name, secret, signature, chain },
    afterwards: Promise.resolve(refused),
  }
}

/** The dialler's last step with a pass. */
async function visit(dialled: Dialled, pass: Pass, before: Admission): Promise<Greeting> {
  const { refused = [], guest } = await readVerdict(dialled)
  if (guest !== true && !before.open && before.members.length === 0) throw nothingShared(before.faults, refused)
  return { ...before, ...(guest && { guest: pass }), joined: undefined, afterwards: Promise.resolve(refused) }
}

/** An invalid pass is treated like no pass, so that probing reveals nothing. */
function guestBy(bytes: Uint8Array | undefined, { party, door }: ListenerOptions): Pass | undefined {
  if (bytes === undefined || door === undefined) return undefined
  let pass: Pass
  try {
    pass = decodePass(bytes)
  } catch {
    return undefined
  }
  return pass.expires > party.now() && door.admits(pass) ? pass : undefined
}

async function readVerdict({ options, transcript, shown }: Dialled): Promise<Verdict> {
  const bytes = await readOr(options, 'the peer ended the connection without giving a reason')
  const verdict = bytes.byteLength === 0 ? {} : transcript.readVerdict(bytes)
  hear(options, verdict, shown)
  return verdict
}

/** As many as fit beside the message's other `parts`; undefined if there are none. */
function undoingsOf(
  { party, peer }: HelloOptions,
  networks: readonly Credentials[],
  parts: readonly (Uint8Array | undefined)[],
) {
  let room = parts.reduce((left, part) => left - (part?.byteLength ?? 0) - REFUSAL_BYTES_MAX, CHAINS_BYTES_MAX)
  const all = networks.flatMap(({ network }) =>
    party
      .revocations(network)
      .undoings(peer)
      .map(({ bytes, citedMs }) => ({ network, revocation: bytes, citedMs })),
  )
  const fitting = []
  for (const { network, revocation } of all.sort((a, b) => b.citedMs - a.citedMs).slice(0, UNDOINGS_MAX)) {
    if (revocation.byteLength + REFUSAL_BYTES_MAX > room) continue
    room -= revocation.byteLength + REFUSAL_BYTES_MAX
    fitting.push({ network, revocation })
  }
  return fitting.length === 0 ? undefined : fitting
}

/**
 * Reads revocations only in `networks`, which the peer knows that this node is in: the time that it takes would reveal any other.
 * Each costs a signature check, so a network's first invalid one is its last, and so is its first refusal.
 */
function hear(
  { party, peer }: HelloOptions,
  { undoings = [], refused = [] }: Pick<Proof, 'undoings' | 'refused'>,
  networks: readonly Credentials[],
): void {
  const left = new Set(networks.map(({ network }) => hexOf(network)))
  for (const { network, revocation } of undoings)
    if (left.has(hexOf(network)) && !party.hear(network, revocation, peer)) left.delete(hexOf(network))
  for (const { network, revocation, certificates } of refused) {
    const isValid = left.delete(hexOf(network)) && revocation !== undefined && party.hear(network, revocation, peer)
    if (isValid && certificates !== undefined) party.hear(network, certificates, peer)
  }
}

/**
 * The networks that have issued the listener's chains. A listener proves no secret, so a forged chain must end the hello in the same way and time
 * whether or not this node is in its network.
 */
function certifiedNetworks(
  chains: readonly Uint8Array[],
  credentials: readonly Credentials[],
  { party, peer }: HelloOptions,
): Credentials[] {
  return chains.map((bytes) => {
    const chain = decodeChain(bytes)
    const { network } = chain.statement
    const verdict = judgeChain(chain, { network, subject: peer, now: party.now(), revocations: NOTHING_REVOKED })
    if ('fault' in verdict && FORGED.has(verdict.fault)) throw nothingShared([{ network, ...verdict }])
    return credentialsIn(network, credentials)
  })
}

function credentialsIn(network: Uint8Array, credentials: readonly Credentials[]): Credentials {
  const own = credentials.find((one) => sameBytes(one.network, network))
  if (own !== undefined) return own
  throw new WireError('malformed', 'a certificate for a network that is not part of the handshake')
}

/** The networks in which this node's certificate is within its validity period. */
function usable(party: Party): Credentials[] {
  const now = party.now()
  const all = party.networks().filter(({ chain }) => isTimely(chain, now))
  return all.slice(0, NETWORKS_MAX)
}

/** Whether a certificate is within its validity period. */
export function isTimely({ statement: { notBefore, notAfter } }: Chain, now: number): boolean {
  return notBefore <= now + SKEW_MS_MAX && now < notAfter
}

/** A node that was copied, key and all, is not a peer. */
function notOurselves({ party, peer }: HelloOptions): void {
  if (sameBytes(party.key.publicKey, peer)) throw new WireError('refused', 'this is our own key')
}

/** Shuffles the tags among indistinguishable random padding. */
function shuffledTags(tags: readonly Uint8Array[]): Uint8Array {
  const all = randomBytes(NETWORKS_MAX * TAG_BYTES)
  // Each goes to a place of its own, drawn from those that are left.
  const places = Array.from({ length: NETWORKS_MAX }, (_, place) => place)
  for (const tag of tags) all.set(tag, (places.splice(randomInt(places.length), 1)[0] ?? 0) * TAG_BYTES)
  return all
}

function sharedNetworks(
  { nonce, tags }: Opening,
  credentials: readonly Credentials[],
  pair: Parameters<typeof tagOf>[2],
) {
  const said = new Set(
    Array.from({ length: NETWORKS_MAX }, (_, at) => hexOf(tags.subarray(at * TAG_BYTES, (at + 1) * TAG_BYTES))),
  )
  return credentials.filter((one) => said.has(hexOf(tagOf(one, nonce, pair))))
}

/** Verifies the peer's chains: at most one for each network named in the handshake. */
function judgeAll(
  chains: readonly Uint8Array[],
  credentials: readonly Credentials[],
  { party, peer }: HelloOptions,
): Pick<Admission, 'members' | 'faults'> {
  const now = party.now()
  const members: Member[] = []
  const faults: ChainFault[] = []
  const seen = new Set<string>()
  for (const bytes of chains) {
    const chain = decodeChain(bytes)
    const { network } = chain.statement
    const own = credentialsIn(network, credentials)
    if (seen.has(hexOf(network))) throw new WireError('malformed', 'two certificates for one network')
    seen.add(hexOf(network))
    const revocations = party.revocations(network)
    const verdict = judgeChain(chain, { network, subject: peer, now, revocations })
    const ownEnd = revocations.against({ key: party.key.publicKey, chain: own.chain })
    if ('fault' in verdict) {
      const isRevoked = verdict.fault === 'revoked' || verdict.fault === 'issuer-revoked'
      const isUntimely = verdict.fault === 'not-yet-valid' || verdict.fault === 'expired'
      // The issuer chose the dates, so they must not keep its revocation from the holder.
      const end = isRevoked || isUntimely ? revocations.against({ key: peer, chain }) : undefined
      if (end) revocations.noteRefusal(end, peer)
      faults.push({ network, ...verdict, ...(end && cite(end, revocations)), ...(isUntimely && { untimely: chain }) })
    } else if (ownEnd === undefined) members.push(verdict.member)
    else
      faults.push({
        network,
        fault: 'not-member',
        why: 'this node is no longer a member of the network',
        ...cite(ownEnd, revocations),
      })
  }
  return { members, faults }
}

/** A revocation of certificates applies only beside its signer's revocation of the member. */
function cite({ statement: { scope, key, issuer }, bytes }: Revocation, known: Pick<Revocations, 'asMember'>): Cited {
  if (scope !== 'certificates') return { revocation: bytes }
  const ofMember = known.asMember(key).find(({ statement }) => sameBytes(statement.issuer, issuer))
  return { revocation: ofMember?.bytes, certificates: bytes }
}

/** @throws {WireError} `refused` when the peer ends instead of speaking, and what Frames throws */
async function readOr({ frames, signal }: HelloOptions, otherwise: string, bytesMax = MESSAGE_BYTES_MAX) {
  let bytes: Uint8Array | undefined
  try {
    bytes = await frames.read(signal, bytesMax)
  } catch (cause) {
    if (cause instanceof WireError && cause.code === 'closed') throw new WireError('refused', otherwise, { cause })
    throw cause
  }
  if (bytes === undefined) throw new WireError('refused', otherwise)
  return bytes
}

function withMember(members: readonly Member[], added: Member): Member[] {
  return [...members.filter(({ network }) => !sameBytes(network, added.network)), added]
}

/** Lists the refusals, with as many revocations as fit beside the chains. Without chains, those of one refusal always fit. */
function refusedOf(faults: readonly ChainFault[], chains: readonly Uint8Array[]): Refused {
  let room = CHAINS_BYTES_MAX - faults.length * REFUSAL_BYTES_MAX
  for (const { byteLength } of chains) room -= byteLength
  return faults.map(({ network, fault, revocation, certificates }) => {
    if (revocation === undefined || revocation.byteLength > room) return { network, fault }
    room -= revocation.byteLength
    if (certificates === undefined || certificates.byteLength > room) return { network, fault, revocation }
    room -= certificates.byteLength
    return { network, fault, revocation, certificates }
  })
}

function nothingShared(faults: readonly ChainFault[], refused: Refused = []): WireError {
  const [ours] = faults
  if (ours !== undefined) return new WireError('refused', `the peer proved no membership: ${ours.why}`)
  const [theirs] = refused
  return new WireError('refused', theirs ? `the peer refused: ${theirs.fault}` : 'the peer proved no membership')
}

/** The error message for the token's holder. */
function tokenFaultText(fault: string): string {
  const texts: Record<string, string> = {
    'unknown-token':
      'the inviting node does not recognise the token: it was withdrawn, or that node lost its state or is too busy',
    'used-up': 'the token has already been used',
    'token-expired': 'the token has expired',
    'wrong-secret': 'the token has the wrong secret',
    'not-issuing':
      'the node that made the token cannot issue certificates now, or not for this machine: ask for a token from the machine with the root key',
    revoked: "this node's key was revoked in that network; it needs a new key to rejoin",
  }
  return (Object.hasOwn(texts, fault) && texts[fault]) || `the token was refused: ${fault}`
}

/** The empty verdict. It is unsigned, since any alternative could only end the connection. */
const ALL_WELL = new Uint8Array(0)

/** A new member knows no revocations yet; they are the first thing it synchronises. */
const NOTHING_REVOKED: RevocationCheck = { faultOf: () => undefined }

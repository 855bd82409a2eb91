/**
 * Both sides of `/undernet/renewal/1`, over a network stream. A member requests a new certificate from an issuer, or an issuer pushes a
 * certificate with changed labels. See spec.md.
 */
import { z } from 'zod'
import { decodeCbor, encodeCbor } from '../cbor.ts'
import { WireError } from '../error.ts'
import type { Frames } from '../frame.ts'
import { CHAIN_BYTES_MAX, type Chain, decodeChain } from './certificate.ts'
import { SKEW_MS_MAX, sameBytes } from './statement.ts'

export const RENEWAL_PROTOCOL = '/undernet/renewal/1'
/** The least that is left of a shortened lifetime: enough to find another issuer, or to notice the warning. */
export const SHORTENED_MS_MIN = 7 * 24 * 3_600_000
/** A certificate that used up the whole allowance for clocks would cut its holder off from every member whose clock is slightly slower. */
export const POSTDATED_MS_MAX = SKEW_MS_MAX / 2
/** A chain plus encoding overhead. */
const MESSAGE_BYTES_MAX = CHAIN_BYTES_MAX + 128

const chain = z.custom<Uint8Array>(
  (value) => value instanceof Uint8Array && value.byteLength <= CHAIN_BYTES_MAX,
  'too long for a chain',
)
/** The subject is implicit: it is the requester or the responder. */
const request = z.discriminatedUnion('ask', [
  z.object({ ask: z.literal('renew') }),
  z.object({ ask: z.literal('take'), chain }),
])
/** A code for display and logs. Later versions may add codes. */
const word = z.string().regex(/^[a-z-]{1,32}$/, 'not a word')
const renewed = z.union([z.object({ refused: word }), z.object({ chain })])
const taken = z.union([z.object({ refused: word }), z.object({ taken: z.boolean() })])

/** The responder's handlers. A string result is a refusal code. */
export type RenewalDesk = {
  renew(): Chain | string
  take(chain: Chain): boolean | string
}

/** Asks for a new certificate. @throws {WireError} `refused` with the peer's word; what Frames and decodeChain throw */
export async function askRenewal(frames: Frames, signal: AbortSignal): Promise<Chain> {
  const answer = await ask(frames, { ask: 'renew' }, renewed, signal)
  if ('refused' in answer) throw new WireError('refused', `the peer refused to renew: ${answer.refused}`)
  return decodeChain(answer.chain)
}

/** Pushes a certificate and returns whether it was new to the peer. @throws {WireError} as askRenewal does */
export async function handOver(frames: Frames, { bytes }: Pick<Chain, 'bytes'>, signal: AbortSignal): Promise<boolean> {
  const answer = await ask(frames, { ask: 'take', chain: bytes }, taken, signal)
  if ('refused' in answer) throw new WireError('refused', `the peer rejected the certificate: ${answer.refused}`)
  return answer.taken
}

/** Answers one request. @throws {WireError} `malformed`, `too-large`, `closed` */
export async function answerRenewal(frames: Frames, desk: RenewalDesk, signal: AbortSignal): Promise<void> {
  const frame = await frames.read(signal, MESSAGE_BYTES_MAX)
  if (!frame) return
  const question = decodeCbor(frame, request)
  await frames.write(encodeCbor(answerTo(question, desk)), signal)
}

function answerTo(question: z.infer<typeof request>, desk: RenewalDesk): unknown {
  const given = question.ask === 'renew' ? desk.renew() : desk.take(decodeChain(question.chain))
  if (typeof given === 'string') return { refused: given }
  return typeof given === 'boolean' ? { taken: given } : { chain: given.bytes }
}

async function ask<T>(
  frames: Frames,
  question: z.infer<typeof request>,
  schema: z.ZodType<T>,
  signal: AbortSignal,
): Promise<T> {
  await frames.write(encodeCbor(question), signal)
  const frame = await frames.read(signal, MESSAGE_BYTES_MAX)
  if (!frame) throw new WireError('closed', 'the peer closed the stream instead of answering')
  return decodeCbor(frame, schema)
}

/**
 * Whether a delegate's certificate would cut a member's lifetime short. A delegate cannot sign beyond the end of its delegation, so it may
 * shorten the lifetime to that, provided that the member still has time to renew elsewhere.
 */
export function isCutShort({ statement, delegation }: Chain, current: Chain, now: number): boolean {
  if (delegation === undefined || statement.notAfter >= current.statement.notAfter) return false
  return statement.notAfter < Math.max(delegation.notAfter, now + SHORTENED_MS_MIN)
}

/**
 * Whether `renews` lists an issuer that is behind none of the certificates that the member has `held`, whose revocation would put it out. An
 * entry that is dated ahead counts too, since it would end even if the member is kept.
 */
export function addsIssuer({ statement }: Chain, held: readonly Chain[], now: number): boolean {
  const known = held.flatMap((one) => [...(one.delegation ? [one.statement] : []), ...(one.statement.renews ?? [])])
  return (statement.renews ?? []).some(
    ({ issuer, issued }) => !known.some((one) => sameBytes(one.issuer, issuer) && issued <= Math.max(one.issued, now)),
  )
}

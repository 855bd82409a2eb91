/**
 * The body of a `member` record, always named `self`, which proves its publisher's membership in a closed network. See spec.md. The chain
 * (../membership/spec.md) is verified against the publisher's key.
 */
import { z } from 'zod'
import { WireError } from '../error.ts'
import {
  CHAIN_BYTES_MAX,
  type Chain,
  decodeChain,
  type JudgedBy,
  judgeChain,
  type Member,
} from '../membership/certificate.ts'
import { networkOf } from '../membership/network.ts'
import { type StatementSigner, sameBytes, verifySignature } from '../membership/statement.ts'
import { safeParseAs } from '../schema.ts'
import type { SignedRecord } from './record.ts'

export const MEMBER_KIND = 'member'
export const MEMBER_NAME = 'self'

const ROOT_DOMAIN = 'undernet/root-holder/1\0'
const KEY_BYTES = 32

/** Unknown fields are ignored: later versions add some. */
export const memberBody = z.object({
  v: z.int().min(1),
  /** Its endorsed certificate, not verified here. */
  chain: z.custom<Uint8Array>(
    (value) => value instanceof Uint8Array && value.byteLength <= CHAIN_BYTES_MAX,
    'not the bytes of a chain',
  ),
  /** Whether it accepts certificate renewal requests. Only a claim, without `root` or a delegation. */
  issues: z.boolean(),
  /** See `rootProof`. */
  root: z.instanceof(Uint8Array).optional().catch(undefined),
  /** It has left the network. For display only. */
  left: z.boolean().optional().catch(undefined),
})
export type MemberBody = z.infer<typeof memberBody>

/** Whether this is the key of a member record. */
export function isMemberKey({ kind, name }: { kind: string; name: string }): boolean {
  return kind === MEMBER_KIND && name === MEMBER_NAME
}

/** The publisher as a member; undefined unless this is a well-formed member record with a currently valid chain. */
export function memberIn(
  record: SignedRecord,
  by: Omit<JudgedBy, 'subject'>,
): { member: Member; issues: boolean; hasRootKey: boolean; hasLeft: boolean } | undefined {
  const body = record.deleted || !isMemberKey(record) ? undefined : safeParseAs(memberBody, record.body).data
  if (body === undefined) return undefined
  try {
    const verdict = judgeChain(decodeChain(body.chain), { ...by, subject: record.publisher })
    if (!('member' in verdict)) return undefined
    const { member } = verdict
    const hasRootKey = body.root !== undefined && isRootProof(body.root, member.chain)
    return { member, issues: body.issues, hasRootKey, hasLeft: body.left === true }
  } catch (error) {
    if (error instanceof WireError) return undefined
    throw error
  }
}

/** Proves that the holder of a certificate has the root key: that public key, then its signature. */
export function rootProof(chain: Chain, root: StatementSigner): Uint8Array<ArrayBuffer> {
  return Buffer.concat([root.publicKey, root.sign(provenBytes(chain))])
}

function isRootProof(proof: Uint8Array, chain: Chain): boolean {
  const [key, signature] = [proof.subarray(0, KEY_BYTES), proof.subarray(KEY_BYTES)]
  return sameBytes(networkOf(key), chain.statement.network) && verifySignature(provenBytes(chain), signature, key)
}

function provenBytes({ statement }: Chain): Uint8Array {
  return Buffer.concat([Buffer.from(ROOT_DOMAIN), statement.id])
}

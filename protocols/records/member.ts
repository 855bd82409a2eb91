/**
 * The body of a `member` record, always named `self`, which proves its publisher's membership in a closed network. See spec.md. The chain
 * (../membership/spec.md) is verified against the publisher's key.
 */
import { z } from 'zod'
import { WireError } from '../error.ts'
import { CHAIN_BYTES_MAX, decodeChain, type JudgedBy, judgeChain, type Member } from '../membership/certificate.ts'
import { safeParseAs } from '../schema.ts'
import type { SignedRecord } from './record.ts'

export const MEMBER_KIND = 'member'
export const MEMBER_NAME = 'self'

/** Unknown fields are ignored: later versions add some. */
export const memberBody = z.object({
  v: z.int().min(1),
  /** Its endorsed certificate, not verified here. */
  chain: z.custom<Uint8Array>(
    (value) => value instanceof Uint8Array && value.byteLength <= CHAIN_BYTES_MAX,
    'not the bytes of a chain',
  ),
  /** Whether it accepts certificate renewal requests. */
  issues: z.boolean(),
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
): { member: Member; issues: boolean; hasLeft: boolean } | undefined {
  const body = record.deleted || !isMemberKey(record) ? undefined : safeParseAs(memberBody, record.body).data
  if (body === undefined) return undefined
  try {
    const verdict = judgeChain(decodeChain(body.chain), { ...by, subject: record.publisher })
    return 'member' in verdict
      ? { member: verdict.member, issues: body.issues, hasLeft: body.left === true }
      : undefined
  } catch (error) {
    if (error instanceof WireError) return undefined
    throw error
  }
}

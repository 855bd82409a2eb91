/** Why a connection was refused, cut or only partly admitted: errors for the dialler, and reports for listeners. */
import type { Connection } from '@libp2p/interface'
import type { Admission } from '../../../../protocols/hello/hello.ts'
import type { Refused } from '../../../../protocols/hello/messages.ts'
import { sameBytes } from '../../../../protocols/membership/statement.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'

export type Refusal = {
  readonly peerId: string
  readonly address: string
  readonly direction: Connection['direction']
  /** Whether it had been admitted before. */
  readonly wasIn: boolean
  /** One of the memberships that it had. */
  readonly member?: Admission['members'][number] | undefined
  /** Whether it was cut because that membership ended. */
  readonly hasLost?: boolean
  /** Shown to users. */
  readonly why: string
}

/** The error that a refused dial fails with. */
export function refusal(peerId: string, cause: unknown): AgentError {
  return new AgentError('not-allowed', `no connection with ${peerId}: ${reasonOf(cause)}`, { cause })
}

/** Finds the gate's refusal in a dial error, if there is one. */
export function refusalIn(error: unknown): AgentError | undefined {
  if (error instanceof AggregateError) return error.errors.map(refusalIn).find((one) => one !== undefined)
  return error instanceof AgentError && error.code === 'not-allowed' ? error : undefined
}

export function toError(error: unknown): Error {
  return error instanceof Error ? error : new Error(String(error))
}

/** Removes from an admission the networks in which the peer rejected our certificate. */
export function without({ open, members, faults, guest }: Admission, refused: Refused): Admission {
  const rest = members.filter((one) => !refused.some(({ network }) => sameBytes(network, one.network)))
  return { open, members: rest, faults, guest }
}

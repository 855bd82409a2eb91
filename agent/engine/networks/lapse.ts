/** The error for a node that is no longer a member. To such a node all others look offline, so this replaces errors that would blame them. */
import { AgentError } from '../../base/error.ts'
import type { Membership } from '../credentials/membership.ts'

type Joined = { name: string; membership: Pick<Membership, 'fault'> | undefined }

/** A certificate that has not begun yet means that the clock is behind. */
export const SET_CLOCK =
  'Set this machine’s clock, preferably with `timedatectl set-ntp true`. It then reconnects by itself.'

/** Undefined while this node is a member. */
export function lapseOf({ name, membership }: Joined): AgentError | undefined {
  const lapse = membership?.fault()
  if (lapse === undefined) return undefined
  const message =
    lapse.fault === 'revoked'
      ? `this machine was revoked from ${name}`
      : `this machine is not a member of ${name} now: ${lapse.why}`
  const next = lapse.fault === 'not-yet-valid' ? SET_CLOCK : `\`agent network show ${name}\` explains how to rejoin.`
  return new AgentError('not-found', message, { next })
}

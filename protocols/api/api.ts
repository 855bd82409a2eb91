/** The constants of remote API access: on a network stream for members, and over HTTPS for other programs. See spec.md. */

export const API_PROTOCOL = '/undernet/api/1'
/** Enough for a few commands that follow logs. */
export const STREAMS_PER_MEMBER_MAX = 32

/** The credential scope of a signature. */
export const SIGNATURE_SCOPE = { region: 'undernet', service: 'agent' } as const
/** How far the date of a signed request may be from the agent's clock. */
export const SKEW_MS_MAX = 5 * 60_000
/** Stands in for the hash of an upload, which is not known when its headers are sent. */
export const UNSIGNED_PAYLOAD = 'UNSIGNED-PAYLOAD'

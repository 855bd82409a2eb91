/**
 * Errors in the distribution specification's format: a code, an HTTP status and a readable message. Internal errors are
 * converted too, so clients see the cause (such as a full disk) rather than just "500".
 */

import { AgentError, type AgentErrorCode, reasonOf } from '../../base/error.ts'
import { printable } from '../../base/printable.ts'
import { isCancelledByUser } from '../../engine/content/downloads.ts'
import { isTimedOut } from '../../engine/content/fetch/outcomes.ts'

/** The codes defined by the specification, and Docker's UNAVAILABLE, since the specification has none for 5xx. */
export type OciErrorCode =
  | 'BLOB_UNKNOWN'
  | 'BLOB_UPLOAD_INVALID'
  | 'BLOB_UPLOAD_UNKNOWN'
  | 'DIGEST_INVALID'
  | 'MANIFEST_BLOB_UNKNOWN'
  | 'MANIFEST_INVALID'
  | 'MANIFEST_UNKNOWN'
  | 'NAME_INVALID'
  | 'NAME_UNKNOWN'
  | 'SIZE_INVALID'
  | 'UNAUTHORIZED'
  | 'DENIED'
  | 'UNSUPPORTED'
  | 'TOOMANYREQUESTS'
  | 'UNAVAILABLE'

/** Defaults, which an endpoint may override. */
const STATUS: Record<OciErrorCode, number> = {
  BLOB_UNKNOWN: 404,
  BLOB_UPLOAD_INVALID: 400,
  BLOB_UPLOAD_UNKNOWN: 404,
  DIGEST_INVALID: 400,
  MANIFEST_BLOB_UNKNOWN: 404,
  MANIFEST_INVALID: 400,
  MANIFEST_UNKNOWN: 404,
  NAME_INVALID: 400,
  NAME_UNKNOWN: 404,
  SIZE_INVALID: 400,
  UNAUTHORIZED: 401,
  DENIED: 403,
  UNSUPPORTED: 405,
  TOOMANYREQUESTS: 429,
  UNAVAILABLE: 503,
}

/** Clients retry on 5xx, so it is used only where that may help; DENIED prevents futile retries. */
const OTHERS: Partial<Record<AgentErrorCode, [OciErrorCode, number]>> = {
  usage: ['UNSUPPORTED', 400],
  'not-allowed': ['DENIED', 403],
  'not-found': ['BLOB_UNKNOWN', 404],
  limit: ['DENIED', 507],
}

/** Messages echo clients and publishers, and Podman prints them as they are. So they are truncated, and made printable. */
const MESSAGE_LENGTH_MAX = 1_000

type OciErrorOptions = ErrorOptions & {
  status?: number
  /** The status for HEAD, if it differs. */
  headStatus?: number
  detail?: unknown
  retryAfterMs?: number | undefined
}

export class OciError extends AgentError {
  readonly oci: OciErrorCode
  readonly status: number
  readonly headStatus: number
  readonly detail: unknown
  readonly retryAfterMs: number | undefined

  constructor(
    oci: OciErrorCode,
    message: string,
    { status = STATUS[oci], headStatus = status, detail, retryAfterMs, ...options }: OciErrorOptions = {},
  ) {
    super(codeOf(status), message, options)
    this.oci = oci
    this.status = status
    this.headStatus = headStatus
    this.detail = detail
    this.retryAfterMs = retryAfterMs
  }
}

function codeOf(status: number): AgentErrorCode {
  if (status === 429 || status >= 500) return 'failed'
  return status === 404 ? 'not-found' : status === 403 ? 'not-allowed' : 'usage'
}

export type ErrorBody = { errors: { code: OciErrorCode; message: string; detail?: unknown }[] }

/** The response for any thrown value. */
export function answerOf(error: unknown): { status: number; body: ErrorBody } {
  const next = error instanceof AgentError && error.next !== undefined ? `. ${error.next}` : ''
  const message = printable(`${reasonOf(error)}${next}`.slice(0, MESSAGE_LENGTH_MAX))
  if (error instanceof OciError) {
    const { oci: code, status, detail } = error
    return { status, body: { errors: [{ code, message, ...(detail === undefined ? {} : { detail }) }] } }
  }
  if (isCancelledByUser(error)) return { status: STATUS.DENIED, body: { errors: [{ code: 'DENIED', message }] } }
  if (isTimedOut(error)) return { status: STATUS.UNAVAILABLE, body: { errors: [{ code: 'UNAVAILABLE', message }] } }
  const [code, status] = (error instanceof AgentError && OTHERS[error.code]) || (['UNSUPPORTED', 500] as const)
  return { status, body: { errors: [{ code, message }] } }
}

/**
 * User-facing errors: what happened and what to do next. The code determines the command's exit status and the API's HTTP status. Bugs are not
 * AgentErrors; they crash.
 */

/** Closed list. */
export const AGENT_ERROR_CODES = [
  /** Anything that went wrong and has no narrower code. Exit 1. */
  'failed',
  /** An invalid flag, configuration or name. Exit 2. */
  'usage',
  /** No agent answers on the socket. Exit 3. */
  'not-running',
  /** Denied by a rule or a permission. Exit 4. */
  'not-allowed',
  /** What was named does not exist, here or on any peer asked. Exit 5. */
  'not-found',
  /** Another process holds it: a port, a state directory. Exit 1. */
  'taken',
  /** Data on disk or from a peer failed verification. Exit 1. */
  'corrupt',
  /** A limit was reached: quota, count, size. Exit 1. */
  'limit',
  /** Another machine's agent cannot be reached or is stopping, so a later attempt may succeed. Exit 1. */
  'unavailable',
  /** The client disconnected, or the agent is stopping. Exit 1. */
  'cancelled',
] as const
export type AgentErrorCode = (typeof AGENT_ERROR_CODES)[number]

export class AgentError extends Error {
  override readonly name = 'AgentError'
  readonly code: AgentErrorCode
  /** What the user can do now, as a sentence; shown on a line of its own. */
  readonly next: string | undefined
  /** For a name that the default network lacks: the other networks that have it. */
  readonly elsewhere: string[] | undefined

  constructor(code: AgentErrorCode, message: string, options?: ErrorOptions & { next?: string; elsewhere?: string[] }) {
    super(message, options)
    this.code = code
    this.next = options?.next
    this.elsewhere = options?.elsewhere
  }
}

/** The text of whatever was thrown, for a message or a log field. */
export function reasonOf(error: unknown): string {
  return error instanceof Error ? error.message : String(error)
}

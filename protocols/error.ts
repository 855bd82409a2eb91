/**
 * Errors between two nodes, with a closed list of codes. A WireError is always caused by external input or the connection, so the code that
 * catches one closes the affected stream and continues.
 */

/** Closed list; each protocol's spec says which it uses. */
export type WireCode =
  /** Bytes that do not parse, or parse to something that the specification forbids. */
  | 'malformed'
  /** A declared or counted size over the limit in the specification. */
  | 'too-large'
  /** The signature does not match the key and the bytes. */
  | 'bad-signature'
  /** Content whose hash is not the one that was asked for. */
  | 'mismatch'
  /** The peer answered that it does not have what was asked for. */
  | 'absent'
  /** The peer declined the request. */
  | 'refused'
  /** The peer has it, but only for a requester that keeps it private. */
  | 'private'
  /** The peer is serving others first; the request may be retried. */
  | 'busy'
  /** The peer was slower than the limit. */
  | 'timeout'
  /** The stream ended before the message did. */
  | 'closed'

/** A message may quote a peer's input, and is kept in warnings and caches. */
const MESSAGE_LENGTH_MAX = 1_000

/** Copies what it keeps, since a slice would hold the whole text in memory. */
export function shortMessage(text: string): string {
  return text.length > MESSAGE_LENGTH_MAX ? `${structuredClone(text.slice(0, MESSAGE_LENGTH_MAX))}…` : text
}

export class WireError extends Error {
  override readonly name = 'WireError'
  readonly code: WireCode

  constructor(code: WireCode, message: string, options?: ErrorOptions) {
    super(shortMessage(message), options)
    this.code = code
  }
}

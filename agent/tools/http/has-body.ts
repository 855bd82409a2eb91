/** Whether an HTTP request announces a body. Upgrade none that does: Node then hands over a wrapper in place of the socket, which it is still parsing. */
import type { IncomingMessage } from 'node:http'

export function hasBody({ headers }: Pick<IncomingMessage, 'headers'>): boolean {
  return headers['transfer-encoding'] !== undefined || Number(headers['content-length'] ?? 0) > 0
}

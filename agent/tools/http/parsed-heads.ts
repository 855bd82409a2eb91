/**
 * Limits the parsed HTTP heads that local users make this thread hold, across all servers. They live in Node's heap, and Node ends the process when that is
 * full, so each head is charged as it is parsed. Above the limit, the user who holds the most loses their fullest connection.
 *
 * A connection pays for the most that it has held at once, until it closes. Node's parser, an upload that outlasts its response, or any listener
 * can keep a message after its exchange has ended.
 */
import type { EventEmitter } from 'node:events'
import type { IncomingMessage } from 'node:http'
import type { Socket } from 'node:net'
import { overflowOf } from '../../base/largest-group.ts'
import { discardOnClose } from '../../linux/sockets/kernel-sockets.ts'
import { accountBehind } from './user-turns.ts'

/** A sixteenth of the heap that Node gets under the service's memory limit. It fits 300 requests with the largest Kerberos ticket. */
export const HEADS_BYTES_MAX = 64 * 1024 * 1024
/** A head is kept as it was read, with its names in lower case, and by the proxy also as it was sent. */
const COPIES = 4
/** Node's objects for a message and its answer. */
const MESSAGE_BYTES = 2 * 1024
/** What a header's name or value takes beside its characters. */
const STRING_BYTES = 32

/** `bytes` is the peak of `openBytes`. Connections whose user is not known yet count as one user's. */
type Holder = { bytes: number; openBytes: number; account?: number }

const holders = new Map<Socket, Holder>()
let totalBytes = 0

/** The memory that one copy of a message's head takes. */
export function headBytesOf({ url = '', statusMessage, rawHeaders }: IncomingMessage): number {
  return url.length + (statusMessage?.length ?? 0) + bytesOf(rawHeaders)
}

/** Charges the head and trailers of a request or a service's response to the client's user. The message is open until `use` closes. Making room may close this very connection. */
export function holdHead(client: Socket, message: IncomingMessage, use: EventEmitter = client): void {
  let heldBytes = 0
  const charge = (bytes: number) => {
    if (client.destroyed) return
    const holder = holders.get(client) ?? holderFor(client)
    heldBytes += bytes
    holder.openBytes += bytes
    const growth = Math.max(0, holder.openBytes - holder.bytes)
    holder.bytes += growth
    totalBytes += growth
    if (totalBytes > HEADS_BYTES_MAX) makeRoom()
  }
  const chargeTrailers = () => charge(COPIES * bytesOf(message.rawTrailers))
  message.once('end', chargeTrailers)
  use.once('close', () => {
    message.off('end', chargeTrailers)
    charge(-heldBytes)
  })
  charge(MESSAGE_BYTES + COPIES * headBytesOf(message))
}

/** Closes a connection at once. `parser` is internal to Node. Unless it fails, it goes on to build all other requests in the chunk. */
export function cut(socket: Socket & { parser?: object | null }): void {
  Object.assign(socket.parser ?? {}, { onIncoming: () => -1 })
  socket.destroy()
}

/** Resets it, so that the client does not take a response without a length for complete. */
function evict(client: Socket): void {
  forget(client)
  const fd = (client as { _handle?: { fd: number } | null })._handle?.fd
  if (fd !== undefined) discardOnClose(fd)
  cut(client)
}

function bytesOf(fields: readonly string[]): number {
  return fields.reduce((sum, text) => sum + text.length + STRING_BYTES, 0)
}

function holderFor(client: Socket): Holder {
  const holder: Holder = { bytes: 0, openBytes: 0 }
  holders.set(client, holder)
  client.once('close', () => forget(client))
  void accountBehind(client).then((account) => Object.assign(holder, { account }))
  return holder
}

function forget(client: Socket): void {
  totalBytes -= holders.get(client)?.bytes ?? 0
  holders.delete(client)
}

function makeRoom(): void {
  const users = Map.groupBy(holders, ([, { account }]) => account).values()
  for (const [client] of overflowOf(users, ([, { bytes }]) => bytes, HEADS_BYTES_MAX)) evict(client)
}

/**
 * The agent's share of 127.0.0.0/8. On Linux, all these addresses are local and can be bound without root.
 *
 * Agents on one machine must not share a range, so each claims its own by listening on the first address while it runs. Unless configured, the range
 * is derived from the peer id. If that one is taken, the agent picks the next free one and remembers it.
 *
 * Any user can listen there, so another user's claim is only a hint: the agent uses such a range unclaimed if it had it before, or if none is free. Its listeners are
 * exclusive, and a name whose port is taken gets no address.
 */
import { createHash } from 'node:crypto'
import { once } from 'node:events'
import { createServer, type Server } from 'node:net'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { FIRST_OCTET } from '../../../base/loopback-names.ts'
import { type Database, migrate } from '../../../engine/state/database.ts'
import { type BoundSocket, boundSockets, isBoundTo } from '../../../linux/sockets/bound-sockets.ts'
import type { AddressRange } from './keys.ts'

/** From 127.64.0.0/16 to 127.191.0.0/16. */
const RANGES = 128
/** Only bound, never connected to. Not one of the agent's other ports, which systemd guards on all loopback addresses. */
const CLAIM_PORT = 7431

const STEPS = ['CREATE TABLE address_range (id INTEGER PRIMARY KEY CHECK (id = 1), base INTEGER NOT NULL) STRICT']

export class ClaimedRange implements AsyncDisposable {
  readonly range: AddressRange
  readonly #claim: Server | undefined

  private constructor(range: AddressRange, claim: Server | undefined) {
    this.range = range
    this.#claim = claim
  }

  get claimAddress(): string {
    return textOf(this.range.base + 1)
  }

  /**
   * Claims the given range, or picks one.
   *
   * @throws {AgentError} `taken` if another agent of this user holds it.
   */
  static async claim(db: Database, peerId: string, given: AddressRange | undefined): Promise<ClaimedRange> {
    migrate(db, 'address-range', STEPS)
    const row = db.prepare('SELECT base FROM address_range').get() as { base: number } | undefined
    const previous: AddressRange[] = row === undefined ? [] : [{ base: row.base, bits: 16 }]
    const ranges = given === undefined ? [...previous, ...candidates(peerId)] : [given]
    const use = (range: AddressRange, claim?: Server) => {
      if (given === undefined)
        db.prepare('INSERT OR REPLACE INTO address_range (id, base) VALUES (1, ?)').run(range.base)
      return new ClaimedRange(range, claim)
    }
    let shared: AddressRange | undefined
    let own: BoundSocket[] | undefined
    let reason = ''
    for (const range of ranges) {
      try {
        return use(range, await listen(textOf(range.base + 1)))
      } catch (error) {
        reason = reasonOf(error)
        if ((error as NodeJS.ErrnoException).code !== 'EADDRINUSE') continue
        // Once, since another user can make the list long.
        own ??= boundSockets('tcp', CLAIM_PORT).filter(({ uid }) => uid === process.geteuid?.())
        if (own.some((socket) => isBoundTo(socket, { host: textOf(range.base + 1), port: CLAIM_PORT }))) continue
        // Programs have cached its addresses.
        if (previous.includes(range)) return use(range)
        shared ??= range
      }
    }
    if (shared !== undefined) return use(shared)
    const what = given === undefined ? 'no range of loopback addresses is free' : `${showRange(given)} is not free`
    throw new AgentError('taken', `${what} for service names: ${reason}`, {
      next: 'Is another agent using it? Choose one with --addresses 127.X.0.0/16, or turn names off with --dns off.',
    })
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#claim?.[Symbol.asyncDispose]()
  }
}

/** Whether this agent has ever picked a range. */
export function isClaimed(db: Database): boolean {
  migrate(db, 'address-range', STEPS)
  return db.prepare('SELECT 1 FROM address_range').get() !== undefined
}

/** All ranges, starting with the one derived from the peer id. */
function candidates(peerId: string): AddressRange[] {
  const first = createHash('sha256').update(peerId).digest().readUInt16BE(0)
  return Array.from({ length: RANGES }, (_, nth) => rangeOf(FIRST_OCTET + ((first + nth) % RANGES)))
}

function rangeOf(octet: number): AddressRange {
  return { base: 127 * 2 ** 24 + octet * 2 ** 16, bits: 16 }
}

async function listen(host: string): Promise<Server> {
  const server = createServer((socket) => socket.destroy())
  await once(server.listen({ host, port: CLAIM_PORT, exclusive: true }), 'listening')
  return server
}

/** The number of assignable addresses: all but the first (the network), the second (the claim) and the last. */
export function sizeOf({ bits }: AddressRange): number {
  return 2 ** (32 - bits) - 3
}

export function addressAt({ base }: AddressRange, nth: number): string {
  return textOf(base + 2 + nth)
}

/** The index of an address among the assignable ones. Undefined for any other address. */
export function placeOf(range: AddressRange, address: string): number | undefined {
  const octets = address.split('.').map(Number)
  if (octets.length !== 4 || octets.some((octet) => !Number.isInteger(octet) || octet < 0 || octet > 255))
    return undefined
  const nth = octets.reduce((sum, octet) => sum * 256 + octet, 0) - range.base - 2
  return nth >= 0 && nth < sizeOf(range) ? nth : undefined
}

export function showRange({ base, bits }: AddressRange): string {
  return `${textOf(base)}/${bits}`
}

/** The range's reverse DNS zone (RFC 1035, section 3.5). */
export function reverseZone({ base, bits }: AddressRange): string {
  return `${textOf(base)
    .split('.')
    .slice(0, bits / 8)
    .reverse()
    .join('.')}.in-addr.arpa`
}

function textOf(address: number): string {
  return [24, 16, 8, 0].map((shift) => Math.floor(address / 2 ** shift) % 256).join('.')
}

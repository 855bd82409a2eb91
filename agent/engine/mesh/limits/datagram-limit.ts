/**
 * Limits how many datagrams the main thread reads from a socket that strangers can reach, since each costs CPU time even if it is ignored. Once
 * a limit is reached, the kernel drops the excess for the rest of that second.
 *
 * Source addresses can be forged. So no block outlasts its second, and datagrams with the id of a member's key have a limit of their own.
 */

import type { Socket } from 'node:dgram'
import { isIPv4 } from 'node:net'
import { multiaddr } from '@multiformats/multiaddr'
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { udpDescriptorOf } from '../../../base/node-internals.ts'
import {
  ACCEPT,
  DROP,
  type Instruction,
  IP_HEADER,
  ifAmong,
  JUMP,
  loadSetFilter,
  OP,
  UDP,
} from '../../../linux/sockets/socket-filter.ts'

const WINDOW_MS = 1_000
/**
 * Per window. One sender, which is an address or a key, may punch a hole from 256 sockets at once. Unicast is dropped before
 * multicast, so that nobody outside the LAN can silence mDNS.
 */
export const DATAGRAMS_MAX = { sender: 300, unicast: 1_000, all: 2_000 }
/** Copying this much costs about as much as another datagram. */
const WEIGHT_BYTES = 8_192
/** As many as the STUN server and the VPN have. Such a program fits twice in the 20 KiB that older kernels allow a socket. */
const IDS_MAX = 1_024
/** The kernel needs two instructions to compare with a word whose top bit is set. */
const ID_MASK = 0x7fff_ffff
/** The longest jump. */
const COMPARED_MAX = 255
/** Offsets in the IP header, and the lowest first byte of a multicast address. */
const IPV4 = { name: 'ip4', source: 12, destination: 16, multicast: 0xe0 }
const IPV6 = { name: 'ip6', source: 8, destination: 24, multicast: 0xff }

export type DatagramLimitOptions = {
  /** The ids of members' keys in hexadecimal, which strangers cannot guess, and their offset in a datagram. */
  ids?: { at: number; list: () => Iterable<string> }
  log?: Log
}

let loading: ReturnType<typeof loadSetFilter> | undefined

/** Lasts until the socket closes. An IPv6 socket must be `ipv6Only`. */
export function limitDatagrams(socket: Socket, { ids, log }: DatagramLimitOptions = {}): void {
  let window: Window | undefined
  let hasFailed = false
  const apply = () => {
    loading ??= loadSetFilter()
    loading
      .then((setFilter) => setFilter(descriptorsOf(socket), window?.program() ?? [ACCEPT]))
      .catch((error: unknown) => {
        if (!hasFailed) log?.warn({ reason: reasonOf(error) }, 'udp.filter_failed')
        hasFailed = true
      })
  }
  const end = () => {
    if (window?.isFiltered) apply()
    window = undefined
  }
  socket.on('message', (bytes, { address }) => {
    if (window === undefined) {
      window = new Window(isIPv4(address) ? IPV4 : IPV6, ids)
      setTimeout(end, WINDOW_MS).unref()
    }
    if (!window.count(bytes, address)) return
    log?.debug({ address }, 'udp.limited')
    window.isFiltered = true
    apply()
  })
}

class Window {
  isFiltered = false
  readonly #family: typeof IPV4
  readonly #idAt: number
  /** By the first word of the id. One that has reached its limit is removed, so its datagrams count as a stranger's. */
  readonly #byId = new Map<number, number>()
  readonly #byAddress = new Map<string, number>()
  #total = 0

  constructor(family: typeof IPV4, ids: DatagramLimitOptions['ids']) {
    this.#family = family
    this.#idAt = ids?.at ?? 0
    for (const id of [...(ids?.list() ?? [])].slice(-IDS_MAX))
      this.#byId.set(Number.parseInt(id.slice(0, 8), 16) & ID_MASK, 0)
  }

  /** Returns true if the datagram reaches a limit. */
  count(bytes: Buffer, address: string): boolean {
    const { sender, unicast, all } = DATAGRAMS_MAX
    const weight = 1 + Math.floor(bytes.byteLength / WEIGHT_BYTES)
    const id = bytes.byteLength < this.#idAt + 4 ? -1 : bytes.readUInt32BE(this.#idAt) & ID_MASK
    const ofId = this.#byId.get(id)
    if (ofId !== undefined) {
      this.#byId.set(id, ofId + weight)
      return ofId + weight >= sender && this.#byId.delete(id)
    }
    const [own, total] = [this.#byAddress.get(address) ?? 0, this.#total]
    // What a blocked sender had queued must not count against the others.
    if (own >= sender || total >= all) return false
    this.#byAddress.set(address, own + weight)
    this.#total += weight
    return own + weight >= sender || this.#total >= (total < unicast ? unicast : all)
  }

  program(): Instruction[] {
    const members = acceptIds([...this.#byId.keys()], this.#idAt)
    if (this.#total >= DATAGRAMS_MAX.all) return [...members, DROP]
    const dropUnicast: Instruction[] = [
      [OP.loadByte, 0, 0, IP_HEADER + this.#family.destination],
      [JUMP.ifAtLeast, 1, 0, this.#family.multicast],
      DROP,
    ]
    return [
      ...members,
      ...(this.#total >= DATAGRAMS_MAX.unicast ? dropUnicast : []),
      ...[...this.#byAddress].flatMap(([address, count]) =>
        count >= DATAGRAMS_MAX.sender ? dropFrom(address, this.#family) : [],
      ),
      ACCEPT,
    ]
  }
}

/** Also drops datagrams that are too short to have an id. */
function acceptIds(ids: number[], idAt: number): Instruction[] {
  if (ids.length === 0) return []
  const program: Instruction[] = [
    [OP.loadWord, 0, 0, UDP.payload + idAt],
    [OP.and, 0, 0, ID_MASK],
  ]
  for (let at = 0; at < ids.length; at += COMPARED_MAX)
    program.push(...ifAmong(ids.slice(at, at + COMPARED_MAX), ACCEPT))
  return program
}

function dropFrom(address: string, { name, source }: typeof IPV4): Instruction[] {
  const bytes = Buffer.from(multiaddr(`/${name}/${address.replace(/%.*/, '')}`).bytes.subarray(1))
  const program = [DROP]
  for (let at = 0; at < bytes.byteLength; at += 4)
    program.unshift(
      [OP.loadWord, 0, 0, IP_HEADER + source + at],
      [JUMP.ifEqual, 0, program.length, bytes.readUInt32BE(at)],
    )
  return program
}

/** None once the socket is closed. */
function descriptorsOf(socket: Socket): number[] {
  return [udpDescriptorOf(socket)].filter((fd) => fd >= 0)
}

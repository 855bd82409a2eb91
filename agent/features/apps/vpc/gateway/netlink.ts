/** Requests to the kernel over netlink (linux/netlink.h). Headers are little-endian, as on all machines that the agent runs on. */

import { closeSync, readSync, writeSync } from 'node:fs'
import { getSystemErrorName } from 'node:util'
import { AF, requireLibc, SOCK } from '../../../../linux/libc.ts'

export const NETLINK = { route: 0, netfilter: 12 }
export const FLAG = { request: 0x1, ack: 0x4, dump: 0x300, create: 0x400, append: 0x800, nested: 0x8000 }
const TYPE = { error: 2, done: 3 }
const HEADER_BYTES = 16
/** The most that the kernel sends at once. */
const REPLY_BYTES = 32 * 1024

/** Sends messages, of which only the last asks for a reply. `onItem` gets the body of each item of a dump. @throws if the kernel refuses */
export function ask(protocol: number, what: string, messages: Buffer[], onItem?: (body: Buffer) => void): void {
  const libc = requireLibc()
  const fd = libc.socket(AF.netlink, SOCK.raw, protocol)
  if (fd < 0) throw new Error(`cannot ${what}: ${libc.errorCode()}`)
  using _socket = { [Symbol.dispose]: () => closeSync(fd) }
  writeSync(fd, Buffer.concat(messages))
  for (const reply = Buffer.alloc(REPLY_BYTES); ;)
    for (let at = 0, end = readSync(fd, reply); at < end; at += aligned(reply.readUInt32LE(at))) {
      const body = reply.subarray(at + HEADER_BYTES, at + reply.readUInt32LE(at))
      const type = reply.readUInt16LE(at + 4)
      if (type !== TYPE.error && type !== TYPE.done) onItem?.(body)
      else if (body.readInt32LE() === 0) return
      else throw new Error(`cannot ${what}: ${getSystemErrorName(body.readInt32LE())}`)
    }
}

/** The value at a path of nested fields. */
export function valueAt(fields: Buffer, ...path: number[]): Buffer | undefined {
  const [wanted, ...rest] = path
  if (wanted === undefined) return fields
  for (let at = 0; at < fields.byteLength; at += aligned(fields.readUInt16LE(at)))
    if ((fields.readUInt16LE(at + 2) & ~FLAG.nested) === wanted)
      return valueAt(fields.subarray(at + 4, at + fields.readUInt16LE(at)), ...rest)
  return undefined
}

export function message(type: number, flags: number, parts: Buffer[]): Buffer {
  const bytes = Buffer.concat([Buffer.alloc(HEADER_BYTES), ...parts])
  bytes.writeUInt32LE(bytes.byteLength)
  bytes.writeUInt16LE(type, 4)
  bytes.writeUInt16LE(FLAG.request | flags, 6)
  return bytes
}

export function field(type: number, value: Buffer): Buffer {
  const bytes = Buffer.concat([Buffer.alloc(4), value, Buffer.alloc(-value.byteLength & 3)])
  bytes.writeUInt16LE(4 + value.byteLength)
  bytes.writeUInt16LE(type, 2)
  return bytes
}

export function nest(type: number, ...fields: Buffer[]): Buffer {
  return field(FLAG.nested | type, Buffer.concat(fields))
}

export function text(type: number, value: string): Buffer {
  return field(type, Buffer.from(`${value}\0`))
}

export function number(type: number, value: number): Buffer {
  const bytes = Buffer.alloc(4)
  bytes.writeInt32BE(value)
  return field(type, bytes)
}

export function ipv4(address: string): Buffer {
  return Buffer.from(address.split('.').map(Number))
}

function aligned(bytes: number): number {
  return (bytes + 3) & ~3
}

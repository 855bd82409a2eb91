/** Reading the files of a volume's snapshot on another member. See spec.md. Names and paths are bytes on the wire, and latin1 here. */
import { z } from 'zod'
import { decodeCbor, encodeCbor } from '../cbor.ts'
import { WireError } from '../error.ts'
import { snapshotName, volumeKey } from '../volume/volume.ts'

export const FILES_PROTOCOL = '/undernet/volume-files/1'
/** Per member: the kernel's parallel reads and the blocks ahead, for a few mounts. */
export const FILES_STREAMS_MAX = 64
export const READ_BYTES_MAX = 512 * 1024
const ENTRIES_MAX = 512
/** Linux's limits, without the final zero. */
export const PATH_BYTES_MAX = 4_095
const NAME_BYTES_MAX = 255
export const REQUEST_BYTES_MAX = 8 * 1024
export const REPLY_BYTES_MAX = 256 * 1024
/** How long a snapshot is kept after `keep`. */
export const LEASE_MS = 10 * 60_000
/** What an entry takes besides its name and target, at most. */
const ENTRY_BYTES = 32
const VALUES_MAX = 6 * ENTRIES_MAX + 64

export function isName(text: string): boolean {
  return /^[^\0/\u0100-\uffff]+$/.test(text) && text.length <= NAME_BYTES_MAX && text !== '.' && text !== '..'
}

export function isPath(text: string): boolean {
  return text === '' || (text.length <= PATH_BYTES_MAX && text.split('/').every(isName))
}

const latin1 = z.instanceof(Uint8Array).transform((bytes) => Buffer.from(bytes).toString('latin1'))
const integer = z.int().min(0)
const opened = { volume: volumeKey, snapshot: snapshotName }
const path = latin1.refine(isPath)

const request = z.discriminatedUnion('op', [
  z.object({ op: z.literal('keep'), ...opened }),
  z.object({ op: z.literal('stat'), ...opened, path }),
  z.object({ op: z.literal('list'), ...opened, path, after: latin1.refine(isName).optional() }),
  z.object({ op: z.literal('read'), ...opened, path, offset: integer, length: integer.max(READ_BYTES_MAX) }),
])

const isTarget = (text: string) => text.length <= PATH_BYTES_MAX && /^[^\0\u0100-\uffff]+$/.test(text)
const mode = integer.max(0xffff)
/** A decoded entry, for whoever gets it second-hand. `mode` includes the type. Only a symbolic link has a `target`. */
export const fileEntry = z.object({
  name: z.string().max(NAME_BYTES_MAX),
  mode,
  sizeBytes: integer,
  modifiedMs: integer,
  target: z.string().refine(isTarget).exactOptional(),
})
export const fileEntries = z.array(fileEntry).max(ENTRIES_MAX)
const entry = z.tuple([latin1, mode, integer, integer, latin1.refine(isTarget).nullable()])
const reply = z.object({
  error: z.string().optional(),
  entries: z.array(entry).max(ENTRIES_MAX).default([]),
  more: z.boolean().default(false),
  length: integer.default(0),
})

export type FilesRequest = z.infer<typeof request>
export type FileEntry = z.infer<typeof fileEntry>
/** `length` raw bytes follow the frame. */
export type FilesReply = { entries: FileEntry[]; more: boolean; length: number }
export type Refusal = 'absent' | 'refused' | 'busy'

export function encodeRequest(asked: FilesRequest): Uint8Array {
  const after = asked.op === 'list' ? asked.after : undefined
  const { after: _, ...rest } = { ...asked, after }
  return encodeCbor({
    ...rest,
    ...('path' in asked && { path: bytesOf(asked.path) }),
    ...(after !== undefined && { after: bytesOf(after) }),
  })
}

/** @throws {WireError} `too-large`, `malformed` */
export function decodeRequest(frame: Uint8Array): FilesRequest {
  return decodeCbor(frame, request)
}

/** The first of a directory's entries that fit one reply. */
export function pageOf(entries: readonly FileEntry[]): FileEntry[] {
  let leftBytes = REPLY_BYTES_MAX - 2 * ENTRY_BYTES
  return entries.slice(0, ENTRIES_MAX).filter(({ name, target = '' }) => {
    leftBytes -= ENTRY_BYTES + name.length + target.length
    return leftBytes >= 0
  })
}

export function encodeReply(said: FilesReply | Refusal): Uint8Array {
  if (typeof said === 'string') return encodeCbor({ error: said })
  const entries = said.entries.map(({ name, mode, sizeBytes, modifiedMs, target }) => {
    return [bytesOf(name), mode, sizeBytes, modifiedMs, target === undefined ? null : bytesOf(target)]
  })
  return encodeCbor({ entries, more: said.more, length: said.length })
}

/** @throws {WireError} the responder's refusal; `too-large`; `malformed`, also for a reply that does not fit the request */
export function decodeReply(frame: Uint8Array, asked: FilesRequest): FilesReply {
  const { error, entries: tuples, more, length } = decodeCbor(frame, reply, VALUES_MAX)
  if (error !== undefined)
    throw new WireError(error === 'absent' || error === 'busy' ? error : 'refused', 'the request was declined')
  const entries = tuples.map(([name, mode, sizeBytes, modifiedMs, target]) => {
    return { name, mode, sizeBytes, modifiedMs, ...(target !== null && { target }) }
  })
  const fits = asked.op === 'list' ? isInOrder(entries, asked.after) : entries.length <= Number(asked.op === 'stat')
  if (!fits || (more && entries.length === 0) || length > (asked.op === 'read' ? asked.length : 0))
    throw new WireError('malformed', 'the reply does not fit the request')
  return { entries, more, length }
}

/** Whether a page of a directory has valid names in ascending order, all after `after`. */
export function isInOrder(entries: readonly FileEntry[], after = ''): boolean {
  return entries.every(({ name }, nth) => isName(name) && name > (entries[nth - 1]?.name ?? after))
}

function bytesOf(text: string): Uint8Array {
  return new Uint8Array(Buffer.from(text, 'latin1'))
}

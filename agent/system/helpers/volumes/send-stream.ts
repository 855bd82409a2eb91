/**
 * Checks an untrusted `btrfs send` stream (version 1) before root's `btrfs receive` sees it. It lets through exactly one subvolume with the expected
 * name and parent, whose paths stay inside it. The checksums are left to btrfs.
 *
 * Symbolic links, device nodes, setuid bits and file capabilities are data, and pass: images are mounted `nosymfollow,nosuid,nodev`.
 * Format: https://btrfs.readthedocs.io/en/latest/dev/dev-send-stream.html
 *
 * Known gap: all extended attributes pass too, including `trusted.*`, which root's overlay mounts would obey.
 */

import { AgentError } from '../../../base/error.ts'
import { UnreadBytes } from '../../../base/unread-bytes.ts'

const MAGIC = Buffer.from('btrfs-stream\0\x01\0\0\0', 'latin1')
const HEADER_BYTES = 10
/** The size of the kernel's buffer, and of the receiver's. */
const COMMAND_BYTES_MAX = 64 * 1024
const PATH_BYTES_MAX = 4095

const COMMAND = { subvolume: 1, snapshot: 2, symlink: 8, clone: 16, end: 21 }
/** Only these may name the root, by an empty path: set and remove an attribute, chmod, chown, utimes. */
const ON_ROOT = [13, 14, 18, 19, 20]
const FIELD = { uuid: 1, path: 15, to: 16, link: 17, sourceUuid: 20, sourcePath: 22, last: 24 }
/** By field number. Others have any length. */
const FIELD_BYTES = new Map([
  ...[1, 20].map((field) => [field, 16] as const),
  ...[2, 3, 4, 5, 6, 7, 8, 18, 21, 23, 24].map((field) => [field, 8] as const),
  ...[9, 10, 11, 12].map((field) => [field, 12] as const),
])

export type Expected = {
  name: string
  /** In hex, like the others. */
  parentUuid: string | undefined
  /** Of the snapshots that exist. A second one with such a UUID would be taken for the parent of later streams. */
  takenUuids: ReadonlySet<string>
}

type Fields = Map<number, Buffer>

/** Yields the same bytes, in whole commands that have passed. @throws {AgentError} `corrupt` */
export async function* checkSendStream(stream: AsyncIterable<Uint8Array>, expected: Expected): AsyncGenerator<Buffer> {
  const unread = new UnreadBytes()
  let stage: 'magic' | 'subvolume' | 'files' | 'ended' = 'magic'
  let sources: (string | undefined)[] = []
  for await (const chunk of stream) {
    unread.append(chunk)
    const pending = unread.bytes
    let offset = 0
    if (stage === 'magic') {
      if (pending.length < MAGIC.length) continue
      if (!pending.subarray(0, MAGIC.length).equals(MAGIC)) throw refusal('is not a btrfs stream of version 1')
      offset = MAGIC.length
      stage = 'subvolume'
    }
    while (stage !== 'ended' && pending.length - offset >= HEADER_BYTES) {
      const end = offset + HEADER_BYTES + pending.readUInt32LE(offset)
      if (end - offset > COMMAND_BYTES_MAX) throw refusal('has a command that is too long')
      if (end > pending.length) break
      const [command, fields] = [
        pending.readUInt16LE(offset + 4),
        fieldsOf(pending.subarray(offset + HEADER_BYTES, end)),
      ]
      if (stage === 'subvolume') {
        sources = [checkSubvolume(command, fields, expected), expected.parentUuid]
        stage = 'files'
      } else if (command === COMMAND.end) stage = 'ended'
      else checkChange(command, fields, sources)
      offset = end
    }
    if (stage === 'ended' && offset < pending.length) throw refusal('goes on after its end')
    if (offset > 0) yield unread.take(offset)
  }
  if (stage !== 'ended') throw refusal('is incomplete')
}

function fieldsOf(body: Buffer): Fields {
  const fields: Fields = new Map()
  for (let offset = 0; offset < body.length;) {
    if (body.length - offset < 4) throw refusal('has a malformed command')
    const [field, length] = [body.readUInt16LE(offset), body.readUInt16LE(offset + 2)]
    const value = body.subarray(offset + 4, offset + 4 + length)
    const isKnown = field >= 1 && field <= FIELD.last && length === (FIELD_BYTES.get(field) ?? length)
    if (!isKnown || value.length < length || fields.has(field)) throw refusal('has a malformed command')
    fields.set(field, value)
    offset += 4 + length
  }
  return fields
}

/** Returns its UUID. */
function checkSubvolume(command: number, fields: Fields, { name, parentUuid, takenUuids }: Expected): string {
  const kind = parentUuid === undefined ? COMMAND.subvolume : COMMAND.snapshot
  if (command !== kind || fields.get(FIELD.sourceUuid)?.toString('hex') !== parentUuid)
    throw refusal('does not start from the expected snapshot')
  if (fields.get(FIELD.path)?.toString('latin1') !== name) throw refusal('holds another snapshot')
  const uuid = fields.get(FIELD.uuid)?.toString('hex') ?? '0'
  if (/^0+$/.test(uuid) || takenUuids.has(uuid)) throw refusal('has no UUID of its own')
  return uuid
}

function checkChange(command: number, fields: Fields, sources: readonly (string | undefined)[]): void {
  if (command <= COMMAND.snapshot || command > COMMAND.end) throw refusal(`has the unexpected command ${command}`)
  const path = fields.get(FIELD.path)
  if (path?.length !== 0 || !ON_ROOT.includes(command)) checkPath(path)
  const others = [FIELD.to, FIELD.sourcePath, ...(command === COMMAND.symlink ? [] : [FIELD.link])]
  for (const field of others) if (fields.has(field)) checkPath(fields.get(field))
  if (command === COMMAND.clone && !sources.includes(fields.get(FIELD.sourceUuid)?.toString('hex') ?? ''))
    throw refusal('copies from another snapshot')
}

function checkPath(path: Buffer | undefined): void {
  if (path === undefined || path.length > PATH_BYTES_MAX || !path.toString('latin1').split('/').every(isFileName))
    throw refusal('has a path that is not inside the volume')
}

/** Whether this is one component of a path that leads down. */
export function isFileName(name: string): boolean {
  return name !== '' && name !== '.' && name !== '..' && !name.includes('/') && !name.includes('\0')
}

function refusal(what: string): AgentError {
  return new AgentError('corrupt', `the snapshot's stream ${what}`)
}

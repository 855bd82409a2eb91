/**
 * The system calls that Node lacks: btrfs subvolumes, id-mapped mounts and loop devices. They run on the thread pool, because most wait for the disk.
 *
 * Numbers and structures are from linux/btrfs.h, mount.h and loop.h, for 64-bit little-endian machines. Failures have a `code`, as Node's do.
 */

import { closeSync, constants } from 'node:fs'
import { type FileHandle, open } from 'node:fs/promises'
import { basename, dirname } from 'node:path'
import { requireLibc } from '../../../linux/libc.ts'

const BTRFS = {
  resize: 0x50009403,
  sync: 0x9408,
  search: 0xd0009411,
  snapshot: 0x50009417,
  create: 0x50009418,
  setFlags: 0x4008941a,
  balance: 0xc4009420,
  info: 0x81f8943c,
  destroy: 0x5000943f,
}
const SUBVOLUME = { readOnly: 2n }
const BALANCE_METADATA = 4n
const [ARGUMENT_BYTES, INFO_BYTES] = [4096, 504]
const [ROOT_TREE, TOP_INODE, INODE_REF, ROOT_REF] = [1n, 256n, 12, 156]
const LOOP = { setCapacity: 0x4c07, setDirectIo: 0x4c08 }
const FILE_FLAGS = { get: 0x80086601, set: 0x40086602, noCopyOnWrite: 0x800000 }
const SYSCALL = { openTree: 428, moveMount: 429, mountSetattr: 442 }
const MOUNT = { noExec: 0x8n, idMap: 0x100000n, noSymlinks: 0x200000n, private: 0x40000n }
const [AT_FDCWD, AT_EMPTY_PATH, O_CLOEXEC] = [-100, 0x1000, 0o2000000]
const [OPEN_TREE_CLONE, MOVE_MOUNT_F_EMPTY_PATH, RENAME_EXCHANGE] = [1, 4, 2]
const UMOUNT = { detach: 2, noFollow: 8 }
const ACL = { version: 2, owner: 1, user: 2, group: 4, mask: 0x10, others: 0x20 }

const libc = requireLibc()
const ioctl = bind('ioctl', 'int', 'unsigned long', 'void *')
const ioctlWithNumber = bind('ioctl', 'int', 'unsigned long', 'long')
const fallocate = bind('fallocate', 'int', 'int', 'long', 'long')
const renameat2 = bind('renameat2', 'int', 'str', 'int', 'str', 'int')
const umount2 = bind('umount2', 'str', 'int')
const setxattr = bind('setxattr', 'str', 'str', 'void *', 'size_t', 'int')
const openTree = bind('syscall', 'long', 'long', 'str', 'long')
const mountSetattr = bind('syscall', 'long', 'long', 'str', 'long', 'void *', 'long')
const moveMount = bind('syscall', 'long', 'long', 'str', 'long', 'str', 'long')

export type Subvolume = {
  uuid: string
  /** Of the subvolume that this is a snapshot of. */
  parentUuid: string
  /** What send streams call it: the UUID that it has on the machine that took it. */
  streamUuid: string
  /** The last committed transaction that changed its files. A snapshot inherits it. */
  changedIn: bigint
  createdMs: number
}

export async function subvolumeAt(path: string): Promise<Subvolume> {
  const info = Buffer.alloc(INFO_BYTES)
  await control(path, BTRFS.info, info)
  const uuidAt = (offset: number) => info.toString('hex', offset, offset + 16)
  return {
    uuid: uuidAt(296),
    parentUuid: uuidAt(312),
    streamUuid: /^0+$/.test(uuidAt(328)) ? uuidAt(296) : uuidAt(328),
    changedIn: info.readBigUInt64LE(344),
    createdMs: Number(info.readBigUInt64LE(392)) * 1000 + Math.floor(info.readUInt32LE(400) / 1e6),
  }
}

export async function createSubvolume(path: string): Promise<void> {
  await control(dirname(path), BTRFS.create, named(path))
}

/** Includes all that was written before, and is on disk when it resolves. */
export async function snapshotSubvolume(from: string, to: string, access: 'read-only' | 'writable'): Promise<void> {
  await using source = await open(from)
  const argument = named(to)
  argument.writeBigInt64LE(BigInt(source.fd), 0)
  if (access === 'read-only') argument.writeBigUInt64LE(SUBVOLUME.readOnly, 16)
  await control(dirname(to), BTRFS.snapshot, argument)
}

/** Also deletes the subvolumes inside it, which any user can create. */
export async function deleteSubvolume(path: string): Promise<void> {
  await using parent = await open(dirname(path))
  await deleteIn(parent, Buffer.from(basename(path)))
}

export async function hasSubvolumes(subvolume: string): Promise<boolean> {
  await using top = await open(subvolume)
  const info = Buffer.alloc(INFO_BYTES)
  await ioctl(top.fd, BTRFS.info, info)
  return (await firstItem(top.fd, ROOT_TREE, info.readBigUInt64LE(0), ROOT_REF)) !== undefined
}

export async function makeReadOnly(subvolume: string): Promise<void> {
  await control(subvolume, BTRFS.setFlags, BigUint64Array.of(SUBVOLUME.readOnly))
}

/** Like syncfs, but also wakes the thread that frees the room of deleted subvolumes. Writes nothing if nothing has changed. */
export async function commit(mount: string): Promise<void> {
  await control(mount, BTRFS.sync, null)
}

export async function resizeFileSystem(mount: string, sizeBytes: number): Promise<void> {
  const argument = Buffer.alloc(ARGUMENT_BYTES)
  argument.write(String(sizeBytes), 8)
  // The room of deleted files is free only after a commit.
  await commit(mount)
  await control(mount, BTRFS.resize, argument)
  await commit(mount)
}

/** Moves the metadata to new chunks, each a tenth of the file system and at most 256 MiB (1 GiB above 50 GiB). */
export async function moveMetadata(mount: string): Promise<void> {
  const argument = Buffer.alloc(ARGUMENT_BYTES)
  argument.writeBigUInt64LE(BALANCE_METADATA)
  await control(mount, BTRFS.balance, argument)
}

export async function exchange(one: string, other: string): Promise<void> {
  await renameat2(AT_FDCWD, one, AT_FDCWD, other, RENAME_EXCHANGE)
}

export async function allocate(path: string, sizeBytes: number): Promise<void> {
  await using file = await open(path, constants.O_RDWR | constants.O_CREAT, 0o600)
  await fallocate(file.fd, 0, 0, sizeBytes)
  await file.sync()
}

/** For new files in a directory. Otherwise, on btrfs, allocating a file does not reserve room for overwriting it. */
export async function avoidCopyOnWrite(directory: string): Promise<void> {
  const flags = Buffer.alloc(8)
  await control(directory, FILE_FLAGS.get, flags)
  flags.writeInt32LE(flags.readInt32LE() | FILE_FLAGS.noCopyOnWrite)
  await control(directory, FILE_FLAGS.set, flags)
}

export async function rereadLoopSize(device: string): Promise<void> {
  await control(device, LOOP.setCapacity, null)
}

export async function useDirectIo(device: string): Promise<void> {
  await using loop = await open(device)
  await ioctlWithNumber(loop.fd, LOOP.setDirectIo, 1)
}

/** Binds `from` to `to`, with programs and symbolic links allowed, and with the ids of the user namespace if one is given. */
export async function bindMount(from: string, to: string, userNamespace: number | undefined): Promise<void> {
  const tree = await openTree(SYSCALL.openTree, AT_FDCWD, from, OPEN_TREE_CLONE | O_CLOEXEC)
  try {
    const set = userNamespace === undefined ? 0n : MOUNT.idMap
    // As a peer of `from`, it would share the mounts inside it with the other users. The mount above `to` is what carries it to Podman.
    const change = BigUint64Array.of(set, MOUNT.noExec | MOUNT.noSymlinks, MOUNT.private, BigInt(userNamespace ?? 0))
    await mountSetattr(SYSCALL.mountSetattr, tree, '', AT_EMPTY_PATH, change, change.byteLength)
    await moveMount(SYSCALL.moveMount, tree, '', AT_FDCWD, to, MOVE_MOUNT_F_EMPTY_PATH)
  } finally {
    closeSync(tree)
  }
}

export async function unmount(path: string, when: 'if-unused' | 'now'): Promise<void> {
  await umount2(path, UMOUNT.noFollow | (when === 'now' ? UMOUNT.detach : 0))
}

/** Lets only the owner and this user into a directory. The user cannot change it. */
export async function admit(directory: string, uid: number): Promise<void> {
  const entry = (tag: number, permissions: number, id = 0) => [tag | (permissions << 16), id]
  const entries = [entry(ACL.owner, 7), entry(ACL.user, 5, uid), entry(ACL.group, 0), entry(ACL.mask, 5)]
  const list = Uint32Array.of(ACL.version, ...entries.flat(), ...entry(ACL.others, 0))
  await setxattr(directory, 'system.posix_acl_access', list, list.byteLength, 0)
}

export function codeOf(error: unknown): string | undefined {
  return (error as NodeJS.ErrnoException | undefined)?.code
}

/** For `catch`: turns the given failures into undefined. */
export function ignoring(...codes: string[]): (error: unknown) => undefined {
  return (error) => {
    if (!codes.includes(codeOf(error) ?? '')) throw error
  }
}

/** A subvolume can lie deeper than the longest path. Deleting by id fails there too, because the kernel builds the path for that. */
async function deleteIn(parent: FileHandle, name: Buffer): Promise<void> {
  await using top = await openIn(parent, name)
  const info = Buffer.alloc(INFO_BYTES)
  await ioctl(top.fd, BTRFS.info, info)
  const id = info.readBigUInt64LE(0)
  const firstChild = () => firstItem(top.fd, ROOT_TREE, id, ROOT_REF)
  // Any other directory would report the subvolume that it is in.
  if ((await top.stat({ bigint: true })).ino !== TOP_INODE)
    throw new Error('a subvolume moved while it was being deleted')
  for (let child = await firstChild(); child !== undefined; child = await firstChild()) {
    await ioctl(top.fd, BTRFS.setFlags, BigUint64Array.of(0n))
    await using directory = await openInode(top, id, child.data.readBigUInt64LE(0))
    await deleteIn(directory, child.data.subarray(18))
  }
  const argument = Buffer.alloc(ARGUMENT_BYTES)
  name.copy(argument, 56)
  await ioctl(parent.fd, BTRFS.destroy, argument)
}

/** Opens a directory of the subvolume `id`, one step at a time from its top. */
async function openInode(top: FileHandle, id: bigint, directory: bigint): Promise<FileHandle> {
  const names: string[] = []
  for (let inode = directory; inode !== TOP_INODE;) {
    const link = await firstItem(top.fd, id, inode, INODE_REF)
    if (link === undefined) throw new Error('a directory went while its subvolume was being deleted')
    names.push(link.data.toString('latin1', 10))
    inode = link.offset
  }
  let here = await openIn(top, Buffer.from('.'))
  for (const name of names.reverse()) {
    await using passed = here
    here = await openIn(passed, Buffer.from(name, 'latin1'))
  }
  return here
}

/** A container can put a link or a FIFO in the place of a directory. */
function openIn(directory: FileHandle, name: Buffer): Promise<FileHandle> {
  const path = Buffer.concat([Buffer.from(`/proc/self/fd/${directory.fd}/`), name])
  return open(path, constants.O_DIRECTORY | constants.O_NOFOLLOW)
}

/** The first item of an object and type in one of btrfs's trees. */
async function firstItem(fd: number, tree: bigint, object: bigint, type: number) {
  const search = Buffer.alloc(ARGUMENT_BYTES)
  const any = 2n ** 64n - 1n
  search.set(new Uint8Array(BigUint64Array.of(tree, object, object, 0n, any, 0n, any).buffer))
  search.set(new Uint8Array(Uint32Array.of(type, type, 1).buffer), 56)
  await ioctl(fd, BTRFS.search, search)
  if (search.readUInt32LE(64) === 0) return undefined
  return { offset: search.readBigUInt64LE(120), data: search.subarray(136, 136 + search.readUInt32LE(132)) }
}

function named(path: string): Buffer {
  const argument = Buffer.alloc(ARGUMENT_BYTES)
  argument.write(basename(path), 56)
  return argument
}

async function control(path: string, request: number, argument: ArrayBufferView | null): Promise<void> {
  await using file = await open(path)
  await ioctl(file.fd, request, argument)
}

function bind(name: string, ...parameters: string[]): (...values: unknown[]) => Promise<number> {
  const call = libc.declare(`int ${name}(${parameters.join(', ')})`)
  return (...values) =>
    new Promise((resolve, reject) => {
      call.async(...values, (error: Error | null, result: number) => {
        if (error) return reject(error)
        if (result >= 0) return resolve(result)
        const code = libc.errorCode()
        // Naming the values here also keeps their memory alive during the call.
        const subject = values.find((value): value is string => typeof value === 'string' && value !== '')
        reject(Object.assign(new Error(`${name}${subject ? ` of ${subject}` : ''} failed with ${code}`), { code }))
      })
    })
}

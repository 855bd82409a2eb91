/**
 * What the agent needs from the root helper: one btrfs image per volume, with read-only snapshots and at most one writable tree, `live`.
 *
 * `id` is 32 hex digits and a snapshot's name is `[0-9a-f]{16}-[1-9][0-9]{0,14}`. Every change is on disk when its call resolves. All methods throw
 * AgentErrors: `failed` if there is no usable helper, `limit` if the disk or the image is full, `not-found`, `taken`, `corrupt`.
 */

export const IMAGE_BYTES_MIN = 128 * 1024 * 1024

export type ImageState = {
  sizeBytes: number
  /** By `live` and all snapshots together. */
  usedBytes: number
  freeBytes: number
  hasLive: boolean
  /** A program has created some inside `live`. No snapshot has their files, and they are deleted with it. */
  hasSubvolumes: boolean
  /** Only complete ones. */
  snapshots: { name: string; createdMs: number }[]
}

/** Names and link targets are bytes, as latin1. `mode` includes the type. */
export type Entry = { name: string; mode: number; sizeBytes: number; modifiedMs: number; target?: string }

/** A path in a snapshot, by its components. No symbolic link is followed. */
export type Place = { id: string; snapshot: string; path: readonly string[] }

export type Disks = {
  /** The room for further images, and the images that exist. */
  room(): Promise<{ freeBytes: number; images: { id: string; sizeBytes: number }[] }>
  /** Mounts the image if necessary. With `sizeBytes`, first creates it, or grows or shrinks it to that size (256 MiB or more). Cheap if there is nothing to do. */
  mount(id: string, sizeBytes?: number): Promise<ImageState>
  /** Replaces `live` with a writable copy of a snapshot, or with an empty tree. Implies `hide`. */
  checkOut(id: string, from: string | undefined): Promise<void>
  /**
   * Mounts `live` where only this user and root can reach it, and resolves with the path, which is always the same. Files have the ids of the
   * container on disk, and that user's subordinate ids in the mount.
   */
  expose(id: string, uid: number): Promise<string>
  /** Unmounts all that `expose` mounted. `taken` if a process of the host uses one. */
  hide(id: string): Promise<void>
  /**
   * Makes `live` read-only, even if it is in use. Linux still takes writes to files that are open for writing already: stop their programs, then
   * take a last snapshot.
   */
  seal(id: string): Promise<void>
  /** Deletes `live`. Implies `hide`. */
  discard(id: string): Promise<void>
  /**
   * Snapshots `live`, with all that was written before the call, except in btrfs subvolumes that a program has created inside it. Resolves with
   * false, and does nothing, if it has not changed since `unlessSameAs`.
   */
  snapshot(id: string, name: string, unlessSameAs?: string): Promise<boolean>
  /** The stream of `btrfs send`. Throws if that fails. */
  send(id: string, name: string, parent: string | undefined, signal: AbortSignal): AsyncIterable<Uint8Array>
  /** The stream is untrusted. The snapshot exists only if `stream` ended without throwing, and was complete; otherwise nothing is left of it. */
  receive(
    id: string,
    name: string,
    parent: string | undefined,
    stream: AsyncIterable<Uint8Array>,
    signal: AbortSignal,
  ): Promise<void>
  /** Deletes snapshots. Missing ones are fine. If a `send` or `receive` needs one, deletes the others and throws `taken`. */
  prune(id: string, names: readonly string[]): Promise<void>
  /** Unmounts and deletes the image. A missing one is fine. */
  destroy(id: string): Promise<void>
  stat(place: Place): Promise<Entry>
  /** Up to 512 entries of a directory, sorted by name, after the given one. */
  list(place: Place, after?: string): Promise<Entry[]>
  /** Up to 1 MiB of a regular file; less at its end. */
  read(place: Place, offset: number, length: number): Promise<Uint8Array>
}

/**
 * Owns a unix socket's path. Replaces a stale socket left by a killed agent, but never a live socket or another kind of file.
 *
 * The socket is bound under a temporary name, given its permissions and then renamed, so the path never has overly broad permissions and is
 * replaced atomically.
 */
import {
  chmodSync,
  closeSync,
  constants,
  fstatSync,
  lstatSync,
  mkdirSync,
  openSync,
  renameSync,
  rmSync,
  type Stats,
} from 'node:fs'
import { connect } from 'node:net'
import { dirname } from 'node:path'
import { AgentError, reasonOf } from '../../base/error.ts'
import { O_PATH } from '../../linux/files/exact-path.ts'
import { refusePlantedAbove } from '../../linux/files/shared-directory.ts'

const TEMPORARY_SUFFIX = '.new'
/** On Linux, sun_path holds 108 bytes including the NUL. Longer paths are silently truncated. */
const PATH_BYTES_MAX = 107 - TEMPORARY_SUFFIX.length
/** A local listener accepts immediately unless it is hung, in which case it still counts as live. */
const ANSWER_MS_MAX = 1_000

export class SocketPlace implements Disposable {
  readonly path: string
  /** Where to bind. */
  readonly temporaryPath: string
  #inode: number | undefined

  private constructor(path: string) {
    this.path = path
    this.temporaryPath = `${path}${TEMPORARY_SUFFIX}`
  }

  /**
   * Creates the directory and checks that nothing listens at `path`.
   *
   * @throws {AgentError} `taken`, `usage`, `not-allowed`
   */
  static async claim(path: string): Promise<SocketPlace> {
    if (Buffer.byteLength(path) > PATH_BYTES_MAX) {
      throw new AgentError('usage', `the socket path ${path} is longer than ${PATH_BYTES_MAX} bytes`, {
        next: 'Give --socket a shorter path.',
      })
    }
    try {
      mkdirSync(dirname(path), { recursive: true, mode: 0o700 })
      refusePlantedAbove(dirname(path))
      const there = statOf(path)
      if (there && !there.isSocket()) {
        throw new AgentError('taken', `${path} exists and is not a socket`, {
          next: 'Move that file away, or give --socket another path.',
        })
      }
      if (there && (await answers(path))) {
        throw new AgentError('taken', `another agent is listening on ${path}`, {
          next: 'Stop it, or start this one with another --socket (and --state, --listen, --http).',
        })
      }
      const place = new SocketPlace(path)
      rmSync(place.temporaryPath, { force: true })
      return place
    } catch (cause) {
      if (cause instanceof AgentError) throw cause
      throw new AgentError('not-allowed', `cannot create a socket at ${path}: ${reasonOf(cause)}`, {
        cause,
        next: 'Give --socket a path in a directory that this user can write to.',
      })
    }
  }

  /** Moves the bound socket to its final path, replacing a stale one. */
  publish(mode: number): void {
    setMode(this.temporaryPath, mode)
    this.#inode = lstatSync(this.temporaryPath).ino
    renameSync(this.temporaryPath, this.path)
  }

  /** Removes the socket, unless another agent's has taken its place. */
  [Symbol.dispose](): void {
    rmSync(this.temporaryPath, { force: true })
    if (this.#inode !== undefined && statOf(this.path)?.ino === this.#inode) rmSync(this.path, { force: true })
  }
}

/** Follows no link: whoever else can write to the directory may have swapped one in. @throws {AgentError} `not-allowed` */
function setMode(path: string, mode: number): void {
  if (process.platform !== 'linux') {
    chmodSync(path, mode)
    return
  }
  const fd = openSync(path, O_PATH | constants.O_NOFOLLOW)
  try {
    const stats = fstatSync(fd)
    if (!stats.isSocket() || stats.nlink !== 1)
      throw new AgentError('not-allowed', `another program has replaced the socket ${path}`, {
        next: 'Give --socket a path in a directory that other users cannot write to.',
      })
    chmodSync(`/proc/self/fd/${fd}`, mode)
  } finally {
    closeSync(fd)
  }
}

function statOf(path: string): Stats | undefined {
  return lstatSync(path, { throwIfNoEntry: false })
}

/** Whether a process is listening, even one that is too busy to accept. */
function answers(path: string): Promise<boolean> {
  return new Promise((resolve, reject) => {
    const socket = connect({ path, timeout: ANSWER_MS_MAX })
    const settle = (answer: boolean) => {
      socket.destroy()
      resolve(answer)
    }
    socket.once('connect', () => settle(true))
    socket.once('timeout', () => settle(true))
    socket.once('error', (error: NodeJS.ErrnoException) => {
      if (error.code === 'EACCES') reject(error)
      else settle(error.code === 'EAGAIN')
    })
  })
}

/**
 * Lets a program without rights on this agent use one repository for one job: the Podman that pulls an app's image, or pushes what it has built.
 *
 * A pass is a secret repository name. Clients send a password only to a registry that demands one from everybody, which this one does not.
 */
import { randomBytes } from 'node:crypto'
import type { Socket } from 'node:net'
import type { OciDigest } from '../names.ts'
import type { RepositoryName } from '../repositories/repositories.ts'

export type Pass = Disposable & {
  /** What the client calls the repository. */
  path: string
  sentBytes(): number
  /** The manifest that was last pushed with it. */
  pushed(): OciDigest | undefined
}
type Issued = { name: RepositoryName; mayWrite: boolean; sockets: Set<Socket>; pushed?: OciDigest }

export class Passes {
  readonly #issued = new Map<string, Issued>()

  /** Valid until it is disposed. */
  issue(name: RepositoryName, { mayWrite = false } = {}): Pass {
    const path = `pass-${randomBytes(16).toString('hex')}`
    const sockets = new Set<Socket>()
    const issued: Issued = { name: { ...name, text: path }, mayWrite, sockets }
    this.#issued.set(path, issued)
    return {
      path,
      sentBytes: () => sockets.values().reduce((sum, { bytesWritten }) => sum + bytesWritten, 0),
      pushed: () => issued.pushed,
      [Symbol.dispose]: () => void this.#issued.delete(path),
    }
  }

  /** Undefined if the path is no pass for this kind of request. */
  redeem(path: string, socket: Socket, isRead: boolean): RepositoryName | undefined {
    const issued = this.#issued.get(path)
    if (issued === undefined || !(isRead || issued.mayWrite)) return undefined
    issued.sockets.add(socket)
    return issued.name
  }

  /** Call for each manifest that a client has pushed, with or without a pass. */
  notePushed(name: RepositoryName, digest: OciDigest): void {
    const issued = this.#issued.get(name.text)
    if (issued?.name === name) issued.pushed = digest
  }
}

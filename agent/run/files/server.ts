/** Answers requests for the files of a container or a volume on this node. ../host/server.ts has checked the grants. */
import { posix } from 'node:path'
import { INCOMING } from '../../../protocols/run/directory-volume.ts'
import { MESSAGE_LENGTH_MAX, type RequestOf, type RunInput } from '../../../protocols/run/exchange.ts'
import { onAbort } from '../../abort.ts'
import { AgentError } from '../../error.ts'
import { inspect, outputOf } from '../../podman/containers.ts'
import type { Podman } from '../../podman/podman.ts'
import { tarEnd, tarHeader } from '../../tar.ts'
import type { Host } from '../host/host.ts'
import type { Replicated } from '../host/replicated.ts'
import type { Work } from '../host/supply.ts'
import type { Volumes } from '../host/volumes.ts'
import { statIn, unpackIn } from './archives.ts'
import type { Subpaths } from './subpaths.ts'
import { VIEW_PATH, type Views } from './views.ts'

type Deps = {
  podman: Podman
  host: Pick<Host, 'get'>
  views: Views
  subpaths: Subpaths
  plain: Pick<Volumes, 'has' | 'ensure' | 'pathOf'>
  replicated: Pick<Replicated, 'has' | 'pathFor'>
}
type Request = RequestOf<'files' | 'volume-files'>
type Io = { input: AsyncIterable<RunInput>; emit: (bytes: Uint8Array) => Promise<void> }
/** `root` is what a request's `/` stands for in the container. */
type Place = { container: string; root: string; keepsOwners: boolean }

export class FileServer {
  readonly #deps: Deps

  constructor(deps: Deps) {
    this.#deps = deps
  }

  /** @throws {AgentError} `not-found` if there is nothing to read */
  async answer(request: Request, io: Io, work: Work): Promise<void> {
    const { podman } = this.#deps
    const { signal } = work
    await podman.ping()
    await using meanwhile = new AsyncDisposableStack()
    const place = await this.#placeOf(request, work, meanwhile)
    const { container, root } = place
    if (request.action === 'update') return await this.#update(container, io, signal)
    const path = posix.join(root, request.path)
    const found = await statIn(podman, container, path)
    if (request.action === 'read') {
      if (found === undefined) throw missing(request, request.path)
      if (request.op === 'volume-files') return await this.#run(container, io, signal)
      const reply = await podman.stream('GET', `/containers/${container}/archive`, { query: { path }, signal })
      for await (const bytes of reply) await io.emit(bytes as Buffer)
      return
    }
    const options = { keepsOwners: place.keepsOwners, signal }
    if (found?.isDirectory) return await unpackIn(podman, container, path, bytesOf(io.input), options)
    const { top } = request
    const parent = posix.dirname(path)
    if (top === undefined || path.endsWith('/') || !(await statIn(podman, container, parent))?.isDirectory)
      throw missing(
        request,
        `directory ${top === undefined || path.endsWith('/') ? request.path : posix.dirname(request.path)}`,
      )
    await unpackIn(podman, container, parent, bytesOf(io.input), {
      ...options,
      rename: { [top]: posix.basename(path) },
    })
  }

  async #placeOf(request: Request, work: Work, meanwhile: AsyncDisposableStack): Promise<Place> {
    const { podman, host, views, subpaths, plain, replicated } = this.#deps
    if (request.op === 'files') {
      const { supplied } = host.get(request)
      if (!(await inspect(podman, supplied.container))?.State.Running)
        await subpaths.beforeStart(supplied, work.signal, meanwhile)
      return { container: supplied.container, root: '/', keepsOwners: false }
    }
    const { volume, action } = request
    if (!replicated.has(volume) && action === 'update') await plain.ensure(volume)
    else if (!replicated.has(volume) && !(await plain.has(volume)))
      throw new AgentError('not-found', `it has no volume ${volume}`)
    const source = await (replicated.has(volume) ? replicated.pathFor(volume, work) : plain.pathOf(volume))
    // Updates share a directory in the volume, so they wait for each other.
    const key = action === 'update' ? volume : crypto.randomUUID()
    // Podman's own archives would give every file to the container's user.
    const path = posix.resolve(VIEW_PATH + request.path)
    const tar = [
      'tar',
      '--create',
      '--numeric-owner',
      '--directory',
      posix.dirname(path),
      `--add-file=${posix.basename(path)}`,
    ]
    const { container } = meanwhile.use(await views.open(key, source, work.signal, action === 'read' ? tar : undefined))
    return { container, root: VIEW_PATH, keepsOwners: true }
  }

  async #update(container: string, io: Io, signal: AbortSignal): Promise<void> {
    const { podman } = this.#deps
    // Replacing it with a file removes what an interrupted update has left.
    const blank = [tarHeader({ type: 'file', name: INCOMING, mode: 0o600, sizeBytes: 0 }, 0), tarEnd()]
    const path = `/containers/${container}`
    await podman.call('PUT', `${path}/archive`, { query: { path: VIEW_PATH }, tar: blank, signal })
    const query = { path: VIEW_PATH, copyUIDGID: false }
    await podman.call('PUT', `${path}/archive`, { query, tar: bytesOf(io.input), signal })
    await this.#run(container, io, signal)
  }

  /** Runs the program of a view, and passes its output on. */
  async #run(container: string, io: Io, signal: AbortSignal): Promise<void> {
    const { podman } = this.#deps
    const path = `/containers/${container}`
    const socket = await podman.upgrade(`${path}/attach`, {
      query: { stream: true, stdout: true, stderr: true },
      signal,
    })
    using _aborting = onAbort(signal, () => socket.destroy())
    let said = ''
    try {
      await podman.call('POST', `${path}/start`)
      for await (const { stream, bytes } of outputOf(socket))
        if (stream === 'stdout') await io.emit(bytes)
        else if (said.length < MESSAGE_LENGTH_MAX) said += Buffer.from(bytes).toString()
    } finally {
      socket.destroy()
    }
    const status = await podman.call<number>('POST', `${path}/wait`, { signal })
    // This is all that tar has to say about a file that was written to meanwhile.
    if (status === 0 || (status === 1 && said.startsWith('tar: '))) return
    const reason = /^(?:\w*Error|tar): (.*)/m.exec(said)?.[1]?.replaceAll(`${VIEW_PATH}/`, '')
    throw new AgentError('failed', `the volume’s files could not be copied: ${reason ?? `exit status ${status}`}`)
  }
}

/** An archive that is cut short must not look complete to Podman. */
async function* bytesOf(input: AsyncIterable<RunInput>): AsyncGenerator<Uint8Array> {
  for await (const message of input) {
    if (message.type === 'end') return
    if (message.type === 'input') yield message.bytes
  }
  throw new AgentError('cancelled', 'the archive ended early')
}

function missing(request: Request, what: string): AgentError {
  return new AgentError('not-found', `${request.op === 'files' ? request.name : request.volume} has no ${what}`)
}

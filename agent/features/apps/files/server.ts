/** Answers requests for the files of a container or a volume on this node. ../host/server.ts has checked the grants. */
import { posix } from 'node:path'
import { INCOMING, TARGET_FILE } from '../../../../protocols/run/directory-volume.ts'
import { MESSAGE_LENGTH_MAX, type RequestOf, type RunInput } from '../../../../protocols/run/exchange.ts'
import { onAbort } from '../../../base/abort.ts'
import { AgentError } from '../../../base/error.ts'
import { tarEnd, tarHeader, tarPadding } from '../../../base/tar.ts'
import type { Host } from '../host/host.ts'
import type { Replicated } from '../host/replicated.ts'
import type { Work } from '../host/supply.ts'
import type { Volumes } from '../host/volumes.ts'
import { inspect, outputOf } from '../podman/containers.ts'
import type { Call, Podman } from '../podman/podman.ts'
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

export class FileServer {
  readonly #deps: Deps

  constructor(deps: Deps) {
    this.#deps = deps
  }

  /** @throws {AgentError} `not-found` if there is nothing to read; `limit` */
  async answer(request: Request, io: Io, work: Work): Promise<void> {
    await this.#deps.podman.ping()
    await using meanwhile = new AsyncDisposableStack()
    const container = await this.#containerOf(request, work, meanwhile)
    try {
      if (request.action === 'read') await this.#read(container, request, io, work.signal)
      else if (request.action === 'write') await this.#write(container, request, io, work.signal)
      else
        await this.#update(container, io, work.signal, () =>
          this.#unpack(container, VIEW_PATH, bytesOf(io.input), work.signal),
        )
    } catch (cause) {
      const isFull = cause instanceof AgentError && (cause.code === 'limit' || cause.message.includes('ENOSPC'))
      if (!isFull) throw cause
      const volumes = request.op === 'files' ? [...this.#deps.host.get(request).replicated.keys()] : [request.volume]
      const [volume] = volumes.filter((name) => this.#deps.replicated.has(name))
      throw new AgentError('limit', 'there is no room for the files', {
        cause,
        next: volume
          ? `\`agent volume set ${volume} --size SIZE\` grows that volume.`
          : 'Free some space on that machine’s disk.',
      })
    }
  }

  async #read(container: string, request: Request, io: Io, signal: AbortSignal): Promise<void> {
    const { podman } = this.#deps
    const path = pathOf(request)
    if (!(await statIn(podman, container, path))) throw missing(request, request.path)
    if (request.op === 'volume-files') return await this.#run(container, io, signal)
    const reply = await podman.stream('GET', `/containers/${container}/archive`, { query: { path }, signal })
    for await (const bytes of reply) await io.emit(bytes as Buffer)
  }

  async #write(container: string, request: Request, io: Io, signal: AbortSignal): Promise<void> {
    const { podman } = this.#deps
    const isDirectory = async (path: string) =>
      (await statIn(podman, container, pathOf({ ...request, path })))?.isDirectory
    const { path, top } = request
    const isInto = (await isDirectory(path)) || top === undefined || path.endsWith('/')
    const directory = isInto ? path : posix.dirname(path)
    if (!(await isDirectory(directory))) throw missing(request, `directory ${directory}`)
    const options = { signal, ...(!isInto && { rename: { [top]: posix.basename(path) } }) }
    if (request.op === 'files') return await unpackIn(podman, container, directory, bytesOf(io.input), options)
    await this.#update(container, { ...io, emit: async () => undefined }, signal, async () => {
      const target = Buffer.from(directory)
      const tar = [
        ...[INCOMING, `${INCOMING}/files`].map((name) => tarHeader({ type: 'directory', name, mode: 0o700 }, 0)),
        tarHeader({ type: 'file', name: `${INCOMING}/${TARGET_FILE}`, mode: 0o600, sizeBytes: target.length }, 0),
      ]
      await this.#unpack(container, VIEW_PATH, [...tar, target, tarPadding(target.length), tarEnd()], signal)
      await unpackIn(podman, container, `${VIEW_PATH}/${INCOMING}/files`, bytesOf(io.input), {
        ...options,
        keepsOwners: true,
      })
    })
  }

  async #containerOf(request: Request, work: Work, meanwhile: AsyncDisposableStack): Promise<string> {
    const { podman, host, views, subpaths, plain, replicated } = this.#deps
    if (request.op === 'files') {
      const { supplied } = host.get(request)
      if (!(await inspect(podman, supplied.container))?.State.Running)
        await subpaths.beforeStart(supplied, work.signal, meanwhile)
      return supplied.container
    }
    const { volume, action } = request
    if (!replicated.has(volume) && action === 'update') await plain.ensure(volume)
    else if (!replicated.has(volume) && !(await plain.has(volume)))
      throw new AgentError('not-found', `it has no volume ${volume}`)
    const source = await (replicated.has(volume) ? replicated.pathFor(volume, work) : plain.pathOf(volume))
    // Updates share a directory in the volume, so they wait for each other.
    const key = action === 'read' ? crypto.randomUUID() : volume
    // Podman's own archives would give every file to the container's user.
    const path = posix.resolve(pathOf(request))
    const tar = [
      'tar',
      '--create',
      '--numeric-owner',
      '--directory',
      posix.dirname(path),
      `--add-file=${posix.basename(path)}`,
    ]
    const { container } = meanwhile.use(await views.open(key, source, work.signal, action === 'read' ? tar : undefined))
    return container
  }

  /** `receive` unpacks the update. One that breaks off is removed, since it may have filled the volume. */
  async #update(container: string, io: Io, signal: AbortSignal, receive: () => Promise<void>): Promise<void> {
    // Podman removes a directory that a file replaces.
    const blank = [tarHeader({ type: 'file', name: INCOMING, mode: 0o600, sizeBytes: 0 }, 0), tarEnd()]
    await this.#unpack(container, VIEW_PATH, blank, signal)
    try {
      await receive()
    } catch (error) {
      await this.#unpack(container, VIEW_PATH, blank).catch(() => undefined)
      throw error
    }
    await this.#run(container, io, signal)
  }

  async #unpack(container: string, path: string, tar: NonNullable<Call['tar']>, signal?: AbortSignal): Promise<void> {
    const query = { path, copyUIDGID: false }
    await this.#deps.podman.call('PUT', `/containers/${container}/archive`, { query, tar, ...(signal && { signal }) })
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

/** In the container that has the files. */
function pathOf({ op, path }: Request): string {
  return op === 'files' ? path : VIEW_PATH + path
}

function missing(request: Request, what: string): AgentError {
  return new AgentError('not-found', `${request.op === 'files' ? request.name : request.volume} has no ${what}`)
}

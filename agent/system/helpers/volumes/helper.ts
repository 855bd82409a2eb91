/**
 * The root helper for volumes: `agent serve-volumes IMAGES MOUNTS [SOCKET DRIVER AGENT]`. The agent calls on SOCKET, and Podman on DRIVER, whose
 * requests go on to AGENT (driver-relay.ts). Without these, it takes the sockets that systemd passes.
 *
 * It does not trust the agent, which can only name volumes and snapshots (calls.ts), never a path of the host. Stopping it unmounts nothing.
 *
 * Known gap: the agent can have a volume mounted for any local user, who then owns its files.
 */
import { once } from 'node:events'
import { mkdir, realpath, rm } from 'node:fs/promises'
import type { IncomingMessage, Server, ServerResponse } from 'node:http'
import { join } from 'node:path'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { refuseDescriptors } from '../../../linux/sockets/socket-peer.ts'
import { driverSocket, SERVICE_SOCKET } from '../../../tools/config/paths.ts'
import { createHelperServer } from '../server.ts'
import { CALL_BYTES_MAX, type Call, type Failure, parseCall } from './calls.ts'
import { createDriverRelay } from './driver-relay.ts'
import { listFiles, readBytes, statFile } from './files.ts'
import { Image } from './image.ts'
import { ImageFiles } from './image-files.ts'
import { codeOf } from './kernel.ts'
import { KnownVolumes } from './known-volumes.ts'
import { DRIVER_UNIT, VOLUMES_SOCKET, VOLUMES_UNIT } from './names.ts'
import { requireRootOnly } from './root-directory.ts'

/**
 * Calls at once, by kind, so that no kind can crowd out another. A call counts until its work ends, even if the agent has left. Each send and
 * receive runs a program.
 */
const CALLS_MAX = { send: 32, receive: 32, read: 128, other: 128 }
/** More than all calls together, so that there is room to refuse one. */
const CONNECTIONS_MAX = 512
/** A connection on which nothing moves for this long is closed, which ends its transfer. */
const STALL_MS_MAX = 300_000
const SYSTEMD_FIRST_FD = 3

/** Resolves only if the helper cannot start. */
export async function serveVolumes([images, mounts, socket, driver, agent]: readonly string[]): Promise<void> {
  try {
    if (images === undefined || mounts === undefined) throw new Error('name the directories for images and for mounts')
    process.umask(0o077)
    // It creates neither: a missing directory may be on a disk that is not mounted.
    for (const directory of [images, mounts]) requireRootOnly(directory)
    await mkdir(join(await realpath(mounts), 'images'), { recursive: true })
    const helper = new Helper(await ImageFiles.open(await realpath(images)), await realpath(mounts))
    const limits = { connectionsMax: CONNECTIONS_MAX, maxHeaderSize: CALL_BYTES_MAX, requestTimeout: 0 }
    const server = createHelperServer({ ...limits, path: socket ?? VOLUMES_SOCKET }, (request, response, caller) => {
      caller.keep()
      return helper.answer(request, response)
    })
    server.timeout = STALL_MS_MAX
    const known = new KnownVolumes(await realpath(images))
    const relay = createDriverRelay(agent ?? driverSocket(SERVICE_SOCKET), await realpath(mounts), known)
    refuseDescriptors(relay)
    await listen(relay, driver, DRIVER_UNIT)
    await listen(server, socket, VOLUMES_UNIT)
    await once(server, 'close')
  } catch (error) {
    process.stderr.write(`The helper for volumes cannot run: ${reasonOf(error)}\n`)
  }
}

async function listen(server: Server, path: string | undefined, unit: string): Promise<void> {
  const index = process.env.LISTEN_FDNAMES?.split(':').indexOf(`${unit}.socket`) ?? -1
  if (path !== undefined) await rm(path, { force: true })
  else if (index < 0) throw new Error(`${unit}.socket is not listening`)
  await once(server.listen(path ?? { fd: SYSTEMD_FIRST_FD + index }), 'listening')
}

class Helper {
  readonly #files: ImageFiles
  readonly #mounts: string
  /** Those that are open or in a call. */
  readonly #images = new Map<string, { image: Image; calls: number }>()
  readonly #calls = { send: 0, receive: 0, read: 0, other: 0 }

  constructor(files: ImageFiles, mounts: string) {
    this.#files = files
    this.#mounts = mounts
  }

  async answer(request: IncomingMessage, response: ServerResponse): Promise<void> {
    const gone = new AbortController()
    response.on('close', () => gone.abort())
    try {
      const result = await this.#admit(parseCall(request.url ?? ''), request, response, gone.signal)
      response.end(result === undefined || result instanceof Uint8Array ? result : JSON.stringify(result))
    } catch (error) {
      const failure = JSON.stringify(failureOf(error))
      if (response.headersSent) {
        response.addTrailers({ failure: encodeURIComponent(failure) })
        response.end()
      } else response.writeHead(500).end(failure)
    }
    // Closing the connection while the agent still writes would hide the answer from it.
    request.resume()
  }

  async #admit(call: Call, request: IncomingMessage, response: ServerResponse, signal: AbortSignal): Promise<unknown> {
    const kind = kindOf(call)
    if (this.#calls[kind] >= CALLS_MAX[kind])
      throw new AgentError('taken', 'the helper for volumes is busy', { next: 'Try again.' })
    using counted = new DisposableStack()
    this.#calls[kind] += 1
    counted.defer(() => {
      this.#calls[kind] -= 1
    })
    if (call.verb === 'room') return await this.#files.room()
    const entry = this.#images.get(call.id) ?? { image: new Image(call.id, this.#files, this.#mounts), calls: 0 }
    this.#images.set(call.id, entry)
    entry.calls += 1
    counted.defer(() => {
      entry.calls -= 1
      if (entry.calls === 0 && !entry.image.isOpen) this.#images.delete(call.id)
    })
    return await perform(entry.image, call, request, response, signal)
  }
}

function kindOf(call: Call): keyof typeof CALLS_MAX {
  if (call.verb === 'send' || call.verb === 'receive') return call.verb
  return 'path' in call ? 'read' : 'other'
}

async function perform(
  image: Image,
  call: Exclude<Call, { verb: 'room' }>,
  request: IncomingMessage,
  response: ServerResponse,
  signal: AbortSignal,
): Promise<unknown> {
  switch (call.verb) {
    case 'mount':
      return image.mount(call.sizeBytes)
    case 'checkOut':
      return image.checkOut(call.from ?? undefined)
    case 'expose':
      return image.expose(call.uid)
    case 'hide':
    case 'seal':
    case 'discard':
    case 'destroy':
      return image[call.verb]()
    case 'snapshot':
      return image.snapshot(call.name, call.unlessSameAs)
    case 'send':
      return image.send(call.name, call.parent, response, signal)
    case 'receive':
      return image.receive(call.name, call.parent, request.iterator({ destroyOnReturn: false }), signal)
    case 'prune':
      return image.prune(call.names)
    case 'stat':
      return statFile(await image.rootOf(call.snapshot), call.path)
    case 'list':
      return listFiles(await image.rootOf(call.snapshot), call.path, call.after)
    case 'read':
      return readBytes(await image.rootOf(call.snapshot), call.path, call.offset, call.length)
  }
}

function failureOf(error: unknown): Failure {
  if (error instanceof SuppressedError) return failureOf(error.suppressed)
  if (error instanceof AgentError) return { code: error.code, message: error.message, next: error.next }
  const code = codeOf(error) ?? ''
  if (['ENOSPC', 'EDQUOT', 'EFBIG'].includes(code))
    return {
      code: 'limit',
      message: 'the volume or its disk is full',
      next: 'Delete files, or make the volume larger.',
    }
  if (['ENOENT', 'ENOTDIR', 'ELOOP', 'ENAMETOOLONG'].includes(code))
    return { code: 'not-found', message: 'the volume has no such file or directory', next: undefined }
  return { code: 'failed', message: `the helper for volumes failed: ${reasonOf(error)}`, next: undefined }
}

/**
 * A client for Podman's own ("libpod") HTTP API on a unix socket: https://docs.podman.io/en/latest/_static/api.html. It works with 4.3 to 6.
 *
 * Only a rootless Podman is accepted, because access to a rootful one is access to root.
 */
import type { IncomingMessage } from 'node:http'
import type { Socket } from 'node:net'
import { Readable } from 'node:stream'
import { pipeline } from 'node:stream/promises'
import { withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { onlyFields } from './fields.ts'

const { request } = process.getBuiltinModule('node:http')

const PREFIX = '/v4.0.0/libpod'
/** Debian 12's. */
const VERSION_MIN = [4, 3] as const
/** Creating a container can copy an image's files into a new volume, on a slow disk. */
const ANSWER_MS_MAX = 120_000
/** systemd may have to start Podman's service first. */
const PING_MS_MAX = 10_000
/** Of what is kept of a reply: see `Call.fields`. */
const REPLY_BYTES_MAX = 32 * 1024 * 1024
const LINE_LENGTH_MAX = 1024 * 1024
/** `info` costs Podman half a second, and changes only when the machine is reconfigured. */
const ENGINE_KEPT_MS = 5 * 60_000
const SET_UP = 'Run `sudo agent install --run` on that machine; `agent doctor` there shows what is missing.'

/** Headers that keep a build from using the logins of Podman's user. With empty credentials, Podman 4.3 would read auth.json all the same. */
export const NO_LOGIN = { 'x-registry-auth': btoa(JSON.stringify({ username: 'anonymous' })) }

/**
 * The same for a pull, which must still work: some token servers refuse any name without a password. Podman takes a password without a name only for a
 * given registry, and then sends the token server neither.
 */
export function noLoginAt(registry: string): typeof NO_LOGIN {
  return { 'x-registry-auth': btoa(JSON.stringify({ [registry]: { password: 'none' } })) }
}

export type Method = 'GET' | 'HEAD' | 'POST' | 'PUT' | 'DELETE'
export type Call = {
  /** Objects are sent as JSON, as Podman wants its filters. A Set repeats its parameter. */
  query?: Readonly<Record<string, string | number | boolean | object | undefined>>
  json?: unknown
  tar?: AsyncIterable<Uint8Array> | Iterable<Uint8Array>
  headers?: Readonly<Record<string, string>>
  /** For a reply that is a list of objects: the fields to read. Lists of containers and images need it, since members choose their labels. */
  fields?: readonly string[]
  /** Without one, the call has ANSWER_MS_MAX. Podman finishes most changes even if the call is aborted. */
  signal?: AbortSignal
}

export type Engine = {
  version: string
  /** Of the user that it runs as. */
  uid: number
  /** As images name it: `amd64`, `arm64`. */
  architecture: string
  /** The cgroup controllers that containers can be limited with. */
  controllers: readonly string[]
  /** Whether systemd gives each container a cgroup (v2) that Podman may configure. */
  hasOwnCgroups: boolean
  /** The directory that holds images and volumes. */
  storage: string
  /** Of its disk. */
  freeDiskBytes: number
  /** Whether pasta connects containers to the machine's network. Otherwise slirp4netns does. */
  usesPasta: boolean
}

export type Info = {
  host: {
    arch: string
    cgroupVersion: string
    cgroupManager?: string
    cgroupControllers: string[] | null
    security: { rootless: boolean }
    idMappings: { uidmap: { host_id: number }[] | null }
    logDriver: string
    eventLogger: string
    networkBackend: string
    /** Since Podman 5. */
    rootlessNetworkCmd?: string
  }
  store: { graphRoot: string; graphRootAllocated: number; graphRootUsed: number; runRoot: string }
  version: { Version: string }
}

export class Podman {
  /** Undefined if running containers is turned off. */
  readonly socket: string | undefined
  #engine: { known: Promise<Engine>; atMs: number } | undefined

  constructor(socket: string | undefined) {
    this.socket = socket
  }

  /** Call before work that somebody waits for, since other calls wait much longer. @throws {AgentError} `failed` */
  async ping(): Promise<void> {
    const signal = withTimeout(PING_MS_MAX)
    try {
      ;(await this.stream('GET', '/_ping', { signal })).resume()
    } catch (error) {
      throw signal.aborted ? unreachable(this.socket ?? '', signal.reason as Error) : error
    }
  }

  /** @throws {AgentError} `failed` if Podman is absent, silent, too old or rootful */
  async engine(): Promise<Engine> {
    await this.ping()
    if (this.#engine === undefined || performance.now() - this.#engine.atMs > ENGINE_KEPT_MS) {
      this.#engine = { known: this.call<Info>('GET', '/info').then(engineOf), atMs: performance.now() }
      this.#engine.known.catch(() => this.#forgetEngine())
    }
    return await this.#engine.known
  }

  /** The JSON reply; undefined if there is none. @throws {AgentError} `not-found`, `taken` (a conflict), `limit` (a full disk), `failed` */
  async call<Reply = undefined>(method: Method, path: string, call: Call = {}): Promise<Reply> {
    return (await jsonOf(await this.stream(method, path, call), call.fields)) as Reply
  }

  /** Like `call`, but undefined for something that does not exist. */
  async find<Reply>(method: Method, path: string, call: Call = {}): Promise<Reply | undefined> {
    try {
      return await this.call<Reply>(method, path, call)
    } catch (error) {
      if (error instanceof AgentError && error.code === 'not-found') return undefined
      throw error
    }
  }

  /** A reply of JSON lines. */
  async *lines<Line>(method: Method, path: string, call: Call): AsyncGenerator<Line> {
    yield* linesOf<Line>(await this.stream(method, path, call))
  }

  /** The raw reply, which the caller reads or destroys. */
  async stream(method: Method, path: string, call: Call = {}): Promise<IncomingMessage> {
    return (await this.#exchange(method, path, call)).response
  }

  /** Takes over the connection, for input and output at once. */
  async upgrade(path: string, call: Call): Promise<Socket> {
    const headers = { connection: 'Upgrade', upgrade: 'tcp' }
    const { response, socket } = await this.#exchange('POST', path, { ...call, headers })
    if (socket !== undefined) return socket
    response.destroy()
    throw new AgentError('failed', `Podman did not upgrade the connection for ${path}`)
  }

  async #exchange(method: Method, path: string, call: Call): Promise<{ response: IncomingMessage; socket?: Socket }> {
    const { socket: socketPath } = this
    if (socketPath === undefined)
      throw new AgentError('failed', 'running containers is turned off (podman = "off")', {
        next: 'Remove `podman` from that machine’s configuration, and restart its agent.',
      })
    const { json, tar, signal = withTimeout(ANSWER_MS_MAX) } = call
    const type = tar ? 'application/x-tar' : 'application/json'
    const headers = { 'content-type': type, ...call.headers }
    const answer = await new Promise<{ response: IncomingMessage; socket?: Socket }>((resolve, reject) => {
      const outgoing = request({ socketPath, method, path: targetOf(path, call), headers, signal, agent: false })
      outgoing.once('response', (response) => resolve({ response }))
      outgoing.once('upgrade', (response, socket, head) => {
        socket.unshift(head)
        resolve({ response, socket })
      })
      outgoing.on('error', (cause) => {
        if (call.signal?.aborted) return reject(signal.reason)
        this.#forgetEngine()
        reject(unreachable(socketPath, cause))
      })
      if (tar) pipeline(Readable.from(tar).once('error', reject), outgoing).catch(() => undefined)
      else outgoing.end(json === undefined ? undefined : JSON.stringify(json))
    })
    const status = answer.response.statusCode ?? 500
    if (status < 400) return answer
    const body = (await jsonOf(answer.response).catch(() => undefined)) as { message?: string } | undefined
    throw podmanError(body?.message ?? `HTTP ${status}`, status)
  }

  #forgetEngine(): void {
    this.#engine = undefined
  }
}

/** An error that Podman reported, in a reply or in a line of one. */
export function podmanError(message: string, status = 500): AgentError {
  if (/no space left on device|disk quota exceeded/i.test(message))
    return new AgentError('limit', 'the disk that holds the containers is full', {
      next: 'Free some space there. `agent rm NAME --volumes` removes an app with its data.',
    })
  const code = status === 404 ? 'not-found' : status === 409 ? 'taken' : 'failed'
  return new AgentError(code, `Podman: ${message.trim()}`)
}

export async function* linesOf<Line>(response: IncomingMessage): AsyncGenerator<Line> {
  let rest = ''
  for await (const chunk of response.setEncoding('utf8')) {
    const lines = (rest + chunk).split('\n')
    rest = lines.pop() ?? ''
    if (rest.length > LINE_LENGTH_MAX) throw new AgentError('failed', 'Podman sent a line that is too long')
    for (const line of lines) if (line !== '') yield JSON.parse(line) as Line
  }
}

function targetOf(path: string, { query = {} }: Call): string {
  const search = new URLSearchParams()
  for (const [key, value] of Object.entries(query))
    for (const one of value instanceof Set ? (value as Set<string>) : [value])
      if (one !== undefined) search.append(key, typeof one === 'object' ? JSON.stringify(one) : String(one))
  return `${PREFIX}${path}?${search.toString()}`
}

async function jsonOf(response: AsyncIterable<Buffer>, fields?: readonly string[]): Promise<unknown> {
  const chunks: Buffer[] = []
  let sizeBytes = 0
  try {
    for await (const chunk of fields ? onlyFields(response, fields) : response) {
      sizeBytes += chunk.byteLength
      if (sizeBytes > REPLY_BYTES_MAX) throw new Error('it is too long')
      chunks.push(chunk)
    }
    const text = Buffer.concat(chunks).toString().trim()
    return text === '' ? undefined : JSON.parse(text)
  } catch (cause) {
    throw new AgentError('failed', `cannot read Podman’s reply: ${reasonOf(cause)}`, { cause })
  }
}

export function isSupported(version: string): boolean {
  return isAtLeast(version, ...VERSION_MIN)
}

export function isAtLeast(version: string, majorMin: number, minorMin: number): boolean {
  const [major = 0, minor = 0] = version.split('.').map(Number)
  return major > majorMin || (major === majorMin && minor >= minorMin)
}

function engineOf({ host, store, version: { Version: version } }: Info): Engine {
  if (!isSupported(version))
    throw new AgentError('failed', `Podman ${version} is too old`, {
      next: `Install Podman ${VERSION_MIN.join('.')} or later on that machine.`,
    })
  const uid = host.idMappings.uidmap?.[0]?.host_id
  if (!host.security.rootless || uid === undefined)
    throw new AgentError('failed', 'Podman runs as root, so every container could take over the machine', {
      next: 'Remove `podman` from that machine’s configuration, and run `sudo agent install --run` there.',
    })
  // A rootless Podman ignores limits on cgroup v1.
  const controllers = host.cgroupVersion === 'v2' ? (host.cgroupControllers ?? []) : []
  return {
    version,
    uid,
    architecture: host.arch,
    controllers,
    hasOwnCgroups: host.cgroupManager === 'systemd' && controllers.includes('pids'),
    storage: store.graphRoot,
    freeDiskBytes: store.graphRootAllocated - store.graphRootUsed,
    usesPasta: host.rootlessNetworkCmd === 'pasta',
  }
}

function unreachable(socket: string, cause: NodeJS.ErrnoException): AgentError {
  if (cause.code === 'ENOENT')
    return new AgentError('failed', 'the machine is not set up to run containers', { cause, next: SET_UP })
  const why = ['AbortError', 'TimeoutError'].includes(cause.name) ? 'timed out' : (cause.code ?? cause.message)
  return new AgentError('failed', `Podman does not answer on ${socket} (${why})`, {
    cause,
    next: 'Run `agent doctor` on that machine.',
  })
}
